# Plans for system-upgrade-controller, for machines that get Skep from its apt repository.
# They upgrade one server at a time, and then the other nodes. Pods keep running, so no node is drained.
# A plan stops at a machine on which the installation fails or `skep status` reports a problem: read the log of its Job.
apiVersion: v1
kind: List
items:
- apiVersion: upgrade.cattle.io/v1
  kind: Plan
  metadata: {name: skep-servers, namespace: system-upgrade}
  spec:
    version: &version 0.5.0
    concurrency: 1
    nodeSelector:
      matchExpressions: [{key: node-role.kubernetes.io/control-plane, operator: Exists}]
    serviceAccountName: system-upgrade
    tolerations: [{operator: Exists}]
    upgrade: &upgrade
      image: busybox:1.37
      command: [chroot, /host, sh, -ec]
      args:
      - |
        version=$SYSTEM_UPGRADE_PLAN_LATEST_VERSION
        sed -i "/^deb /s|[^ ]*/$|v$version/|" /etc/apt/sources.list.d/skep.list
        export DEBIAN_FRONTEND=noninteractive
        apt-get update
        apt-get install --yes -o Dpkg::Options::=--force-confold "skep=$version"
        until skep status; do sleep 5; done
- apiVersion: upgrade.cattle.io/v1
  kind: Plan
  metadata: {name: skep-nodes, namespace: system-upgrade}
  spec:
    version: *version
    concurrency: 2
    nodeSelector:
      matchExpressions: [{key: node-role.kubernetes.io/control-plane, operator: DoesNotExist}]
    serviceAccountName: system-upgrade
    tolerations: [{operator: Exists}]
    jobActiveDeadlineSecs: 3600
    # The controller labels an upgraded node with a hash of the version and the service account, which both plans share.
    prepare:
      image: rancher/kubectl:v1.30.3
      args:
      - wait
      - nodes
      - --selector=node-role.kubernetes.io/control-plane
      - --for=jsonpath={.metadata.labels.plan\.upgrade\.cattle\.io/skep-servers}=$(SYSTEM_UPGRADE_PLAN_LATEST_HASH)
      - --timeout=1h
    upgrade: *upgrade
