apiVersion: v2
name: skep
description: eBPF replacement for kube-proxy, and optionally a pod network (CNI), for any Kubernetes cluster
type: application
version: 0.5.0
appVersion: 0.5.0
kubeVersion: ">=1.30.0-0"
