#!/usr/bin/env bash
# Runs the steps of docs/get-started/install.md in order: `test-hosts.sh WORK DEBIAN.tar`, inside the namespaces that test.sh creates.
set -euo pipefail
work=$1 debian=$2
page=$(cd "$(dirname "$0")/../../docs" && pwd)/get-started/install.md
. "$(dirname "$0")/hosts.sh"

# Runs a command with this machine's podman, using separate container storage and a separate network.
with_containers() {
    (cd "$work/containers" && CONTAINERS_CONF=$PWD/containers.conf CONTAINERS_STORAGE_CONF=$PWD/storage.conf \
        nsenter --net=/run/netns/containers "$@")
}

make_containers() {
    local folder=$work/containers limit
    ip netns add containers
    ip -n containers link set lo up
    ip -n containers addr add 10.0.0.1/32 dev lo
    mkdir "$folder"
    cp "$work"/dist/*.image.tar "$folder"
    # Reduce the page's three-node configuration to a single node.
    sed '/id = [23], region/d; s/, { id = 2, name.*/]/' "$work"/steps/*' toml each' >"$folder/node.toml"
    # runc also works on machines with both cgroup v1 and v2. No image is pulled, and no resource limit is raised.
    limit=$(ulimit -Hn)
    cat >"$folder/containers.conf" <<END
[containers]
default_ulimits = ["nofile=$limit:$limit", "nproc=1024:1024"]
[engine]
cgroup_manager = "cgroupfs"
pull_policy = "never"
runtime = "runc"
END
    cat >"$folder/storage.conf" <<END
[storage]
driver = "vfs"
graphroot = "$folder/images"
runroot = "$folder/run"
END
}

boot_all
make_containers

for step in "$work"/steps/*; do
    case "$step" in
        *' each') for host in "${hosts[@]}"; do follow "$step" "$host" on "$host"; done ;;
        *' first') follow "$step" 1 on 1 ;;
        *' container') follow "$step" containers with_containers ;;
    esac
done

# The container must have shut down cleanly on SIGTERM.
[[ "$(with_containers podman inspect --format '{{.State.ExitCode}}' meridian-node)" == 0 ]] || fail 'the container was killed'

# Check the page's claims about the service and the package.
on 1 systemd-analyze verify --man=no meridian-node.service || fail 'the unit is not sound'
[[ "$(on 1 systemctl show --property=NRestarts --value meridian-node)" == 0 ]] || fail 'the node did not stay up'
on 1 systemctl restart meridian-node || fail 'the node does not restart'
on 1 meridian verify orders --wait 30s --endpoint http://10.0.0.1:7401 || fail 'events are missing after a restart'

package=$(compgen -G "$work/dist/*.deb")
manage() { on 3 apt-get "$@" || fail "apt-get $* fails"; }
manage remove meridian
[[ -e $work/host-3/etc/meridian/node.toml ]] || fail 'removing the package removed the configuration'
manage install "./${package##*/}"
on 3 systemctl start meridian-node || fail 'the node does not start after its package came back'
process=$(on 3 systemctl show --property=MainPID --value meridian-node)
manage install --reinstall "./${package##*/}"
[[ "$(on 3 systemctl show --property=MainPID --value meridian-node)" == "$process" ]] || fail 'an upgrade restarted the node'
manage purge meridian
[[ ! -e $work/host-3/etc/meridian ]] || fail 'purging left the configuration'
[[ -e $work/host-3/var/lib/meridian/volume ]] || fail 'purging removed events'
on 3 getent passwd meridian >/dev/null || fail 'purging left events without their owner'
on 3 rm -r /var/lib/meridian
manage install "./${package##*/}"
manage purge meridian
[[ ! -e $work/host-3/var/lib/meridian ]] || fail 'purging left an empty data folder'
! on 3 getent passwd meridian || fail 'purging left the user'

# Reuse the host for the installation without a package manager.
follow "$work"/steps/*' other' 3 on 3
follow "$work"/steps/*' toml each' 3 on 3
on 3 meridian format --config /etc/meridian/node.toml || fail 'what the tarball brought cannot be used'
on 3 systemd-analyze verify --man=no meridian-node.service || fail "the tarball's unit is not sound"

printf '\nthe install page: %s steps, all done\n' "$(find "$work/steps" -type f | wc -l)"
