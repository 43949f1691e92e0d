# Manifests for kind know the StorageClass by this name. The default one is skep-local.
apiVersion: storage.k8s.io/v1
kind: StorageClass
metadata:
  name: standard
provisioner: skep.dev/local
volumeBindingMode: WaitForFirstConsumer
allowVolumeExpansion: true
# There, sizes mean nothing.
parameters: {allowOvercommit: "true", enforceSize: "false"}
