# Runs 'clusterboot SUBCOMMAND ARGUMENTS'. A failure shows messages and hints, not the whole JSON document.
- name: Run clusterboot
  delegate_to: localhost
  run_once: true
  become: false
  vars:
    result: "{{ run.stdout | default('{}', true) | from_json }}"
  block:
    - name: clusterboot {{ subcommand }}
      ansible.builtin.command:
        # With --check, the topology file is not written.
        argv: "{{ ['clusterboot', subcommand, '-' if ansible_check_mode else redis_topology, '-o', 'json'] + arguments }}"
        stdin: "{{ lookup('template', 'topology.yaml.j2') if ansible_check_mode else omit }}"
        chdir: "{{ lookup('env', 'PWD') }}"  # where restart.yml finds the same ansible.cfg
      register: run
      check_mode: false
      changed_when: result.changed | default(false)
      failed_when: false

    - name: Show why it failed
      ansible.builtin.fail:
        msg: "{{ lookup('template', 'problems.j2') }}"
      vars: {problems: "{{ result.errors | default([]) }}"}
      when: run.rc != 0 and (not problems or problems | rejectattr('code', 'in', tolerated) | list | length > 0)

    - name: Show its warnings
      ansible.builtin.debug:
        msg: "{{ lookup('template', 'problems.j2') }}"
      vars: {problems: "{{ result.warnings | rejectattr('code', 'eq', 'failed-over') | list }}"}
      when: problems | length > 0
