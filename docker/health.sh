#!/bin/sh
# The container is healthy once the cluster has been Ready, and while its first node serves and reaches all others.
# This runs every few seconds, so it makes one connection and does not start Python.
set -eu
cd /tmp/cluster || exit 1
{
    read -r port
    read -r cert
    read -r key
} <health

if [ -e password ]; then
    IFS= read -r REDISCLI_AUTH <password
    export REDISCLI_AUTH
fi
if [ -e ca.pem ]; then
    set -- --tls --cacert ca.pem --cert "$cert" --key "$key"
fi

replies=$(printf 'CLUSTER INFO\nCLUSTER NODES\n' | timeout 10 valkey-cli -p "$port" "$@") || exit 1
case $replies in
*' disconnected'* | *master,fail* | *slave,fail*) ;;
*cluster_state:ok*) exit 0 ;;
esac
echo "The cluster is not Ready. To see why: clusterboot status /tmp/cluster/topology.yaml"
exit 1
