{{- /* A server of Skep has these kinds built in, from the same schemas. Of several releases, the first one owns the definitions. */ -}}
{{- if not (.Capabilities.APIVersions.Has "network.skep.dev/v1/PodPeer") }}
{{- range $kind, $plural := dict "AddressPool" "addresspools" "BGPPeer" "bgppeers" "EgressPolicy" "egresspolicies" "NodePolicy" "nodepolicies" }}
{{- $name := printf "%s.network.skep.dev" $plural }}
{{- $existing := lookup "apiextensions.k8s.io/v1" "CustomResourceDefinition" "" $name }}
{{- $owner := dig "metadata" "annotations" dict $existing }}
{{- $isOwn := and (eq (get $owner "meta.helm.sh/release-name") $.Release.Name) (eq (get $owner "meta.helm.sh/release-namespace") $.Release.Namespace) }}
{{- if or (not $existing) $isOwn }}
---
apiVersion: apiextensions.k8s.io/v1
kind: CustomResourceDefinition
metadata:
  name: {{ $name }}
  labels: {{- include "skep.labels" $ | nindent 4 }}
  annotations: {helm.sh/resource-policy: keep}
spec:
  group: network.skep.dev
  scope: Cluster
  names: {kind: {{ $kind }}, plural: {{ $plural }} }
  versions:
  - name: v1
    served: true
    storage: true
    schema:
      openAPIV3Schema: {{- $.Files.Get (printf "kinds/%s.json" $kind) | trim | nindent 8 }}
{{- end }}
{{- end }}
{{- end }}
