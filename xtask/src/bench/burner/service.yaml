apiVersion: v1
kind: Service
metadata:
  name: app-{{ .Replica }}
spec:
  selector:
    app: app-{{ .Replica }}
  ports:
    - {port: 80, targetPort: 8080}
