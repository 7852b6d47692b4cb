#!/usr/bin/env bash
# Tests tiered storage with real nodes and a real SeaweedFS: `test.sh SUITE [UNITTEST OPTION…]`.
# Needs $MERIDIAN_BIN. The tests get their own namespaces, so they reach no network, and leave no process or mount behind.
set -euo pipefail
suite=${1:?usage: test.sh capacity|combinations|faults|healing|lifecycle|ordered|recovery [-k PATTERN]}
MERIDIAN_BIN=$(realpath "${MERIDIAN_BIN:?}")
cd "$(dirname "$0")/../.."

skip() {
    echo "SKIPPED: tiering:$suite: $1"
    exit 0
}

isolate=(unshare --mount --net --pid --fork --kill-child --mount-proc)
[[ $(id -u) == 0 ]] || isolate+=(--map-root-user)
"${isolate[@]}" true || skip 'cannot create namespaces'
infra/package/tools.sh ip=iproute2 || skip 'cannot install iproute2'
WEED=$(infra/object-store/fetch.sh) || skip 'cannot install SeaweedFS'
client=$(sed -n 's/^confluent-kafka.*==/confluent-kafka==/p' services/api/kafka/clients/python/requirements.txt)
venv=${MERIDIAN_BUILD:-$HOME/.cache/meridian}/tiering-python
"$venv/bin/python" -c 'import pip, sys; assert sys.version_info >= (3, 14)' 2>/dev/null || python3 -m venv --clear "$venv"
"$venv/bin/pip" install --quiet --disable-pip-version-check "$client" || skip "cannot install $client"

cd chaos
# An empty environment keeps the user's cloud credentials, proxies and contexts away from the tests.
exec env -i PATH="$PATH" TMPDIR="${TMPDIR:-/tmp}" MERIDIAN_BIN="$MERIDIAN_BIN" WEED="$WEED" \
    "${isolate[@]}" sh -c 'ip link set lo up && "$@"' sh "$venv/bin/python" -B -m unittest --verbose "tiering.test_$suite" "${@:2}"
