#!/usr/bin/env bash
# Runs a single-node Kubernetes cluster in its own namespaces, without a container engine. Requires root.
#
#   cluster.sh up             starts the cluster in the background
#   cluster.sh exec COMMAND…  runs a command on the cluster's node, with kubectl, helm and ctr on its PATH
#   cluster.sh down           stops the cluster and deletes its volumes
#   cluster.sh run COMMAND…   all three; the cluster also stops if this script is killed
#
# $MERIDIAN_KUBERNETES (default $MERIDIAN_BUILD/kubernetes-cluster) holds the logs and the volumes. Clusters with different folders can run at
# the same time. On the node, the root file system is read-only except for that folder, and only the cluster's network is reachable.
set -euo pipefail
here=$(cd "$(dirname "$0")" && pwd)
build=$(realpath -m "${MERIDIAN_BUILD:-$HOME/.cache/meridian}")
state=$(realpath -m "${MERIDIAN_KUBERNETES:-$build/kubernetes-cluster}")
tools=$build/kubernetes
START_TIMEOUT_SECONDS=180

# Other variables, such as proxies and cloud credentials, are not passed on.
environment=(
    env -i LANG=C.UTF-8 "HOME=$state/home" "TMPDIR=$state/tmp" "KUBECONFIG=$state/kubeconfig" PYTHONDONTWRITEBYTECODE=1 PYTHONUNBUFFERED=1
    "MERIDIAN_KUBERNETES=$state" "KUBERNETES_TOOLS=$tools" "TERM=${TERM:-dumb}"
    "PATH=$tools/bin:$tools/debian/usr/bin:$(python3 -c 'import os, sys; print(os.path.dirname(sys.executable))'):/usr/sbin:/usr/bin:/sbin:/bin"
)

fail() {
    echo "kubernetes: $1" >&2
    exit 1
}

# Prints the host's process ID of the cluster's first process. Fails if the cluster is not running.
init_pid() {
    local pid
    pid=$(pgrep --parent "$(cat "$state/pid" 2>/dev/null)" 2>/dev/null) || return
    # After a reboot, the recorded ID can belong to another process.
    grep -qzxF "MERIDIAN_KUBERNETES=$state" "/proc/$pid/environ" 2>/dev/null && echo "$pid"
}

# The arguments are a prefix for the command that starts the cluster.
up() {
    ((EUID == 0)) || fail 'the cluster requires root'
    ! init_pid >/dev/null || fail "a cluster is already running in $state; stop it with: $0 down"
    [[ -e $state/host-namespaces || -z "$(ls -A "$state" 2>/dev/null)" ]] || fail "$state contains other files; set MERIDIAN_KUBERNETES to a new folder"
    "$here/fetch.sh" >/dev/null
    "$here/../package/tools.sh" ip=iproute2 nft=nftables openssl=openssl jq=jq pgrep=procps
    rm -rf "$state"
    mkdir -p "$state"/{home,tmp,logs,pids,volumes}
    chmod 700 "$state"
    readlink /proc/self/ns/{mnt,net,pid,uts,ipc} >"$state/host-namespaces"
    stat --format='%n %d' /run /var/lib /var/log >"$state/host-devices"
    "$@" "${environment[@]}" unshare --mount --net --pid --uts --ipc --fork --kill-child --mount-proc "$here/node.sh" \
        </dev/null >"$state/logs/node.log" 2>&1 &
    echo $! >"$state/pid"
    local deadline=$((SECONDS + START_TIMEOUT_SECONDS))
    until [[ -e $state/ready ]]; do
        if ! kill -0 $! 2>/dev/null || ((SECONDS > deadline)); then
            tail -n 15 "$state"/logs/* >&2
            down
            fail "the cluster did not start; its logs are in $state/logs"
        fi
        sleep 0.2
    done
}

down() {
    local pid
    # The kernel kills every process of a namespace with its first, and then releases the mounts and network links.
    if pid=$(init_pid); then
        kill -KILL "$pid"
        while [[ -e /proc/$pid ]]; do sleep 0.1; done
    fi
    [[ ! -e $state/host-namespaces ]] || rm -rf "$state"/{pid,ready,volumes,tmp}
}

enter() {
    local pid
    pid=$(init_pid) || fail "no cluster is running in $state; start one with: $0 up"
    nsenter --target "$pid" --mount --net --pid --uts --ipc "${environment[@]:0:1}" --chdir="$PWD" "${environment[@]:1}" "$@"
}

case ${1:-} in
    up) up setsid ;;
    down) down ;;
    exec) enter "${@:2}" ;;
    run)
        up setpriv --pdeathsig KILL
        trap down EXIT
        enter "${@:2}"
        ;;
    *) sed -n '2,/^set/ s/^# \?//p' "$0" >&2 && exit 2 ;;
esac
