# Stops the server, which saves its keys first.
- name: Stop the service
  ansible.builtin.systemd:
    name: redis-cluster
    state: stopped
    enabled: "{{ false if permanently is defined else omit }}"
  when: redis_systemd

- name: Stop the process
  ansible.builtin.shell:
    cmd: |
      pid=$(cat redis.pid)
      kill "$pid"
      while [ -e redis.pid ] && kill -0 "$pid"; do sleep 0.1; done
      rm -f redis.pid
    chdir: "{{ redis_conf_dir }}"
    removes: redis.pid
  when: not redis_systemd
