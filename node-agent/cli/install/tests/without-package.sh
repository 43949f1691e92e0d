#!/bin/bash
# Turns programs without a package into a node and resets it: `bash without-package.sh DIRECTORY-OF-PROGRAMS SCENARIO`, as root. The node has a
# network, processes, cgroups and a root directory of its own. Instead of systemd, a `systemctl` starts what the units say.
set -eu

has_only_cgroup2() {
    [ -e /sys/fs/cgroup/cgroup.controllers ]
}

# Runs a function in new namespaces and new cgroups. In cgroup v2, only the root can have both processes and controllers for its children,
# so there the new cgroup is below the root. Otherwise the new ones are below the present ones.
in_namespaces() {
    local line name mount at=()
    if has_only_cgroup2; then
        enable_controllers /sys/fs/cgroup
        at=("/sys/fs/cgroup/skep-test-$$")
    else
        while IFS=: read -r _ name line; do
            name=${name#name=}
            mount=/sys/fs/cgroup/${name:-unified}
            [ ! -d "$mount$line" ] || at+=("$mount${line%/}/skep-test-$$")
        done </proc/self/cgroup
    fi
    mkdir "${at[@]}"
    (
        for cgroup in "${at[@]}"; do
            for file in cpuset.cpus cpuset.mems; do
                has_only_cgroup2 || [ ! -e "$cgroup/$file" ] || cat "${cgroup%/*}/$file" >"$cgroup/$file"
            done
            echo "$BASHPID" >"$cgroup/cgroup.procs"
        done
        exec unshare --cgroup bash -eu -c "$(declare -f); in_cgroup_namespace ${at[0]@Q} $*"
    ) && status=0 || status=$?
    for cgroup in "${at[@]}"; do find "$cgroup" -depth -type d -exec rmdir {} + || true; done
    return "$status"
}

enable_controllers() {
    echo +cpu +memory +pids >"$1/cgroup.subtree_control"
}

# Leaves the root of the cgroup namespace before `unshare` forks, so that no process stays there, and creates the other namespaces.
in_cgroup_namespace() {
    local root=$1
    shift
    if has_only_cgroup2; then
        mkdir "$root/host"
        echo $$ >"$root/host/cgroup.procs"
        enable_controllers "$root"
    fi
    exec unshare --net --mount --pid --fork --uts --ipc --kill-child bash -eu -c "$(declare -f); $*"
}

# A root directory that shows the machine's and keeps all changes in memory.
new_root() {
    local programs=$1 scenario=$2 dir name
    mount -t tmpfs tmpfs /mnt
    mkdir /mnt/upper /mnt/work /mnt/root
    mount -t overlay overlay -o lowerdir=/,upperdir=/mnt/upper,workdir=/mnt/work /mnt/root
    cd /mnt/root
    mkdir -p usr/lib/skep
    mount --bind "$programs" usr/local/bin
    mount --rbind /dev dev
    mount -t proc proc proc
    mount -t sysfs sysfs sys
    mount -t bpf bpf sys/fs/bpf
    if has_only_cgroup2; then
        mount -t cgroup2 cgroup2 sys/fs/cgroup
    else
        mount -t tmpfs tmpfs sys/fs/cgroup
        while IFS=: read -r _ name _; do
            dir=sys/fs/cgroup/${name#name=}
            case $name in
            '') mkdir "${dir}unified" && mount -t cgroup2 cgroup2 "${dir}unified" ;;
            name=*) mkdir "$dir" && mount -t cgroup -o "none,$name" cgroup "$dir" ;;
            *) mkdir "$dir" && mount -t cgroup -o "$name" cgroup "$dir" ;;
            esac
        done </proc/self/cgroup
    fi
    # The link of systemd-resolved leads into /run, which is empty here.
    if [ -L etc/resolv.conf ]; then
        rm etc/resolv.conf
        echo 'nameserver 192.0.2.1' >etc/resolv.conf
    fi
    for dir in run tmp etc/cni etc/kubernetes etc/skep etc/systemd/system opt/cni usr/lib/skep var/lib/cni var/lib/kubelet var/lib/skep; do
        mkdir -p $dir
        mount -t tmpfs tmpfs $dir
    done
    # Folders with further programs, separated by colons, may be on other file systems.
    while IFS= read -r -d : dir; do
        mkdir -p ".$dir"
        mount --bind "$dir" ".$dir"
    done <<<"${SHARED:+$SHARED:}"
    mkdir -p run/systemd/system run/bin
    declare -f has_only_cgroup2 systemctl | sed '1i #!/bin/bash' | sed '$a systemctl "$@"' >run/bin/systemctl
    chmod +x run/bin/systemctl
    exec chroot . bash -eu -c "$(declare -f); machine; $scenario"
}

