{{- if .Values.dns.enabled }}
{{- include "skep.requireNoOtherDNS" . }}
apiVersion: v1
kind: Service
metadata:
  # Programs look up the cluster's DNS servers by this name.
  name: kube-dns
  namespace: {{ .Release.Namespace }}
  labels:
    {{- include "skep.labels" . | nindent 4 }}
    # In kube-system, network policies that allow pods with this label allow these servers, which are in the nodes' network.
    k8s-app: kube-dns
spec:
  clusterIP: {{ .Values.dns.clusterIP }}
  # Each node's own server answers its pods.
  internalTrafficPolicy: Local
  selector:
    app.kubernetes.io/name: skep
    app.kubernetes.io/instance: {{ .Release.Name }}
    app.kubernetes.io/component: dns
  ports:
  - {name: dns, port: 53, targetPort: {{ .Values.dns.port }}, protocol: UDP}
  - {name: dns-tcp, port: 53, targetPort: {{ .Values.dns.port }}, protocol: TCP}
---
apiVersion: apps/v1
kind: DaemonSet
metadata:
  name: {{ include "skep.name" . }}-dns
  namespace: {{ .Release.Namespace }}
  labels: {{- include "skep.labels" . | nindent 4 }}
spec:
  selector:
    matchLabels:
      app.kubernetes.io/name: skep
      app.kubernetes.io/instance: {{ .Release.Name }}
      app.kubernetes.io/component: dns
  template:
    metadata:
      labels:
        {{- include "skep.labels" . | nindent 8 }}
        app.kubernetes.io/component: dns
    spec:
      serviceAccountName: {{ include "skep.name" . }}
      hostNetwork: true
      dnsPolicy: Default
      priorityClassName: system-node-critical
      tolerations:
      - operator: Exists
      {{- with .Values.imagePullSecrets }}
      imagePullSecrets: {{- toYaml . | nindent 8 }}
      {{- end }}
      {{- with .Values.nodeSelector }}
      nodeSelector: {{- toYaml . | nindent 8 }}
      {{- end }}
      {{- with .Values.affinity }}
      affinity: {{- toYaml . | nindent 8 }}
      {{- end }}
      containers:
      - name: dns
        image: {{ include "skep.image" . }}
        imagePullPolicy: {{ .Values.image.pullPolicy }}
        command: [/usr/bin/skep-dns]
        args:
        - --kubeconfig=/var/run/secrets/kubernetes.io/serviceaccount
        - --data-dir=/data
        - --user=65532:65532
        - --bind-address=$(NODE_IP)
        - --port={{ .Values.dns.port }}
        - --cluster-domain={{ .Values.dns.clusterDomain }}
        {{- range splitList "," .Values.clusterCIDR }}
        - --cluster-cidr={{ trim . }}
        {{- end }}
        {{- range .Values.dns.extraArgs }}
        - {{ . | quote }}
        {{- end }}
        env:
        - name: NODE_IP
          valueFrom: {fieldRef: {fieldPath: status.hostIP}}
        {{- include "skep.apiServerEnv" . | nindent 8 }}
        # Root opens the ports, by which the agent knows this server. Then it changes its user, which ends these capabilities.
        securityContext:
          allowPrivilegeEscalation: false
          readOnlyRootFilesystem: true
          seccompProfile: {type: RuntimeDefault}
          capabilities:
            drop: [ALL]
            add: [NET_BIND_SERVICE, SETGID, SETUID]
        readinessProbe:
          httpGet: {host: 127.0.0.1, path: /readyz, port: 9153}
        volumeMounts:
        - {name: data, mountPath: /data}
      volumes:
      - {name: data, emptyDir: {}}
{{- end }}
