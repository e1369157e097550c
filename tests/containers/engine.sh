#!/bin/sh
# Runs a command with the container engine of this machine, in ENGINE: docker, else podman.
#
# podman gets namespaces of its own: it sees no image, container, port or packet filter of this machine, and nothing
# remains, however the command ends. Where no registry answers, stand-ins get the names of the images. They consist of
# settings; their programs are those of this machine, mounted read-only.
set -eu

untested() {
    echo "!!! NOT TESTED: docker-compose.yml and the image. $1" >&2
    exit 0
}

# The first process of a pid namespace takes all others with it.
if [ "$$" != 1 ]; then
    if docker compose version >/dev/null 2>&1 && docker info >/dev/null 2>&1; then
        ENGINE=docker exec "$@"
    fi
    [ "$(id -u)" = 0 ] && command -v podman >/dev/null || untested "This needs Docker, or podman and root."
    inside="unshare --mount --propagation private --pid --fork --kill-child --mount-proc"
    $inside true || untested "This machine allows no namespaces."
    exec $inside sh "$0" "$@"
fi
if grep ' shared:' /proc/self/mountinfo; then
    echo "What is mounted here would be seen outside." >&2
    exit 1
fi

resolver=$(cat /etc/resolv.conf)
# All that podman writes is in memory.
mkdir -p /var/lib/containers
for folder in /run /dev/shm /var/lib/containers; do
    mount -t tmpfs tmpfs "$folder"
done
# It may be a link into /run.
if ! [ -e /etc/resolv.conf ]; then
    file=$(realpath -m /etc/resolv.conf)
    mkdir -p "${file%/*}"
    echo "$resolver" >"$file"
fi
# crun refuses a mixture of old and new control groups, even to use none of them.
umount /sys/fs/cgroup/unified 2>/dev/null || true

volumes=$(.venv/bin/python - <<'END'
import json, sys
from pathlib import Path

import pip

from tests.docs.images import image
from tests.harness.servers import binary

system = ("/bin", "/lib", "/lib64", "/usr/bin", "/usr/lib", "/usr/lib64")
places = {folder: folder for folder in system if Path(folder).exists()}
places |= {"/python": sys.base_prefix, "/packages": Path(pip.__file__).parents[1]}
libraries = Path(binary("redis812")).parent / "files/redis812"
places |= {"/redis": "/run/redis", "/valkey": "/run/valkey", libraries: libraries}
for kind, name in (("redis812", "redis"), ("valkey91", "valkey")):
    image(kind, Path("/run", name))
print(json.dumps([f"{here}:{inside}:ro" for inside, here in places.items()]))
END
)
limit() { prlimit --noheadings --output HARD "--$1" | sed "s/unlimited/-1/; s/.*/\"$1=&:&\"/"; }

# This machine may be a container itself: without systemd, control groups and the right to raise limits.
cat >/run/containers.conf <<END
[containers]
cgroups = "disabled"
default_ulimits = [$(limit nofile), $(limit nproc)]
log_driver = "k8s-file"
volumes = $volumes
[engine]
cgroup_manager = "cgroupfs"
events_logger = "file"
[network]
network_backend = "netavark"
network_config_dir = "/run/networks"
END
cat >/run/storage.conf <<END
[storage]
driver = "overlay"
graphroot = "/run/images"
runroot = "/run/containers"
END
echo 'unqualified-search-registries = ["docker.io"]' >/run/registries.conf
export CONTAINERS_CONF=/run/containers.conf CONTAINERS_STORAGE_CONF=/run/storage.conf
export CONTAINERS_REGISTRIES_CONF=/run/registries.conf BUILDAH_ISOLATION=chroot DISABLE_HC_SYSTEMD=true
export TMPDIR=/run ENGINE=podman

alone() { unshare --net sh -c 'ip link set lo up && exec "$@"' sh "$@"; }
mkdir /run/empty
alone podman run --rm --publish 127.0.0.1:7001:7001 --rootfs /run/empty true || untested "podman does not work here."

if timeout 10 podman manifest inspect redis:8.10 >/dev/null 2>&1 && podman pull --quiet redis:8.10 valkey/valkey:9.1; then
    sed -i '/^volumes/d' /run/containers.conf
    # Again from the cache later, where no other machine can be reached.
    podman build --quiet .
    podman build --quiet --format docker --target cluster .
else
    echo "No registry answers: the images are stand-ins. Their size does not include Python and its packages."
    stand_in() { podman build --quiet --layers=false --tag "$1" --file - "${2:-/run/empty}" >/dev/null; }
    base_of() { sed -n "s/^FROM \(.*\) AS $1\$/\1/p" Dockerfile; }
    server() {
        stand_in "$1" <<END
FROM scratch
ENV PATH=/usr/bin:/bin:$2
VOLUME /data
WORKDIR /data
ENTRYPOINT ["docker-entrypoint.sh"]
END
    }
    # It behaves like Redis 8.12, which IMAGE may select, and which needs one more setting.
    server redis:8.10 /redis
    server valkey/valkey:9.1 /valkey
    stand_in "$(base_of build)" <<'END'
FROM scratch
ENV PATH=/usr/local/bin:/usr/bin:/bin PYTHONPATH=/packages LD_LIBRARY_PATH=/python/lib
# A clone below /tmp brings that folder.
RUN mkdir -p /tmp && chmod 1777 /tmp && /python/bin/python3 -m venv --without-pip /usr/local
RUN echo 'exec python3 -m pip "$@" --no-index --no-build-isolation' >/usr/local/bin/pip
RUN echo 'echo "$4:x:$3:$3::/home/$4:/bin/sh" >>/etc/passwd; mkdir -p /home/$4' >/usr/local/bin/adduser
RUN chmod +x /usr/local/bin/pip /usr/local/bin/adduser && ln -s adduser /usr/local/bin/useradd
END
    podman tag "$(base_of build)" "$(base_of cluster)"
    # The Valkey is the real one. The Dockerfile's own line installs it here, where the channel can be reached.
    command -v micromamba >/dev/null || untested "Without a registry, this needs micromamba."
    unshare --mount sh -ec "mount -t tmpfs tmpfs /opt
        $(sed -n 's/^RUN \(micromamba .*\)/\1/p' Dockerfile) --root-prefix /run/mamba
        cp -a /opt /run/opt"
    stand_in "$(base_of valkey)" /run/opt <<'END'
FROM scratch
COPY . /opt
RUN mkdir -p /usr/local/bin && ln -s /bin/true /usr/local/bin/micromamba
END
fi

# systemd would run the health checks, and 'podman wait' of newer versions needs them. A check may fail at first.
while sleep 2; do
    podman ps --quiet --filter health=starting | xargs -r -n 1 podman healthcheck run || true
done >/dev/null 2>&1 &

alone "$@"
