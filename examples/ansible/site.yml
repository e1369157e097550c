# Installs and configures the servers, and forms, resizes and restarts their cluster: see docs/own-machines.md.
- name: Servers and their cluster
  hosts: redis
  gather_facts: false
  any_errors_fatal: true
  vars:
    new_hosts: "{{ ansible_play_hosts | map('extract', hostvars) | selectattr('is_new')
                   | map(attribute='inventory_hostname') | list }}"
    outdated_hosts: "{{ ansible_play_hosts | map('extract', hostvars) | selectattr('is_outdated')
                        | map(attribute='inventory_hostname') | list }}"
    # With --check, nothing is started or changed, so clusterboot cannot plan the steps after that.
    can_plan: "{{ not (ansible_check_mode and new_hosts) }}"
    dry_run: "{{ ['--dry-run'] if ansible_check_mode else [] }}"
    accept: "{{ [redis_accept] | flatten | map('regex_replace', '^', '--accept=') | list }}"
    inventories: "{{ ansible_inventory_sources | map('regex_replace', '^', '--inventory=') | list }}"
  tasks:
    - name: Require a password
      ansible.builtin.assert:
        that: lookup('env', 'REDIS_PASSWORD') | length > 0
        fail_msg: Export REDIS_PASSWORD, the password of the servers.
        quiet: true
      run_once: true

    - name: Prepare the servers
      ansible.builtin.import_tasks: tasks/prepare.yml
      become: "{{ redis_systemd }}"

    - name: Write the topology
      ansible.builtin.template: {src: topology.yaml.j2, dest: "{{ redis_topology }}", mode: "0644"}
      delegate_to: localhost
      run_once: true
      become: false

    # Only new servers: an existing server may have older data than its replica, or be stopped on purpose.
    - name: Start new servers
      ansible.builtin.include_tasks: tasks/first_start.yml
      when: is_new

    - name: Form, grow or shrink the cluster
      ansible.builtin.import_tasks: tasks/clusterboot.yml
      vars:
        subcommand: up
        arguments: "{{ ['--rebalance'] + accept + (dry_run or ['--wait', '30'])
                       + ['--', 'ansible-playbook', playbook_dir + '/stop.yml', '--limit={name}']
                       + ['--extra-vars=drained=true'] + inventories }}"
        # The restarts below may raise maxmemory.
        tolerated: "{{ ['writes-refused'] if outdated_hosts else [] }}"
      when: can_plan | bool

    - name: Note that the hosts under redis_leaving have left the cluster
      ansible.builtin.set_fact: {drained: true}
      when: run.rc | default(1) == 0

    - name: Restart outdated servers, one at a time
      ansible.builtin.import_tasks: tasks/clusterboot.yml
      vars:
        subcommand: roll
        arguments: "{{ dry_run + accept + outdated_hosts | map('regex_replace', '^', '--node=') | list
                       + ['--', 'ansible-playbook', playbook_dir + '/restart.yml', '--limit={name}']
                       + inventories }}"
        tolerated: "{{ ['not-as-written'] if ansible_check_mode else [] }}"
      when: can_plan | bool and outdated_hosts | length > 0

# This also disables the service of a server that was down, for which clusterboot runs no command.
- name: Servers that have left the cluster
  ansible.builtin.import_playbook: stop.yml
