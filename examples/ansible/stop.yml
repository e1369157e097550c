# Stops retired servers. 'clusterboot up' runs this for each one as soon as it is empty.
- name: Servers that have left the cluster
  hosts: redis_leaving
  gather_facts: false
  ignore_unreachable: true  # a dead machine can leave too
  tasks:
    - name: Stop them
      ansible.builtin.import_tasks: tasks/stop.yml
      become: "{{ redis_systemd }}"
      vars: {permanently: true}
      # The first play of site.yml may have failed, or --limit may have skipped it.
      when: groups.redis | map('extract', hostvars) | selectattr('drained', 'defined') | list | length > 0
