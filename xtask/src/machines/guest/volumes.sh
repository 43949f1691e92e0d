#!/bin/bash
# More steps, for the test of local volumes; steps.sh follows this file. Those with kubectl run on the server, machine1.
# shellcheck disable=SC2329 # `await` calls functions by name.
VOLUMES=/var/lib/skep/volumes
# The numbers of the rows that PostgreSQL has acknowledged.
ACKNOWLEDGED=/run/acknowledged

step_database_image() {
    mkdir -p /var/lib/skep/images
    chmod 700 /var/lib/skep
    cp /test/postgresql.tar /var/lib/skep/images/
    rm -f /etc/systemd/system/multi-user.target.wants/containerd.service
}

# step_disk KIND: replaces the disk of the volumes by one that is formatted and mounted with the defaults, or with quotas.
step_disk() {
    local type=${1%-quota} features=() options=loop tools=/test/tools
    PATH=$PATH:$tools/sbin:$tools/bin:$tools/usr/sbin:$tools/usr/bin
    export LD_LIBRARY_PATH=$tools/lib/x86_64-linux-gnu:$tools/usr/lib/x86_64-linux-gnu
    [ "$1" != ext4-quota ] || features=(-O "quota,project")
    [[ $1 != ext4-quota && $1 != xfs-quota ]] || options+=,prjquota
    ! mountpoint --quiet $VOLUMES || await 60 "unmounting the former disk" umount $VOLUMES
    if [ ! -e /dev/loop-control ]; then
        mknod /dev/loop-control c 10 237
        for number in {0..63}; do mknod "/dev/loop$number" b 7 "$number"; done
    fi
    rm -f /var/lib/disk
    truncate --size 2G /var/lib/disk
    "mkfs.$type" -q "${features[@]}" /var/lib/disk
    echo "/var/lib/disk $VOLUMES $type $options 0 0" >/etc/fstab
    mkdir -p $VOLUMES
    mount $VOLUMES
    [ "$1" != btrfs-quota ] || btrfs quota enable $VOLUMES
    # The agent asks for this when its volumes are on another disk than before.
    find /var/lib/skep /var/lib/kubelet -maxdepth 2 -name local-volumes.json -delete
    sync --file-system /etc "$VOLUMES"
}

# In place of a loss of power in a container: the file system is shut down without writing anything. btrfs can do that since Linux 6.19.
step_crash() {
    mountpoint --quiet $VOLUMES || fail "the volumes have no disk of their own"
    local device
    device=$(findmnt --noheadings --output SOURCE --nofsroot --mountpoint $VOLUMES)
    perl -e 'open(my $top, "<", $ARGV[0]) or die $!; my $no_flush = pack("L", 2); ioctl($top, 0x8004587D, $no_flush) or die $!' $VOLUMES
    systemctl kill --signal=KILL skep-agent
    systemctl stop skep-agent
    # There may be no pod.
    systemctl kill --signal=KILL kubepods.slice || true
    is_released() {
        findmnt --noheadings --raw --output TARGET --source "$device" | xargs --no-run-if-empty umount
        [ -z "$(losetup --associated /var/lib/disk)" ]
    }
    await 120 "unmounting the disk" is_released
    mount $VOLUMES
    systemctl start skep-agent
}

step_no_volumes() {
    is_empty() { same "the volumes" "" find "$VOLUMES" -mindepth 1 -maxdepth 1 ! -name lost+found; }
    await 120 "an empty disk" is_empty
}

PSQL=(psql --host=db --username=postgres --no-psqlrc --quiet --no-align --tuples-only --set=ON_ERROR_STOP=1)
sql() { printf '%s\n' "$@" | timeout --foreground 120 kubectl exec --stdin sql -- "${PSQL[@]}"; }

# insert COUNT: inserts rows one by one, and notes each that is acknowledged.
insert() {
    echo "SELECT 'INSERT INTO rows DEFAULT VALUES RETURNING id' FROM generate_series(1, $1) \\gexec" |
        timeout --foreground 300 kubectl exec --stdin sql -- "${PSQL[@]}" >>$ACKNOWLEDGED
}

# Ends the process that a former step has left running.
end_background() {
    [ ! -e /run/background ] || kill -KILL -- "-$(cat /run/background)" 2>/dev/null || true
    rm -f /run/background
}

# background FUNCTION: runs it beyond the end of the step.
background() {
    setsid bash /test/steps.sh "$@" >/run/background.log 2>&1 &
    echo $! >/run/background
}

# PostgreSQL has every acknowledged row, and takes more.
has_all_rows() {
    (await 1200 PostgreSQL sql 'SELECT 1') || pods_failed
    sql 'SELECT id FROM rows' | sort >/run/rows
    same "the rows that are lost" "" comm -23 <(sort $ACKNOWLEDGED) /run/rows
    echo "@note $(wc -l <$ACKNOWLEDGED) rows"
    insert 20
}

resize() { kubectl patch pvc data-db-0 --patch "{\"spec\": {\"resources\": {\"requests\": {\"storage\": \"$1\"}}}}"; }
await_size() { kubectl wait --for=jsonpath='{.status.capacity.storage}'="$1" pvc/data-db-0 --timeout=900s; }

