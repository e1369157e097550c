# Six nodes with a volume each. clusterboot joins them into one cluster.
apiVersion: apps/v1
kind: StatefulSet
metadata: {name: redis}
spec:
  replicas: 6                         # must match the number of nodes in topology.yaml
  serviceName: redis
  podManagementPolicy: Parallel       # after an outage, nodes start without waiting for each other
  minReadySeconds: 60                 # pause between nodes in a rolling update (Kubernetes 1.34 and later)
  selector: {matchLabels: {app: redis}}
  template:
    metadata: {labels: {app: redis}}
    spec:
      automountServiceAccountToken: false
      securityContext:                # both the Redis and Valkey images run as user 999
        {runAsNonRoot: true, runAsUser: 999, runAsGroup: 999, fsGroup: 999, seccompProfile: {type: RuntimeDefault}}
      # With DoNotSchedule, pods would stay Pending on a single machine, or while a machine is drained.
      topologySpreadConstraints:
        - topologyKey: topology.kubernetes.io/zone
          maxSkew: 1
          whenUnsatisfiable: ScheduleAnyway
          labelSelector: {matchLabels: {app: redis}}
        - topologyKey: kubernetes.io/hostname
          maxSkew: 1
          whenUnsatisfiable: ScheduleAnyway
          labelSelector: {matchLabels: {app: redis}}
      containers:
        - name: redis
          image: redis:8.10           # or valkey/valkey:9.1
          # Redis 8.12 and later needs this setting to start a cluster node; other servers lack it. The
          # NetworkPolicy below protects the cluster bus. Kubernetes reads $$ as $.
          command:
            - sh
            - -c
            - |
              setting=cluster-bus-port-protected-mode
              grep -qs $$setting "$$(command -v redis-server)" && set -- "$$@" --$$setting no
              exec docker-entrypoint.sh "$$@"
            - sh
          # The server hides its arguments, including the password, from the process list.
          args: [
            --cluster-enabled, "yes",
            --cluster-announce-ip, $(POD_IP),       # a restarted pod announces its new address
            --appendonly, "yes", --save, "",
            --maxmemory, 256mb,                     # leaves room under the limit below for buffers and AOF rewrites
            --requirepass, $(REDISCLI_AUTH), --masterauth, $(REDISCLI_AUTH),
          ]
          env:
            - {name: POD_IP, valueFrom: {fieldRef: {fieldPath: status.podIP}}}
            # redis-cli in the pod also uses this variable.
            - {name: REDISCLI_AUTH, valueFrom: {secretKeyRef: {name: redis, key: password}}}
          ports:
            - {name: client, containerPort: 6379}
            - {name: bus, containerPort: 16379}
          # Keeps clients away from a node that is not in a cluster because it is new or has lost its volume. A replica
          # is ready only once it is in sync, so a drain or update cannot stop its primary before then. The probe
          # ignores cluster health, because clients must still find the nodes that work. There is no livenessProbe:
          # a restart does not help a busy node, and its replica takes over.
          readinessProbe:
            periodSeconds: 5
            timeoutSeconds: 5
            exec:
              command:
                - sh
                - -c
                - |
                  cli=$(command -v redis-cli || command -v valkey-cli)
                  "$cli" cluster info | grep -q '^cluster_slots_assigned:[1-9]' || exit 1
                  case $("$cli" info) in
                    *loading:1*) exit 1 ;;
                    *role:master* | *master_link_status:up*) ;;
                    *) exit 1 ;;
                  esac
          # Fails over before a primary stops, so that clients wait less than a second instead of 20 seconds.
          lifecycle:
            preStop:
              exec:
                command:
                  - sh
                  - -c
                  - |
                    cli=$(command -v redis-cli || command -v valkey-cli)
                    # During a password change, the replica may accept only the new password.
                    export REDISCLI_AUTH="$("$cli" config get masterauth | tail -n 1)"
                    replica=$("$cli" info replication |
                      sed -n 's/^slave[0-9]*:ip=\(.*\),port=\(.*\),state=online.*/-h \1 -p \2/p' | head -n 1)
                    [ -n "$replica" ] && "$cli" $replica cluster failover || exit 0
                    for second in 1 2 3 4 5 6 7 8 9 10; do
                      "$cli" info replication | grep -q role:slave && exit
                      sleep 1
                    done
          resources:
            requests: {cpu: 100m, memory: 512Mi}
            limits: {memory: 512Mi}   # no CPU limit, because a throttled node looks dead to other nodes
          securityContext:
            {allowPrivilegeEscalation: false, readOnlyRootFilesystem: true, capabilities: {drop: [ALL]}}
          volumeMounts:
            - {name: data, mountPath: /data}        # the working directory in both images
  volumeClaimTemplates:
    - metadata: {name: data}
      spec:
        accessModes: [ReadWriteOnce]
        resources: {requests: {storage: 2Gi}}
---
# Gives the pods their hostnames: redis-0.redis, redis-1.redis, …
apiVersion: v1
kind: Service
metadata: {name: redis}
spec:
  clusterIP: None
  publishNotReadyAddresses: true      # hostnames must resolve before the nodes are ready
  selector: {app: redis}
  ports:
    - {name: client, port: 6379}
    - {name: bus, port: 16379}
---
# Clients connect here to any ready node, and learn the other nodes' addresses from it.
apiVersion: v1
kind: Service
metadata: {name: redis-client}
spec:
  selector: {app: redis}
  ports:
    - {name: client, port: 6379}
---
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata: {name: redis}
spec:
  maxUnavailable: 1
  selector: {matchLabels: {app: redis}}
---
# The client port has a password, but the bus port does not, and a new pod may reuse an old pod's address. Without this
# policy, nodes from two clusters could meet.
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata: {name: redis}
spec:
  podSelector: {matchLabels: {app: redis}}
  policyTypes: [Ingress]
  ingress:
    - ports: [{port: 6379}]
      from:
        - namespaceSelector: {}       # all pods in all namespaces; narrow this to your applications
    - ports: [{port: 16379}]
      from:
        - podSelector: {matchLabels: {app: redis}}
        - podSelector: {matchLabels: {app: clusterboot}}    # probes the port when nodes cannot reach each other
