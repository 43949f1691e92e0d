{{- if eq (toString .Values.podEncryption) "wireguard" }}
{{- if ne .Values.role "network" }}{{ fail "podEncryption needs role=network: with the role services, the CNI plugin carries the traffic of pods" }}{{ end }}
{{- $name := printf "%s:%s:keys" .Release.Namespace (include "skep.name" .) }}
# Each agent writes its public key into its Node. RBAC can only allow that for all Nodes, so the policy below narrows it.
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRole
metadata:
  name: {{ $name }}
  labels: {{- include "skep.labels" . | nindent 4 }}
rules:
- apiGroups: [""]
  resources: [nodes]
  verbs: [patch]
---
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRoleBinding
metadata:
  name: {{ $name }}
  labels: {{- include "skep.labels" . | nindent 4 }}
roleRef:
  apiGroup: rbac.authorization.k8s.io
  kind: ClusterRole
  name: {{ $name }}
subjects:
- kind: ServiceAccount
  name: {{ include "skep.name" . }}
  namespace: {{ .Release.Namespace }}
{{- $name = replace ":" "." $name }}
---
apiVersion: admissionregistration.k8s.io/v1
kind: ValidatingAdmissionPolicy
metadata:
  name: {{ $name }}
  labels: {{- include "skep.labels" . | nindent 4 }}
spec:
  failurePolicy: Fail
  matchConstraints:
    resourceRules:
    - {apiGroups: [""], apiVersions: [v1], operations: [UPDATE], resources: [nodes]}
  matchConditions:
  - name: agent
    expression: request.userInfo.username == "system:serviceaccount:{{ .Release.Namespace }}:{{ include "skep.name" . }}"
  variables:
  - name: before
    expression: oldObject.metadata.?annotations.orValue({})
  - name: after
    expression: object.metadata.?annotations.orValue({})
  validations:
  - expression: request.userInfo.?extra[?"authentication.kubernetes.io/node-name"].orValue([]) == [object.metadata.name]
    message: an agent may change only the Node on which it runs
  - expression: >-
      object.?spec == oldObject.?spec && object.metadata.?labels == oldObject.metadata.?labels
      && object.metadata.?finalizers == oldObject.metadata.?finalizers
      && object.metadata.?ownerReferences == oldObject.metadata.?ownerReferences
      && [variables.before, variables.after].all(annotations, annotations.all(name,
        name.startsWith("network.skep.dev/wireguard-") || variables.before[?name] == variables.after[?name]))
    message: an agent may change only the annotations network.skep.dev/wireguard-*
---
apiVersion: admissionregistration.k8s.io/v1
kind: ValidatingAdmissionPolicyBinding
metadata:
  name: {{ $name }}
  labels: {{- include "skep.labels" . | nindent 4 }}
spec:
  policyName: {{ $name }}
  validationActions: [Deny]
{{- end }}
