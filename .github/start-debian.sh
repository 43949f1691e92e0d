#!/bin/sh
# Starts the container `debian` on a runner of GitHub, with the checkout in /skep. Jobs run their commands there, as root.
#
# The runner's Ubuntu does not do: programs that are linked with its C library do not start on Debian 12, and tests download from Debian's
# mirror. The container's network namespace also keeps the tests apart from the firewall rules of the runner's Docker.
set -eu
if [ "${RUNNER_ENVIRONMENT:-}" != github-hosted ]; then
    echo "This script deletes software, so it runs only on GitHub's own runners." >&2
    echo "On other machines, run .ci/run." >&2
    exit 1
fi

# GitHub promises only 14 GB of free space. These folders hold more than 20 GB.
sudo rm -rf /usr/local/lib/android /usr/local/.ghcup /usr/share/dotnet /opt/hostedtoolcache/CodeQL

# Tests look for these modules, which the container cannot load. The runner has only a part of its kernel's modules.
load_modules() { sudo modprobe --all overlay br_netfilter sctp; }
if ! load_modules; then
    sudo apt-get update
    sudo apt-get install --yes --no-install-recommends "linux-modules-extra-$(uname -r)"
    load_modules
fi

docker build --tag skep-ci .github
# The volumes are for containerd, which cannot keep layers on an overlay file system.
docker run --detach --name debian --init --privileged --cgroupns private --shm-size 4g \
    --ulimit memlock=-1 --ulimit nofile=1048576 --sysctl net.ipv6.conf.all.disable_ipv6=0 \
    --tmpfs /run:exec,dev,suid,mode=755 --volume /tmp --volume /var \
    --volume /lib/modules:/lib/modules:ro --volume "$PWD:/skep" skep-ci sleep infinity

# Only a cgroup without processes can pass its controllers on. Later commands join the cgroup of process 1.
docker exec --interactive debian bash -eu <<'END'
mount --make-rshared /
cd /sys/fs/cgroup
mkdir init
mapfile -t processes <cgroup.procs
for process in "${processes[@]}"; do echo "$process" >init/cgroup.procs; done
for controller in $(<cgroup.controllers); do echo "+$controller" >cgroup.subtree_control; done
END
