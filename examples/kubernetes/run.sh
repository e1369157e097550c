#!/bin/sh
# Runs a clusterboot command in Kubernetes immediately, prints its log and returns its exit status:
#
#   sh examples/kubernetes/run.sh up --rebalance --dry-run
#
# The Job is created from cronjob/clusterboot and uses the most recently applied topology.
set -eu

command=${1:?'which command? for example: status'}
shift
job=clusterboot-$command-$(date +%s)-$$

# kubectl encodes the arguments as JSON. Kubernetes expands $(NAME) in them, and reads $$ as $.
arguments=$(kubectl create job "$job" --image=none --dry-run=client \
    -o 'jsonpath={.spec.template.spec.containers[0].command}' -- "$command" /topology/topology.yaml "$@")
arguments=$(printf '%s\n' "$arguments" | sed 's/\$/$$/g')

# Remove the owner, or the CronJob would delete the Job and its log after a few more runs. Remove the deadline,
# because moving slots may take hours. Keep the log for a day.
kubectl create job "$job" --from=cronjob/clusterboot --dry-run=client -o json |
    kubectl patch --local -f - -o json -p "
        metadata: {ownerReferences: null}
        spec:
          activeDeadlineSeconds: null
          ttlSecondsAfterFinished: 86400
          template: {spec: {containers: [{name: clusterboot, args: $arguments}]}}" |
    kubectl create -f - >&2
trap 'echo "$job is still running. To see it: kubectl logs --follow job/$job. To stop it: kubectl delete job $job" >&2
    exit 130' INT

# Prints why the pod is missing or does not start: a quota, no room on any machine, or a wrong image.
warnings=
warn() {
    known=$warnings
    warnings=$(kubectl get events --field-selector type=Warning \
        -o 'jsonpath={range .items[*]}{.involvedObject.name}{": "}{.message}{"\n"}{end}' | sed -n "/^$job/p")
    [ "$warnings" = "$known" ] || printf '%s\n' "$warnings" >&2
}

# Prints the log from where it left off, because kubectl exits early, without an error, if its connection drops.
printed=0
follow() {
    printed=$(kubectl logs --follow "job/$job" | {
        line=0
        while IFS= read -r text; do
            line=$((line + 1))
            [ "$line" -gt "$printed" ] || continue
            printf '%s\n' "$text" >&3 || exit
            printed=$line
        done
        echo "$printed"
    }) || exit                          # the output was closed
}
exec 3>&1

# Retry anything that fails. Read the log once more after the Job ends, so that it is complete.
until
    state=$(kubectl get job "$job" --ignore-not-found -o 'jsonpath={.kind}{.status.conditions[*].type}') &&
        pod=$(kubectl get pods --selector "job-name=$job" -o \
            'jsonpath={.items[*].status.phase}:{.items[*].status.containerStatuses[*].state.terminated.exitCode}') &&
        case $pod in :* | Pending:*) warn ;; *) follow ;; esac &&
        [ "$state" != Job ]
do sleep 1; done

status=${pod#*:}
if [ -z "$status" ]; then
    warn
    echo "$job was stopped from outside, so it has no exit status. Rerun the same command" >&2
    exit 1
fi
exit "$status"
