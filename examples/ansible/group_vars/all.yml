# Changing one of these settings restarts the servers, one at a time.
redis_maxmemory: 1gb
redis_appendonly: true
redis_node_timeout_ms: 15000
# More lines for redis.conf, such as "maxmemory-policy allkeys-lru".
redis_extra_config: []
# If this program is missing, the playbook installs the package with apt. For Valkey, replace redis in all three.
redis_server: /usr/bin/redis-server
redis_package: redis-server
redis_user: redis

redis_replicas: 1  # per primary

# The codes for clusterboot's --accept, such as weaker-after-restart to turn off the AOF. Set it for one run, with -e.
redis_accept: []

# The rest is fixed once the cluster exists.
redis_host: "{{ ansible_host }}"  # the IP address at which clients and other nodes reach the server
redis_port: 6379
redis_conf_dir: /etc/redis-cluster
redis_data_dir: /var/lib/redis-cluster
redis_topology: "{{ playbook_dir }}/topology.yaml"
redis_systemd: true
redis_files:
  redis.conf.j2: "{{ redis_conf_dir }}/redis.conf"
  password.conf.j2: "{{ redis_conf_dir }}/password.conf"
  redis-cluster.service.j2: /etc/systemd/system/redis-cluster.service
