# One round of `cargo xtask bench burner`. Each iteration is a namespace with 20 pods; all are deleted at the end.
# The measurement podLatency needs events and conditions that kwok does not make.
global:
  gc: true
jobs:
  - name: density
    namespace: density
    jobIterations: {{ .ITERATIONS }}
    qps: 200
    burst: 200
    preLoadImages: false
    maxWaitTimeout: 10m
    objects:
      - {objectTemplate: configmap.yaml, replicas: 4}
      - {objectTemplate: secret.yaml, replicas: 4}
      - {objectTemplate: service.yaml, replicas: 2}
      - {objectTemplate: deployment.yaml, replicas: 4}
