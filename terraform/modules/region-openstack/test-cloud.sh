#!/usr/bin/env bash
# Creates the region of docs/operate/regions.md on a fake OpenStack, replaces a server and then a node, and destroys everything.
# Usage: `test-cloud.sh WORK MERIDIAN`, inside the namespaces that test.sh creates. There, all addresses of the region are local and no
# other address is reachable.
set -euo pipefail
work=$1
page=$(cd "$(dirname "$0")/../../../docs" && pwd)/operate/regions.md
example=$work/example
export HOME=$work # CLI contexts are stored under $HOME.

fail() {
    printf 'FAILED: %s\n' "$1" >&2
    tail -n 40 "$work/cloud.log" "$work"/cloud/server-*/log >&2 || true
    exit 1
}
terraform() { command terraform -chdir="$example" "$@" -no-color; }
# Lists the resources that the last apply created, modified or destroyed.
touched() { sed -n 's/^\(.*\): \(Creation\|Destruction\|Modifications\) complete after.*/\2 \1/p' "$work/apply.log" | sort; }
apply() { terraform apply -auto-approve -input=false "$@" >"$work/apply.log" 2>&1 || { cat "$work/apply.log" >&2; fail 'an apply fails'; }; }

ip link set lo up
ip addr add 10.0.0.254/24 dev lo
mkdir -p "$work/cloud" "$work/bin" "$example/meridian/terraform"
mv "$work/modules" "$example/meridian/terraform"
ln -s "$2" "$work/bin/meridian"
export PATH=$work/bin:$PATH
"$work/cloud-api" 127.0.0.1:5000 "$work/cloud" "$2" >"$work/cloud.log" 2>&1 &

# Use the page's first example, with the OpenStack module instead of the cloud-neutral one.
cd "$example"
awk '/^```$/ { file = "" } file { print > file }
    /^```(hcl|sh) openstack$/ { file = "openstack." substr($1, 4) }
    /^```hcl$/ && !first++ { file = "neutral" }
    /^```sh here$/ && ++steps == 3 { file = "replace.sh" }' "$page"
{ sed '/^module/,$d' neutral; cat openstack.hcl; } >main.tf
rm neutral openstack.hcl
cat >clouds.yaml <<'END_OF_CLOUDS'
clouds:
  prod:
    auth: {auth_url: "http://127.0.0.1:5000/identity/v3", username: me, password: secret, project_name: bus, user_domain_name: Default, project_domain_name: Default}
    region_name: RegionOne
END_OF_CLOUDS
meridian pki init >/dev/null 2>&1
bash -euo pipefail openstack.sh >/dev/null 2>&1
terraform init >/dev/null

# expect_rejected EDIT WORDS…: checks that the example is rejected after the sed EDIT, with an error that contains all WORDS.
expect_rejected() {
    local said words
    sed -i.good "$1" main.tf
    ! said=$(terraform plan -input=false 2>&1) || fail "this was to be refused: $1"
    for words in "${@:2}"; do
        tr -s '\n│ ' ' ' <<<"$said" | grep --quiet --fixed-strings "$words" || fail "nobody says \"$words\": $said"
    done
    mv main.tf.good main.tf
}
expect_rejected 's/"az2"/"az1"/; s/"10.0.0.3"/"10.0.0.200"/; s/us = { id = 1 }/&, eu = { id = 2 }/
    s/us-3 = { id = 3.*/&\neu-1 = { id = 4, region = "eu", address = "eu-1.example.com" }/' \
    'us-1 and us-2 are in zone az1 and would fail together' \
    'us-3 has the address 10.0.0.200, which is not in 10.0.0.0/25' \
    'eu-1 has a host name as its address: eu-1.example.com.'
expect_rejected 's/client_cidrs .*/client_cidrs = []/' 'client_cidrs is empty, which OpenStack'
expect_rejected 's/operator_cidrs .*/operator_cidrs = ["10.8.0.1"]/' '10.8.0.1 is not an IPv4 CIDR: a single address ends in /32'
echo "a region on OpenStack: what cannot work is refused, after $SECONDS s"

sed -i 's/^ *vip_address .*/&\n  floating_ip = "203.0.113.10"\n  dns_name = "bus.example.com"/' main.tf
apply
[[ "$(terraform output -json endpoints)" == '["https://bus.example.com:7401"]' ]] || fail 'clients are told to go elsewhere'
keys=("$work"/cloud/volume-*/owner.key) # Every founder has the owner's key.
cp "${keys[0]}" .
meridian context create prod --endpoint https://10.0.0.100:7401 --tls-ca pki/ca.crt --api-key-file owner.key
nodes() { meridian node list | awk '$1 ~ /^[0-9]+$/ { printf "%s %s,", $1, $3 }'; }
[[ "$(nodes)" == '1 live,2 live,3 live,' ]] || fail "the load balancer leads to other nodes: $(nodes)"
echo "a region on OpenStack: an apply ends when the nodes serve, after $SECONDS s"

said=$(cd meridian/terraform/modules/region/ready && READY=https://10.0.0.1:7601/readyz REPLACES='' TLS_CA='' LIMIT=60 ./wait.sh 2>&1) || true
[[ "$said" == *'set tls_ca to the path of the CA certificate'* ]] || fail "nobody says that tls_ca is missing: $said"

unchanged() { terraform plan -input=false -detailed-exitcode >"$work/plan.log" || { cat "$work/plan.log" >&2; fail 'a second plan is not empty'; }; }
unchanged

# Changed settings apply only to the new server.
sed -i 's/^ *flavor .*/&\n  boot_volume_size = 20\n  settings = { log = { format = "json" } }/; s/"ops"/"others"/' main.tf
apply -replace='module.us.openstack_compute_instance_v2.node["us-2"]'
[[ "$(touched)" == 'Creation module.us.module.ready.terraform_data.ready["us-2"]
Creation module.us.openstack_compute_instance_v2.node["us-2"]
Destruction module.us.module.ready.terraform_data.ready["us-2"]
Destruction module.us.openstack_compute_instance_v2.node["us-2"]' ]] || fail "a new server for us-2 touches other things: $(touched)"
[[ "$(nodes)" == '1 live,2 live,3 live,' ]] || fail "the node does not come back with its volume: $(nodes)"
unchanged
echo "a region on OpenStack: a server was replaced, after $SECONDS s"

# Follow the page's section on a lost volume, including the load balancer's address.
sed -i 's/--host .*/& --host 10.0.0.100/' replace.sh
bash -euo pipefail replace.sh >/dev/null 2>&1 || fail 'there is no key for a new node'
sed -i 's/us-3 = { zone.*/us-4 = { id = 4, address = "10.0.0.4", zone = "az3", replaces = 3 }/; s/\[1, 2, 3\]/[1, 2, 4]/
    s/^ *package .*/&\n  operator_key = file("operator.key")/' main.tf
apply
[[ "$(touched)" != *'"us-'[12]* ]] || fail "a new node touches others: $(touched)"
[[ "$(nodes)" == '1 live,2 live,4 live,' ]] || fail "an apply ends before the old node is gone: $(nodes)"
echo "a region on OpenStack: a node was replaced, after $SECONDS s"

terraform destroy -auto-approve -input=false >"$work/apply.log" 2>&1 || { cat "$work/apply.log" >&2; fail 'the region does not end'; }
[[ -z "$(terraform state list)" ]] || fail 'something is left'
echo "a region on OpenStack: it ended, after $SECONDS s"
