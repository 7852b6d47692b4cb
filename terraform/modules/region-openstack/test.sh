#!/usr/bin/env bash
# Tests the module with the real provider and mocks, and then runs test-cloud.sh against a fake OpenStack.
# Requires $MERIDIAN_BIN, $MERIDIAN_BUILD, Terraform, Go and, for the fake cloud, root. Prints SKIPPED otherwise.
set -euo pipefail
cd "$(dirname "$0")"
export CHECKPOINT_DISABLE=1
here=$PWD
version=3.4.0

skip() {
    printf 'SKIPPED: %s\n' "$1"
    exit 0
}

command -v terraform >/dev/null || skip 'a region on OpenStack: this machine has no Terraform'
command -v go >/dev/null || skip 'a region on OpenStack: this machine has no Go'

: "${MERIDIAN_BUILD:?run this by make}" "${MERIDIAN_BIN:?}"
MERIDIAN_BIN=$(realpath "$MERIDIAN_BIN")

# The provider is compiled once from its Go module, into a directory with the layout of a registry mirror.
mirror=$MERIDIAN_BUILD/tools/openstack-$version
provider=$mirror/registry.terraform.io/terraform-provider-openstack/openstack/$version/$(go env GOOS)_$(go env GOARCH)
if [[ ! -d "$provider" ]]; then
    echo "compiling OpenStack's provider, once"
    rm -rf "$provider.part"
    CGO_ENABLED=0 GOBIN=$provider.part go install "github.com/terraform-provider-openstack/terraform-provider-openstack/v3@v$version" ||
        skip "a region on OpenStack: its provider's Go module is out of reach"
    mv "$provider.part/terraform-provider-openstack" "$provider.part/terraform-provider-openstack_v$version"
    mv "$provider.part" "$provider"
fi

work=$(mktemp -d)
trap 'rm -rf "$work"' EXIT
printf 'provider_installation {\n  filesystem_mirror {\n    path = "%s"\n  }\n}\n' "$mirror" >"$work/terraformrc"
export TF_CLI_CONFIG_FILE=$work/terraformrc
# Clear the user's OpenStack settings, so that the tests cannot reach a real cloud.
unset "${!OS_@}"

go -C tests/cloud build -o "$work/cloud-api" .

# `terraform init` writes a lock file next to the module, so work on a copy of the modules.
cp -r .. "$work/modules"
cd "$work/modules/region-openstack"
terraform init -no-color >/dev/null
# The provider needs no API here, so it runs without a network.
alone=()
[[ "$(id -u)" != 0 ]] || alone=(unshare --net)
"${alone[@]}" terraform validate -no-color
"${alone[@]}" terraform test -no-color

[[ "$(id -u)" == 0 ]] || skip 'a region on OpenStack: a network of its own needs root'
"$here/../../../infra/package/tools.sh" ip=iproute2 curl=curl || skip 'a region on OpenStack: this machine lacks programs, and they cannot be installed'
unshare --mount --net --pid --fork --kill-child --mount-proc "$here/test-cloud.sh" "$work" "$MERIDIAN_BIN"
