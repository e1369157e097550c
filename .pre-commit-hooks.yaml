- id: clusterboot-validate
  name: clusterboot validate
  description: Check topology files for Redis and Valkey clusters.
  entry: clusterboot validate
  language: python
  types: [yaml]
  files: (^|/)(topologies/.+|[^/]*topology)\.ya?ml$
