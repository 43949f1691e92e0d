#!/bin/bash
# The steps of the test of whole machines: `bash steps.sh STEP [ARGUMENT…]` runs one as root. Each does what a user would do, and fails
# with a message that says what is wrong. Starting a process takes 50 ms of CPU time under emulation, and kubectl takes 2 s.
# shellcheck disable=SC2329 # `await` calls functions by name.
set -eu -o pipefail
export KUBECONFIG=/etc/kubernetes/admin.conf LC_ALL=C DEBIAN_FRONTEND=noninteractive
PATH=$PATH:/test
PACKAGE=/test/skep-$HOSTTYPE.deb
UNITS=(skep-containerd skep-server skep-dns skep-agent)

in_container() { [ -e /run/systemd/container ]; }

# Seconds between attempts. Under emulation, costly ones would leave no time for the cluster.
if in_container; then PAUSE=0.1 LONG_PAUSE=0.2; else PAUSE=0.5 LONG_PAUSE=3; fi

fail() {
    echo "$*"
    exit 1
}

# await SECONDS WHAT COMMAND…: repeats the command until it succeeds.
await() {
    local end=$((SECONDS + $1)) seconds=$1 what=$2 output
    shift 2
    until output=$("$@" 2>&1); do
        [ $SECONDS -lt $end ] || fail "$what: not within $seconds s: $output"
        sleep "$PAUSE"
    done
}

# same WHAT EXPECTED COMMAND…: compares the output of the command.
same() {
    local what=$1 expected=$2 output
    shift 2
    output=$("$@" 2>&1) || fail "$what: $output"
    [ "$output" = "$expected" ] || fail "$what: expected $expected and got $output"
}

await_server() {
    await "$1" "the API server" curl --silent --show-error --fail --insecure --max-time 5 https://127.0.0.1:6443/readyz
}

# pod_shell POD COMMAND…: what the commands print in the shell of the image.
pod_shell() {
    local pod=$1
    shift
    printf '%s\n' "$@" | kubectl exec --stdin "$pod" -- /skep-demo shell | sed 's/demo\$ //g'
}

# Fails, and says what pods are waiting for.
pods_failed() {
    kubectl get pods --output wide
    kubectl get events --sort-by=.lastTimestamp | tail -n 15
    exit 1
}

# await_pods SECONDS: until all are ready.
await_pods() {
    kubectl wait --for=condition=Available deployment/web --timeout="$1s" || pods_failed
    kubectl wait --for=condition=Ready pod --all --timeout="$1s" || pods_failed
}

none_ends() { [ -z "$(kubectl get pods --output 'jsonpath={.items[*].metadata.deletionTimestamp}')" ]; }

# All that a program may leave on a machine, one item a line.
list_state() {
    awk '{ print "mount " $5 }' /proc/self/mountinfo
    find /sys/fs/cgroup -type d -printf 'cgroup %p\n'
    find /sys/class/net -mindepth 1 -printf 'interface %f\n'
    { ip route show table all; ip -6 route show table all; } | sed 's/^/route /'
    { ip rule; ip -6 rule; } | sed 's/^/rule /'
    tc qdisc show | grep -v 'qdisc noqueue 0: dev lo' | sed 's/^/qdisc /' || true
    find /sys/fs/bpf -mindepth 1 -printf 'pin %p\n'
    grep -rs '' /proc/sys/net/ipv4/ip_forward /proc/sys/net/ipv[46]/conf/{all,default,uplink0,en*,eth*}/ | sed 's/^/sysctl /' || true
    ps -e -o ppid=,args= | awk '$1 != 2 && !/<defunct>/ { $1 = ""; print "process" $0 }'
    find / -xdev \( -path /test -o -path /proc -o -path /sys -o -path /run \) -prune -o -printf 'file %p\n'
    find /run -xdev -printf 'file %p\n'
}

# What a machine has more of than before the installation, except for what package management, systemd and this test write.
leftovers() {
    list_state >/test/now
    sort -u /test/now | comm -13 /test/before - >/test/added
    grep -vE /test/added \
        -e '^file /(var/(cache|lib/(apt|dpkg|systemd)|log/(apt|journal|dpkg.log)|tmp)|tmp|root/.kube|run/(systemd|log|udev))(/|$)' \
        -e '^file /etc/((passwd|group|g?shadow|sub[ug]id)-|\.pwd\.lock)$' \
        -e '^mount /run/credentials/systemd-' \
        -e '^(cgroup|process) .*(binfmt_misc|registry|steps|systemd|udev)' || true
}