systemctl() {
    local word unit pid capabilities
    for word in "$@"; do
        [[ $word == skep-* ]] || continue
        unit=$word pid=$(cat "/run/$word.pid" 2>/dev/null || true)
        case " $* " in
        *" enable "*)
            [ -z "$pid" ] || continue
            [ ! -e "$(sed -n 's/^ConditionPathExists=!//p' "/etc/systemd/system/$unit.service")" ] || continue
            # With this directory and only cgroup v2, containerd would get the cgroup driver that needs a real systemd.
            if [ "$unit" = skep-containerd ] && has_only_cgroup2; then rmdir /run/systemd/system; fi
            capabilities=$(sed -n '/^CapabilityBoundingSet=/ { s/.*=//; s/ *CAP_/,+/g; p }' "/etc/systemd/system/$unit.service")
            eval "exec setsid ${capabilities:+setpriv --no-new-privs --bounding-set=-all${capabilities,,}} \
                $(sed -n 's/^ExecStart=//p' "/etc/systemd/system/$unit.service")" >"/run/$unit.log" 2>&1 </dev/null &
            echo $! >"/run/$unit.pid"
            ;;
        *" disable "*)
            [ -z "$pid" ] || kill "$pid"
            while [ -n "$pid" ] && [ -e "/proc/$pid/exe" ]; do sleep 0.1; done
            rm -f "/run/$unit.pid"
            ;;
        *" --property=MainPID "*) echo "${pid:-0}" ;;
        *" try-restart "*) echo "$unit" >>/run/restarts ;;
        *" show "*)
            echo LoadState=loaded
            [ -n "$pid" ] && [ -e "/proc/$pid/exe" ] && echo SubState=running || echo SubState=dead
            ;;
        esac
    done
}

# The DNS server gets its names from the API server as a user without capabilities, which can read none of the other credentials.
dns_is_confined() {
    local user=65534 pid
    ! command -v systemd-sysusers >/dev/null || user=$(id -u skep-dns) || return
    for _ in {1..600}; do
        [ ! -e /var/lib/skep/dns/names.json ] || break
        sleep 0.1
    done
    pid=$(cat /run/skep-dns.pid)
    [ "$(stat -c %u /var/lib/skep/dns/names.json)" = "$user" ] && grep -q $'^CapPrm:\t0*$' "/proc/$pid/status" &&
        ! find /var/lib/skep/node -type f -perm /044 ! -name '*.crt' ! -name dns.kubeconfig | grep .
}

machine() {
    export PATH=/run/bin:/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin
    ip link set lo up
    ip link add uplink0 type veth peer name far
    ip link set far up
    ip address add 192.0.2.10/24 dev uplink0
    ip link set uplink0 up
    ip route add default via 192.0.2.1
}

