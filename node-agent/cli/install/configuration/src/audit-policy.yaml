# The audit policy of `hardening: cis`, written at each start of the server. For another one, set audit-policy-file.
apiVersion: audit.k8s.io/v1
kind: Policy
omitStages: [RequestReceived]
omitManagedFields: true
rules:
  # Health checks and heartbeats would be most of the log.
  - level: None
    nonResourceURLs: ["/healthz*", "/livez*", "/readyz*"]
  - level: None
    userGroups: ["system:nodes"]
    verbs: [get, update, patch]
    namespaces: [kube-node-lease]
    resources: [{group: coordination.k8s.io, resources: [leases]}]
  - level: None
    users: ["system:apiserver", "system:kube-controller-manager", "system:kube-scheduler"]
    resources: [{group: coordination.k8s.io, resources: [leases]}]
  # Who was given which rights, and what can change or refuse requests.
  - level: Request
    verbs: [create, update, patch, delete, deletecollection]
    resources: [{group: rbac.authorization.k8s.io}, {group: admissionregistration.k8s.io}]
  # Without bodies, since those of Secrets, ConfigMaps, pods and tokens can have credentials.
  - level: Metadata
