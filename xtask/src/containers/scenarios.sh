#!/bin/bash
# `bash scenarios.sh NAME` runs the function scenario_NAME as process 1 of new namespaces, in an empty directory. Standard error is the log.
# shellcheck disable=SC2329 # Functions are called by name.
set -eu -o pipefail
IMAGE=localhost/skep-node
TOKEN=abcdef.0123456789abcdef
PATH=$PWD/bin:$TOOLS/docker.io-sid/usr/bin:$TOOLS/docker.io-sid/usr/sbin:$PATH:/usr/sbin:/sbin
export HOME=$PWD KUBECONFIG=$PWD/kubeconfig LC_ALL=C
unset http_proxy https_proxy HTTP_PROXY HTTPS_PROXY no_proxy NO_PROXY DOCKER_HOST
# Results go to 3.
exec 3>&1 1>&2

fail() {
    echo "FAILED: $*"
    for container in $("$ENGINE" ps --all --quiet); do "$ENGINE" logs --tail 40 "$container" >"../$SCENARIO-$container.log" 2>&1; done
    exit 1
}

# await WHAT COMMAND…: repeats the command until it succeeds.
await() {
    local end=$((SECONDS + 180)) what=$1 output
    shift
    until output=$("$@" 2>&1); do
        [ $SECONDS -lt $end ] || fail "$what: $output"
        sleep "${PAUSE:-0.3}"
    done
}

# prints TEXT COMMAND…: whether the output of the command contains the text.
prints() {
    local text=$1 output
    shift
    output=$("$@" 2>&1) || true
    [[ $output = *"$text"* ]] || { echo "expected $text and got $output" && false; }
}

expect() { prints "$@" || fail "${*:2}"; }

isolate() {
    mount -t tmpfs tmpfs /run
    ip link set lo up
    # Without a default route, Docker's DNS server waits for the host's.
    echo 'nameserver 127.0.0.1' >resolv.conf
    mount --bind resolv.conf /etc/resolv.conf
}

use_docker() {
    ENGINE=docker
    isolate
    start_docker
    docker load --input "$ARCHIVE"
}

start_docker() {
    echo '{}' >daemon.json
    dockerd --config-file daemon.json --data-root "$PWD/data" --cgroup-parent "/$CGROUP" --exec-opt native.cgroupdriver=cgroupfs \
        >"../$SCENARIO-dockerd.log" 2>&1 &
    DOCKERD=$!
    await dockerd docker info
}

use_podman() {
    ENGINE=podman
    isolate
    mount -t tmpfs tmpfs /dev/shm
    local files=$TOOLS/podman
    mkdir -p .config/containers
    echo '{"default": [{"type": "insecureAcceptAnything"}]}' >.config/containers/policy.json
    cat >containers.conf <<END
[containers]
default_ulimits = []
[engine]
cgroup_manager = "cgroupfs"
conmon_path = ["$files/usr/bin/conmon"]
events_logger = "file"
helper_binaries_dir = ["$files/usr/lib/podman"]
runtime = "runc"
[network]
network_backend = "netavark"
network_config_dir = "$PWD/networks"
END
    # Podman keeps a cache there.
    mount -t tmpfs tmpfs /var/lib
    export CONTAINERS_CONF=$PWD/containers.conf
    podman() {
        [ "$1" != run ] || set -- run --cgroup-parent "/$CGROUP" "${@:2}"
        LD_LIBRARY_PATH=$TOOLS/podman/usr/lib/$HOSTTYPE-linux-gnu:$TOOLS/podman/lib/$HOSTTYPE-linux-gnu \
            "$TOOLS/podman/usr/bin/podman" --root "$HOME/data" --storage-driver overlay "$@"
    }
    podman load --input "$ARCHIVE"
}

