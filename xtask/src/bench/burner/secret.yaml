apiVersion: v1
kind: Secret
metadata:
  name: app-{{ .Replica }}
stringData:
  password: "{{ randAlphaNum 256 }}"
