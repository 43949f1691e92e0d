#!/bin/bash
# A machine without systemd, agent or container runtime: `machine.sh FUNCTION ARGUMENTS`.
set -eu

# Changes the root to the current directory, from which nothing of the host can be written. Runs as process 1 of new namespaces.
# `skep` gets `--root /machine`, where files describe a kernel that passes its checks.
boot() {
    local programs=$1 dir device
    [ $$ = 1 ]
    mkdir -p programs stubs unit proc dev tmp machine/{etc,var/{lib,tmp},run/systemd/system,proc/sys/kernel,sys/fs/cgroup}
    ln -s machine/{etc,var,run} .
    ln -s /proc/net machine/proc
    echo 6.1.0 >machine/proc/sys/kernel/osrelease
    printf '%s\n' 'cgroup2 /sys/fs/cgroup cgroup2 rw 0 0' 'bpf /sys/fs/bpf bpf rw 0 0' >machine/proc/mounts
    echo cpu memory pids >machine/sys/fs/cgroup/cgroup.controllers
    echo "$PWD" >etc/machine-id
    printf '#!/bin/sh\nexec /bin/bash /machine.sh systemctl "$@"\n' >stubs/systemctl
    printf '#!/bin/sh\necho containerd containerd.io 1.7.27 0\n' >stubs/containerd
    printf '#!/bin/sh\n' >stubs/runc
    printf '#!/bin/sh\nPATH=/stubs exec /programs/skep --root /machine "$@"\n' >stubs/skep
    chmod +x stubs/*
    for dir in usr bin lib lib64; do
        [ ! -e "/$dir" ] || mount -n -o bind,ro,X-mount.mkdir "/$dir" "$dir"
    done
    mount -n -o bind,ro "$programs" programs
    mount -n -t proc -o ro proc proc
    for device in null urandom; do
        : >"dev/$device"
        mount -n --bind "/dev/$device" "dev/$device"
    done
    exec chroot . /usr/bin/env -i /bin/bash /machine.sh supervise
}

# Keeps the server running while it is enabled, and ends it when a file in /unit names a signal. The machine ends with the standard input.
supervise() {
    local server=none signal
    mkfifo /unit/silent
    : >/unit/booted
    while read -rt 0.05 || [ $? -gt 128 ]; do
        for signal in TERM KILL; do
            [ -e "/unit/$signal" ] || continue
            [ ! -e "/proc/$server" ] || { kill "-$signal" "$server" && wait "$server"; } || true
            rm "/unit/$signal"
        done
        if [ -e /unit/enabled ] && [ ! -e "/proc/$server" ]; then
            /stubs/skep run server &
            server=$!
            echo "$server" >/unit/pid
        fi
    done
}

# Sleeps without the start of a process, which would take longer than the shortest pauses.
pause() {
    read -rt "$1" <>/unit/silent || true
}

end_server() {
    : >"/unit/$1"
    while [ -e "/unit/$1" ]; do pause 0.05; done
}

# The action `crash` is an addition: it stops the server by SIGKILL.
systemctl() {
    case "$*" in
    enable*skep-agent*) : >/unit/agent ;;&
    enable*skep-server* | start*skep-server*) : >/unit/enabled ;;
    *restart*skep-server*) end_server TERM ;;
    disable*skep-server* | stop*skep-server*) /bin/rm -f /unit/enabled && end_server TERM ;;
    crash*) /bin/rm -f /unit/enabled && end_server KILL ;;
    show*) printf '%s\n' LoadState=loaded ActiveState=active SubState=running NRestarts=0 ;;
    esac
}

# interrupt LINES SECONDS COMMAND: kills a command with its children, some time after it has printed a number of lines.
interrupt() {
    local lines=$1 seconds=$2 command
    shift 2
    rm -f /unit/lines
    mkfifo /unit/lines
    setsid "$@" >/unit/lines 2>&1 &
    command=$!
    exec </unit/lines
    while ((lines-- > 0)) && read -r; do echo "$REPLY"; done
    pause "$seconds"
    kill -KILL -- "-$command" || true
    wait "$command"
}

# interrupt_snapshot DIR SECONDS: starts the server, and kills it some time after it has created a file in a directory.
interrupt_snapshot() {
    local before=("$1"/*) now server
    systemctl start skep-server
    while now=("$1"/*) && [ "${now[*]}" = "${before[*]}" ]; do pause 0.005; done
    read -r server </unit/pid
    rm /unit/enabled
    pause "$2"
    end "$server"
}

# Starts a server without controllers on restored data, and prints its process ID for `end`.
serve() {
    skep-server --controllers= --scheduler=false >>/log 2>&1 &
    echo $!
}

end() {
    kill -KILL "$1"
    while [ -e "/proc/$1" ]; do pause 0.02; done
}

"$@"