# step_install [FILE]: the package of this version, or another one.
step_install() {
    # Otherwise, its routes would count as left behind by Skep.
    /usr/lib/systemd/systemd-networkd-wait-online --timeout=60 || fail "the network is not configured: $(networkctl)"
    list_state >/test/now
    sort -u /test/now >/test/before
    local file=/test/${1:-${PACKAGE##*/}}
    # apt computes four checksums of the file, which is slow under emulation for the large package of unoptimized programs.
    if [ "$(stat -c %s "$file")" -gt $((200 << 20)) ]; then dpkg --install "$file"; else apt-get -qq install --yes "$file"; fi
    [ "$(systemctl is-active "${UNITS[@]}" | sort -u)" = inactive ] || fail "something runs before skep init: $(systemctl status "${UNITS[@]}")"
    [ "$(systemctl is-enabled "${UNITS[@]}" | sort -u)" = disabled ] || fail "a unit is enabled before skep init"
    ! pgrep --list-full skep || fail "something of Skep runs before skep init"
}

# An image archive, and the mirror of a registry.
step_images() {
    mkdir -p /var/lib/skep/images /etc/skep/config.yaml.d
    chmod 700 /var/lib/skep
    cp /test/image.tar /var/lib/skep/images/
    echo 'registry-mirrors: {docker.io: ["http://127.0.0.1:5000"]}' >/etc/skep/config.yaml.d/mirror.yaml
}

step_init() {
    skep init "$@"
    [ "$(stat -L -c %a /etc/kubernetes/admin.conf)" = 600 ] || fail "others can read the administrator's credentials"
}

step_init_gateway() { step_init --gateway --acme-directory https://127.0.0.1:14000/dir; }

# The commands of the tutorial, with Pebble on this machine as the ACME server.
step_site() {
    local host=www.example.com bundle=/etc/ssl/certs/ca-certificates.crt pebble
    mkdir -p /test/former
    cp -a /etc/hosts /test/former/
    [ ! -d /etc/ssl ] || cp -a /etc/ssl /test/former/
    mkdir -p "${bundle%/*}"
    cat /test/pebble.crt >>$bundle
    echo "$(kubectl get nodes --output 'jsonpath={.items[0].status.addresses[?(@.type=="InternalIP")].address}') $host" >>/etc/hosts
    (cd /test && PEBBLE_VA_NOSLEEP=1 PEBBLE_WFE_NONCEREJECT=0 exec pebble -config pebble.json >pebble.log 2>&1) &
    pebble=$!
    await 120 "Pebble" curl --silent --show-error --fail --cacert $bundle --output /test/root.crt https://127.0.0.1:15000/roots/0

    kubectl create deployment site --image="localhost/skep-demo:$(skep --version | cut -d ' ' -f 2)"
    kubectl expose deployment site --port=80 --target-port=8080
    kubectl create ingress site --rule="$host/*=site:80" --annotation=gateway.skep.dev/acme=true
    site_answers() {
        [[ $(curl --silent --show-error --max-time 10 --cacert /test/root.crt "https://$host") == site-* ]] || { sleep "$LONG_PAUSE" && false; }
    }
    (await 400 "the site" site_answers) || pods_failed
    # For the first trace, the agent loads eBPF programs. Under emulation, that can take longer than the plugin waits.
    await 180 "the trace" kubectl skep trace https://$host

    kubectl delete ingress,service,deployment site --cascade=foreground
    kill $pebble
    rm -r /etc/ssl
    cp -a /test/former/. /etc/
}

step_pods() {
    kubectl apply -f /test/pods.yaml
    await_pods 360
    local cgroup
    cgroup=$(cat "/proc/$(pgrep -f 'skep-demo serve' | head -n 1)/cgroup")
    [[ $cgroup == *kubepods.slice* ]] || fail "systemd does not manage the pods' cgroups: $cgroup"
}

# The machine and a pod reach pods by address, the Service by address and by name.
step_connectivity() {
    local objects name ip service='' urls=() names=() requests=() expected=() answers
    objects=$(kubectl get pods,services \
        --output 'jsonpath={range .items[*]}{.kind}/{.metadata.name} {.status.podIP}{.spec.clusterIP}{"\n"}{end}')
    while read -r name ip; do
        case $name in
        Pod/web-*)
            urls+=("http://$ip:8080/") names+=("${name#Pod/}")
            requests+=("get $ip:8080") expected+=("${name#Pod/}")
            ;;
        Service/web) service=$ip ;;
        esac
    done <<<"$objects"
    same "the machine's requests to ${urls[*]}" "$(printf '%s\n' "${names[@]}")" curl --silent --show-error --max-time 5 "${urls[@]}"
    [[ $(curl --silent --show-error --max-time 5 "http://$service/") == web-* ]] || fail "the machine does not reach the Service at $service"
    requests+=('get web:80' 'resolve web.default.svc.cluster.local')
    expected+=('web-*' "web.default.svc.cluster.local $service")
    mapfile -t answers < <(pod_shell client "${requests[@]}" 2>&1)
    for index in "${!requests[@]}"; do
        # shellcheck disable=SC2053 # a pattern
        [[ ${answers[index]-} == ${expected[index]} ]] ||
            fail "a pod's request '${requests[index]}': expected ${expected[index]} and got ${answers[index]-nothing}"
    done
}

# The DNS server is a user of its own without capabilities, and tells other users nothing about pods.
step_dns() {
    local status clients=(curl --silent --output /dev/null --write-out '%{http_code}' --max-time 30 http://127.0.0.1:9153/clients)
    status=$(cat "/proc/$(systemctl show --property=MainPID --value skep-dns)/status")
    [[ $status == *$'\nUid:\t'$(id -u skep-dns)$'\t'* && $status == *$'\nCapPrm:\t0000000000000000\n'* ]] || fail "skep-dns has $status"
    same "the clients of skep-dns for root" 200 "${clients[@]}"
    same "the clients of skep-dns for others" 403 setpriv --reuid=65534 --regid=65534 --clear-groups "${clients[@]}"
    [ "$(systemctl show --property=NFileDescriptorStore --value skep-dns)" -ge 3 ] || fail "systemd does not keep the sockets of skep-dns"
}

# What tools on a node expect: logs, network namespaces, the machine's name servers.
step_node() {
    local log servers
    log=$(find /var/log/containers -name 'web-*.log' -print -quit)
    [[ $(readlink "$log") == /var/log/pods/default_web-* ]] || fail "$log is no link into /var/log/pods"
    grep -q 'stdout F web-.* serves on' "$log" || fail "$log lacks the container's output: $(cat "$log")"
    [[ $(echo /run/netns/*) == /run/netns/cni-* ]] || fail "the network namespaces of pods are not in /run/netns"
    servers=$(pod_shell default-dns 'cat /etc/resolv.conf')
    [[ $servers == *'nameserver 192.0.2.53'* && $servers != *127.0.0.53* ]] || fail "a pod with dnsPolicy Default has $servers"
}

# udev sees every new interface, and may change its address.
step_udev() {
    addresses() { grep -s '' /sys/class/net/skep*/address; }
    local before
    before=$(addresses)
    udevadm trigger --action=add --subsystem-match=net
    udevadm settle
    [ "$(addresses)" = "$before" ] || fail "udev changed hardware addresses from $before to $(addresses)"
}

step_udev_works() {
    ip link add trial0 type veth peer name trial1
    # The kernel has chosen the address at random (1), and then a program has set it (3).
    await 60 "an address from udev" same "the origin of the address" 3 cat /sys/class/net/trial0/addr_assign_type
    ip link delete trial0
}

step_networkd() {
    systemctl restart systemd-networkd
    await 90 "the uplink after a restart of systemd-networkd" /lib/systemd/systemd-networkd-wait-online --timeout=10
}

# By the first process of each: a container that was replaced has another one. Probes start more, and end them.
containers() {
    local root=/sys/fs/cgroup
    [ ! -d $root/unified ] || root+=/unified
    find $root/kubepods.slice -name cgroup.procs -exec cat {} + | sed 's|.*|/proc/&/status|' |
        { xargs grep -hs $'^NSpid:.*\t1$' || true; } | sort
}

runs_installed_containerd() { [ "/proc/$(systemctl show --value --property=MainPID skep-containerd)/exe" -ef /usr/bin/containerd ]; }

# Another build of containerd is installed.
step_new_containerd() {
    local before
    before=$(containers)
    [ "$before" ] || fail "no container runs"
    cp /usr/bin/containerd /usr/bin/containerd.new
    mv /usr/bin/containerd.new /usr/bin/containerd
    await 60 "the restart of containerd" runs_installed_containerd
    await 60 "the copy of containerd" test /usr/bin/containerd -ef /var/lib/skep/containerd/programs/containerd
    same "the processes of containers" "$before" containers
    await 60 "skep status" skep status
}

says() { [[ $("${@:2}" 2>&1 | tr -s ' \n' ' ') == *$1* ]] || fail "${*:2} does not say: $1"; }

# The file of unattended-upgrades does not shorten the delay of logind. Another one does, and pods still end before the machine.
step_logind() {
    local dir=/etc/systemd/logind.conf.d login=(org.freedesktop.login1 /org/freedesktop/login1 org.freedesktop.login1.Manager)
    local theirs=$dir/unattended-upgrades-logind-maxdelay.conf guard=/run/systemd/system/poweroff.target.d
    mkdir -p $dir $guard
    printf '%s\n' '[Login]' InhibitDelayMaxSec=30 >$theirs
    echo 'shutdown-grace-period: 60s' >/etc/skep/config.yaml.d/shutdown.yaml
    systemctl restart systemd-logind skep-agent
    await 60 "the delay" says 't 60000000' busctl get-property "${login[@]}" InhibitDelayMaxUSec
    await 60 "the lock" says skep-agent systemd-inhibit --list
    mv $theirs $dir/zzz.conf
    systemctl restart systemd-logind skep-agent
    await 60 "the shorter delay" says 'a shutdown waits only 30 of 60 s' skep status
    # After the delay, systemd refuses, and logind cancels the shutdown.
    printf '%s\n' '[Unit]' RefuseManualStart=yes >$guard/refuse.conf
    systemctl daemon-reload
    busctl call "${login[@]}" PowerOff b false
    await 60 "the end of pods" says 'imminent node shutdown' kubectl get pods --output json
    await 60 "the cancellation" says 'b false' busctl get-property "${login[@]}" PreparingForShutdown
    rm -r $dir/zzz.conf $guard /etc/skep/config.yaml.d/shutdown.yaml
    systemctl stop systemd-logind
    systemctl restart skep-agent
    await 60 "the end of the condition" says 'ShutdownGracePeriodLimited False' kubectl describe node
}

step_upgrade() {
    local before
    before=$(containers)
    [ "$before" ] || fail "no container runs before the upgrade"
    dpkg --install "$PACKAGE"
    [ "$(containers)" = "$before" ] || fail "an upgrade touched containers: processes $before became $(containers)"
    await 300 "the new agent" curl --silent --show-error --fail --max-time 5 http://127.0.0.1:10248/healthz
    [ ! -e /usr/lib/skep/former ] || fail "the former programs are left"
    [ -e $KUBECONFIG ] || return 0
    ls /var/lib/skep/snapshots/before-upgrade-*.snapshot
    await_server 180
    kubectl wait --for=condition=Ready node --all --timeout=180s
}

# The check of the new package has no room. The programs of the release start again, as after a crash.
step_upgrade_refused() {
    local version unit
    version=$(skep --version | cut -d ' ' -f 2)
    mount -t tmpfs -o size=1m tmpfs /var/tmp
    ! dpkg --install "$PACKAGE" || fail "the check has passed without room"
    umount /var/tmp
    systemctl restart "${UNITS[@]}"
    await_server 180
    await 300 "the agent" curl --silent --show-error --fail --max-time 5 http://127.0.0.1:10248/healthz
    for unit in skep-server skep-dns skep-agent; do
        same "the version of $unit" "$unit $version" "/proc/$(systemctl show --value --property=MainPID $unit)/exe" --version
    done
    [[ $(skep status 2>&1) == *'skep check --upgrade'* ]] || fail "skep status does not report the refused upgrade"
}

step_secret() { kubectl create secret generic kept --from-literal=note=before; }

# Prints the address and the name of the Deployment's pod on the second machine.
step_remote_pod() {
    kubectl get pods --selector app=web --field-selector spec.nodeName=machine2 --output 'jsonpath={.items[0].status.podIP} {.items[0].metadata.name}'
}

# Gives the Service of the Deployment the node port 30080.
step_node_port() {
    kubectl patch service web --type=json --patch '[{"op": "add", "path": "/spec/type", "value": "NodePort"},
        {"op": "add", "path": "/spec/ports/0/nodePort", "value": 30080}]'
}

step_new_keys() {
    skep-server rotate token-key --grace-period 1s
    skep-server rotate ca --grace-period 1s
}

# After an upgrade of both machines and a rollout.
step_upgraded() {
    local version
    version=$(skep --version | cut -d ' ' -f 2)
    kubectl rollout status deployment/web --timeout=450s || pods_failed
    await 300 "the end of all pods that were replaced" none_ends
    same "the Secret" before kubectl get secret kept --output 'go-template={{.data.note | base64decode}}'
    same "the version of the servers" "$version" kubectl --namespace kube-system get configmap skep-config --output 'jsonpath={.data.version}'
    await 120 "skep status" skep status
}

step_reboot() {
    # The distribution's containerd has run beside Skep's until now. One is enough for an emulated machine to start.
    rm -f /etc/systemd/system/multi-user.target.wants/containerd.service
    systemctl reboot
    sleep 60
}

step_rebooted() {
    await_server 270
    # Until the agent has looked at them, pods are shown as they were.
    kubectl wait --for=jsonpath='{.status.containerStatuses[0].restartCount}'=1 pod --all --timeout=450s || pods_failed
    kubectl wait --for=condition=Ready pod --all --timeout=180s || pods_failed
}

# At each start, a unit sets the clock to the time in /etc/boot-time. Another one delays the steps, whose first one corrects it, until a pod
# has started.
step_clock_units() {
    rm -f /etc/systemd/system/multi-user.target.wants/containerd.service
    local units=/etc/systemd/system
    printf '%s\n' '[Unit]' ConditionFileNotEmpty=/etc/boot-time DefaultDependencies=no Before=sysinit.target '[Service]' Type=oneshot \
        'ExecStart=/bin/sh -c "xargs date --set </etc/boot-time"' '[Install]' WantedBy=sysinit.target >$units/wrong-clock.service
    printf '%s\n' '[Unit]' ConditionFileNotEmpty=/etc/boot-time Before=steps.service '[Service]' Type=oneshot \
        'ExecStart=-/usr/bin/timeout 120 sh -c "until pgrep -x skep-demo; do sleep 5; done"' '[Install]' WantedBy=multi-user.target \
        >$units/late-correction.service
    systemctl enable wrong-clock late-correction
    sync
}

# step_writes ROUND CLOCK: chooses the clock of the next start, and creates ConfigMaps without end. Prints how many were acknowledged.
step_writes() {
    case $2 in
    right) ;;
    1970) echo @60 ;;
    # A minute before the last start, so that the present pods have a later time than their successors.
    behind) echo "@$(($(date +%s) - $(cut -d . -f 1 /proc/uptime) - 60))" ;;
    # All certificates have expired then.
    ahead) echo "@$(($(date +%s) + 370 * 86400))" ;;
    esac >/etc/boot-time
    sync /etc/boot-time /etc
    kubectl config view --raw --minify --output 'jsonpath={.users[0].user.client-certificate-data} {.users[0].user.client-key-data}' |
        tr ' ' '\n' | while read -r part || [ "$part" ]; do base64 --decode <<<"$part"; done >/run/admin.pem
    for number in $(seq 3000); do
        printf '%s\n' 'url=https://127.0.0.1:6443/api/v1/namespaces/default/configmaps' insecure cert=/run/admin.pem output=/dev/null \
            "json={\"metadata\":{\"name\":\"round-$1-$number\"}}" 'write-out="%{stderr}%{http_code}\n"' silent next
    done | head -n -1 >/run/requests
    : >/run/answers
    setsid curl --config /run/requests >/dev/null 2>>/run/answers &
    has_written() { [ "$(grep -c '^201$' /run/answers)" -ge 50 ]; }
    await 300 "50 writes" has_written
    grep -c '^201$' /run/answers
}

