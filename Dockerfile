# A small image that runs clusterboot as an unprivileged user:
#   docker build -t clusterboot .
#   docker run --rm --network host -v "$PWD/topologies:/topologies:ro" clusterboot up /topologies/local.yaml
# And a whole cluster in one container, for tests (docs/docker.md):
#   docker build --target cluster -t clusterboot-cluster .
#   docker run --rm -p 127.0.0.1:7001-7006:7001-7006 clusterboot-cluster
FROM python:3.13-alpine AS build
WORKDIR /src
COPY pyproject.toml README.md LICENSE ./
COPY clusterboot clusterboot
RUN pip install --no-cache-dir --prefix /install .

FROM python:3.13-alpine AS command
COPY --from=build /install /usr/local
RUN adduser -D -u 10001 clusterboot
WORKDIR /home/clusterboot

FROM command AS cluster
RUN apk add --no-cache valkey valkey-cli openssl
COPY docker/cluster.sh /usr/local/bin/cluster.sh
USER 10001
# cluster.sh links /tmp/cluster to the cluster's directory once it is Ready.
ENV CLUSTERBOOT_TOPOLOGY=/tmp/cluster/topology.yaml
EXPOSE 7001-7006
HEALTHCHECK --interval=3s --timeout=20s --start-period=60s --retries=10 \
    CMD test -e /tmp/cluster/topology.yaml && clusterboot status --quiet /tmp/cluster/topology.yaml
ENTRYPOINT ["sh", "/usr/local/bin/cluster.sh"]

# The last stage is the default.
FROM command
# Numeric, because Kubernetes cannot tell from a username that the user is not root.
USER 10001
ENTRYPOINT ["clusterboot"]
CMD ["--help"]