# web REPLICAS [IMAGE]: a Deployment with a pod on each node, and its Service with the node port 30080.
web() {
    cat <<END
apiVersion: apps/v1
kind: Deployment
metadata: {name: web}
spec:
  replicas: $1
  selector: {matchLabels: {app: web}}
  template:
    metadata: {labels: {app: web}}
    spec:
      tolerations: [{key: node-role.kubernetes.io/control-plane, operator: Exists}]
      affinity:
        podAntiAffinity:
          requiredDuringSchedulingIgnoredDuringExecution:
          - {topologyKey: kubernetes.io/hostname, labelSelector: {matchLabels: {app: web}}}
      containers: [{name: web, image: "${2:-$DEMO}", resources: {limits: {memory: 64Mi}}}]
---
apiVersion: v1
kind: Service
metadata: {name: web}
spec: {type: NodePort, selector: {app: web}, ports: [{port: 80, targetPort: 8080, nodePort: 30080}]}
END
}

by_name() { kubectl exec deployment/web -- /skep-demo get web:80; }

# reaches PODS: whether a pod reaches this number of pods by the Service's name.
reaches() {
    local found
    found=$(kubectl exec deployment/web -- /skep-demo load web:80 --requests 40 --timeout-ms 1000)
    echo "$found"
    [ "$(grep -o '"web-[^"]*"' <<<"$found" | sort -u | wc -l)" = "$1" ]
}

# serves PODS: the Service works inside and through the published port.
serves() {
    await "the Service by its name" reaches "$1"
    await "the published node port" prints web- "$BIN/skep-demo" get 127.0.0.1:30080
}

address() { "$ENGINE" inspect --format '{{range .NetworkSettings.Networks}}{{.IPAddress}}{{end}}' "$1"; }
host_state() { find /sys/fs/cgroup/"$CGROUP" /sys/fs/cgroup/*/"$CGROUP" /sys/fs/bpf -mindepth 1 -type d ! -name conmon 2>/dev/null || true; }

two_nodes() {
    local before former
    before=$(host_state)
    "$ENGINE" network create cluster
    node() { "$ENGINE" run --detach --privileged --network cluster --name "$1" --hostname "$@"; }
    node server --publish 127.0.0.1:6443:6443 --publish 127.0.0.1:30080:30080 $IMAGE init --token $TOKEN
    node worker $IMAGE join server --token $TOKEN
    "$ENGINE" exec server skep kubeconfig >"$KUBECONFIG" || fail "skep kubeconfig"
    web 2 | kubectl create --filename -
    serves 2
    await "the worker's state" "$ENGINE" exec worker systemctl is-system-running
    "$ENGINE" exec server skep status || fail "skep status"

    # shellcheck disable=SC2016 # The container's shell expands it.
    "$ENGINE" exec worker sh -c 'kill -KILL $(pidof skep-agent)'
    await "the restart of the agent" prints NRestarts=1 "$ENGINE" exec worker systemctl status skep-agent
    await "the restart of the agent" "$ENGINE" exec worker systemctl is-system-running

    kubectl create configmap kept
    former=$(address server)
    "$ENGINE" stop worker server
    expect '0 0' xargs <<<"$("$ENGINE" inspect --format '{{.State.ExitCode}}' server worker)"
    "$ENGINE" start worker
    "$ENGINE" start server
    [ "$(address server)" != "$former" ] || fail "the server has got its former address"
    await "the data" kubectl get configmap kept
    serves 2

    "$ENGINE" rm --force --volumes server worker
    [ "$(host_state)" = "$before" ] || fail "left on the host: $(host_state)"
    ! grep -s '^skep' /proc/[0-9]*/comm || fail "processes are left"
}

scenario_docker() {
    use_docker
    two_nodes
}

scenario_podman() {
    use_podman
    two_nodes
    expect rootless podman run --rm --privileged --uidmap 0:100000:65536 --network none $IMAGE
}

scenario_servers() {
    use_docker
    docker network create --subnet 172.30.0.0/24 skep
    server() {
        docker run --detach --privileged --network skep --ip "172.30.0.1$1" --name "server$1" --hostname "server$1" \
            --publish "127.0.0.1:744$1:6443" $IMAGE "${@:2}"
    }
    server 1 init
    docker exec server1 skep kubeconfig >"$KUBECONFIG" || fail "skep kubeconfig"
    local join
    read -ra join <<<"$(docker exec server1 skep token create --server --print-join-command | cut -d' ' -f2-)"
    for number in 2 3; do
        server $number "${join[@]}"
        docker exec "server$number" skep kubeconfig --server "127.0.0.1:744$number" >"$KUBECONFIG" || fail "server$number"
    done
    docker stop server1 server2 server3
    docker start server3 server2
    await "a write without the first server" kubectl create configmap saved

    docker exec server3 skep-server snapshot save /var/skep.snapshot
    docker cp server3:/var/skep.snapshot .
    docker exec server3 sh -c 'mkdir -p /var/lib/skep/volumes/pvc-1 && echo rows >/var/lib/skep/volumes/pvc-1/table'
    docker cp server3:/var/lib/skep/volumes - >volumes.tar
    docker rm --force --volumes server1 server2 server3
    docker create --privileged --name restored --volume "$PWD/skep.snapshot:/skep.snapshot:ro" \
        --publish 127.0.0.1:6443:6443 $IMAGE init --from /skep.snapshot
    docker cp - restored:/var/lib/skep <volumes.tar
    docker start restored
    expect rows docker exec restored cat /var/lib/skep/volumes/pvc-1/table
    docker exec restored skep kubeconfig >"$KUBECONFIG" || fail "the restore"
    expect saved kubectl get configmap saved --output name
    expect 'new container' docker exec restored skep init --from /skep.snapshot
    kubectl create configmap later
    docker restart restored
    await "what was written after the restore" kubectl get configmap later
}

scenario_refusals() {
    use_docker
    expect --privileged docker run --rm $IMAGE
    expect --privileged docker run --rm --cap-add ALL $IMAGE
    expect '--network host' docker run --rm --privileged --network host $IMAGE
    expect --max-pods docker run --rm --privileged $IMAGE init --max-pods many
    expect 'skep-agent keeps failing' docker run --rm --privileged $IMAGE init --cpu-manager-policy static
    expect K3S_TOKEN docker run --rm --privileged --env K3S_URL=https://server $IMAGE
    expect 'could not be set up' docker run --rm --privileged $IMAGE init --node-name localhost
}

scenario_compose() {
    use_docker
    compose() { env TOKEN=$TOKEN "$TOOLS/docker-compose-sid/usr/bin/docker-compose" --file "$ROOT/node-agent/cli/install/packaging/node/compose.yaml" "$@"; }
    docker run --detach --privileged --name other --publish 127.0.0.1:7443:6443 $IMAGE
    compose up --wait || fail "docker compose up"
    compose exec server skep kubeconfig >"$KUBECONFIG"
    docker exec other skep kubeconfig --server 127.0.0.1:7443 >other.yaml
    # The same names and ranges in both.
    web 3 | kubectl create --filename -
    web 1 | kubectl create --kubeconfig other.yaml --filename -
    await "the first cluster" reaches 3
    KUBECONFIG=other.yaml await "the second cluster" reaches 1
    # New containers with the same volumes.
    compose down
    KUBECONFIG=other.yaml await "the second cluster alone" reaches 1
    compose up --wait || fail "docker compose up again"
    await "the first cluster again" reaches 3
}

import_demo() { tar --create --directory "$BIN" skep-demo | docker import --change 'CMD ["/skep-demo", "serve"]' - loaded:1; }

with_kind() {
    config() { printf 'kind: Cluster\napiVersion: kind.x-k8s.io/v1alpha4\n%s\n' "$1"; }
    config 'nodes:
- role: control-plane
  extraPortMappings: [{containerPort: 30080, hostPort: 30080, listenAddress: 127.0.0.1}]
- {role: worker, labels: {tier: back}}
containerdConfigPatches:
- |
  [plugins."io.containerd.grpc.v1.cri".registry.mirrors."localhost:5001"]
  endpoint = ["http://registry:5000"]' | kind create cluster --image $IMAGE --wait 3m --retain --config - || fail "kind create cluster"
    expect node/kind-worker kubectl get nodes --selector tier=back --output name
    expect registry:5000 docker exec kind-worker cat /etc/containerd/certs.d/localhost:5001/hosts.toml
    import_demo
    kind load docker-image loaded:1 || fail "kind load"
    expect 'already present' kind load docker-image loaded:1
    expect https://kind-control-plane:6443 kind get kubeconfig --internal
    web 2 loaded:1 | kubectl create --filename -
    serves 2
    kill "$DOCKERD" && wait "$DOCKERD"
    start_docker
    serves 2
    kind export logs logs || fail "kind export logs"
    kind delete cluster
    expect AllAlpha=true kind create cluster --image $IMAGE --config <(config 'featureGates: {AllAlpha: true}')
    expect 'needs IPv4' kind create cluster --image $IMAGE --config <(config 'networking: {ipFamily: ipv6}')
    kind create cluster --image $IMAGE --wait 3m --config <(config 'networking: {ipFamily: dual}') || fail "kind with dual stack"
    web 1 | kubectl create --filename -
    await "the Service by its name" by_name
    expect skep.dev/local kubectl get storageclass standard
    kind delete cluster
    config 'nodes: [{role: control-plane}, {role: worker}]
networking: {disableDefaultCNI: true}' | kind create cluster --image $IMAGE --config - || fail "kind without its CNI plugin"
    for node in kind-control-plane kind-worker; do expect 'pod-network is external' docker exec $node skep status; done
}

scenario_kind() {
    use_docker
    with_kind
}

scenario_older_kind() { PATH=$TOOLS/kind-trixie/usr/bin:$PATH scenario_kind; }

scenario_k3s() {
    use_docker
    mkdir manifests out
    web 1 | sed s/NodePort/LoadBalancer/ >manifests/web.yaml
    echo '{apiVersion: helm.cattle.io/v1, kind: HelmChart, metadata: {name: a}}' >manifests/unknown.yaml
    docker run --detach --privileged --name k3s --publish 127.0.0.1:6443:6443 --publish 127.0.0.1:8080:80 --volume "$PWD/out:/out" \
        --volume "$PWD/manifests:/var/lib/rancher/k3s/server/manifests" --env K3S_KUBECONFIG_OUTPUT=/out/config $IMAGE \
        server --disable=traefik,metrics-server --write-kubeconfig-mode 644 --kubelet-arg max-pods=7
    await "the start" prints 'Node controller sync successful' docker logs k3s
    expect HelmChart docker logs k3s
    expect 644 stat --format %a out/config
    export KUBECONFIG=out/config
    expect '"pods": "7"' kubectl get nodes --output json
    expect skep.dev/local kubectl get storageclass local-path
    await "the load balancer" prints web- "$BIN/skep-demo" get 127.0.0.1:8080
    expect "$DEMO" docker exec k3s ctr --address /run/k3s/containerd/containerd.sock images list
    expect "$DEMO" docker exec k3s crictl inspecti "$DEMO"
    [ -z "$(docker exec k3s crictl images -q absent)" ] || fail "crictl lists other images"
    web 1 | sed 's/web/later/g; /nodePort/d' >manifests/later.yaml
    await "a later manifest" kubectl get deployment later
}

scenario_k3s_agent() {
    use_docker
    docker network create k3s
    printf 'node-label: [from=file]\n' >config.yaml
    node() { docker run --detach --privileged --network k3s --env 'K3S_TOKEN=any words' --volume "$1:/var/lib/rancher/k3s" --name "$@"; }
    start() {
        node agent --env K3S_URL=https://alias:6443 --env K3S_NODE_NAME=agent $IMAGE
        node server --network-alias alias --publish 127.0.0.1:6443:6443 --publish 127.0.0.1:30080:30080 --publish 127.0.0.1:8080:80 \
            --volume "$PWD/config.yaml:/etc/rancher/k3s/config.yaml" $IMAGE server
        await "the start" prints 'k3s is up and running' docker logs server
        docker exec server cat /etc/rancher/k3s/k3s.yaml >"$KUBECONFIG"
    }
    start
    web 2 | kubectl create --filename -
    kubectl create ingress web --class traefik --rule '/*=web:80'
    serves 2
    await "the Ingress" prints web- "$BIN/skep-demo" get 127.0.0.1:8080
    expect node/ docker exec server k3s kubectl get nodes --selector from=file --output name
    expect 'another container uses' docker run --rm --privileged --volume server:/var/lib/rancher/k3s $IMAGE server
    # New containers with the same volumes.
    docker stop agent server
    docker rm --volumes agent server
    start
    serves 2
    docker exec agent systemctl is-active skep-agent || fail "systemctl is-active"
    docker run --detach --name alone --volume alone:/var/lib/rancher/k3s $IMAGE server --disable-agent
    await "a server without privileges" prints 'No resources' docker exec alone kubectl get nodes
    await "its state" docker exec alone skep status
}

# testcontainers DEPLOY PROGRAM…: the program starts a cluster, and runs its further arguments. DEPLOY is the first of these commands.
testcontainers() {
    export DOCKER_HOST=unix:///run/docker.sock
    # The tests may run in a container themselves, but not in one of this engine.
    export TESTCONTAINERS_CONNECTION_MODE=docker_host TC_HOST=localhost TESTCONTAINERS_HOST_OVERRIDE=localhost
    # The images that check the engine and remove what is left would have to be pulled.
    export TESTCONTAINERS_RYUK_DISABLED=true TESTCONTAINERS_CHECKS_DISABLE=true
    "${@:2}" bash -ec "$1
        kubectl rollout status --timeout 3m deployment/web
        for _ in {1..100}; do kubectl exec deployment/web -- /skep-demo get web:80 && exit; sleep 1; done; false" || fail Testcontainers
    [ -z "$(docker ps --all --quiet)" ] || fail "a container is left"
}

scenario_testcontainers() {
    use_docker
    web 1 >web.yaml
    testcontainers 'kubectl create --filename web.yaml' "$TOOLS/testcontainers/bin/python3" "$ROOT/tests/clients/k3s_container.py" $IMAGE
}

scenario_testcontainers_go() {
    use_docker
    import_demo
    web 1 loaded:1 >web.yaml
    testcontainers true "$TOOLS/clients/k3s" $IMAGE web.yaml loaded:1
}

scenario_testcontainers_java() {
    use_docker
    web 1 >web.yaml
    testcontainers 'kubectl create --filename web.yaml' java -Duser.home="$HOME" -cp "$TOOLS/clients/java:$TOOLS/clients/java/*" K3s $IMAGE
}

# timed START… : prints the seconds from a start of a cluster until its Service answers, ten times. `remove` removes the cluster.
timed() {
    local began
    for _ in {1..10}; do
        began=$EPOCHREALTIME
        "$@" || fail "$*"
        web 1 | kubectl create --filename -
        PAUSE=0.05 await "the Service by its name" by_name
        awk "BEGIN { print $EPOCHREALTIME - $began }" >&3
        remove
    done
}

scenario_time_docker() {
    use_docker
    start() { docker run --detach --privileged --name skep --publish 127.0.0.1:6443:6443 "$IMAGE" && docker exec skep skep kubeconfig >"$KUBECONFIG"; }
    remove() { docker rm --force --volumes skep; }
    timed start
}

scenario_time_kind() {
    use_docker
    remove() { kind delete cluster; }
    timed kind create cluster --image $IMAGE
}

SCENARIO=$1
"scenario_$1"
