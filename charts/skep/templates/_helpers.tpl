{{- define "skep.name" -}}
{{ .Release.Name | trunc 50 | trimSuffix "-" }}
{{- end }}

{{- define "skep.labels" -}}
app.kubernetes.io/name: skep
app.kubernetes.io/instance: {{ .Release.Name }}
app.kubernetes.io/version: {{ .Chart.AppVersion | quote }}
app.kubernetes.io/managed-by: {{ .Release.Service }}
{{- end }}

{{- define "skep.image" -}}
{{ .Values.image.repository }}:{{ .Values.image.tag | default .Chart.AppVersion }}
{{- end }}

{{/* Address and port of the API server: the values, or else the first endpoint of its Service. */}}
{{- define "skep.apiServer" -}}
{{- $host := .Values.apiServer.host -}}
{{- $port := .Values.apiServer.port | toString -}}
{{- if not $host -}}
  {{- $slice := lookup "discovery.k8s.io/v1" "EndpointSlice" "default" "kubernetes" -}}
  {{- if $slice -}}
    {{- $host = (first (first $slice.endpoints).addresses) -}}
    {{- $port = $port | default ((first $slice.ports).port | int | toString) -}}
  {{- end -}}
{{- end -}}
{{- $_ := required "set apiServer.host to the address of the API server: it cannot be read from the cluster here" $host -}}
{{- dict "host" $host "port" ($port | default "6443") | toJson -}}
{{- end }}

{{/* CIDR ranges of Services: the value, or else the cluster's own object. */}}
{{- define "skep.serviceCIDR" -}}
{{- $ranges := .Values.serviceCIDR -}}
{{- if not $ranges -}}
  {{- with lookup "networking.k8s.io/v1" "ServiceCIDR" "" "kubernetes" -}}
    {{- $ranges = join "," .spec.cidrs -}}
  {{- end -}}
{{- end -}}
{{- required "set serviceCIDR to --service-cluster-ip-range of the API server: it cannot be read from the cluster here" $ranges -}}
{{- end }}

{{/* Fails if the running agents are too old for a rolling upgrade. */}}
{{- define "skep.requireRecentAgents" -}}
{{- $oldest := "0.4.0" -}}
{{- with lookup "apps/v1" "DaemonSet" .Release.Namespace (include "skep.name" .) -}}
  {{- $version := get (.metadata.labels | default dict) "app.kubernetes.io/version" -}}
  {{- if and (regexMatch "^[0-9]+\\.[0-9]+\\.[0-9]+$" $version) (semverCompare (print "<" $oldest) $version) -}}
    {{- fail (printf "the agents have version %s, but a rolling upgrade starts from %s: upgrade to the chart and image of %s first" $version $oldest $oldest) -}}
  {{- end -}}
{{- end -}}
{{- end }}

{{/* Fails if no node has a range of pods, which some clouds' clusters lack. */}}
{{- define "skep.requirePodRanges" -}}
{{- $nodes := 0 -}}
{{- $ranges := 0 -}}
{{- range (lookup "v1" "Node" "" "").items -}}
  {{- $nodes = add $nodes 1 -}}
  {{- if .spec.podCIDR -}}{{- $ranges = add $ranges 1 -}}{{- end -}}
{{- end -}}
{{- if and $nodes (not $ranges) -}}
  {{- fail "role=network needs pod CIDRs on the Node objects, and no node has one: start kube-controller-manager with --allocate-node-cidrs, or keep your CNI plugin and use role=services" -}}
{{- end -}}
{{- end }}

{{/* Fails if the cluster's DNS Service belongs to other servers: CoreDNS, or those that a cluster of Skep has on each node. */}}
{{- define "skep.requireNoOtherDNS" -}}
{{- with lookup "v1" "Service" "kube-system" "kube-dns" -}}
  {{- if not .spec.selector -}}
    {{- fail "the Service kube-dns has no selector, as in a cluster of Skep, whose nodes have DNS servers already: set dns.enabled=false" -}}
  {{- else if ne (get (.metadata.labels | default dict) "app.kubernetes.io/name") "skep" -}}
    {{- fail (printf "the Service kube-dns with the address %s belongs to other DNS servers: delete it with `kubectl -n kube-system delete service kube-dns`, then try again at once, because pods cannot resolve names meanwhile" .spec.clusterIP) -}}
  {{- end -}}
{{- end -}}
{{- end }}

{{/* Not empty if the metrics port needs a token. The values of an earlier release may have null. */}}
{{- define "skep.needsToken" -}}
{{- if ne (toString .Values.metricsToken) "false" }}true{{ end -}}
{{- end }}

{{/* Fails if an upgrade from 0.4 would stop a router in a pod, whose namespace now needs a label. */}}
{{- define "skep.requireLabelledRouters" -}}
{{- $key := "skep.dev/allow-any-source" -}}
{{- $agent := lookup "apps/v1" "DaemonSet" .Release.Namespace (include "skep.name" .) | default dict -}}
{{- $version := dig "metadata" "labels" "app.kubernetes.io/version" "" $agent -}}
{{- if and (hasPrefix "0.4." $version) (not (contains "--allow-any-source" (toJson .Values.extraArgs))) -}}
  {{- range (lookup "v1" "Pod" "" "").items -}}
    {{- if eq (dig "metadata" "annotations" $key "" .) "true" -}}
      {{- if ne (dig "metadata" "labels" $key "" (lookup "v1" "Namespace" "" .metadata.namespace)) "true" -}}
        {{- fail (printf "the annotation %s of the pod %s/%s now counts only in a namespace with that label: run `kubectl label namespace %s %s=true`, or remove the annotation" $key .metadata.namespace .metadata.name .metadata.namespace $key) -}}
      {{- end -}}
    {{- end -}}
  {{- end -}}
{{- end -}}
{{- end }}

{{- define "skep.apiServerEnv" -}}
{{- $server := include "skep.apiServer" . | fromJson -}}
- name: KUBERNETES_SERVICE_HOST
  value: {{ $server.host | quote }}
- name: KUBERNETES_SERVICE_PORT
  value: {{ $server.port | quote }}
{{- end }}

{{/* Readiness endpoint of the agent: it is ready once Services, and with the role network also network policies, have been applied to the node. */}}
{{- define "skep.readiness" -}}
{{- $host := regexReplaceAll ":[0-9]+$" .Values.metricsBindAddress "" | trimPrefix "[" | trimSuffix "]" -}}
path: /readyz
host: {{ has $host (list "0.0.0.0" "::") | ternary "127.0.0.1" $host | quote }}
port: {{ regexFind "[0-9]+$" .Values.metricsBindAddress }}
{{- end }}
