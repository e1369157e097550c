#!/bin/sh
# Runs a cluster in the foreground until the container is stopped. Arguments are passed to 'clusterboot run'.
set -eu
rm -f /tmp/cluster

# Some CI systems cannot give a service arguments. The words are split at spaces, and are not file patterns.
set -f
set -- ${CLUSTERBOOT_OPTIONS:-} "$@"

# The nodes reach each other on loopback. Only clients are sent to the announced host.
host=${CLUSTERBOOT_ANNOUNCE_HOST:-127.0.0.1}
case $host in *[!A-Za-z0-9.-]*)
    echo "error: CLUSTERBOOT_ANNOUNCE_HOST may have only letters, digits, hyphens and dots." >&2
    exit 125
esac
if [ "$host" != 127.0.0.1 ]; then
    set -- --set "cluster-announce-hostname=$host" --set cluster-preferred-endpoint-type=hostname "$@"
fi

exec clusterboot run --primaries "${CLUSTERBOOT_PRIMARIES:-3}" --replicas "${CLUSTERBOOT_REPLICAS:-1}" \
    --port "${CLUSTERBOOT_FIRST_PORT:-7001}" --set 'bind=* -::*' --set protected-mode=no "$@" -- sh -c '
        trap "exit 0" TERM INT
        first=${CLUSTERBOOT_NODES%%,*}
        printf "%s\n" "${first##*:}" "$CLUSTERBOOT_TLS_CERT" "$CLUSTERBOOT_TLS_KEY" >"${CLUSTERBOOT_TOPOLOGY%/*}/health"
        ln -s "${CLUSTERBOOT_TOPOLOGY%/*}" /tmp/cluster
        echo "Ready: $CLUSTERBOOT_NODES" | sed "s/127.0.0.1/$0/g"
        sleep 2147483647 &
        wait
    ' "$host"
