# shellcheck shell=bash
# shellcheck disable=SC2154 # The sourcing script sets $work, $debian and $page.
# Boots three Debian hosts with systemd on a private network, and runs the steps of a documentation page on them.
# Source this file inside the namespaces that test.sh creates, with $work, $debian and $page set.
#
# A code block of the page is a step if its opening fence names the target: ```sh each host, ```toml each host, ```sh first host,
# ```sh other host, ```sh container host.
hosts=(1 2 3)
regions=(- us eu ap)
declare -A init

fail() {
    printf 'FAILED: %s: %s\n' "${page##*/}" "$1" >&2
    for host in "${!init[@]}"; do
        printf '\n-- the log of host %s\n' "$host" >&2
        on "$host" journalctl --no-pager --lines=40 --unit=meridian-node >&2 || true
    done
    exit 1
}

boot() {
    local host=$1 root=$work/host-$1 group
    ip netns add "host-$host"
    ip link add eth0 netns "host-$host" type veth peer name "host-$host"
    ip link set "host-$host" master hosts up
    ip -n "host-$host" addr add "10.0.0.$host/24" dev eth0
    ip -n "host-$host" link set eth0 up
    ip -n "host-$host" link set lo up
    mkdir "$root"
    tar -xf "$debian" -C "$root"
    echo "host-$host" >"$root/etc/hostname"
    printf '127.0.0.1 localhost\n127.0.1.1 host-%s\n' "$host" >"$root/etc/hosts"
    printf '%s;\n' 'quiet "2"' 'Dpkg::Use-Pty "0"' 'APT::Get::Assume-Yes "true"' >"$root/etc/apt/apt.conf.d/test"
    cp "$work"/dist/*.{deb,tar.gz} "$root/root"
    (
        # Each host's systemd manages its own control group.
        for group in /sys/fs/cgroup{,/systemd,/unified}; do
            if [[ -e "$group/cgroup.procs" ]]; then
                mkdir "$group/${work##*/}-$host"
                echo "$BASHPID" >"$group/${work##*/}-$host/cgroup.procs"
            fi
        done
        exec systemd-nspawn --quiet --boot --register=no --keep-unit --directory="$root" --machine="host-$host" \
            --network-namespace-path="/run/netns/host-$host" --console=pipe </dev/null >"$work/boot-$host.log" 2>&1
    ) &
    until init[$host]=$(pgrep --parent $! --exact systemd); do
        kill -0 $! || { cat "$work/boot-$host.log" >&2; fail "host $host does not boot"; }
        sleep 0.1
    done
}

# Runs a command on a host as its administrator.
on() {
    local host=$1
    shift
    nsenter --target "${init[$host]}" --all env -i --chdir=/root HOME=/root USER=root LANG=C.UTF-8 \
        PATH=/usr/local/sbin:/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin "$@"
}

mkdir "$work/steps"
awk -v folder="$work/steps" '
    /^```$/ { file = "" }
    file { print > file }
    /^```[a-z]+ (each|first|other|container) host$/ { file = sprintf("%s/%02d %s %s", folder, ++steps, substr($1, 4), $2) }
' "$page"

# Boots all three hosts.
boot_all() {
    mkdir -p /run/netns
    mount -t tmpfs tmpfs /run/netns
    ip link add hosts type bridge
    ip link set hosts up
    for host in "${hosts[@]}"; do
        boot "$host"
    done
    for host in "${hosts[@]}"; do
        # Retry, because systemctl cannot connect to a systemd that has only just started.
        until [[ "$(on "$host" systemctl is-system-running --wait 2>&1)" == running ]]; do
            ((SECONDS < 180)) || fail "host $host does not come up"
            sleep 0.5
        done
    done
}

# Runs a step on a host. Arguments: the step's file, the host, and the command prefix that runs commands there.
follow() {
    local step=$1 host=$2
    shift 2
    if [[ "$step" == *' toml '* ]]; then
        # Apply the changes that the page prescribes for the other hosts.
        sed "s/^id = 1 .*/id = $host/; s/^region = \"us\" .*/region = \"${regions[host]}\"/" "$step" |
            "$@" tee /etc/meridian/node.toml >/dev/null
        return
    fi
    printf '\n-- host %s\n' "$host"
    sed 's/^/$ /' "$step"
    "$@" bash -euo pipefail -c "$(cat "$step")" </dev/null || fail 'this step fails'
}
