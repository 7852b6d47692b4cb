#!/usr/bin/env bash
# Runs the examples against a cluster started from $MERIDIAN_BIN.
# `test.sh lint` only compiles the C examples and lints the Go and outbox examples, and needs no binary.
# infra/lint-scripts.sh lints the Python example.
# Needs: Python 3.14 and Go, whose packages it installs into $MERIDIAN_BUILD, and a C compiler. Installs librdkafka with apt-get.
set -euo pipefail
cd "$(dirname "$0")"
: "${MERIDIAN_BUILD:?run this by make}"

venv=$MERIDIAN_BUILD/examples-venv
python=$venv/bin/python

skip() {
    printf 'SKIPPED: examples in %s: %s\n' "$1" "$2"
    exit 0
}

outbox/test.sh "$@"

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

c_programs=$MERIDIAN_BUILD/examples-c
if pkg-config --exists rdkafka 2>/dev/null ||
    ../../../infra/package/tools.sh pkg-config=pkg-config /usr/include/librdkafka/rdkafka.h=librdkafka-dev; then
    c/build.sh "$c_programs"
else
    c_programs=''
    echo 'SKIPPED: examples in C: cannot install librdkafka'
fi

if [[ "${1:-}" == lint ]]; then
    [[ -z "$go_skip_reason" ]] || skip Go "$go_skip_reason"
    (cd go && ../../../../infra/lint-go.sh)
    exit 0
fi

python/stubs.sh "$python"
[[ -n "$go_skip_reason" ]] || (cd go && go build -o "$venv/bin/orders-go" .)

tmp_dir=$(mktemp -d)
source ../../../infra/testing/dev-cluster.sh
trap 'stop_dev || true; rm -rf "$tmp_dir"' EXIT

# Starts two regions in their own directory. Sets $address to the node in us, and $kafka_us and $kafka_eu to the Kafka listeners.
start_cluster() {
    start_dev "${MERIDIAN_BIN:?}" "$tmp_dir/$1" --kafka --regions us,eu "${@:2}"
    address=$("$python" -c 'import json, sys; print(json.load(open(sys.argv[1]))["regions"][0]["nodes"][0]["endpoint"])' \
        "$MERIDIAN_CLUSTER")
    address=${address#*://}
    kafka_us=$(dev_addresses 'Kafka in us')
    kafka_eu=$(dev_addresses 'Kafka in eu')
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
    "$MERIDIAN_BIN" consume "$stream" --region us --from "$cursor" --until-caught-up --print-cursor >"$tmp_dir/rest" 2>"$tmp_dir/cursor"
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

# Runs the C consumer in us until it has read one event for each argument, and checks that the arguments are those events.
check_c_reads() {
    timeout 60 "$c_programs/consumer" "$kafka_us" orders.c us,eu billing $# | tee "$tmp_dir/out"
    diff <(printf 'read: %s\n' "$@" | sort) <(sort "$tmp_dir/out") >&2 ||
        { echo 'examples: the C consumer read the wrong events' >&2; exit 1; }
}

check_c() {
    local partitions
    "$MERIDIAN_BIN" stream create orders.c --partitions 16 >/dev/null
    "$c_programs/producer" "$kafka_us" orders.c ada one two
    "$c_programs/producer" "$kafka_eu" orders.c ada three
    check_c_reads 'orders.c ada one' 'orders.c ada two' 'eu.orders.c ada three'

    # The group resumes from its committed offsets, and reads what a Meridian client wrote.
    echo '{"name":"ada"}' | "$MERIDIAN_BIN" publish orders.c --key-field name --region us
    check_c_reads 'orders.c ada {"name":"ada"}'
    partitions=$("$MERIDIAN_BIN" consume orders.c --region us --limit 4 --json | grep -o '"partition":[0-9]*' | sort -u | wc -l)
    ((partitions == 1)) || { echo "examples: the C producer and the CLI sent one key to $partitions partitions" >&2; exit 1; }

    check_c_fails 'not stored' "$c_programs/producer" "$kafka_us" eu.orders.c ada read-only
    if [[ -n "${MERIDIAN_API_KEY:-}" ]]; then
        check_c_fails 'authentication failed' env MERIDIAN_API_KEY=wrong "$c_programs/consumer" "$kafka_us" orders.c us,eu billing
        check_c_fails 'without TLS' env -u MERIDIAN_TLS_CA "$c_programs/producer" "$kafka_us" orders.c ada five
    fi
}

# check_c_fails TEXT COMMAND… checks that the command exits with status 1 and prints TEXT.
check_c_fails() {
    local status=0
    timeout 60 "${@:2}" >"$tmp_dir/out" 2>&1 || status=$?
    if ((status != 1)) || ! grep -q "$1" "$tmp_dir/out"; then
        cat "$tmp_dir/out" >&2
        echo "examples: expected a C example to fail with \"$1\"; its exit status was $status" >&2
        exit 1
    fi
}

# Runs all examples against the current cluster. Called first in plaintext, then with TLS and an API key.
check_all() {
    check Python orders-python "$python" python/orders.py
    check_groups_and_queues
    [[ -n "$go_skip_reason" ]] || check Go orders-go orders-go
    [[ -z "$c_programs" ]] || check_c
}
start_cluster plain
check_all
stop_dev || true
start_cluster secure --secure
export MERIDIAN_TLS_CA=$tmp_dir/secure/pki/ca.crt
MERIDIAN_API_KEY=$(cat "$tmp_dir/secure/owner.key")
export MERIDIAN_API_KEY
check_all
[[ -z "$go_skip_reason" ]] || skip Go "$go_skip_reason"
