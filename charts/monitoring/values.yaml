# Values for the chart kube-prometheus-stack: see docs/operations.md.

# Scheduler and controllers are part of the API server's process, and kube-proxy's work is the agent's. Their rules and dashboards stay,
# and read those targets.
kubeControllerManager: &in-server
  jobNameOverride: apiserver
  service: {enabled: false}
  serviceMonitor: {enabled: false}
kubeScheduler: *in-server
kubeProxy:
  jobNameOverride: kubelet
  service: {enabled: false}
  serviceMonitor: {enabled: false}

# Skep has neither etcd nor CoreDNS. The alerts below cover its store and its DNS server.
kubeEtcd: {enabled: false}
coreDns: {enabled: false}

# These would only repeat the alerts on the API server and the kubelet.
defaultRules:
  disabled:
    KubeControllerManagerDown: true
    KubeProxyDown: true
    KubeSchedulerDown: true
  rules:
    kubeSchedulerAlerting: false

# Without the chart, the content of `skep` is a rule file of Prometheus.
additionalPrometheusRulesMap:
  skep:
    groups:
    - name: skep
      rules:
      - alert: SkepNoLeader
        expr: 'sum(skep_server_is_leader) != 1'
        for: 1m
        labels: {severity: critical}
        annotations:
          description: 'The servers have no single leader, so nothing can be changed. Run skep status on a server.'
      - alert: SkepServerSilent
        expr: 'max by (member) (skep_server_last_answer_seconds) > 10'
        for: 2m
        labels: {severity: warning}
        annotations:
          description: 'The server {{ $labels.member }} does not answer the leader.'
      - alert: SkepServerDiskFull
        expr: 'skep_server_disk_full > 0'
        for: 1m
        labels: {severity: critical}
        annotations:
          description: 'The disk of the server {{ $labels.instance }} is full, so it refuses new objects. Free disk space.'
      - alert: SkepStorageQuotaAlmostUsed
        expr: 'skep_server_storage_used_bytes / skep_server_storage_quota_bytes > 0.8'
        for: 1m
        labels: {severity: warning}
        annotations:
          description: 'The objects take {{ $value | humanizePercentage }} of the storage quota. Run skep status on a server.'
      - alert: SkepClockWrong
        expr: 'abs(skep_time_seconds - timestamp(skep_time_seconds)) > 60'
        for: 2m
        labels: {severity: warning}
        annotations:
          description: 'The clock of {{ $labels.instance }} differs from that of Prometheus by {{ $value | humanizeDuration }}. Run timedatectl set-ntp true on both machines.'
      - alert: SkepSnapshotsFail
        expr: 'increase(skep_server_snapshots_total{result="error"}[1h]) > 0'
        for: 0m
        labels: {severity: warning}
        annotations:
          description: 'A scheduled snapshot has failed. The log of skep-server says why.'
      - alert: SkepSnapshotUploadsFail
        expr: 'increase(skep_server_snapshot_uploads_total{result="error"}[15m]) > 0'
        for: 20m
        labels: {severity: warning}
        annotations:
          description: 'Snapshots of {{ $labels.instance }} do not arrive in S3. Run skep status there.'
      - alert: SkepSnapshotOverdue
        expr: 'time() - (skep_server_last_uploaded_snapshot_timestamp_seconds or skep_server_last_snapshot_timestamp_seconds) > 2 * skep_server_snapshot_interval_seconds'
        for: 15m
        labels: {severity: warning}
        annotations:
          description: 'The newest snapshot of {{ $labels.instance }} is older than two intervals. Run skep status there.'
      - alert: SkepCertificateFails
        expr: 'skep_certificate_order_failures > 0'
        for: 1h
        labels: {severity: warning}
        annotations:
          description: 'The Secret {{ $labels.secret_namespace }}/{{ $labels.secret }} gets no certificate for some of its hosts. Run kubectl skep status.'
      - alert: SkepCertificateExpires
        expr: 'skep_certificate_expiration_timestamp_seconds - time() < 3 * 86400 and skep_certificate_order_failures > 0'
        for: 10m
        labels: {severity: critical}
        annotations:
          description: 'The certificate in the Secret {{ $labels.secret_namespace }}/{{ $labels.secret }} is not renewed, and expires within three days. Run kubectl skep status.'
      - alert: SkepControllerFails
        expr: 'sum by (name) (rate(workqueue_retries_total{job="apiserver"}[10m])) > 1'
        for: 30m
        labels: {severity: warning}
        annotations:
          description: 'The controller {{ $labels.name }} keeps failing. See the events of its objects.'
      - alert: SkepDataplaneProblem
        expr: 'skep_dataplane_problems > 0'
        for: 5m
        labels: {severity: warning}
        annotations:
          description: 'The dataplane of {{ $labels.instance }} has a problem. Run kubectl skep status.'
      - alert: SkepNodeExcluded
        expr: 'count(sum by (instance) (skep_peers_excluded) > 0)'
        for: 2m
        labels: {severity: warning}
        annotations:
          description: '{{ $value }} nodes exclude the backends of a machine that does not answer their probes. Run kubectl skep status.'
      - alert: SkepMapAlmostFull
        expr: 'skep_dataplane_map_entries / skep_dataplane_map_max_entries > 0.9 and skep_dataplane_map_max_entries > 1000'
        for: 15m
        labels: {severity: warning}
        annotations:
          description: 'The eBPF map {{ $labels.map }} of {{ $labels.instance }} is almost full.'
      - alert: SkepConnectionsWithoutRoom
        expr: 'sum by (instance, reason) (rate(skep_pod_drop_packets_total{reason=~"table_full|no_masquerade_port"}[5m]) or rate(skep_node_drop_packets_total{reason=~"table_full|no_masquerade_port"}[5m])) > 0'
        for: 5m
        labels: {severity: warning}
        annotations:
          description: '{{ $labels.instance }} drops new connections: {{ $labels.reason }}.'
      - alert: SkepDNSFails
        expr: 'sum(rate(skep_edge_dns_responses_total{rcode="SERVFAIL"}[5m])) / sum(rate(skep_edge_dns_responses_total[5m])) > 0.1'
        for: 10m
        labels: {severity: warning}
        annotations:
          description: 'More than 10 % of DNS queries fail. Check the name servers of the nodes.'
      - alert: SkepDNSCertificateExpires
        expr: 'skep_dns_certificate_ttl_seconds < 7 * 86400'
        for: 1h
        labels: {severity: warning}
        annotations:
          description: 'The certificate of skep-dns on {{ $labels.instance }} is not renewed.'
