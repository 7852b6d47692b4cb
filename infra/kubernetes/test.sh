#!/usr/bin/env bash
# Builds images of $MERIDIAN_BIN and of the meridian-operator beside it, and runs the operator's scenarios: `test.sh [--keep] [SCENARIO…]`.
# Uses the cluster of `cluster.sh up` if it is running, and otherwise a temporary one.
# Requires root, Debian's packages and conda-forge, and prints SKIPPED otherwise.
set -euo pipefail
cd "$(dirname "$0")/../.."
: "${MERIDIAN_BUILD:?run this by make}" "${MERIDIAN_BIN:?}"
cluster=infra/kubernetes/cluster.sh

skip() {
    printf 'SKIPPED: the Kubernetes scenarios: %s\n' "$1"
    exit 0
}

((EUID == 0)) || skip 'a kubelet needs root'
infra/kubernetes/fetch.sh >/dev/null || if (($? == 3)); then skip 'Kubernetes cannot be installed'; else exit 1; fi

images=$(mktemp -d)
trap 'rm -rf "$images"' EXIT
infra/package/image.sh --test "$images" "$MERIDIAN_BIN" "$(dirname "$MERIDIAN_BIN")/meridian-operator"

mode=run
! $cluster exec true 2>/dev/null || mode='exec'
$cluster $mode env "MERIDIAN_BIN=$MERIDIAN_BIN" python3 -m infra.kubernetes --images "$images" "$@"
