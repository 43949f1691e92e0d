#!/bin/bash
# Moves a cluster of Kubernetes' own programs to Skep: `bash migration.sh DIRECTORY-OF-SKEP`, as root. PROGRAMS has the folders with
# Kubernetes, etcd, kubectl, helm, Argo CD and Redis; ARCHIVE is the image IMAGE of PostgreSQL.
# shellcheck disable=SC1091,SC2153,SC2154,SC2329 # The included script has variables, and calls functions by name.
source "$(dirname "$0")/../../node-agent/cli/install/tests/without-package.sh"

# start NAME COMMAND…
start() {
    "${@:2}" >"/run/$1.log" 2>&1 &
    started+=($!)
}

stop_all() {
    kill -KILL "${started[@]}"
    wait "${started[@]}" 2>/dev/null || true
    started=()
}

start_kubernetes() {
    export KUBECONFIG=/run/old.conf
    mkdir -p /var/lib/containerd /run/old
    mount -t tmpfs tmpfs /var/lib/containerd
    echo 'token,admin,1,system:masters' >/run/old/tokens
    openssl genrsa -out /run/old/sa.key 2048
    echo '{apiVersion: v1, kind: Config, current-context: a, contexts: [{name: a, context: {cluster: a, user: a}}], users: [{name: a, user: {token: token}}],
        clusters: [{name: a, cluster: {server: "https://192.0.2.10:6443", certificate-authority: /run/old/apiserver.crt}}]}' >$KUBECONFIG
    start etcd etcd --data-dir /run/old/etcd
    start kube-apiserver kube-apiserver --etcd-servers=http://127.0.0.1:2379 --cert-dir=/run/old --token-auth-file=/run/old/tokens \
        --service-account-issuer=https://old --service-account-{,signing-}key-file=/run/old/sa.key --authorization-mode=RBAC \
        --service-cluster-ip-range=10.43.0.0/16 --kubelet-preferred-address-types=InternalIP
    start_containerd io.containerd.internal.v1.opt
    image_archive | ctr --namespace k8s.io images import -
    ctr --namespace k8s.io images import "$ARCHIVE"
    eventually kubectl get --raw /readyz 2>/dev/null
    start kube-controller-manager kube-controller-manager --kubeconfig=$KUBECONFIG --leader-elect=false --allocate-node-cidrs \
        --cluster-cidr=10.42.0.0/16 --service-account-private-key-file=/run/old/sa.key --root-ca-file=/run/old/apiserver.crt
    start kube-scheduler kube-scheduler --kubeconfig=$KUBECONFIG --leader-elect=false
    echo '{"cniVersion": "0.4.0", "name": "old", "type": "ptp", "ipam": {"type": "host-local", "subnet": "10.42.0.0/24"}}' >/etc/cni/net.d/old.conf
    echo '---
        {kind: KubeletConfiguration, apiVersion: kubelet.config.k8s.io/v1beta1, failSwapOn: false, oomScoreAdj: 0, resolvConf: "",
        authentication: {anonymous: {enabled: true}, webhook: {enabled: false}}, authorization: {mode: AlwaysAllow},
        cgroupsPerQOS: false, enforceNodeAllocatable: [], evictionHard: {nodefs.available: 0%}, imageGCHighThresholdPercent: 100}' >/run/old/kubelet.yaml
    # A kubelet changes these settings of the whole machine, so it gets copies.
    for name in vm/overcommit_memory vm/panic_on_oom kernel/panic kernel/panic_on_oops kernel/keys/root_max{keys,bytes}; do
        cat "/proc/sys/$name" >"/run/old/${name##*/}"
        mount --bind "/run/old/${name##*/}" "/proc/sys/$name"
    done
    start kubelet kubelet --kubeconfig=$KUBECONFIG --config=/run/old/kubelet.yaml --hostname-override=one --root-dir=/run/old/kubelet \
        --cert-dir=/run/old/pki
    eventually kubectl get serviceaccount default 2>/dev/null
}

# As a reboot does.
stop_kubernetes() {
    stop_all
    ctr --namespace k8s.io tasks list --quiet | xargs ctr --namespace k8s.io tasks delete --force || true
    stop_containerd
    ip -oneline link show type veth | grep -oE 'veth[0-9a-f]{8}' | xargs -n 1 ip link delete
    rm /etc/cni/net.d/old.conf
}

