{{- if include "skep.needsToken" . }}
{{- $name := printf "%s-metrics-token" (include "skep.name" .) }}
# Whoever may read it can see who talks to whom, and which names pods look up.
apiVersion: v1
kind: Secret
metadata:
  name: {{ $name }}
  namespace: {{ .Release.Namespace }}
  labels: {{- include "skep.labels" . | nindent 4 }}
type: skep.dev/metrics-token
data:
  token: {{ dig "data" "token" (randAlphaNum 40 | b64enc) (lookup "v1" "Secret" .Release.Namespace $name | default dict) | quote }}
{{- end }}
