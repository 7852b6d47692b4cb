#!/usr/bin/env bash
# Downloads Kubernetes, Helm and a container runtime into $MERIDIAN_BUILD/kubernetes, and prints that path. Starts nothing.
# Requires apt-get and one of micromamba, mamba and conda, and exits with 3 without them.
set -euo pipefail

folder=$(realpath -m "${MERIDIAN_BUILD:-$HOME/.cache/meridian}/kubernetes")
conda_packages=(kubernetes-{server,node,client}"=1.34.3" kubernetes-helm=4.2.0 etcd=3.4.16 coredns=1.8.4 crun=1.27)
# These packages are extracted, because installing containerd would start it on the host.
debian_packages=(containerd containernetworking-plugins busybox-static)
wanted="${conda_packages[*]} ${debian_packages[*]}"

if [[ "$(cat "$folder/installed" 2>/dev/null)" != "$wanted" ]]; then
    command -v apt-get >/dev/null || { echo 'kubernetes: cannot download containerd: apt-get is required' >&2; exit 3; }
    "$(dirname "$0")/../conda.sh" "$folder" "${conda_packages[@]}"
    mkdir "$folder/debian"
    cd "$folder/debian"
    # The lists may be stale or absent on a fresh machine: refresh them only if the first try fails.
    if ! apt-get download "${debian_packages[@]}" >/dev/null 2>&1; then
        as_root=()
        [[ "$(id -u)" == 0 ]] || as_root=(sudo)
        "${as_root[@]}" apt-get update >&2
        apt-get download "${debian_packages[@]}" >&2
    fi
    for package in *.deb; do
        dpkg-deb --extract "$package" .
        rm "$package"
    done
    echo "$wanted" >"$folder/installed"
fi
echo "$folder"
