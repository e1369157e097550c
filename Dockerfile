# A small image that runs clusterboot as an unprivileged user:
#   docker build -t clusterboot .
#   docker run --rm --network host -v "$PWD/topologies:/topologies:ro" clusterboot up /topologies/local.yaml
# And a whole cluster in one container, for tests (docs/docker.md):
#   docker build --target cluster -t clusterboot-cluster .
#   docker run --rm -p 127.0.0.1:7001-7006:7001-7006 clusterboot-cluster
FROM mambaorg/micromamba:2 AS valkey
USER 0
# This build has TLS, and brings its own openssl. Alpine's package has TLS only as a separate module.
RUN micromamba create --yes --quiet --prefix /opt/valkey --override-channels --channel conda-forge valkey-server=9.1

# Debian, because that Valkey needs glibc.
FROM python:3.13-slim AS cluster
COPY --from=valkey /opt/valkey /opt/valkey
ENV PATH=$PATH:/opt/valkey/bin
RUN useradd -m -u 10001 clusterboot
# The base images have no compiled standard library, and user 10001 could not save one. Without this step, every
# command would spend two seconds on compiling it.
RUN python3 -m compileall -q /usr/local/lib
COPY pyproject.toml README.md LICENSE /src/
COPY clusterboot /src/clusterboot
COPY docs /src/docs
RUN pip install --no-cache-dir /src
COPY docker/cluster.sh docker/health.sh /usr/local/bin/
WORKDIR /home/clusterboot
USER 10001
# cluster.sh links /tmp/cluster to the cluster's directory once it is Ready.
ENV CLUSTERBOOT_TOPOLOGY=/tmp/cluster/topology.yaml
EXPOSE 7001-7006
HEALTHCHECK --interval=3s --timeout=20s --start-period=60s --retries=10 CMD ["sh", "/usr/local/bin/health.sh"]
ENTRYPOINT ["sh", "/usr/local/bin/cluster.sh"]

FROM python:3.13-alpine AS build
WORKDIR /src
COPY pyproject.toml README.md LICENSE ./
COPY clusterboot clusterboot
COPY docs docs
RUN pip install --no-cache-dir --prefix /install .

# The last stage is the default.
FROM python:3.13-alpine AS command
RUN python3 -m compileall -q /usr/local/lib
COPY --from=build /install /usr/local
RUN adduser -D -u 10001 clusterboot
WORKDIR /home/clusterboot
# Numeric, because Kubernetes cannot tell from a username that the user is not root.
USER 10001
ENTRYPOINT ["clusterboot"]
CMD ["--help"]