start_argo_cd() {
    export ARGOCD_FAKE_IN_CLUSTER=true ARGOCD_GPG_ENABLED=false
    start redis redis-server --bind 127.0.0.1 --save ''
    ARGOCD_BINARY_NAME=argocd-repo-server start argocd-repo-server argocd --redis=127.0.0.1:6379 --revision-cache-expiration=1s
    ARGOCD_BINARY_NAME=argocd-application-controller start argocd-application-controller argocd --redis=127.0.0.1:6379 \
        --repo-server=127.0.0.1:8081 --app-resync=3 --app-resync-jitter=0 --namespace=default
}

# commit REPLICAS: changes the repository, and waits until Argo CD has applied that.
commit() {
    kubectl create deployment web --image=localhost/sleep:1 --replicas="$1" --dry-run=client --output=yaml >/run/repository/web.yaml
    git -C /run/repository add .
    git -C /run/repository -c user.name=test -c user.email=test@example.org commit --quiet --message change
    kubectl wait application/web --timeout=180s --for=jsonpath='{.status.sync.revision}'="$(git -C /run/repository rev-parse HEAD)"
    kubectl wait application/web --timeout=180s --for=jsonpath='{.status.sync.status}'=Synced
    kubectl wait deployment/web --timeout=180s --for=jsonpath='{.status.readyReplicas}'="$1"
}

sql() { kubectl exec db-0 -- psql --host=127.0.0.1 --username=postgres --quiet --no-align --tuples-only --command "$1"; }

install_workloads() {
    local kind
    mkdir -p /run/chart/templates /run/repository
    mkdir -m 777 /run/local-path
    echo '{apiVersion: v2, name: db, version: 1.0.0}' >/run/chart/Chart.yaml
    cat >/run/chart/templates/all.yaml <<END
{apiVersion: v1, kind: ConfigMap, metadata: {name: db}, data: {note: "{{ .Values.note }}"}}
---
{apiVersion: v1, kind: Service, metadata: {name: db}, spec: {type: NodePort, selector: {app: db}, ports: [{port: 5432}]}}
---
apiVersion: apps/v1
kind: StatefulSet
metadata: {name: db}
spec:
  selector: {matchLabels: {app: db}}
  template:
    metadata: {labels: {app: db}}
    spec:
      containers:
      - {name: db, image: "$IMAGE", volumeMounts: [{name: data, mountPath: /data}], readinessProbe: {tcpSocket: {port: 5432}, periodSeconds: 1}}
  volumeClaimTemplates: [{metadata: {name: data}, spec: {storageClassName: local-path, accessModes: [ReadWriteOnce], resources: {requests: {storage: 1Gi}}}}]
END
    kubectl apply --filename=- <<END
---
{apiVersion: storage.k8s.io/v1, kind: StorageClass, metadata: {name: local-path}, provisioner: rancher.io/local-path, volumeBindingMode: WaitForFirstConsumer}
---
apiVersion: v1
kind: PersistentVolume
metadata: {name: pvc-1, annotations: {pv.kubernetes.io/provisioned-by: rancher.io/local-path}}
spec:
  storageClassName: local-path
  capacity: {storage: 1Gi}
  accessModes: [ReadWriteOnce]
  persistentVolumeReclaimPolicy: Delete
  hostPath: {path: /run/local-path, type: DirectoryOrCreate}
  nodeAffinity: {required: {nodeSelectorTerms: [{matchExpressions: [{key: kubernetes.io/hostname, operator: In, values: [one]}]}]}}
---
apiVersion: apps/v1
kind: DaemonSet
metadata: {name: each}
spec: {selector: {matchLabels: {app: each}}, template: {metadata: {labels: {app: each}}, spec: {containers: [{name: a, image: "localhost/sleep:1"}]}}}
---
{apiVersion: v1, kind: Secret, type: kubernetes.io/service-account-token, metadata: {name: token, annotations: {kubernetes.io/service-account.name: default}}}
END
    helm install db /run/chart --set note=old
    kubectl create job once --image=localhost/sleep:1 -- /usr/bin/sleep 0
    for kind in Application AppProject; do
        kubectl apply --filename=- <<END
apiVersion: apiextensions.k8s.io/v1
kind: CustomResourceDefinition
metadata: {name: ${kind,,}s.argoproj.io}
spec: {group: argoproj.io, scope: Namespaced, names: {plural: ${kind,,}s, kind: $kind},
  versions: [{name: v1alpha1, served: true, storage: true, schema: {openAPIV3Schema: {type: object, x-kubernetes-preserve-unknown-fields: true}}}]}
END
    done
    kubectl wait --for=condition=Established customresourcedefinitions --all
    kubectl create configmap argocd-cm --from-literal=timeout.reconciliation=3s --from-literal=timeout.reconciliation.jitter=0s
    kubectl create secret generic argocd-secret --from-literal=server.secretkey=key
    kubectl label configmap/argocd-cm secret/argocd-secret app.kubernetes.io/part-of=argocd
    kubectl apply --filename=- <<END
---
{apiVersion: argoproj.io/v1alpha1, kind: AppProject, metadata: {name: default}, spec: {sourceRepos: ["*"], destinations: [{server: "*", namespace: "*"}]}}
---
apiVersion: argoproj.io/v1alpha1
kind: Application
metadata: {name: web}
spec: {project: default, syncPolicy: {automated: {prune: true, selfHeal: true}}, source: {repoURL: "file:///run/repository", path: .},
  destination: {server: "https://kubernetes.default.svc", namespace: default}}
END
    git -C /run/repository init --quiet
    start_argo_cd
    commit 1
}