# step_data_and_pods ROUND COUNT: as many objects of the round exist, and the pods have started again.
step_data_and_pods() {
    await 300 "kubectl" kubectl get nodes
    local found
    found=$(kubectl get configmaps --output name | grep -c "/round-$1-")
    [ "$found" -ge "$2" ] || fail "$2 writes were acknowledged, but $found objects exist"
    has_restarted() {
        local states
        states=$(kubectl get pods --output 'jsonpath={range .items[*].status.containerStatuses[*]}{.ready} {.containerID}{"\n"}{end}')
        # Until the agent has looked at them, pods are shown as they were.
        while read -r ready id; do
            [[ $ready == true && -d /run/skep/containerd/io.containerd.runtime.v2.task/k8s.io/${id#*//} ]] || return 1
        done <<<"$states"
    }
    (await 600 "the pods" has_restarted) || pods_failed
    await 180 "skep status" skep status
    await 180 "a request by name" pod_shell_gets_web
}

pod_shell_gets_web() { [[ $(pod_shell client 'get web:80') == web-* ]]; }

step_new_address() {
    sed -i 's|192.0.2.2/|192.0.2.77/|' /etc/systemd/network/*-uplink.network
    networkctl reload
    has_moved() { same "the node" 192.0.2.77 kubectl get nodes --output 'jsonpath={.items[0].status.addresses[?(@.type=="InternalIP")].address}'; }
    await 600 "the new address" has_moved
    await 300 "skep status" skep status
    await 300 "a request by name" pod_shell_gets_web
}

site_answers_by_http() {
    [[ $(curl --silent --show-error --max-time 10 --header 'Host: www.example.com' "http://$(ip -4 -o address show scope global |
        awk '{ sub("/.*", "", $4); print $4; exit }')") == site-* ]] || { sleep "$LONG_PAUSE" && false; }
}

# site_manifest REPLICAS: pods with a volume behind an Ingress, in the manifests folder. kubectl would need 50 MiB.
site_manifest() {
    mkdir -p /etc/skep/manifests
    cat >/etc/skep/manifests/site.yaml <<END
{apiVersion: v1, kind: PersistentVolumeClaim, metadata: {name: site}, spec: {accessModes: [ReadWriteOnce], resources: {requests: {storage: 1Mi}}}}
---
{apiVersion: v1, kind: Service, metadata: {name: site}, spec: {selector: {app: site}, ports: [{port: 80, targetPort: 8080}]}}
---
apiVersion: networking.k8s.io/v1
kind: Ingress
metadata: {name: site}
spec: {rules: [{host: www.example.com, http: {paths: [{path: /, pathType: Prefix, backend: {service: {name: site, port: {number: 80}}}}]}}]}
---
apiVersion: apps/v1
kind: Deployment
metadata: {name: site}
spec:
  replicas: $1
  selector: {matchLabels: {app: site}}
  template:
    metadata: {labels: {app: site}}
    spec:
      containers: [{name: site, image: "localhost/skep-demo:$(skep --version | cut -d ' ' -f 2)", volumeMounts: [{name: data, mountPath: /data}]}]
      volumes: [{name: data, persistentVolumeClaim: {claimName: site}}]
END
    (await 600 "the site" site_answers_by_http) || pods_failed
}

step_three_pods() {
    site_manifest 3
    all_run() { [[ $(skep status) == *'4 of 4 running'* ]] || { sleep "$LONG_PAUSE" && false; }; }
    (await 300 "three pods and the gateway" all_run) || { skep status || true; pods_failed; }
    for _ in {1..30}; do
        site_answers_by_http || fail "the site does not answer"
        sleep 1
    done
    skep status
    same "processes that the kernel has killed" 'oom_kill 0' grep oom_kill /proc/vmstat
    free -m
}

# Prints what is in the volume.
step_site_with_data() {
    site_manifest 1
    tee "$(echo /var/lib/skep/volumes/pvc-*)/note" </proc/sys/kernel/random/uuid
}

# manual HEADING SERVER: runs the commands below a heading of the manual, with this S3 server.
manual() {
    install /test/restic /usr/local/bin/
    awk -v heading="$1" '/^#+ / && !block { sub(/^#+ /, ""); here = $0 == heading } /^```$/ { block = 0 } here && block; /^```sh$/ { block = 1 }' \
        /test/backup.md | sed "s|https://s3.example.org|http://$2|" >/run/manual.sh
    [ -s /run/manual.sh ] || fail "the manual has no commands below $1"
    HOME=/root bash -e /run/manual.sh
}

# step_backup SERVER: prints the key.
step_backup() {
    manual 'Credentials and key' "$1"
    manual 'Snapshots in S3' "$1"
    has_uploaded() { [[ $(skep status) == *'UTC, in s3://backups/skep'* ]] || { sleep "$LONG_PAUSE" && false; }; }
    await 300 "the upload" has_uploaded
    manual 'Rehearse a restore' "$1"
    manual 'The data of volumes' "$1"
    skep support-bundle --output /run/bundle.tar.gz
    ! tar -xOf /run/bundle.tar.gz | grep -F -e YOUR-SECRET -e YOUR-KEY-ID -f /etc/skep/backup.key || fail "the support bundle has credentials"
    cat /etc/skep/backup.key
}

# step_restore SERVER KEY DATA
step_restore() {
    manual 'Credentials and key' "$1"
    echo "$2" >/etc/skep/backup.key
    manual 'Rebuild a lost machine' "$1"
    (await 600 "the site" site_answers_by_http) || pods_failed
    same "the data" "$3" pod_shell deployment/site 'cat /data/note'
    systemctl is-active volumes-backup.timer
    await 120 "skep status" skep status
}

# step_reset [PATHS]: a regular expression for further files that may stay.
step_reset() {
    # The data of an only server has one of these formats.
    if grep -qsx 'skep-store [12]' /var/lib/skep/store/format; then
        ! skep reset </dev/null || fail "the only server was removed without a question"
        skep reset --force
        ls /var/lib/skep/snapshots/before-reset-*.snapshot
    else
        skep reset
    fi
    leftovers >/test/leftovers
    # The package stays, and what people have written.
    dpkg --listfiles skep | sed 's/^/file /' >/test/package
    ! grep -vxFf /test/package /test/leftovers |
        grep -vE "^file (/etc/skep/config.yaml.d(/mirror.yaml)?|/var/lib/skep(/images(/image.tar)?|/snapshots(/.*[.]snapshot)?)?${1:+|$1})\$" ||
        fail "is left behind by skep reset"
}

step_purge() {
    apt-get -qq purge --yes skep
    # What people have written stays.
    rm /etc/skep/config.yaml.d/mirror.yaml /var/lib/skep/images/image.tar || fail "the purge has deleted the user's files"
    rm -f /var/lib/skep/snapshots/*.snapshot
    rmdir /etc/skep/config.yaml.d /etc/skep /var/lib/skep/images /var/lib/skep/snapshots /var/lib/skep || true
    ! getent passwd skep-dns || fail "is left behind by the package"
    leftovers >/test/leftovers
    [ ! -s /test/leftovers ] || fail "The package leaves behind:"$'\n'"$(cat /test/leftovers)"
}

# Makes this the machine with a number, on a network: a cloud sets the same things when a machine starts for the first time.
step_network() {
    local name=machine$1 address=192.0.2.1$1/24
    # The machine may have been saved before udev had handled its devices. The new card would wait for them.
    udevadm settle --timeout=240
    hostname "$name"
    echo "$name" >/etc/hostname
    sed -i "s/ machine$/ $name/" /etc/hosts
    tr -d - </proc/sys/kernel/random/uuid >/etc/machine-id
    # Its directory has the name of the machine's id.
    systemctl restart systemd-journald
    if in_container; then
        sed -i "s|^Address=.*|Address=$address|" /etc/systemd/network/*-uplink.network
        networkctl reload
    else
        rm /etc/systemd/network/*-uplink.*
        ip link delete uplink0
        printf '%s\n' '[Match]' 'Type=ether' 'Kind=!*' '[Network]' "Address=$address" 'Gateway=192.0.2.1' 'DNS=192.0.2.53' \
            >/etc/systemd/network/20-lan.network
        networkctl reload
        # The network card was plugged in after the machine had been saved.
        echo 1 >/sys/bus/pci/rescan
    fi
    has_address() { ip -brief address | grep -q " $address "; }
    await 90 "the address $address" has_address
}

step_join_command() { skep token create --print-join-command "$@"; }

step_join() { skep join "$@"; }

# step_patience: an emulated machine may not answer for seconds.
step_patience() { echo 'election-timeout: 10s' >>/etc/skep/config.yaml; }

# step_servers NUMBER: as many servers answer.
step_servers() {
    # With two of them, `skep status` fails, because the cluster does not survive the loss of one.
    servers_answer() {
        local status
        status=$(skep status 2>&1) || [ "$1" = 2 ] || fail "$status"
        [ "$(grep -cE '^[0-9.]+ +(leader|follower) ' <<<"$status")" = "$1" ] || fail "$status"
    }
    await 150 "the answers of $1 servers" servers_answer "$1"
}

# step_api_address ADDRESS: admin.conf and the join command name it, and it leads to a server.
step_api_address() {
    same "the server in admin.conf" "https://$1:6443" kubectl config view --minify --output 'jsonpath={.clusters[0].cluster.server}'
    await 120 "kubectl through the API address" kubectl get nodes
    [[ $(skep token create --print-join-command) == "skep join $1:6443 "* ]] || fail "the join command does not name $1"
}

# step_nodes NAME…: these nodes exist, and are Ready.
step_nodes() {
    kubectl wait --for=condition=Ready node --all --timeout=600s
    same "the nodes" "$*" kubectl get nodes --output 'jsonpath={.items[*].metadata.name}'
}

# step_spread NUMBER: as many nodes have a pod of the Deployment.
step_spread() {
    kubectl apply -f /test/pods.yaml
    kubectl scale deployment/web --replicas="$1"
    await_pods 600
    local nodes
    nodes=$(kubectl get pods --selector app=web --output 'jsonpath={range .items[*]}{.spec.nodeName}{"\n"}{end}' | sort -u)
    [ "$(wc -l <<<"$nodes")" = "$1" ] || fail "the pods run only on ${nodes//$'\n'/ }"
}

step_rollout() { kubectl set env deployment/web ROLLOUT=1; }

# step_outage NODE: the machine of this node was switched off, and with it a server. The others go on.
step_outage() {
    local ip
    await 120 "a change" kubectl annotate --overwrite namespace default outage="$1"
    kubectl wait --for=condition=Ready=Unknown "node/$1" --timeout=300s
    ip=$(kubectl get service web --output 'jsonpath={.spec.clusterIP}')
    # Each request goes to any of the pods.
    service_answers() { for _ in {1..10}; do curl --silent --show-error --fail --max-time 5 "http://$ip/" || return; done; }
    await 120 "the Service without the pods of $1" service_answers
    kubectl create deployment another --image=localhost/imported:1 --replicas=2 -- /skep-demo sleep
    kubectl wait --for=condition=Available deployment/another --timeout=300s || pods_failed
}

# The server of this machine and its pods have caught up after an outage.
step_returned() {
    await_server 270
    kubectl delete deployment another
    kubectl rollout status deployment/web --timeout=450s || pods_failed
    await 300 "the end of all pods that were replaced" none_ends
    # After five minutes, pods without a controller were deleted.
    kubectl apply -f /test/pods.yaml
    await_pods 360
}

# step_node_removed NODE: after its reset, the other nodes take over its pods. A server has removed its node already.
step_node_removed() {
    kubectl delete --ignore-not-found node "$1"
    # It fails when there are none already.
    kubectl wait --for=delete pod --field-selector "spec.nodeName=$1" --timeout=360s || true
    same "the pods of $1" '' kubectl get pods --field-selector "spec.nodeName=$1" --output name
    kubectl apply -f /test/pods.yaml
    await_pods 360
}

# step_wireguard OWN OTHER: a link between the machines with these numbers, which has the node's address.
step_wireguard() {
    key() { printf '%032d' "$1" | base64; }
    ip link add wg0 type wireguard
    key "$1" | wg set wg0 listen-port 51820 private-key /dev/stdin \
        peer "$(key "$2" | wg pubkey)" endpoint "192.0.2.1$2:51820" allowed-ips "198.51.100.$2/32"
    ip address add "198.51.100.$1/24" dev wg0
    ip link set wg0 up
    echo "node-ip: 198.51.100.$1" >/etc/skep/config.yaml.d/address.yaml
}

# firewalld as it is installed, with the port of WireGuard. Then the commands that `skep check` advises.
step_firewalld() {
    local report advice
    systemctl start firewalld
    firewall-cmd --permanent --add-port=51820/udp --add-port=2049/tcp --add-port=8080/tcp
    firewall-cmd --reload
    report=$(skep check 2>&1 | tr -s ' \n' ' ') || true
    [[ $report == *6443* && $report == *10053* ]] || fail "skep check does not name the blocked ports: $report"
    while read -r advice; do
        $advice
    done < <(grep -oE 'firewall-cmd --permanent[^`]*' <<<"${report//ADDRESS of each other node/198.51.100.0/24}" | sort -u)
    firewall-cmd --reload
    report=$(skep check 2>&1) || fail "$report"
    [[ $report != *firewall* ]] || fail "the advice of skep check does not help: $report"
}

step_docker() {
    systemctl start docker
    tar -cf - -C /test skep-demo | docker import - demo
    docker run --detach --security-opt apparmor=unconfined --publish 5432:8080 --env POD_NAME=docker demo /skep-demo serve
    await 60 "the published port" curl --silent --show-error --fail --max-time 5 http://127.0.0.1:5432/
}

# The pods of both machines reach the port that Docker publishes on the second, and a program of the first.
step_hosts() {
    local pod
    systemd-run --setenv=POD_NAME=host /test/skep-demo serve
    await 60 "the program" curl --silent --show-error --fail --max-time 5 http://127.0.0.1:8080/
    for pod in $(kubectl get pods --selector app=web --output name); do
        same "the requests of $pod" $'docker\nhost' pod_shell "$pod" 'get 198.51.100.2:5432 198.51.100.1:8080'
    done
}

has_accept_rule() { [[ $(nft list ruleset 2>&1 && iptables-save) == *managed-by-skep* ]]; }
lacks_accept_rule() { ! has_accept_rule; }

# pod_gets URL: a request from the network namespace of a pod of this machine.
pod_gets() {
    nsenter --target "$(pod_process)" --net curl --silent --show-error --fail --max-time 5 "$1"
}
pod_lacks() { ! pod_gets "$1"; }

pod_process() {
    local pid
    for pid in $(pgrep --full 'skep-demo serve'); do
        ! grep -q kubepods "/proc/$pid/cgroup" || { echo "$pid" && return; }
    done
    fail "no pod runs on this machine"
}

# obeys ADD DELETE: a rule that these commands add and delete separates pods from the program of the first machine, and from nothing else.
obeys() {
    await 60 "the program, before the rule" pod_gets http://198.51.100.1:8080/
    $1
    await 120 "the accept rule" has_accept_rule
    await 120 "the effect of '$1'" pod_lacks http://198.51.100.1:8080/
    await 60 "the server, through the accept rule" pod_gets_server
    skep status >/test/status 2>&1 || fail "a correct firewall is a problem: $(cat /test/status)"
    $2
    await 120 "the program, after the rule" pod_gets http://198.51.100.1:8080/
}
pod_gets_server() {
    nsenter --target "$(pod_process)" --net curl --silent --show-error --fail --insecure --max-time 5 https://198.51.100.1:6443/readyz
}

step_docker_user() {
    local rule='DOCKER-USER -d 198.51.100.1 -p tcp --dport 8080 -j DROP'
    await 120 "the bypass of Docker's stock rules" lacks_accept_rule
    obeys "iptables -I $rule" "iptables -D $rule"
    await 120 "the return to the bypass" lacks_accept_rule
}

# A second rule stays, and with it the accept rule.
step_ufw() {
    local rule='deny proto tcp to 198.51.100.1 port 8080'
    ufw default allow incoming
    ufw route deny to 203.0.113.9
    ufw --force enable
    obeys "ufw route $rule" "ufw route delete $rule"
    ufw reload
    await 120 "the server, after a reload" pod_gets_server
    has_accept_rule || fail "there is no accept rule after a reload: $(iptables-save)"
}

# A rule of the administrator for forwarded packets. A reload replaces firewalld's whole table.
step_zone() {
    lacks_accept_rule || fail "firewalld as it is installed gets an accept rule: $(nft list ruleset)"
    firewall-cmd --permanent --new-policy=bans
    firewall-cmd --permanent --policy=bans --add-ingress-zone=ANY
    firewall-cmd --permanent --policy=bans --add-egress-zone=ANY
    firewall-cmd --permanent --policy=bans --add-rich-rule='rule family=ipv4 destination address=203.0.113.9 drop'
    for _ in 1 2; do
        firewall-cmd --reload
        await 120 "the accept rule" has_accept_rule
    done
}

step_rule_removed() {
    has_accept_rule || fail "there is no accept rule before the reset"
    skep reset --force
    lacks_accept_rule || fail "the accept rule stays: $(iptables-save)"
}

step_own_name() {
    local node answer
    node=$(kubectl get pod client --output 'jsonpath={.spec.nodeName}')
    [[ $(resolvectl query "$HOSTNAME") == *127.0.1.1* ]] || fail "systemd-resolved does not answer from /etc/hosts"
    answer=$(pod_shell client "resolve $node.")
    [[ $answer == *"$node"* && $answer != *127.0.* ]] || fail "a pod resolves the name of its machine: $answer"
}

# A pod on the second machine writes to a directory that the first one exports.
step_nfs() {
    install -d -m 777 /srv/shared
    echo '/srv/shared *(rw,no_subtree_check)' >/etc/exports
    systemctl start nfs-server
    kubectl run nfs --image=localhost/imported:1 --override-type=strategic --overrides='{"spec": {"nodeName": "machine2",
        "volumes": [{"name": "v", "nfs": {"server": "198.51.100.1", "path": "/srv/shared"}}],
        "containers": [{"name": "nfs", "volumeMounts": [{"name": "v", "mountPath": "/v"}]}]}}' -- sleep
    kubectl wait --for=condition=Ready pod/nfs --timeout=240s || pods_failed
    pod_shell nfs 'write /v/note from a pod'
    same "the file on the server" 'from a pod' cat /srv/shared/note
    kubectl delete pod nfs --grace-period=1 --timeout=240s
}

# Shared memory of the machine takes what is available below a threshold.
step_pressure() {
    local available
    available=$(kubectl get --raw "/api/v1/nodes/$HOSTNAME/proxy/stats/summary" | grep -o '"memory":{[^}]*' | grep -oP 'availableBytes":\K\d+' | sed -n 1p)
    echo "eviction-hard: [memory.available<$((available / 1048576 - 300))Mi]" >/etc/skep/config.yaml.d/eviction.yaml
    systemctl restart skep-agent
    await 120 "the agent" kubectl get --raw "/api/v1/nodes/$HOSTNAME/proxy/healthz"
    same "the pressure before" False kubectl get node "$HOSTNAME" --output 'jsonpath={.status.conditions[?(@.type=="MemoryPressure")].status}'
    fallocate --length 600M /dev/shm/ballast
    kubectl wait --for=condition=MemoryPressure "node/$HOSTNAME" --timeout=240s
    is_evicted() { [[ $(kubectl get pods --field-selector "spec.nodeName=$HOSTNAME" --output 'jsonpath={.items[*].status.reason}') == *Evicted* ]]; }
    await 240 "an eviction" is_evicted
}

# step_dual_stack NUMBER: an IPv6 address for the machine, and IPv6 ranges for the cluster that the first one creates.
step_dual_stack() {
    echo "Address=2001:db8::1$1/64" >>/etc/systemd/network/20-lan.network
    networkctl reload
    has_ipv6() { [[ $(ip -6 address show -tentative) == *"2001:db8::1$1/"* ]]; }
    await 60 "the IPv6 address" has_ipv6 "$1"
    {
        echo "node-ip: [192.0.2.1$1, '2001:db8::1$1']"
        if [ "$1" = 1 ]; then
            echo "cluster-cidr: [10.244.0.0/16, 'fd00:10:244::/56']"
            echo "service-cluster-ip-range: [10.96.0.0/16, 'fd00:10:96::/112']"
        fi
    } >/etc/skep/config.yaml.d/address.yaml
}

# step_two_pods ANSWER: prints the addresses of the pod on the second machine and of its Service.
step_two_pods() {
    local number
    for number in 1 2; do
        await 120 "a pod" kubectl run "pod$number" --image=localhost/imported:1 --env="POD_NAME=$1" \
            --overrides="{\"spec\": {\"nodeName\": \"machine$number\"}}" -- serve
    done
    kubectl create --filename - <<<'{"apiVersion": "v1", "kind": "Service", "metadata": {"name": "pod2"}, "spec": {"type": "NodePort",
        "ipFamilyPolicy": "RequireDualStack", "selector": {"run": "pod2"}, "ports": [{"port": 8080, "nodePort": 30080}]}}'
    kubectl wait --for=condition=Ready pod --all --timeout=600s || pods_failed
    kubectl get pod/pod2 service/pod2 --output 'jsonpath={.items[0].status.podIPs[*].ip} {.items[1].spec.clusterIPs[*]}'
}

# The option of nsenter for the network of the machine's only pod.
pod_network() { echo "--net=/proc/$(pgrep --oldest --full '^/skep-demo serve')/ns/net"; }

step_sink() { systemd-run nsenter "$(pod_network)" busybox nc -ll -p 5001 -e dd of=/dev/null bs=64k; }

# use_tunnel INTERFACE SETTING…: restarts the agent with the settings, and waits for the routes of both families through the interface.
use_tunnel() {
    printf '%s\n' "${@:2}" >/etc/skep/config.yaml.d/tunnel.yaml
    systemctl restart skep-agent
    has_routes() { [ "$(ip -4 route show dev "$1" proto 83)" ] && [ "$(ip -6 route show dev "$1" proto 83)" ]; }
    await 300 "routes through $1" has_routes "$1"
}

step_plain() { use_tunnel skep-vxlan 'tunnel: always'; }

# Without encryption, these settings would send packets past any tunnel.
step_encrypted() { use_tunnel skep-wg 'pod-encryption: wireguard' 'lb-mode: dsr' 'xdp: always'; }

# step_requests ADDRESS…: the pod and the machine send a request to each address, whose path names both ends.
step_requests() {
    local address host pod
    pod=$(pod_network)
    for address; do
        host=$address
        [[ $address != *:* ]] || host="[$address]"
        await 120 "the pod's request to $address" nsenter "$pod" skep-demo get "$host:8080" "/?pod-to-$address"
        await 120 "the machine's request to $address" skep-demo get "$host:8080" "/?node-to-$address"
    done
}

# step_host_server ANSWER
step_host_server() { systemd-run --setenv="POD_NAME=$1" "$(command -v skep-demo)" serve; }

# step_egress PATH: the pod asks a server on the network for its own address, which the second machine holds.
step_egress() {
    kubectl create --filename - <<<'{"apiVersion": "network.skep.dev/v1", "kind": "AddressPool", "metadata": {"name": "egress"}, "spec": {
        "addresses": ["192.0.2.50", "2001:db8::50"], "nodeSelector": {"matchLabels": {"kubernetes.io/hostname": "machine2"}}}}
        {"apiVersion": "network.skep.dev/v1", "kind": "EgressPolicy", "metadata": {"name": "all"}, "spec": {
        "namespaceSelector": {}, "addresses": ["192.0.2.50", "2001:db8::50"]}}'
    peer() { nsenter "$(pod_network)" skep-demo get "$@"; }
    await 120 "the egress address" same "the source" 192.0.2.50 peer 192.0.2.2:8080 /peer
    await 120 "the one of IPv6" same "the source" 2001:db8::50 peer '[2001:db8::2]:8080' /peer
    same "a long request" 192.0.2.50 peer 192.0.2.2:8080 "$1$(printf %06000d 0)"
    same "a long request by IPv6" 2001:db8::50 peer '[2001:db8::2]:8080' "$1$(printf %06000d 0)"
}

# step_host_requests ADDRESS:PORT…: the pod sends a request to each, whose path names both ends.
step_host_requests() {
    local target
    for target; do
        await 120 "the pod's request to $target" nsenter "$(pod_network)" skep-demo get "$target" "/?pod-to-$target"
    done
}

# step_throughput ADDRESS: of one TCP connection from the pod to the sink.
step_throughput() {
    nsenter "$(pod_network)" bash -c "dd if=/dev/zero bs=64k count=1024 >/dev/tcp/$1/5001" 2>&1 | sed -n 's/.*s, //p'
}

# step_stream ADDRESS ANSWER: sends requests on one connection until /run/stream.end exists. Prints the longest time for an answer.
step_stream() {
    local begun line took longest=0
    exec 3<>"/dev/tcp/$1/8080"
    until [ -e /run/stream.end ]; do
        begun=${EPOCHREALTIME/./} line=
        printf 'GET / HTTP/1.1\r\nHost: pod\r\n\r\n' >&3
        while [ "$line" != "$2" ]; do
            read -r -t 60 line <&3 || fail "the connection is broken"
        done
        took=$((${EPOCHREALTIME/./} - begun))
        longest=$((took > longest ? took : longest))
        : >/run/stream.open
        # A pause without a process.
        read -r -t 0.05 <&3 || true
    done
    echo "$((longest / 1000)) ms"
}

step_stream_begin() {
    systemd-run --unit=stream --property=StandardOutput=file:/run/stream nsenter "$(pod_network)" bash /test/steps.sh stream "$@"
    await 60 "the first answer" test -e /run/stream.open
}

step_stream_end() {
    # One more answer, after all that has happened.
    rm /run/stream.open
    await 90 "another answer" test -e /run/stream.open
    touch /run/stream.end
    await 90 "the end of the requests" grep -q ' ms$' /run/stream
    cat /run/stream
    rm /run/stream /run/stream.open /run/stream.end
}

step_kill_agent() {
    systemctl kill --signal=KILL --kill-whom=main skep-agent
    await 300 "the next agent" curl --silent --show-error --fail --max-time 5 http://127.0.0.1:10248/healthz
}

# step_rotate NODE
step_rotate() {
    key() { kubectl get node "$1" --output 'jsonpath={.metadata.annotations.network\.skep\.dev/wireguard-key}'; }
    local former status
    former=$(key "$1")
    kubectl annotate node "$1" network.skep.dev/wireguard-rotate=now
    is_rotated() { local present && present=$(key "$1") && [ "$present" != "$former" ]; }
    await 240 "a new key" is_rotated "$1"
    status=$(kubectl skep status 2>&1) || true
    grep -qE "^$1 +wireguard +1 " <<<"$status" || fail "the status lacks the encryption: $status"
}

# step_pages BYTES
step_pages() { same "the size of pages" "$1" getconf PAGESIZE; }

step_downloads() { systemd-run busybox httpd -f -p 8000 -h /test; }

# step_seed ARGUMENT…: at its next start, cloud-init finds user data with these arguments of `skep join`.
step_seed() {
    local seed=/var/lib/cloud/seed/nocloud
    mkdir -p $seed
    printf '%s\n' "instance-id: $HOSTNAME" "local-hostname: $HOSTNAME" >$seed/meta-data
    echo 'config: disabled' >$seed/network-config
    # Its other modules need programs that this machine lacks, such as resize2fs.
    echo '{cloud_init_modules: [], cloud_config_modules: [runcmd], cloud_final_modules: [scripts_user]}' >/etc/cloud/cloud.cfg.d/90-test.cfg
    cat >$seed/user-data <<END
#cloud-config
runcmd:
- curl -fsSLo /var/tmp/skep.deb http://192.0.2.11:8000/${PACKAGE##*/}
- apt-get install -y /var/tmp/skep.deb
- skep join $*
END
}

step_unattended() {
    # With 2, it has only warned.
    cloud-init status --wait --long || [ $? = 2 ] || fail "$(tail -n 20 /var/log/cloud-init-output.log)"
    systemctl is-active skep-agent || fail "the machine has not joined: $(tail -n 20 /var/log/cloud-init-output.log)"
}

# A pod with a Service on each of three machines. On the two with ARM64, the package's images run once.
step_mixed_pods() {
    local number version
    version=$(skep --version | cut -d ' ' -f 2)
    same "the architectures" 'amd64 arm64 arm64' kubectl get nodes --output 'jsonpath={.items[*].metadata.labels.kubernetes\.io/arch}'
    {
        for number in 1 2 3; do
            echo "---
            {apiVersion: v1, kind: Pod, metadata: {name: pod$number, labels: {pod: pod$number}}, spec: {nodeName: machine$number,
                containers: [{name: web, image: 'localhost/imported:1', env: [{name: POD_NAME, value: pod$number}]}]}}"
            echo "---
            {apiVersion: v1, kind: Service, metadata: {name: pod$number}, spec: {selector: {pod: pod$number}, ports: [{port: 80, targetPort: 8080}]}}"
        done
        for number in 2 3; do
            echo "---
            {apiVersion: v1, kind: Pod, metadata: {name: once$number, labels: {once: 'yes'}}, spec: {nodeName: machine$number, restartPolicy: Never,
                containers: [{name: gateway, image: 'localhost/skep-gateway:$version', args: [--help]},
                    {name: demo, image: 'localhost/skep-demo:$version', args: [resolve, localhost]}]}}"
        done
    } | kubectl create --filename -
    kubectl wait --for=condition=Ready pod --selector pod --timeout=900s || pods_failed
    kubectl wait --for=jsonpath='{.status.phase}'=Succeeded pod --selector once --timeout=600s || pods_failed
    [[ $(kubectl logs once2 --container gateway) == *Usage:* ]] || fail "the logs of the gateway's image lack its help"
}

# answers_are SECOND: each of those pods asks the two that follow it, by address and by the name of the Service. The first one answers,
# and the second one does if SECOND is `answers`.
answers_are() {
    local addresses from first second expected
    read -ra addresses <<<"- $(kubectl get pods --selector pod --output 'jsonpath={.items[*].status.podIP}')"
    answers() { pod_shell "$@" | sed 's/^get: .*timed out.*/silence/'; }
    for from in 1 2 3; do
        first=$((from % 3 + 1)) second=$(((from + 1) % 3 + 1)) expected=silence
        [ "$1" != answers ] || expected=pod$second
        await 240 "the requests of pod$from" same "the answers" "$(printf '%s\n' "pod$first" "pod$first" "$expected" "$expected")" \
            answers "pod$from" "get ${addresses[first]}:8080 pod$first:80 ${addresses[second]}:8080 pod$second:80"
    done
}

step_mixed_requests() { answers_are answers; }

# Each pod accepts only the one before it.
step_mixed_policies() {
    local from to
    for from in 1 2 3; do
        to=pod$((from % 3 + 1))
        echo "---
        {apiVersion: networking.k8s.io/v1, kind: NetworkPolicy, metadata: {name: $to}, spec: {podSelector: {matchLabels: {pod: $to}},
            ingress: [{from: [{podSelector: {matchLabels: {pod: pod$from}}}]}]}}"
    done | kubectl create --filename -
    answers_are silence
}

step_second_server() {
    local server=--server=https://192.0.2.12:6443
    await 240 "a write" kubectl $server annotate --overwrite pod pod1 writer=machine2
    same "what the second server wrote" machine2 kubectl get pod pod1 --output 'jsonpath={.metadata.annotations.writer}'
    [[ $(kubectl $server get --raw /version) == *linux/arm64* ]] || fail "the second server is not the one on ARM64"
}

# runs_pod NAME [SPEC]: replaces all pods by one, which answers.
runs_pod() {
    kubectl delete pods --all --force
    await 120 "a pod" kubectl run "$1" --image=localhost/imported:1 --env="POD_NAME=$1" --overrides="{\"spec\": {${2-}}}" -- serve
    kubectl wait --for=condition=Ready "pod/$1" --timeout=360s || pods_failed
    same "the answer" "$1" curl --silent --show-error --max-time 30 "http://$(kubectl get pod "$1" --output 'jsonpath={.status.podIP}'):8080/"
}

# runs_in RUNTIME: this OCI runtime has a running container of the node.
runs_in() { [[ $("$1" --root "/run/skep/$1/k8s.io" list) == *running* ]] || fail "$1 runs no container: $(ls -R "/run/skep/$1")"; }

step_dockerd() {
    printf 'install %s /bin/false\n' tcp_diag udp_diag >/etc/modprobe.d/no-diag.conf
    systemctl start containerd
    systemd-run --unit docker --setenv "PATH=$PATH" --property Delegate=yes /test/dockerd --iptables=false --ip6tables=false \
        --containerd /run/containerd/containerd.sock
    await 120 Docker docker info
    docker load --input /test/node.tar
}

# step_container DEMO_IMAGE [OPTION…]: a pod with a limit answers by its Service's name, and the host keeps nothing.
step_container() {
    docker run --detach --privileged --name node "${@:2}" localhost/skep-node
    kubectl() { docker exec --interactive node kubectl "$@"; }
    docker exec node skep kubeconfig >/dev/null || fail "$(docker logs --tail 30 node 2>&1)"
    kubectl create --filename - <<END
{"apiVersion": "v1", "kind": "Service", "metadata": {"name": "web"}, "spec": {"selector": {"app": "web"}, "ports": [{"port": 8080}]}}
{"apiVersion": "v1", "kind": "Pod", "metadata": {"name": "web", "labels": {"app": "web"}},
 "spec": {"containers": [{"name": "web", "image": "$1", "resources": {"limits": {"memory": "64Mi"}}}]}}
END
    await 600 "the Service" kubectl exec web -- /skep-demo get web:8080
    docker exec node sh -c 'cat /sys/fs/cgroup/kubepods/*/pod*/memory.max' | grep -x 67108864 || fail "the pod has no limit"
    await 300 "the node's usage" kubectl top node
    kubectl label pod web app-
    has_warned() { docker logs node 2>&1 | grep 'lacks CONFIG_INET_DIAG_DESTROY'; }
    await 300 "the warning that sockets are not aborted" has_warned
    kubectl label pod web app=web
    await 300 "the Service after the warning" kubectl exec web -- /skep-demo get web:8080
    [ ! -e /sys/fs/cgroup/kubepods ] || fail "the pods are in the host's cgroups"
    docker stop --timeout 60 node
    same "the exit code" 0 docker inspect --format '{{.State.ExitCode}}' node
    docker rm --volumes node
    same "what is left" "" find /sys/fs/cgroup /sys/fs/bpf -name 'kubepods*' -o -name 'docker-*' -o -name 'skep*'
}

step_container_of_host() { step_container "$1" --cgroupns host --volume /sys/fs/cgroup:/sys/fs/cgroup:rw; }

step_default_runtime() {
    runs_pod plain
    runs_in crun
    if ! pgrep -x skep-shim || pgrep -x skep-pause; then fail "the pod has a pause container: $(ps -e --forest)"; fi
    await 120 "the pod's usage" kubectl top pod plain
    kubectl run greedy --image=localhost/imported:1 --restart=Never --override-type=strategic \
        --overrides='{"spec": {"containers": [{"name": "greedy", "resources": {"limits": {"memory": "16Mi"}}}]}}' -- fill /dev/shm/a --mib 48
    kubectl wait --for=jsonpath='{.status.phase}'=Failed pod/greedy --timeout=180s || pods_failed
    same "the reason" OOMKilled kubectl get pod greedy --output 'jsonpath={.status.containerStatuses[0].state.terminated.reason}'
}

step_runc() {
    kubectl create --filename - <<<'{"apiVersion": "node.k8s.io/v1", "kind": "RuntimeClass", "metadata": {"name": "runc"}, "handler": "runc"}'
    runs_pod first '"runtimeClassName": "runc"'
    runs_in runc
}

# The configuration is Debian's, but for the sandbox image, which cannot be pulled.
step_machine_runtime() {
    local output
    sed -i "/^ *\[plugins.\"io.containerd.grpc.v1.cri\"\]/a sandbox_image = 'localhost/skep-pause:$(skep --version | cut -d ' ' -f 2)'" \
        /etc/containerd/config.toml
    systemctl restart containerd
    echo 'container-runtime-endpoint: unix:///run/containerd/containerd.sock' >/etc/skep/config.yaml.d/runtime.yaml
    ! output=$(skep init 2>&1) || fail "the runtime of a running node has changed"
    [[ $output == *--keep-data* ]] || fail "$output"
    skep reset --keep-data
    skep init
    await_server 180
    runs_pod second
    [ "$(ctr --namespace k8s.io tasks list --quiet)" ] || fail "the pod is not in the containerd of the machine"
    ! systemctl is-active skep-containerd || fail "Skep's own containerd runs, too"
    skep status
}

step_own_runtime() {
    skep reset --keep-data
    same "the containers of the machine's containerd" '' ctr --namespace k8s.io containers list --quiet
    same "the CNI plugins" '' find /usr/lib /opt -path '*/cni/*' ! -type d
    rm /etc/skep/config.yaml.d/runtime.yaml "$(command -v runc)"
    skep init
    await_server 180
    runs_pod third
    runs_in crun
}

# The configuration is CRI-O's default, but for the images, which cannot be pulled.
step_crio() {
    local version
    version=$(dpkg-deb --field "$PACKAGE" Version)
    install /test/crio /test/pinns /usr/local/bin/
    mkdir -p /etc/crio/crio.conf.d
    printf '%s\n' '[crio.image]' "pause_image = 'localhost/skep-pause:$version'" "pause_command = ''" >/etc/crio/crio.conf.d/test.conf
    printf '%s\n' '[[registry]]' "prefix = 'docker.io'" "location = '127.0.0.1:5000'" 'insecure = true' \
        >/etc/containers/registries.conf.d/test.conf
    printf '%s\n' '[Service]' 'Type=notify' 'ExecStart=/usr/local/bin/crio' 'TimeoutStartSec=infinity' \
        '[Install]' 'WantedBy=multi-user.target' >/etc/systemd/system/crio.service
    systemctl enable --now crio || fail "$(journalctl --unit=crio --lines=20)"
}

step_init_crio() { step_init --container-runtime-endpoint unix:///run/crio/crio.sock; }

step_in_crio() {
    local version runtimes
    version=$(skep --version | cut -d ' ' -f 2)
    runtimes=$(kubectl get pods --output 'jsonpath={range .items[*]}{.status.containerStatuses[0].containerID}{"\n"}{end}')
    same "the runtimes of the pods" cri-o sort -u <(cut -d : -f 1 <<<"$runtimes")
    ! systemctl is-active skep-containerd || fail "Skep's own containerd runs, too"
    kubectl run once --restart=Never --image="localhost/skep-gateway:$version" -- --help
    kubectl wait --for=jsonpath='{.status.phase}'=Succeeded pod/once --timeout=360s || pods_failed
    [[ $(kubectl logs once) == *Usage:* ]] || fail "the logs of the gateway's image lack its help"
    kubectl delete pod once
    skep status
}

# The images stay, and what Podman has written to load them.
step_reset_crio() {
    step_reset '/(var/lib/containers|run/containers|run/libpod)(/.*)?'
    same "the containers of CRI-O" '' podman ps --all --external --quiet
}

# The files that tests of the workspace need, at the paths that they have on the host.
step_checkout() {
    same "the file system of cgroups" cgroup2fs stat --file-system --format=%T /sys/fs/cgroup
    cp -r /test/root/. /
    find /test/root -name kubectl -exec ln -s {} /test/ \;
}

# step_test PROGRAM NAME: one such test, which may not skip itself.
step_test() {
    local target
    target=$(</test/target)
    env -u KUBECONFIG CI=true CARGO_TARGET_DIR="$target" SKEP_BPF_OBJECT="$target/skep/bin/skep-ebpf.o" \
        "/test/$1" --include-ignored --exact "$2" 2>&1 | tee /test/output
    grep -q '^test result: ok. 1 passed' /test/output || fail "$1 has no test $2"
}

step_import() {
    local archive
    for archive in /test/images/*.tar; do
        ctr --address /run/skep/containerd.sock --namespace k8s.io images import "$archive"
    done
}

# step_client LOG: runs a program that uses the cluster. The host reads its results.
step_client() {
    mkdir -p /kept
    xargs --null --arg-file /test/command env 2>&1 | tee "/kept/$1" | sed -nuE 's/^ *STEP: ([^@]{1,40}).*/@note \1/p' || tail "/kept/$1"
}

# Writes logs to the third disk, or to its file on the host.
step_logs() {
    mkdir -p /kept
    journalctl --merge --no-pager >/kept/journal
    { kubectl get all,events --all-namespaces --output wide; kubectl describe nodes; } >/kept/cluster 2>&1 || true
    list_state >/kept/state 2>&1 || true
    cp -r /var/log/pods /run/skep/containerd.toml /etc/skep /kept/ 2>/dev/null || true
    if in_container; then
        tar -cf /host/kept -C /kept .
    else
        tar -cf /dev/vdc -C /kept .
        blockdev --flushbufs /dev/vdc
    fi
}

"step_$1" "${@:2}"
