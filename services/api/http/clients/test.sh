#!/usr/bin/env bash
# Tests HTTP publishing with curl, the CloudEvents SDK for Python and librdkafka, on a secure two-region cluster.
# Requires $MERIDIAN_BIN. MERIDIAN_PORTS is the cluster's first port. Free ports are used by default.
set -euo pipefail
binary=$(realpath "${MERIDIAN_BIN:?}")
cd "$(dirname "$0")/../../../.."
tests=services/api/http/clients

skip() {
    echo "SKIPPED: http-clients: $1"
    exit 0
}
infra/package/tools.sh curl=curl || skip 'cannot install curl'
venv=${MERIDIAN_BUILD:-$HOME/.cache/meridian}/http-clients-venv
"$venv/bin/python" -c 'import pip, sys; assert sys.version_info >= (3, 14)' 2>/dev/null || python3 -m venv --clear "$venv"
"$venv/bin/pip" install --quiet --disable-pip-version-check -r "$tests/requirements.txt" || skip 'cannot install the Python packages'

folder=$(mktemp -d)
source infra/testing/dev-cluster.sh
trap 'stop_dev || true' EXIT
echo "http-clients: after a failure, the node logs remain in $folder"
start_dev "$binary" "$folder/data" --regions us,eu --secure --kafka ${MERIDIAN_PORTS:+--base-port "$MERIDIAN_PORTS"}
ln -s "$binary" "$folder/meridian"
# An empty environment keeps the user's proxies, contexts and curl settings away from the tests.
env -i PATH="$folder:$PATH" HOME="$folder" MERIDIAN_CLUSTER="$MERIDIAN_CLUSTER" KAFKA="$(dev_addresses 'Kafka in us')" \
    MERIDIAN_API_KEY="$(cat "$folder/data/owner.key")" CURL_CA_BUNDLE="$folder/data/pki/ca.crt" \
    "$venv/bin/python" -B "$tests/test_clients.py" --verbose
stop_dev
rm -rf "$folder"
