# kubectl apply -k examples/kubernetes
# For the steps before and after, see docs/kubernetes.md.
apiVersion: kustomize.config.k8s.io/v1beta1
kind: Kustomization
namespace: redis
resources: [redis.yaml, clusterboot.yaml]

images:
  - {name: clusterboot, newName: clusterboot, newTag: "latest"}   # set to the image you pushed

# The name needs no hash, because each clusterboot run is a new pod that reads the current file.
configMapGenerator:
  - {name: redis-topology, files: [topology.yaml]}
generatorOptions: {disableNameSuffixHash: true}