# step_database IMAGE
step_database() {
    echo "$1" >/run/image
    : >$ACKNOWLEDGED
    kubectl cordon machine2
    kubectl apply -f - <<END
---
{apiVersion: v1, kind: Service, metadata: {name: db}, spec: {selector: {app: db}, ports: [{port: 5432}]}}
---
apiVersion: v1
kind: Pod
metadata: {name: sql}
spec:
  containers:
  # The shell waits for its input.
  - {name: sql, image: "$1", command: [/bin/sh], stdin: true, env: [{name: PGCONNECT_TIMEOUT, value: "20"}]}
---
apiVersion: apps/v1
kind: StatefulSet
metadata: {name: db}
spec:
  serviceName: db
  selector: {matchLabels: {app: db}}
  template:
    metadata: {labels: {app: db}}
    spec:
      terminationGracePeriodSeconds: 10
      containers: [{name: db, image: "$1", volumeMounts: [{name: data, mountPath: /data}]}]
  volumeClaimTemplates:
  - {metadata: {name: data}, spec: {accessModes: [ReadWriteOnce], resources: {requests: {storage: 100Mi}}}}
END
    (await 600 PostgreSQL sql 'SELECT 1') || pods_failed
    kubectl uncordon machine2
    sql 'CREATE TABLE rows (id serial PRIMARY KEY);' 'CREATE TABLE ballast (data text);' 'ALTER TABLE ballast ALTER data SET STORAGE EXTERNAL;'
    insert 100
    # The node has withdrawn its offer if it looked while its disk was replaced.
    has_offer() { [[ $(kubectl get node machine2 --output yaml) == *'"free":'* ]]; }
    await 120 "the offer of the new disk" has_offer
}

step_mover() { kubectl skep volume move data-db-0 --to "$1"; }

# step_move_begins NODE: ends while the data is copied.
step_move_begins() {
    : >/run/background.log
    background mover "$1"
    PAUSE=0.02 await 900 "the copy" grep -e Copying -e Error /run/background.log
    # It must not finish before the power fails.
    kill -STOP -- "-$(cat /run/background)" || fail "$(cat /run/background.log)"
}

# step_move NODE
step_move() {
    if [ -e /run/background ]; then
        end_background
        [[ $(kubectl get pv --output yaml) == *skep.dev/local-volume-move* ]] || fail "the move had ended before the power failed"
        await 1200 "the node's agent" kubectl get --raw /api/v1/nodes/machine2/proxy/healthz
    fi
    step_mover "$1"
    has_all_rows
    same "the node of PostgreSQL" "$1" kubectl get pod db-0 --output 'jsonpath={.spec.nodeName}'
}

# step_fill KIND
step_fill() {
    kubectl apply -f - <<END
apiVersion: v1
kind: Pod
metadata: {name: neighbour}
spec:
  nodeSelector: {kubernetes.io/hostname: machine2}
  terminationGracePeriodSeconds: 1
  restartPolicy: Never
  containers: [{name: neighbour, image: "$(cat /run/image)", command: [/bin/sh], stdin: true, volumeMounts: [{name: data, mountPath: /data}]}]
  volumes:
  - {name: data, ephemeral: {volumeClaimTemplate: {spec: {accessModes: [ReadWriteOnce], resources: {requests: {storage: 10Mi}}}}}}
END
    kubectl wait --for=condition=Ready pod/neighbour --timeout=900s || pods_failed
    local before count=0 error
    uid() { kubectl get pod db-0 --ignore-not-found --output 'jsonpath={.metadata.uid}'; }
    before=$(uid)
    # Each statement adds 4 MB to the table, and as much to the log.
    while error=$(sql "INSERT INTO ballast SELECT repeat('x', 1000000) FROM generate_series(1, 4)" 2>&1); do
        ((++count < 60)) || fail "PostgreSQL writes far beyond its claim"
    done
    echo "@note $count statements, then: ${error%%$'\n'*}"
    if [[ $1 == *-quota ]]; then
        [[ $error == *'quota exceeded'* || $error == *'No space left'* ]] || fail "the write has failed for another reason: $error"
        same "the pod at its hard limit" "$before" uid
    else
        is_refused() { [[ $(kubectl get events --field-selector "involvedObject.uid=$(uid),reason=FailedMount") == *'of its 100Mi'* ]]; }
        (await 900 "the refusal of the full volume" is_refused) || pods_failed
    fi
    kubectl skep volume list
    kubectl exec neighbour -- /bin/sh -c 'printf %05000000d 0 >/data/file'
    same "the pressure on the node" False kubectl get node machine2 --output 'jsonpath={.status.conditions[?(@.type=="DiskPressure")].status}'
    kubectl delete pod neighbour --wait=false
    resize 700Mi
    await_size 700Mi
    has_all_rows
    # More than the first size had left.
    sql "INSERT INTO ballast SELECT repeat('x', 1000000) FROM generate_series(1, 10);" 'DROP TABLE ballast;' 'CHECKPOINT;'
}

step_writer() { insert 100000; }

# Ends while rows are written, and the node has just been asked for more space.
step_writes_and_growth() {
    local enough=$(($(wc -l <$ACKNOWLEDGED) + 100))
    background writer
    has_written() { [ "$(wc -l <"$ACKNOWLEDGED")" -ge "$enough" ]; }
    await 600 "100 more rows" has_written
    resize 800Mi
}

step_rows() {
    end_background
    await_size 800Mi
    has_all_rows
}

step_database_ends() {
    kubectl delete statefulset db --cascade=foreground
    kubectl delete pvc --all --timeout=600s
    kubectl delete pv --all --ignore-not-found --timeout=600s
    same "the volumes" "" find $VOLUMES -mindepth 1
}
