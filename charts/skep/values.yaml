# "services" replaces kube-proxy, beside any CNI plugin. "network" also replaces the CNI plugin, and enforces network policies.
role: services

image:
  repository: localhost/skep
  # The chart's appVersion if empty.
  tag: ""
  pullPolicy: IfNotPresent
imagePullSecrets: []

# Address of the API server, not of its Service, which works only while the agent runs. If empty, it is read from the cluster at
# installation. With several API servers, set that of their load balancer.
apiServer:
  host: ""
  port: ""

# CIDR range of Services; with IPv6 two ranges, separated by a comma. If empty, it is read from the cluster (Kubernetes 1.33 and later).
serviceCIDR: ""
# CIDR range of pods, as in --cluster-cidr of kube-controller-manager. The role network needs it, and with any role Skep's DNS server, which
# answers only clients in this range. Further ranges go to the key added-cluster-cidrs of the ConfigMap kube-system/skep-config.
clusterCIDR: 10.244.0.0/16

# "wireguard" encrypts the traffic of pods between nodes; needs the role network, and WireGuard in the nodes' kernels.
podEncryption: "off"

# Metrics and the data of `kubectl skep`, over HTTP: they also tell which workloads talk to each other, and which names they look up. With
# 127.0.0.1:10246 only programs on the node can read them.
metricsBindAddress: 0.0.0.0:10246
# Whether that port needs the token in the Secret RELEASE-metrics-token.
metricsToken: true

# More flags of skep-agent, such as --lb-mode=dsr or --host-routing=kernel.
extraArgs: []

# Directories of the container runtime on the nodes, for the role network.
cni:
  confDir: /etc/cni/net.d
  binDir: /opt/cni/bin

resources:
  requests: {cpu: 20m, memory: 64Mi}
nodeSelector: {kubernetes.io/os: linux}
affinity: {}

# Skep's DNS server on each node, as a replacement of CoreDNS. Delete the Service kube-dns first: this one takes its name and address. With
# the role network, it also tells the addresses of DNS names in network policies, which allow nothing without it. Not for clusters of Skep,
# whose nodes have this server already.
dns:
  enabled: false
  # Address in clusterDNS of the kubelets' configuration.
  clusterIP: 10.96.0.10
  clusterDomain: cluster.local
  # Port of the servers at the addresses of the nodes. With the role services, network policies that restrict egress have to allow it there,
  # because most CNI plugins do not match pods in the nodes' network by labels.
  port: 10053
  # More flags of skep-dns, such as --upstream=192.0.2.53.
  extraArgs: []
