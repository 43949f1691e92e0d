{{- include "skep.requireRecentAgents" . -}}
{{- if eq .Values.role "network" }}{{ include "skep.requirePodRanges" . }}{{ include "skep.requireLabelledRouters" . }}{{ end -}}
apiVersion: apps/v1
kind: DaemonSet
metadata:
  name: {{ include "skep.name" . }}
  namespace: {{ .Release.Namespace }}
  labels: {{- include "skep.labels" . | nindent 4 }}
spec:
  selector:
    matchLabels:
      app.kubernetes.io/name: skep
      app.kubernetes.io/instance: {{ .Release.Name }}
      app.kubernetes.io/component: agent
  updateStrategy:
    rollingUpdate: {maxUnavailable: 10%}
  template:
    metadata:
      labels:
        {{- include "skep.labels" . | nindent 8 }}
        app.kubernetes.io/component: agent
    spec:
      serviceAccountName: {{ include "skep.name" . }}
      hostNetwork: true
      dnsPolicy: Default
      priorityClassName: system-node-critical
      # Time to remove everything from the node after `helm uninstall`.
      terminationGracePeriodSeconds: 30
      # The node is not Ready before the agent runs.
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
      - name: agent
        image: {{ include "skep.image" . }}
        imagePullPolicy: {{ .Values.image.pullPolicy }}
        command: [/usr/bin/skep-agent]
        args:
        - --role={{ .Values.role }}
        - --node-name=$(NODE_NAME)
        - --data-dir=/run/skep
        - --daemonset={{ .Release.Namespace }}/{{ include "skep.name" . }}
        - --service-cluster-ip-range={{ include "skep.serviceCIDR" . }}
        {{- if eq .Values.role "network" }}
        - --cluster-cidr={{ .Values.clusterCIDR }}
        - --cni-conf-dir={{ .Values.cni.confDir }}
        - --cni-bin-dir={{ .Values.cni.binDir }}
        {{- end }}
        {{- if eq (toString .Values.podEncryption) "wireguard" }}
        - --pod-encryption=wireguard
        {{- end }}
        {{- if .Values.dns.enabled }}
        - --dns-http-address=127.0.0.1:9153
        {{- end }}
        - --metrics-bind-address={{ .Values.metricsBindAddress }}
        {{- if include "skep.needsToken" . }}
        - --metrics-token-file=/etc/skep/metrics/token
        {{- end }}
        {{- range .Values.extraArgs }}
        - {{ . | quote }}
        {{- end }}
        env:
        - name: NODE_NAME
          valueFrom: {fieldRef: {fieldPath: spec.nodeName}}
        {{- if eq .Values.role "network" }}
        # The agent reads and changes the firewall with the host's own programs.
        - {name: SKEP_HOST_ROOT, value: /host/proc/1/root}
        {{- end }}
        {{- include "skep.apiServerEnv" . | nindent 8 }}
        securityContext: {privileged: true}
        # Not port 10256, on which kube-proxy answers while both run.
        readinessProbe:
          httpGet: {{- include "skep.readiness" . | nindent 12 }}
          periodSeconds: 2
        {{- with .Values.resources }}
        resources: {{- toYaml . | nindent 10 }}
        {{- end }}
        volumeMounts:
        # The agent mounts the BPF file system if the node has none.
        - {name: bpf, mountPath: /sys/fs/bpf, mountPropagation: Bidirectional}
        - {name: cgroup, mountPath: /sys/fs/cgroup}
        # Network namespaces of pods, and the socket of the CNI plugin.
        - {name: run, mountPath: /run, mountPropagation: HostToContainer}
        {{- if eq .Values.role "network" }}
        - {name: netns, mountPath: /var/run/netns, mountPropagation: HostToContainer}
        - {name: proc, mountPath: /host/proc, readOnly: true}
        - {name: cni-conf, mountPath: {{ .Values.cni.confDir }}}
        - {name: cni-bin, mountPath: {{ .Values.cni.binDir }}}
        {{- end }}
        {{- if include "skep.needsToken" . }}
        - {name: token, mountPath: /etc/skep/metrics, readOnly: true}
        {{- end }}
      volumes:
      {{- if include "skep.needsToken" . }}
      - {name: token, secret: {secretName: {{ include "skep.name" . }}-metrics-token}}
      {{- end }}
      - {name: bpf, hostPath: {path: /sys/fs/bpf}}
      - {name: cgroup, hostPath: {path: /sys/fs/cgroup}}
      - {name: run, hostPath: {path: /run}}
      {{- if eq .Values.role "network" }}
      - {name: netns, hostPath: {path: /run/netns, type: DirectoryOrCreate}}
      - {name: proc, hostPath: {path: /proc}}
      - {name: cni-conf, hostPath: {path: {{ .Values.cni.confDir }}, type: DirectoryOrCreate}}
      - {name: cni-bin, hostPath: {path: {{ .Values.cni.binDir }}, type: DirectoryOrCreate}}
      {{- end }}
