# A small image that runs clusterboot as an unprivileged user:
#   docker build -t clusterboot .
#   docker run --rm --network host -v "$PWD/topologies:/topologies:ro" clusterboot up /topologies/local.yaml
FROM python:3.13-alpine AS build
WORKDIR /src
COPY pyproject.toml README.md LICENSE ./
COPY clusterboot clusterboot
# The package has a symlink to this file.
COPY docs/troubleshooting.md docs/
RUN pip install --no-cache-dir --prefix /install .

FROM python:3.13-alpine
COPY --from=build /install /usr/local
RUN adduser -D -u 10001 clusterboot
# Numeric, because Kubernetes cannot tell from a username that the user is not root.
USER 10001
WORKDIR /home/clusterboot
ENTRYPOINT ["clusterboot"]
CMD ["--help"]
