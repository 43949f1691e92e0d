#!/bin/bash
# Turns programs without a package into a node and resets it: `bash without-package.sh DIRECTORY-OF-PROGRAMS`, as root. The node has a
# network, processes, cgroups and a root directory of its own. Instead of systemd, a `systemctl` starts what the units say.
set -eu

# Runs a function in new namespaces, and in new cgroups below the present ones.
in_namespaces() {
    local line name mount at=()
    while IFS=: read -r _ name line; do
        name=${name#name=}
        mount=/sys/fs/cgroup/${name:-unified}
        [ ! -d "$mount$line" ] || at+=("$mount${line%/}/skep-test-$$")
    done </proc/self/cgroup
    mkdir "${at[@]}"
    (
        for cgroup in "${at[@]}"; do
            for file in cpuset.cpus cpuset.mems; do
                [ ! -e "$cgroup/$file" ] || cat "${cgroup%/*}/$file" >"$cgroup/$file"
            done
            echo "$BASHPID" >"$cgroup/cgroup.procs"
        done
        exec unshare --net --mount --cgroup --pid --fork --uts --ipc --kill-child bash -eu -c "$(declare -f); $*"
    ) && status=0 || status=$?
    for cgroup in "${at[@]}"; do find "$cgroup" -depth -type d -exec rmdir {} + || true; done
    return "$status"
}

# A root directory that shows the machine's and keeps all changes in memory.
new_root() {
    local programs=$1 dir name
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
    mount -t tmpfs tmpfs sys/fs/cgroup
    while IFS=: read -r _ name _; do
        dir=sys/fs/cgroup/${name#name=}
        case $name in
        '') mkdir "${dir}unified" && mount -t cgroup2 cgroup2 "${dir}unified" ;;
        name=*) mkdir "$dir" && mount -t cgroup -o "none,$name" cgroup "$dir" ;;
        *) mkdir "$dir" && mount -t cgroup -o "$name" cgroup "$dir" ;;
        esac
    done </proc/self/cgroup
    for dir in run tmp etc/cni etc/kubernetes etc/skep etc/systemd/system opt/cni usr/lib/skep var/lib/cni var/lib/kubelet var/lib/skep; do
        mkdir -p $dir
        mount -t tmpfs tmpfs $dir
    done
    mkdir -p run/systemd/system run/bin
    declare -f systemctl | sed '1i #!/bin/bash' | sed '$a systemctl "$@"' >run/bin/systemctl
    chmod +x run/bin/systemctl
    exec chroot . bash -eu -c "$(declare -f); node"
}

systemctl() {
    local word unit pid capabilities
    for word in "$@"; do
        [[ $word == skep-* ]] || continue
        unit=$word pid=$(cat "/run/$word.pid" 2>/dev/null || true)
        case " $* " in
        *" enable "*)
            [ -z "$pid" ] || continue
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

node() {
    export PATH=/run/bin:/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin
    ip link set lo up
    ip link add uplink0 type veth peer name far
    ip link set far up
    ip address add 192.0.2.10/24 dev uplink0
    ip link set uplink0 up
    ip route add default via 192.0.2.1
    skep init --node-name node || { tail -n 30 /run/*.log && exit 1; }
    skep status
    dns_is_confined || { tail -n 30 /run/skep-dns.log && exit 1; }
    skep reset --force
    ! find /etc/skep /etc/systemd/system /var/lib/skep /var/lib/kubelet -mindepth 1 | grep .
}

in_namespaces new_root "$1"