nothing_is_left() {
    rm /var/lib/skep/snapshots/before-reset-*.snapshot
    rm -f /var/lib/skep/snapshots/*.snapshot
    rmdir /var/lib/skep/snapshots
    ! find /etc/skep /etc/systemd/system /var/lib/skep /var/lib/kubelet "$@" -mindepth 1 | grep .
}

own_containerd() {
    skep init --node-name node || { tail -n 30 /run/*.log && exit 1; }
    mkdir -p /run/systemd/system
    skep status
    # Longhorn looks for the kubelet by its first argument.
    head -z -n 1 "/proc/$(cat /run/skep-agent.pid)/cmdline" | grep -zq '/kubelet$'
    [ "$(pidof skep-agent)" = "$(cat /run/skep-agent.pid)" ]
    dns_is_confined || { tail -n 30 /run/skep-dns.log && exit 1; }
    package_restarts_only_after_its_check
    refused 'only server.*add --force' skep reset </dev/null
    skep reset --force
    nothing_is_left /opt/cni
}

# The script of the packages, in $AFTER_INSTALLATION, finds other programs in /usr/bin than those that run.
package_restarts_only_after_its_check() {
    cp /usr/local/bin/skep /usr/bin/skep
    printf '#!/bin/sh\nexec /usr/local/bin/skep-server "$@"\n' | install /dev/stdin /usr/bin/skep-server
    echo 'server-args: [--former-flag]' >/etc/skep/config.yaml.d/former.yaml
    refused "former-flag.*Nothing was restarted.*skep_$(skep --version | cut -d ' ' -f 2)_" sh -c "$AFTER_INSTALLATION"
    [ ! -e /run/restarts ]
    rm /etc/skep/config.yaml.d/former.yaml
    sh -c "$AFTER_INSTALLATION" | grep 'has read all'
    grep skep-server /run/restarts
    ls /var/lib/skep/snapshots/before-upgrade-*.snapshot
}

eventually() {
    for _ in {1..600}; do
        ! "$@" || return 0
        sleep 0.1
    done
    tail -n 30 /run/*.log
    return 1
}

# Runs a command that must fail with a text in its message.
refused() {
    local text=$1 output
    shift
    ! output=$("$@" 2>&1) || { echo "$* succeeded" && return 1; }
    grep -q -- "$text" <<<"${output//$'\n'/ }" || { echo "$* says: $output" && return 1; }
}

# Starts containerd with Debian's directory of CNI plugins, and without the plugin that is given.
start_containerd() {
    cat >/run/config.toml <<END
version = 2
disabled_plugins = ["$1"]
[plugins."io.containerd.grpc.v1.cri"]
  sandbox_image = "localhost/sleep:1"
  disable_apparmor = true
  restrict_oom_score_adj = true
  cni.bin_dir = "/usr/lib/cni"
END
    containerd --config /run/config.toml >>/run/containerd.log 2>&1 &
    containerd=$!
    eventually ctr version >/dev/null
}

stop_containerd() {
    kill "$containerd"
    wait "$containerd" || true
}

running() {
    [ "$(ctr --namespace k8s.io tasks list | grep -c RUNNING)" = "$1" ]
}

# image_archive [NAME]: writes the image localhost/sleep:1 as `docker save` does.
image_archive() (
    mkdir -p /run/image
    cd /run/image
    { echo /usr/bin/sleep && ldd /usr/bin/sleep | grep -o '/[^ ]*'; } | tar --create --dereference --files-from - --file layer.tar 2>/dev/null
    printf '{"os": "linux", "architecture": "%s", "config": {"Cmd": ["/usr/bin/sleep", "600"]}, "rootfs": {"type": "layers", "diff_ids": ["%s"]}}' \
        "$(uname -m | sed 's/x86_64/amd64/; s/aarch64/arm64/')" "sha256:$(sha256sum layer.tar | cut -d' ' -f1)" >config.json
    printf '[{"Config": "config.json", "RepoTags": ["%s"], "Layers": ["layer.tar"]}]' "${1:-localhost/sleep:1}" >manifest.json
    tar --create ./*
)

# A static pod runs in a containerd that has another container, too.
containerd_of_the_machine() {
    local init=(skep init --node-name node --container-runtime-endpoint unix:///run/containerd/containerd.sock) image=localhost/sleep:1
    mkdir -p /usr/lib/cni /var/lib/containerd /var/lib/skep/images /etc/kubernetes/manifests
    mount -t tmpfs tmpfs /var/lib/containerd
    mount -t tmpfs tmpfs /usr/lib/cni
    image_archive >/var/lib/skep/images/sleep.tar
    refused 'start that *container *runtime' "${init[@]}"
    start_containerd io.containerd.grpc.v1.cri
    refused disabled_plugins "${init[@]}"
    stop_containerd
    start_containerd io.containerd.internal.v1.opt
    "${init[@]}" || { tail -n 30 /run/*.log && exit 1; }
    [ ! -e /run/skep-containerd.pid ]
    skep status | grep 'containerd at /run/containerd/containerd.sock'

    eventually grep -q 'images imported' /run/skep-agent.log
    ctr --namespace k8s.io run --detach "$image" other
    printf '{"apiVersion": "v1", "kind": "Pod", "metadata": {"name": "a"}, "spec": {"containers": [{"name": "a", "image": "%s"}]}}' \
        "$image" >/etc/kubernetes/manifests/a.json
    eventually running 3

    sed -i.off /container-runtime-endpoint/d /etc/skep/config.yaml.d/50-flags.yaml
    refused 'change it *back' skep run agent
    rm /etc/skep/config.yaml.d/50-flags.yaml.off
    stop_containerd
    refused 'start *containerd' skep reset --force
    start_containerd io.containerd.internal.v1.opt
    skep reset --force
    [ "$(ctr --namespace k8s.io containers list --quiet)" = other ]
    running 1

    # containerd notices the network of the next node, too.
    "${init[@]}" || { tail -n 30 /run/*.log && exit 1; }
    eventually running 3
    skep reset --force
    rm -r /var/lib/skep/images
    nothing_is_left /usr/lib/cni /etc/cni/net.d
}

# Gives the node's own containerd a sandbox image.
sandbox_image() {
    mkdir -p /usr/lib/skep/images
    image_archive "localhost/skep-pause:$(skep --version | cut -d ' ' -f 2)" >/usr/lib/skep/images/skep-pause.tar
}

# Starts a registry with TLS and a login, and pushes the image as hub/team/sleep:1.
start_registry() {
    local url=https://registry.example:5443/v2/hub/team/sleep file digest parts=() upload
    local request=(curl --silent --show-error --fail --noproxy '*' --cacert /run/registry.crt --user "robot:it's secret")
    echo '192.0.2.10 registry.example' >>/etc/hosts
    openssl req -x509 -newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes -subj /CN=registry -addext subjectAltName=DNS:registry.example \
        -keyout /run/registry.key -out /run/registry.crt 2>/dev/null
    # shellcheck disable=SC2016 # a hash of bcrypt
    echo 'robot:$2y$04$WLDGkDZ/x1V.GC1yg7X6XeLfE71KcMfTcTkX7UsSD7QgbF2Ne8Xpa' >/run/logins
    echo '{version: 0.1, storage: {inmemory: {}}, auth: {htpasswd: {realm: test, path: /run/logins}},
        http: {addr: "192.0.2.10:5443", tls: {certificate: /run/registry.crt, key: /run/registry.key}}}' >/run/registry.yaml
    "$SKEP_TOOLS/docker-registry/usr/bin/docker-registry" serve /run/registry.yaml >/run/registry.log 2>&1 &
    eventually "${request[@]}" "${url%hub*}" 2>/dev/null
    refused 401 "${request[@]}" --user robot:wrong "${url%hub*}"
    for file in /run/image/{config.json,layer.tar}; do
        digest=sha256:$(sha256sum "$file" | cut -d ' ' -f 1)
        upload=$("${request[@]}" --request POST --dump-header - "$url/blobs/uploads/" | sed -n 's/^location: \(.*\)\r/\1/ip')
        "${request[@]}" --upload-file "$file" "$upload&digest=$digest"
        parts+=("\"digest\": \"$digest\", \"size\": $(stat -c %s "$file")")
    done
    printf '{"schemaVersion": 2, "config": {"mediaType": "application/vnd.oci.image.config.v1+json", %s},
        "layers": [{"mediaType": "application/vnd.oci.image.layer.v1.tar", %s}]}' "${parts[@]}" |
        "${request[@]}" --request PUT --header 'Content-Type: application/vnd.oci.image.manifest.v1+json' --data-binary @- "$url/manifests/1"
}

status_says() {
    mkdir -p /run/systemd/system
    [[ $(skep status 2>&1 | tr -s ' \n' ' ') == *$1* ]] || { sleep 0.2 && false; }
}

# Pods of the manifests folder pull from a private registry. Then the machine loses all but its settings, and gets the cluster from S3.
registry_and_s3() {
    local restore=(skep init --from s3://bucket/skep)
    sandbox_image
    start_registry
    mkdir -p /run/buckets/bucket /etc/skep/manifests
    "$SKEP_TOOLS/backup/bin/rclone" serve s3 --config= --auth-key=KEYID,SECRET --addr 127.0.0.1:9000 /run/buckets 2>/run/rclone.log &
    printf '%s\n' AWS_ACCESS_KEY_ID=KEYID AWS_SECRET_ACCESS_KEY=SECRET >/etc/skep/s3.env
    head -c 32 /dev/urandom | base64 >/etc/skep/backup.key
    printf '%s\n' 'snapshot-key-file: /etc/skep/backup.key' 'snapshot-s3-credentials-file: /etc/skep/s3.env' \
        'snapshot-s3-endpoint: http://127.0.0.1:9000' >/etc/skep/config.yaml
    cat >/etc/skep/registries.yaml <<END
mirrors:
  docker.io: {endpoint: ["registry.example:5443"], rewrite: {"^team/(.*)": "hub/\$1"}}
configs:
  registry.example:5443: {auth: {username: robot, password: "it's secret"}, tls: {ca_file: /run/registry.crt}}
END
    skep check 2>&1 | grep 'warning: .*mirrors.docker.io.rewrite'
    sed -i 's|team/||' /etc/skep/registries.yaml
    cat >/etc/skep/manifests/pod.yaml <<END
apiVersion: v1
kind: Pod
metadata: {name: a, namespace: shop}
spec:
  containers: [{name: a, image: "registry.example:5443/hub/team/sleep:1"}, {name: b, image: "team/sleep:1"}]
  volumes: [{name: data, persistentVolumeClaim: {claimName: data}}]
---
kind: PersistentVolumeClaim
apiVersion: v1
metadata: {name: data, namespace: shop}
spec: {accessModes: [ReadWriteOnce], resources: {requests: {storage: 1Mi}}}
END
    sed -i 's|name: b,|& volumeMounts: [{name: data, mountPath: /data}],|' /etc/skep/manifests/pod.yaml
    echo '{apiVersion: v1, kind: Namespace, metadata: {name: shop}}' >/etc/skep/manifests/z.yaml
    skep init --node-name node --service-cluster-ip-range 10.43.0.0/16 || { tail -n 30 /run/*.log && exit 1; }
    export CONTAINERD_ADDRESS=/run/skep/containerd.sock
    eventually running 3
    printf '\n%s\n' '{apiVersion: v1, kind: ConfigMap, metadata: {name: a}, date: {}}' >/etc/skep/manifests/wrong.yaml
    eventually status_says 'wrong.yaml line 2: ConfigMap a: *unknown field'

    printf '%s\n' 'snapshot-url: s3://bucket/skep' 'snapshot-interval: 1h' >>/etc/skep/config.yaml
    systemctl disable skep-server
    systemctl enable skep-server
    eventually status_says 'UTC, in s3://bucket/skep'
    skep snapshot rehearse >/run/rehearsal.log || { cat /run/rehearsal.log && exit 1; }
    grep -A1 shop/data /run/rehearsal.log | grep :/var/lib/skep/volumes/pvc-
    mkdir /run/kept
    cp -a /etc/skep/{config.yaml,s3.env,backup.key,registries.yaml} /var/lib/skep/volumes /run/kept/
    rm -r /etc/skep/manifests
    refused 'is in a cluster' "${restore[@]}"
    skep reset --force --purge-volumes
    sandbox_image
    cp -a /run/kept/*.* /etc/skep/
    head -c 32 /dev/urandom | base64 >/etc/skep/backup.key
    refused 'another key' "${restore[@]}"
    [ "$(ls -A /var/lib/skep)" = snapshots ]
    cp -a /run/kept/backup.key /etc/skep/
    # This attempt ends after it has written the store, because a directory then has the name of its record.
    cp /usr/local/bin/skep-server /run/real-server
    printf '#!/bin/sh\n/run/real-server "$@" && mkdir /var/lib/skep/restored.json\n' | install /dev/stdin /run/blocking-server
    mount --bind /run/blocking-server /usr/local/bin/skep-server
    refused 'cannot write' "${restore[@]}"
    umount /usr/local/bin/skep-server
    rm /run/real-server
    rmdir /var/lib/skep/restored.json
    "${restore[@]}" >/run/restore.log 2>&1 || { tail -n 30 /run/*.log && exit 1; }
    grep 'the data of the claim shop/data is not in' /run/restore.log
    ! grep 'status of pods is not ready' /run/restore.log || exit 1
    status_says 'Machine node *0 of 1 running*the data of the claim shop/data'
    ! find /var/lib/skep -name 'pvc-*' | grep . || exit 1
    cp -a /run/kept/volumes /var/lib/skep/
    eventually running 3
    eventually skep status >/dev/null 2>&1

    # As after a power failure, nothing runs, and containerd has lost a database.
    skep reset --keep-data
    truncate --size 0 /var/lib/skep/containerd/*.overlayfs/metadata.db
    skep init
    eventually running 3
    status_says 'delete /var/lib/skep/containerd/damaged-1'
    skep reset --force --purge-volumes
}

# Other scripts include this one for scenarios of their own.
[ "${BASH_SOURCE[0]}" != "$0" ] || in_namespaces new_root "$@"
