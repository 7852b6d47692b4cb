#!/usr/bin/env bash
# Tests the module's validation and its output. test-cluster.sh boots three Debian machines for the example in docs/operate/regions.md, each
# with its own disk, and the real cloud-init applies their generated documents.
# Requires $MERIDIAN_BIN, $MERIDIAN_BUILD, Terraform and, for the machines, root and Debian's packages. Prints SKIPPED otherwise.
set -euo pipefail
cd "$(dirname "$0")"
export CHECKPOINT_DISABLE=1
package=$PWD/../../../infra/package

skip() {
    printf 'SKIPPED: %s\n' "$1"
    exit 0
}

command -v terraform >/dev/null || skip 'a region as code: this machine has no Terraform'

: "${MERIDIAN_BUILD:?run this by make}" "${MERIDIAN_BIN:?}"
MERIDIAN_BIN=$(realpath "$MERIDIAN_BIN")
work=$(mktemp -d)
loops=()
# Control groups outlive the namespaces, so remove the empty ones that remain.
trap 'for loop in "${loops[@]}"; do losetup --detach "$loop" || true; done
    rm -rf "$work"; find /sys/fs/cgroup -maxdepth 2 -name "${work##*/}*" -prune -exec find {} -depth -type d -delete \;' EXIT

mkdir "$work/bin"
ln -s "$MERIDIAN_BIN" "$work/bin/meridian"
: >"$work/terraformrc"
export PATH=$work/bin:$PATH TF_CLI_CONFIG_FILE=$work/terraformrc

