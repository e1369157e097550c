# Starts a server whose data directory is empty.
- name: Ask the running nodes
  ansible.builtin.command:
    cmd: clusterboot status - -o json
    # Retiring hosts count as nodes here: one of them may be the replica.
    stdin: "{{ lookup('template', 'topology.yaml.j2') | replace('retire:', '') }}"
  delegate_to: localhost
  run_once: true
  become: false
  register: status
  check_mode: false
  changed_when: false
  failed_when: status.rc not in [0, 3, 4, 5]

# If a primary has lost its disk, its replica would sync from the empty server.
- name: Make sure that no replica is waiting for this address
  vars:
    nodes: "{{ (status.stdout | from_json).nodes }}"
    silent: "{{ nodes | rejectattr('role') | map(attribute='name') | list }}"
  ansible.builtin.assert:
    that:
      - nodes | length > 0
      - silent | difference(new_hosts + groups.redis_leaving | default([])) | length == 0
      - inventory_hostname not in nodes | map(attribute='primary')
    fail_msg: >-
      {{ inventory_hostname }} is not started, because a replica is waiting for it or another node does not answer.
      Follow 'clusterboot status {{ redis_topology }}'.
    quiet: true

- name: Make sure that the port is free
  ansible.builtin.wait_for:
    host: "{{ redis_host }}"
    port: "{{ redis_port }}"
    state: stopped
    timeout: 1
    msg: Another server listens on port {{ redis_port }}. Stop it, or set redis_port.

- name: Start the server
  become: "{{ redis_systemd }}"
  when: not ansible_check_mode
  block:
    - name: Allow systemd to start it with this data directory
      ansible.builtin.file: {path: "{{ redis_data_dir }}/.may-start", state: touch, mode: "0644"}
      when: redis_systemd
    - name: Start it with the new files
      ansible.builtin.import_tasks: start.yml
      vars: {files: new}
  rescue:
    - name: Stop it
      ansible.builtin.import_tasks: stop.yml
      vars: {permanently: true}
    # Redis 8 writes this file before it rejects a setting. Without it, the next run starts the server again.
    - name: Leave its data directory empty
      ansible.builtin.file: {path: "{{ redis_data_dir }}/nodes.conf", state: absent}
    - name: Stop the playbook
      ansible.builtin.fail:
        msg: The server did not start. Correct its settings, and run the playbook again.
