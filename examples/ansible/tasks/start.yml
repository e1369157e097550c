# Puts the 'new' or the 'old' files in place, and starts the server.
- name: Put the files in place
  ansible.builtin.shell: |
    set -e
    for file in {{ redis_files.values() | map('quote') | join(' ') }}; do
        if [ {{ files }} = new ] && [ -e "$file" ]; then cp -p "$file" "$file.old"; fi
        cp -p "$file.{{ files }}" "$file"
    done
  changed_when: true

# After several failed starts in a row, systemd refuses another one.
- name: Clear failed starts
  ansible.builtin.command: systemctl reset-failed redis-cluster
  failed_when: false
  changed_when: false
  when: redis_systemd

- name: Start the service
  ansible.builtin.systemd: {name: redis-cluster, state: restarted, enabled: true, daemon_reload: true}
  when: redis_systemd

- name: Start the process
  ansible.builtin.command: {argv: [sh, "{{ redis_conf_dir }}/start.sh"]}
  changed_when: true
  when: not redis_systemd

# The port opens before the server loads its data.
- name: Wait for the port
  ansible.builtin.wait_for:
    host: "{{ redis_host }}"
    port: "{{ redis_port }}"
    timeout: 15
    msg: >-
      The server did not start. See
      {{ "'journalctl -u redis-cluster'" if redis_systemd else redis_conf_dir + '/redis.log' }} on {{ inventory_hostname }}.