# Extract the example into its own directory, and point it at a local package.
example=$work/example
mkdir "$example"
awk '/^```$/ { file = "" } file { print > file }
    /^```(hcl|sh here)$/ { file = folder "/" substr($1, 4) "-" ++count[$1] }' folder="$example" ../../../docs/operate/regions.md
mv "$example/hcl-1" "$example/main.tf"
sed -i "s,\./meridian/terraform/modules/region,$PWD,; s,https://packages.example.com,http://10.0.0.254:8000," "$example/main.tf"
(cd "$example" && bash -euo pipefail sh-1 >/dev/null 2>&1)
terraform -chdir="$example" init -no-color >/dev/null
terraform -chdir="$example" validate -no-color

# expect_rejected WORDS EDIT: checks that the example is rejected after the sed EDIT, with an error that contains WORDS.
expect_rejected() {
    local folder=$work/refused said
    mkdir "$folder"
    cp -r "$example"/{main.tf,pki,.terraform} "$folder"
    sed -i "$2" "$folder/main.tf"
    ! cmp -s "$folder/main.tf" "$example/main.tf" || { echo "FAILED: nothing to edit: $2" >&2; exit 1; }
    if said=$(terraform -chdir="$folder" plan -no-color -input=false 2>&1) || ! tr -s '\n│ ' ' ' <<<"$said" | grep --quiet --fixed-strings "$1"; then
        printf 'FAILED: this was to be refused with "%s": %s\n%s\n' "$1" "$2" "$said" >&2
        exit 1
    fi
    rm -r "$folder"
}
expect_rejected 'us_1 is not in cluster.founders (us-1, us-2, us-3). Check the name for typos.' 's/us-1 = { zone/us_1 = { zone/'
expect_rejected 'us-1 and us-2 have the same id, 1' 's/id = 2, region/id = 1, region/'
expect_rejected 'Region us has 2 nodes, but needs at least three' '/us-3 =/d'
expect_rejected 'us-1 and us-2 are in zone a and would fail together' 's/zone = "b"/zone = "a"/'
expect_rejected "us-3 is a founder but is missing from \`nodes\`" 's/us-3 = { zone = "c"/us-4 = { id = 4, address = "10.0.0.4", zone = "c"/'
expect_rejected 'us-4 has the id 2, which another node already uses' 's/us-3 = { zone = "c"/us-4 = { id = 2, address = "10.0.0.4", replaces = 3, zone = "c"/'
expect_rejected "A replaced node is still listed in \`nodes\`" 's/us-3 = { zone = "c".*/&\nus-4 = { id = 4, address = "10.0.0.4", replaces = 3, zone = "d", disk = "\/dev\/x" }/'
expect_rejected 'us-3 is in region su, which is not in cluster.regions (us)' 's/id = 3, region = "us"/id = 3, region = "su"/'
expect_rejected 'Region eu is not in cluster.regions (us)' 's/region  = "us"/region = "eu"/'
expect_rejected 'Region us sets joins_as, but is also in cluster.regions' 's/region  = "us"/&\n  joins_as = "region"/'
expect_rejected 'without a port or scheme; the ports are always 7401, 7501 and 7601. Invalid addresses: 10.0.0.2:7401' 's/address = "10.0.0.2"/address = "10.0.0.2:7401"/'
expect_rejected 'No certificates for us-3' 's/for id in \[1, 2, 3\]/for id in [1, 2]/'
bucket='settings = { tiering = { url = "s3://acme/us" } }'
expect_rejected 'needs a master key' "s,^  region  = .*,&\n$bucket,"
echo 'a region as code: what cannot work is refused'

# After the first start, new machines must not bootstrap a cluster.
founded=$work/founded
cp -r "$example" "$founded"
sed -i 's/^  region  = "us"/&\n  allow_founding = false/' "$founded/main.tf"
echo 'output "configuration" { value = module.us.configurations["us-1"] }' >>"$founded/main.tf"
terraform -chdir="$founded" apply -no-color -auto-approve >/dev/null
terraform -chdir="$founded" output -raw configuration >"$founded/node.toml"
grep --quiet '^allow_founding = false$' "$founded/node.toml" || { echo 'FAILED: allow_founding does not reach node.toml' >&2; exit 1; }
meridian config check "$founded/node.toml" >/dev/null

# The bucket's secrets reach the files that node.toml names.
sed -i "s,^  region  = .*,&\n$bucket\ntiering_secrets = { key = \"the-key\"\ncredentials = \"the-credentials\" }," "$founded/main.tf"
echo 'output "files" {
  value = nonsensitive({ for file in yamldecode(module.us.user_data["us-1"]).write_files : file.path => file.content })
}' >>"$founded/main.tf"
terraform -chdir="$founded" apply -no-color -auto-approve >/dev/null
terraform -chdir="$founded" output -json files | python3 -c 'import json, sys, tomllib
files = json.load(sys.stdin)
tiering = tomllib.loads(files["/etc/meridian/node.toml"])["tiering"]
for name in "key", "credentials":
    assert files["/etc/meridian/" + tiering[name + "_file"]] == "the-" + name, name'
terraform -chdir="$founded" output -raw configuration >"$founded/node.toml"
meridian config check "$founded/node.toml" >/dev/null

# The zone reaches the node as a valid name, and not through node.toml, where earlier releases would refuse it.
sed -i 's/zone = "a"/zone = "Hall 1"/' "$founded/main.tf"
terraform -chdir="$founded" apply -no-color -auto-approve >/dev/null
terraform -chdir="$founded" output -json files | python3 -c 'import json, sys
files = json.load(sys.stdin)
assert "Environment=MERIDIAN_NODE_ZONE=Hall_1\n" in files["/etc/systemd/system/meridian-node.service.d/zone.conf"]
assert "zone" not in files["/etc/meridian/node.toml"]'
sed -i '/set_zones/d' "$founded/main.tf"
terraform -chdir="$founded" apply -no-color -auto-approve >/dev/null
[[ "$(terraform -chdir="$founded" output -json files)" != *zone* ]] || { echo 'FAILED: the user data changes without set_zones' >&2; exit 1; }

# Generate a whole cluster from one variable file, and check that one node of each region accepts its configuration.
three=$work/three-regions
cp -r ../../examples/three-regions "$three"
sed -i "s,\.\./\.\./modules/region,$PWD," "$three/main.tf"
# Uncomment the region that is added later.
sed -i '/^  # uk = {/,/^  # }/s/^  # /  /' "$three/terraform.tfvars"
terraform -chdir="$three" init -no-color >/dev/null
terraform -chdir="$three" apply -no-color -auto-approve >/dev/null
for node in us-1 eu-2 ap-3 uk-1; do
    terraform -chdir="$three" output -json configurations |
        python3 -c 'import json, sys; print(json.load(sys.stdin)[sys.argv[1]])' "$node" | sed "s,/var/lib/meridian,$three/$node," >"$three/$node.toml"
    meridian config check "$three/$node.toml" >/dev/null
    meridian format --config "$three/$node.toml" >/dev/null 2>&1 || { echo "FAILED: $node of three-regions has no good node.toml" >&2; exit 1; }
done
echo 'a region as code: three regions from one variable file'

[[ "$(id -u)" == 0 ]] || skip 'the machines of a region: containers need root'
"$package/tools.sh" mmdebstrap=mmdebstrap systemd-nspawn=systemd-container ip=iproute2 losetup=mount ||
    skip 'the machines of a region: this machine lacks programs, and they cannot be installed'
debian=$MERIDIAN_BUILD/debian-cloud.tar
if [[ ! -f "$debian" ]]; then
    echo 'fetching a Debian with cloud-init, once'
    mmdebstrap --quiet --variant=minbase --include=systemd-sysv,cloud-init,e2fsprogs \
        "$(. /etc/os-release && echo "$VERSION_CODENAME")" "$debian.part.tar" || skip "the machines of a region: Debian's packages are out of reach"
    mv "$debian.part.tar" "$debian"
fi
for node in 1 2 3 4; do
    truncate --size=2G "$work/disk-$node"
    loop=$(losetup --find --show "$work/disk-$node") || skip 'the machines of a region: this machine has no loop devices'
    loops+=("$loop")
done
"$package/package.sh" "$MERIDIAN_BIN" "$work/dist" >/dev/null
unshare --mount --net --pid --fork --kill-child --mount-proc ./test-cluster.sh "$work" "$debian" "${loops[@]}"