await_workloads() {
    kubectl wait --timeout=180s --for=condition=Complete job/once
    eventually kubectl get pod db-0 2>/dev/null
    kubectl wait --timeout=180s --for=condition=Ready pod/db-0
    kubectl wait --timeout=180s --for=jsonpath='{.status.numberReady}'=1 daemonset/each
}

# What must not change.
identities() {
    local columns=:kind,:metadata.name,:metadata.uid,:metadata.creationTimestamp
    kubectl get deployments,replicasets,statefulsets,daemonsets,controllerrevisions,jobs,services,pvc,pv,secrets,applications --no-headers \
        --field-selector metadata.name!=kubernetes --output "custom-columns=$columns,:revision,:spec.clusterIP,:spec.ports[*].nodePort,:status.succeeded"
    kubectl get pods --selector job-name=once --no-headers --output "custom-columns=$columns,:status.phase,:status.containerStatuses[*].state"
}

migrate() {
    local started=() old
    PATH=/run/bin:/usr/local/bin:$PROGRAMS:$PATH
    export HOME=/run NO_PROXY='*' no_proxy='*'
    trap 'kubectl get pods,events; tail -n 6 /run/*.log' ERR
    set -E
    start_kubernetes
    install_workloads
    await_workloads
    sql 'create table visits as select generate_series(1, 1000)'
    identities >/run/before
    old=$(kubectl get secret token --output 'jsonpath={.data.token}')
    skep import --kubeconfig "$KUBECONFIG" --check
    skep import --kubeconfig "$KUBECONFIG" --output /run/cluster.snapshot >/dev/null
    stop_kubernetes

    sandbox_image
    image_archive >/usr/lib/skep/images/sleep.tar
    cp "$ARCHIVE" /usr/lib/skep/images/
    skep init --from /run/cluster.snapshot
    export KUBECONFIG=/etc/kubernetes/admin.conf
    await_workloads
    start_argo_cd
    commit 2
    identities | diff /run/before -
    [ "$(sql 'select count(*) from visits')" = 1000 ]
    [[ $(kubectl get secret token --output 'jsonpath={.data.token}') != @("$old"|) ]]
    refused 'already allocated' kubectl create service nodeport other --tcp=80 --node-port="$(kubectl get service db --output 'jsonpath={..nodePort}')"
    helm upgrade db /run/chart --set note=new
    [ "$(kubectl get configmap db --output 'jsonpath={.data.note}')" = new ]
    [ "$(kubectl get controllerrevisions --output name | wc -l)" = 2 ]
    helm history db
    stop_all
    skep reset --force
}

in_namespaces new_root "$1" migrate
