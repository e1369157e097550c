# Forms the cluster and rejoins pods that have moved. It changes nothing if the cluster is Ready, and never moves slots.
# This is a CronJob because 'kubectl apply' cannot update a plain Job. Use run.sh to run it immediately.
apiVersion: batch/v1
kind: CronJob
metadata: {name: clusterboot}
spec:
  schedule: "* * * * *"
  concurrencyPolicy: Forbid
  jobTemplate:
    spec:
      backoffLimit: 0                 # the next run is the retry
      activeDeadlineSeconds: 600      # a pod that cannot start (a wrong image, say) must not block the next run
      template:
        metadata: {labels: {app: clusterboot}}
        spec:
          restartPolicy: Never
          automountServiceAccountToken: false
          securityContext: {runAsNonRoot: true, seccompProfile: {type: RuntimeDefault}}
          containers:
            - name: clusterboot
              image: clusterboot
              imagePullPolicy: IfNotPresent
              args: [up, /topology/topology.yaml, --wait, "45"]
              env:
                - {name: REDIS_PASSWORD, valueFrom: {secretKeyRef: {name: redis, key: password}}}
              resources: {requests: {cpu: 100m, memory: 128Mi}, limits: {memory: 256Mi}}
              securityContext:
                {allowPrivilegeEscalation: false, readOnlyRootFilesystem: true, capabilities: {drop: [ALL]}}
              volumeMounts:
                - {name: topology, mountPath: /topology}
          volumes:
            - {name: topology, configMap: {name: redis-topology}}
