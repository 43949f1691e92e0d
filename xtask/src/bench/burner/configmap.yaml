apiVersion: v1
kind: ConfigMap
metadata:
  name: app-{{ .Replica }}
data:
  settings: "{{ randAlphaNum 1024 }}"
