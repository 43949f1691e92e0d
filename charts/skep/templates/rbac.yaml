apiVersion: v1
kind: ServiceAccount
metadata:
  name: {{ include "skep.name" . }}
  namespace: {{ .Release.Namespace }}
  labels: {{- include "skep.labels" . | nindent 4 }}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRole
metadata:
  name: {{ .Release.Namespace }}:{{ include "skep.name" . }}
  labels: {{- include "skep.labels" . | nindent 4 }}
rules:
- apiGroups: [""]
  resources: [services, nodes, pods, namespaces]
  verbs: [list, watch]
- apiGroups: [discovery.k8s.io]
  resources: [endpointslices]
  verbs: [list, watch]
- apiGroups: [""]
  resources: [events]
  verbs: [create, patch]
# The pod CIDRs that were added to the cluster.
- apiGroups: [""]
  resources: [configmaps]
  resourceNames: [skep-config]
  verbs: [list, watch]
# Whoever renews the lease of a node runs its pods: a kubelet, or Skep's own agent, beside which this one changes nothing.
- apiGroups: [coordination.k8s.io]
  resources: [leases]
  verbs: [get]
# Network policies. The agent asks for kinds that the API server may lack: without these rights it could not tell.
- apiGroups: [networking.k8s.io]
  resources: [networkpolicies]
  verbs: [list, watch]
- apiGroups: [policy.networking.k8s.io]
  resources: [clusternetworkpolicies]
  verbs: [list, watch]
- apiGroups: [network.skep.dev]
  resources: [egresspolicies, nodepolicies, podpeers]
  verbs: [list, watch]
# The addresses that nodes announce, and the routers to which they do.
- apiGroups: [network.skep.dev]
  resources: [addresspools, bgppeers]
  verbs: [list, watch]
---
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRoleBinding
metadata:
  name: {{ .Release.Namespace }}:{{ include "skep.name" . }}
  labels: {{- include "skep.labels" . | nindent 4 }}
roleRef:
  apiGroup: rbac.authorization.k8s.io
  kind: ClusterRole
  name: {{ .Release.Namespace }}:{{ include "skep.name" . }}
subjects:
- kind: ServiceAccount
  name: {{ include "skep.name" . }}
  namespace: {{ .Release.Namespace }}
---
# With this the agent notices that its DaemonSet was deleted, and removes what it made on the node.
apiVersion: rbac.authorization.k8s.io/v1
kind: Role
metadata:
  name: {{ include "skep.name" . }}
  namespace: {{ .Release.Namespace }}
  labels: {{- include "skep.labels" . | nindent 4 }}
rules:
- apiGroups: [apps]
  resources: [daemonsets]
  resourceNames: [{{ include "skep.name" . }}]
  verbs: [list, watch]
---
apiVersion: rbac.authorization.k8s.io/v1
kind: RoleBinding
metadata:
  name: {{ include "skep.name" . }}
  namespace: {{ .Release.Namespace }}
  labels: {{- include "skep.labels" . | nindent 4 }}
roleRef:
  apiGroup: rbac.authorization.k8s.io
  kind: Role
  name: {{ include "skep.name" . }}
subjects:
- kind: ServiceAccount
  name: {{ include "skep.name" . }}
  namespace: {{ .Release.Namespace }}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: Role
metadata:
  name: {{ .Release.Namespace }}:{{ include "skep.name" . }}:bgp-passwords
  namespace: kube-system
  labels: {{- include "skep.labels" . | nindent 4 }}
rules:
- apiGroups: [""]
  resources: [secrets]
  resourceNames: [skep-bgp-passwords]
  verbs: [get, list, watch]
---
apiVersion: rbac.authorization.k8s.io/v1
kind: RoleBinding
metadata:
  name: {{ .Release.Namespace }}:{{ include "skep.name" . }}:bgp-passwords
  namespace: kube-system
  labels: {{- include "skep.labels" . | nindent 4 }}
roleRef:
  apiGroup: rbac.authorization.k8s.io
  kind: Role
  name: {{ .Release.Namespace }}:{{ include "skep.name" . }}:bgp-passwords
subjects:
- kind: ServiceAccount
  name: {{ include "skep.name" . }}
  namespace: {{ .Release.Namespace }}
