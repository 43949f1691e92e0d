apiVersion: apps/v1
kind: Deployment
metadata:
  name: app-{{ .Replica }}
spec:
  replicas: 5
  selector:
    matchLabels:
      app: app-{{ .Replica }}
  template:
    metadata:
      labels:
        app: app-{{ .Replica }}
    spec:
      containers:
        - name: app
          image: localhost/app:1
          resources:
            requests: {cpu: 10m, memory: 10Mi}
          envFrom:
            - configMapRef:
                name: app-{{ .Replica }}
            - secretRef:
                name: app-{{ .Replica }}
