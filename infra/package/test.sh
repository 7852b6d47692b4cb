#!/usr/bin/env bash
# Packages $MERIDIAN_BIN and tests docs/get-started/install.md (test-hosts.sh) and docs/operate/security.md (test-secured.sh) on temporary
# Debian hosts. `test.sh hosts` or `test.sh secured` runs only one of them.
# Requires root and access to Debian's packages, and prints SKIPPED otherwise.
set -euo pipefail
cd "$(dirname "$0")"
: "${MERIDIAN_BUILD:?run this by make}" "${MERIDIAN_BIN:?}"
pages=("$@")
((${#pages[@]} > 0)) || pages=(hosts secured)

skip() {
    printf 'SKIPPED: the install page: %s\n' "$1"
    exit 0
}

[[ "$(id -u)" == 0 ]] || skip 'containers need root'
./tools.sh mmdebstrap=mmdebstrap systemd-nspawn=systemd-container podman=podman runc=runc ip=iproute2 ||
    skip 'required tools are missing and cannot be installed'

# A minimal Debian root file system with the usual tools of a server, downloaded once.
debian=$MERIDIAN_BUILD/debian.tar
if [[ ! -f "$debian" ]]; then
    echo 'downloading a Debian base system for the installation test (first run only)'
    mmdebstrap --quiet --variant=minbase --include=systemd-sysv,sudo \
        "$(. /etc/os-release && echo "$VERSION_CODENAME")" "$debian.part.tar" || skip "the Debian package repository is unreachable"
    mv "$debian.part.tar" "$debian"
fi

work=$(mktemp -d)
# Control groups outlive the namespaces, so remove the empty ones that remain.
trap 'rm -rf "$work"*; find /sys/fs/cgroup -maxdepth 2 -name "${work##*/}*" -prune -exec find {} -depth -type d -delete \;' EXIT
./package.sh "$MERIDIAN_BIN" "$work/dist"
./image.sh "$work/dist"

# All processes, mounts and network links of a test disappear with its namespaces.
for page in "${pages[@]}"; do
    mkdir "$work.$page"
    ln -s "$work/dist" "$work.$page/dist"
    unshare --mount --net --pid --fork --kill-child --mount-proc "./test-$page.sh" "$work.$page" "$debian"
    rm -rf "$work.$page"
done
