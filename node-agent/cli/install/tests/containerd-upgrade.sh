#!/bin/bash
# A node's containerd goes from 1 to 2 under running pods: `bash containerd-upgrade.sh DIRECTORY-OF-PROGRAMS upgrade`, as root.
set -eu
# shellcheck source=node-agent/cli/install/tests/without-package.sh
. "${BASH_SOURCE[0]%/*}/without-package.sh"

# Replaces a program as a package does.
install_new() {
    cp -p "$SKEP_TOOLS/containerd-sid/usr/bin/$1" "/usr/bin/$1.new"
    mv "/usr/bin/$1.new" "/usr/bin/$1"
}

# Does for skep-containerd what `Restart=always` and `try-restart` do.
supervise() {
    while sleep 0.2; do
        if [ -e /run/restarts ] || [ ! -e "/proc/$(cat /run/skep-containerd.pid)/exe" ]; then
            rm -f /run/restarts
            systemctl disable skep-containerd 2>/dev/null || true
            cat /run/skep-containerd.log >>/run/starts.log
            systemctl enable skep-containerd
        fi
    done
}

serves() {
    ctr version 2>/dev/null | grep -A1 Server | grep -q "Version: *v\?$1\."
}

# Starts a static pod, whose image comes from a mirror with a login, and waits for that many pods.
add_pod() {
    echo "{apiVersion: v1, kind: Pod, metadata: {name: p$1},
        spec: {terminationGracePeriodSeconds: 0, containers: [{name: a, image: team/sleep:1, imagePullPolicy: Always}]}}" >/run/pod.yaml
    mv /run/pod.yaml "/etc/kubernetes/manifests/p$1.yaml"
    eventually running $((2 * $1))
}

# The id and the process of each container and sandbox.
tasks() {
    ctr --namespace k8s.io tasks list | awk '$3 == "RUNNING" { print $1, $2 }' | sort
}

is_kept() {
    [ "$(readlink /run/skep/shim/original)" = /var/lib/skep/containerd/programs/containerd-shim-runc-v2 ] &&
        cmp -s /usr/bin/containerd /var/lib/skep/containerd/programs/containerd
}

has_restarted() {
    ! tasks | grep -q "^$1" && running "$2"
}

upgrade() {
    local extra=/etc/skep/containerd.d/extra.toml supervisor container
    export CONTAINERD_ADDRESS=/run/skep/containerd.sock
    trap 'echo "line $LINENO has failed"; skep status; tail -n 30 /run/*.log' ERR
    set -E
    image_archive >/dev/null
    start_registry
    mkdir -p /etc/skep/containerd.d /etc/kubernetes/manifests
    cat >/etc/skep/registries.yaml <<END
mirrors:
  docker.io: {endpoint: ["registry.example:5443"], rewrite: {"(.*)": "hub/\$1"}}
configs:
  registry.example:5443: {auth: {username: robot, password: "it's secret"}, tls: {ca_file: /run/registry.crt}}
END
    cat >/etc/skep/containerd.d/a.toml <<END
version = 2
[plugins."io.containerd.grpc.v1.cri"]
  sandbox_image = "registry.example:5443/hub/team/sleep:1"
  device_ownership_from_security_context = true
  max_container_log_line_size = 1234
END
    skep init --node-name node
    supervise &
    supervisor=$!
    add_pod 1
    eventually is_kept

    echo 'The package is half unpacked.'
    install_new containerd-shim-runc-v2
    status_says 'installation of containerd is incomplete'
    add_pod 2

    echo 'The new containerd refuses a setting, also when the unit starts again.'
    echo 'plugins."io.containerd.cri.v1.images".max_concurrent_downloads = "many"' >$extra
    install_new containerd
    eventually grep -q 'cannot take over.*refuses its settings' /run/skep-agent.log
    status_says 'former containerd still runs, because containerd 2.* refuses its settings'
    kill "$(cat /run/skep-containerd.pid)"
    eventually grep -q 'starting the former containerd' /run/skep-containerd.log
    eventually serves 1
    add_pod 3
    tasks >/run/before

    echo 'It accepts its settings, but does not start.'
    echo 'required_plugins = ["io.containerd.runtime.v1.linux"]' >$extra
    eventually status_says 'the installed containerd did not start'
    eventually serves 1

    echo 'It takes over.'
    echo 'plugins."io.containerd.grpc.v1.cri".misspelled = 1' >$extra
    eventually serves 2
    eventually is_kept
    tasks | diff /run/before -
    add_pod 4
    containerd --config /run/skep/containerd.toml config dump >/run/effective 2>/dev/null
    grep 'device_ownership_from_security_context = true' /run/effective
    grep 'max_container_log_line_size = 1234' /run/effective
    if grep registry.configs /run/skep/containerd.toml; then false; fi
    [ "$(skep check 2>&1 | grep -o 'ignores the key [a-z_.]*')" = 'ignores the key misspelled' ]
    eventually skep status >/dev/null 2>&1

    echo 'A pod of the former containerd restarts its container, and ends.'
    container=$(ctr --namespace k8s.io containers list --quiet 'labels."io.kubernetes.pod.name"==p1-node,labels."io.kubernetes.container.name"==a')
    ctr --namespace k8s.io tasks kill --signal KILL "$container"
    eventually has_restarted "$container" 8
    [ "$(tasks | comm -23 /run/before - | cut -d ' ' -f 1)" = "$container" ]
    rm /etc/kubernetes/manifests/p1.yaml
    eventually running 6

    kill "$supervisor"
    skep reset --force
    [ ! -e /var/lib/skep/containerd ]
}

in_namespaces new_root "$@"
