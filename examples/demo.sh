#!/bin/sh
# Starts a topology's local servers, forms a cluster, shows its status, and stops everything.
# usage: demo.sh CLUSTERBOOT TOPOLOGY
set -eu
clusterboot=$1
case $clusterboot in
/*) ;;
*/*) clusterboot=$PWD/$clusterboot ;;
esac

# Use a separate state directory, so that the demo does not affect clusters you have spawned. And use a copy of the
# topology on free ports, because 'up' would join any servers of yours on the original ones.
directory=$(mktemp -d)
export CLUSTERBOOT_STATE="$directory/state"
topology=$(basename "$2")
clean_up() {
    if [ -d "$CLUSTERBOOT_STATE" ]; then
        "$clusterboot" down "$topology" --quiet || true
    fi
    rm -rf "$directory"
}
trap clean_up EXIT
trap 'exit 129' HUP
trap 'exit 130' INT
trap 'exit 143' TERM
python3 "$(dirname "$0")/on_free_ports.py" "$2" >"$directory/$topology"
cd "$directory"

say() { printf '\n$ clusterboot %s\n' "$*"; }

say up "$topology" --spawn
"$clusterboot" up "$topology" --spawn
say up "$topology" "   # again: nothing left to do"
"$clusterboot" up "$topology" 2>/dev/null
echo "exit status $?"
say status "$topology"
"$clusterboot" status "$topology"
say down "$topology"
"$clusterboot" down "$topology"
