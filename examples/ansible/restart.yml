# Restarts one server with its new files. 'clusterboot roll' runs this once the server has no slots to serve.
- name: Restart a server
  hosts: redis
  gather_facts: false
  become: "{{ redis_systemd }}"
  tasks:
    - name: Refuse to restart several servers at once
      ansible.builtin.assert:
        that: ansible_play_hosts_all | length == 1
        fail_msg: Run site.yml, which restarts the servers one at a time.
        quiet: true

    - name: Ask the cluster about this server
      ansible.builtin.command: {argv: [clusterboot, status, "{{ redis_topology }}", -o, json]}
      delegate_to: localhost
      become: false
      register: status
      changed_when: false
      failed_when: status.rc not in [0, 3, 4, 5]

    # People also run this playbook by hand. If the server does not answer, the other nodes have to.
    - name: Refuse to restart a primary that has slots
      vars:
        nodes: "{{ (status.stdout | from_json).nodes }}"
        node: "{{ nodes | selectattr('name', 'eq', inventory_hostname) | first }}"
      ansible.builtin.assert:
        that:
          - not node.slots
          - node.role is not none or nodes | selectattr('role') | list | length == nodes | length - 1
          - node.role is not none or inventory_hostname not in nodes | map(attribute='primary')
        fail_msg: "{{ inventory_hostname }} may have slots. Follow 'clusterboot status {{ redis_topology }}'."
        quiet: true

    # Stop first, so that a running server always matches its config files.
    - name: Stop the server
      ansible.builtin.import_tasks: tasks/stop.yml

    - name: Start it with the new files, or else with the old ones
      block:
        - name: Start it with the new files
          ansible.builtin.import_tasks: tasks/start.yml
          vars: {files: new}
      rescue:
        - name: Start it with the old files
          ansible.builtin.import_tasks: tasks/start.yml
          vars: {files: old}
        - name: Stop the roll
          ansible.builtin.fail:
            msg: The server did not start with its new files, and runs with the old ones again.
