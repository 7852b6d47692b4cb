#!/usr/bin/env bash
# Bootstraps the cluster of docs/operate/regions.md on machines that cloud-init sets up, and replaces one of its nodes.
# Usage: `test-cluster.sh WORK DEBIAN.tar DISK…`, inside the namespaces that test.sh creates.
set -euo pipefail
work=$1 debian=$2 disks=("" "${@:3}")
here=$PWD
page=$(cd ../../../docs && pwd)/operate/regions.md
. ../../../infra/package/hosts.sh
example=$work/example
export HOME=$work # CLI contexts are stored under $HOME.

# Gives a machine its user data and its disk as a cloud would, with the device names that udev would create.
prepare() {
    local host=$1 seed=$work/seed-$1
    mkdir "$seed"
    terraform -chdir="$example" output -json user_data | python3 -c 'import json, sys; print(json.load(sys.stdin)[sys.argv[1]])' \
        "us-$host" >"$seed/user-data"
    echo "instance-id: us-$host" >"$seed/meta-data"
    cat >"/run/systemd/nspawn/host-$host.nspawn" <<END_OF_SETTINGS
[Files]
Bind=${disks[host]}:/dev/disk/by-id/virtio-us-$host
Bind=${disks[host]}:/dev/disk/by-uuid/$(sed -n 's,.*by-uuid/\([0-9a-f-]\{36\}\).*,\1,p' "$seed/user-data" | head -1)
BindReadOnly=$seed:/var/lib/cloud/seed/nocloud
BindReadOnly=$work/cloud.cfg:/etc/cloud/cloud.cfg.d/99-test.cfg
END_OF_SETTINGS
}

# Waits until cloud-init has finished.
await() {
    local host=$1
    until [[ "$(on "$host" systemctl is-system-running --wait 2>&1)" =~ ^(running|degraded)$ ]]; do
        ((SECONDS < 600)) || fail "host $host does not come up"
        sleep 0.5
    done
    on "$host" cloud-init schema --config-file /var/lib/cloud/seed/nocloud/user-data || fail 'the document has faults'
    on "$host" cloud-init status --long || { on "$host" tail -n 40 /var/log/cloud-init-output.log >&2; fail "cloud-init fails on host $host"; }
}

# Waits until the cluster has the given nodes and node states.
expect() {
    local now end=$((SECONDS + 180))
    until now=$(meridian node list 2>"$work/said") && [[ "$(awk '$1 ~ /^[0-9]+$/ { printf "%s %s,", $1, $3 }' <<<"$now")" == "$1" ]]; do
        ((SECONDS < end)) || fail "expected $1, and there is:"$'\n'"$now$(<"$work/said")"
        sleep 1
    done
    printf '\n%s\n' "$now"
}

# Enable only the cloud-init modules that the documents use. A container's network is already configured when it starts.
cat >"$work/cloud.cfg" <<'END_OF_CONFIGURATION'
datasource_list: [NoCloud]
network: {config: disabled}
cloud_init_modules: [write-files]
cloud_config_modules: [runcmd]
cloud_final_modules: [scripts-user]
END_OF_CONFIGURATION
mkdir -p /run/netns /run/systemd/nspawn "$work/www"
mount -t tmpfs tmpfs /run/systemd/nspawn
mount -t tmpfs tmpfs /run/netns
ip link add hosts type bridge
ip link set hosts up
ip addr add 10.0.0.254/24 dev hosts
ln "$work"/dist/*.deb "$work/www/meridian.deb"
python3 -m http.server --directory "$work/www" --bind 10.0.0.254 8000 >"$work/www.log" 2>&1 &

cd "$example"
terraform apply -no-color -auto-approve -input=false >/dev/null
for host in 1 2 3; do
    prepare "$host"
    boot "$host"
done
for host in 1 2 3; do
    await "$host"
done
(umask 077 && on 1 cat /var/lib/meridian/owner.key >owner.key)
bash -euo pipefail sh-2 || fail 'there is no cluster'
expect '1 live,2 live,3 live,'

timeout 120 bash -c 'until meridian node list | grep "survives the loss of any one zone"; do sleep 1; done' ||
    fail "the nodes do not have their zones: $(meridian node list)"

# A founder that has joined must never bootstrap a cluster again.
for host in 1 2 3; do
    on "$host" timeout 30 bash -c 'until grep --quiet "^allow_founding = false$" /etc/meridian/node.toml; do sleep 1; done' ||
        fail "node $host may still found a cluster"
done

# Running the setup script again must preserve the data on the disk.
on 2 meridian-machine >"$work/again.log" 2>&1 || { cat "$work/again.log" >&2; fail 'it cannot be run again'; }
on 2 sed -i "s/^FILE_SYSTEM=.*/FILE_SYSTEM=$(</proc/sys/kernel/random/uuid)/" /etc/meridian/machine.env
! on 2 meridian-machine >"$work/again.log" 2>&1 || fail 'a disk with data on it was formatted'
grep 'neither empty nor the disk of node 2' "$work/again.log" || fail 'nobody says why a disk is not taken'

# Starting the service must mount its disk, as after a reboot.
on 2 systemctl stop meridian-node var-lib-meridian.mount
if [[ -e $work/host-2/var/lib/meridian/volume ]] || on 2 mountpoint --quiet /var/lib/meridian; then
    fail 'the data is not on its disk'
fi
on 2 systemctl start meridian-node
expect '1 live,2 live,3 live,'

# Follow the page's last section: node 3 is permanently lost and is replaced.
on 3 systemctl --no-block start poweroff.target
while kill -0 "${init[3]}" 2>/dev/null; do sleep 0.1; done
unset 'init[3]'
bash -euo pipefail sh-3 || fail 'there is no key for a new node'
line=$(cat hcl-4) # The page's definition of the replacement node.
sed -i "s|^    us-3 = { zone.*|$line|; s/\[1, 2, 3\]/[1, 2, 4]/; s/^  package = .*/&\n  operator_key = file(\"operator.key\")/" main.tf
terraform apply -no-color -auto-approve -input=false >/dev/null
prepare 4
boot 4
cat >>main.tf <<END_OF_MODULE
module "ready" {
  source   = "$here/ready"
  nodes    = module.us.nodes
  machines = { us-4 = "the new one" }
  tls_ca   = "pki/ca.crt"
}
END_OF_MODULE
terraform init -no-color >/dev/null
terraform apply -no-color -auto-approve -input=false >"$work/apply.log" 2>&1 || { cat "$work/apply.log" >&2; fail 'the new node does not come'; }
expect '1 live,2 live,4 live,'
printf '\na region as code: a cluster was founded, and a node replaced, after %s s\n' "$SECONDS"
