#!/usr/bin/env bash
# Runs the examples against a node started from $MERIDIAN_BIN.
# `test.sh lint` only lints the Go example and needs no binary. infra/lint-scripts.sh lints the Python example.
# Needs: Python 3.9 and Go, whose packages it installs into $MERIDIAN_BUILD.
set -euo pipefail
cd "$(dirname "$0")"
: "${MERIDIAN_BUILD:?run this by make}"

venv=$MERIDIAN_BUILD/examples-venv
python=$venv/bin/python

skip() {
    printf 'SKIPPED: examples in %s: %s\n' "$1" "$2"
    exit 0
}

# Recreate the virtual environment only when the requirements change.
requirements=$(cat python/requirements.txt)
if [[ "$(cat "$venv/installed" 2>/dev/null)" != "$requirements" ]]; then
    python3 -m venv --clear "$venv" || skip 'Python and Go' 'this machine has no python3 with venv'
    "$python" -m pip install -q -r python/requirements.txt ||
        skip 'Python and Go' 'cannot install the Python packages'
    echo "$requirements" >"$venv/installed"
fi
export PATH=$venv/bin:$PATH

go_skip_reason=''
if ! command -v go >/dev/null; then
    go_skip_reason='this machine has no Go'
elif ! (cd go && go mod download); then
    go_skip_reason='cannot download the Go modules'
else
    # Use the protobuf compiler bundled with grpcio-tools.
    printf '#!/bin/sh\nexec "%s" -m grpc_tools.protoc "$@"\n' "$python" >"$venv/bin/protoc"
    chmod +x "$venv/bin/protoc"
    go/stubs.sh
fi
if [[ "${1:-}" == lint ]]; then
    [[ -z "$go_skip_reason" ]] || skip Go "$go_skip_reason"
    (cd go && ../../../../infra/lint-go.sh)
    exit 0
fi

python/stubs.sh "$python"
[[ -n "$go_skip_reason" ]] || (cd go && go build -o "$venv/bin/orders-go" .)

tmp_dir=$(mktemp -d)
node=''
trap 'stop_node; rm -rf "$tmp_dir"' EXIT
stop_node() {
    [[ -z "$node" ]] || { kill "$node" 2>/dev/null || true; wait "$node" || true; }
    node=''
}

# Starts a node in its own directory and sets $address.
start_node() {
    # Empty the log first, or the loop below can match the previous node's line.
    : >"$tmp_dir/log"
    "${MERIDIAN_BIN:?}" dev --regions us --data "$tmp_dir/$1" "${@:2}" >"$tmp_dir/log" 2>&1 &
    node=$!
    until grep -q '^cluster: ' "$tmp_dir/log"; do
        kill -0 $node 2>/dev/null || { cat "$tmp_dir/log" >&2; exit 1; }
        sleep 0.1
    done
    export MERIDIAN_CLUSTER=$tmp_dir/$1/cluster.json
    address=$("$python" -c 'import json, sys; print(json.load(open(sys.argv[1]))["regions"][0]["nodes"][0]["endpoint"])' \
        "$MERIDIAN_CLUSTER")
    address=${address#*://}
}

# Runs an example twice: the second run resumes from the cursor of the first and must read only the new events.
check() {
    local language=$1 stream=$2 cursor='' read
    shift 2
    for round in 1 2; do
        "$@" "$address" ${cursor:+"$cursor"} | tee "$tmp_dir/out"
        read=$(grep -c '^read: \(ada\|bob\) {"order":[123]}' "$tmp_dir/out" || true)
        [[ "$read" == 3 ]] || { echo "examples: $language read $read events in round $round, not 3" >&2; exit 1; }
        cursor=$(sed -n 's/^cursor: //p' "$tmp_dir/out")
    done
    # The CLI and the examples accept each other's cursors.
    "$MERIDIAN_BIN" consume "$stream" --from "$cursor" --until-caught-up --print-cursor >"$tmp_dir/rest" 2>"$tmp_dir/cursor"
    [[ ! -s "$tmp_dir/rest" ]] || { echo "examples: found events after the cursor of the $language example" >&2; exit 1; }
    "$@" "$address" "$(tail -n 1 "$tmp_dir/cursor")" >/dev/null
}

# Runs the group or queue example until it has handled COUNT events, and checks that it handled exactly that many.
check_handles() {
    local example=$1 count=$2 read
    timeout 60 "$python" "python/$example" "$address" "$count" | tee "$tmp_dir/out"
    read=$(grep -c '^read: ' "$tmp_dir/out" || true)
    [[ "$read" == "$count" ]] || { echo "examples: $example handled $read events, not $count" >&2; exit 1; }
}

# `check` has published 9 events. The second run of group.py must resume from the offsets that the first one committed.
check_groups_and_queues() {
    check_handles group.py 9
    "$python" python/orders.py "$address" >/dev/null
    check_handles group.py 3
    check_handles worker.py 12
    grep -q '^retrying ' "$tmp_dir/out" || { echo 'examples: worker.py retried no event' >&2; exit 1; }
}

# Runs all examples against the current node. Called first in plaintext, then with TLS and an API key.
check_all() {
    check Python orders-python "$python" python/orders.py
    check_groups_and_queues
    [[ -n "$go_skip_reason" ]] || check Go orders-go orders-go
}
start_node plain
check_all
stop_node
start_node secure --secure
export MERIDIAN_TLS_CA=$tmp_dir/secure/pki/ca.crt
MERIDIAN_API_KEY=$(cat "$tmp_dir/secure/owner.key")
export MERIDIAN_API_KEY
check_all
[[ -z "$go_skip_reason" ]] || skip Go "$go_skip_reason"
