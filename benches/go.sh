#!/usr/bin/env bash
# Measures the Go client's throughput relative to the Rust client's. They take turns publishing the same file to one local node.
# MERIDIAN_BIN must be a release build. EVENTS is the number of 100-byte events (default 1000000), TURNS the number of runs (default 5).
set -euo pipefail
cd "$(dirname "$0")/../services/sdk/go"
: "${MERIDIAN_BIN:?a release build of meridian}"
folder=$(mktemp -d)
# shellcheck source=infra/testing/dev-cluster.sh
source ../../../infra/testing/dev-cluster.sh
trap 'stop_dev; rm -rf "$folder"' EXIT
go build -o "$folder/bench" ./internal/bench
awk -v events="${EVENTS:-1000000}" 'BEGIN { for (i = 0; i < events; i++) printf "{\"order\":%09d,\"customer\":\"%08x\",\"item\":\"a pot of tea\",\"paid\":true,\"shop\":\"north\",\"count\":12}\n", i, i * 2654435761 % 4294967296 }' >"$folder/events"
start_dev "$MERIDIAN_BIN" "$folder/cluster" --regions us
"$MERIDIAN_BIN" stream create bench --partitions 4 >/dev/null
for ((turn = 0; turn < ${TURNS:-5}; turn++)); do
    go=$("$folder/bench" bench "$folder/events")
    # Parses output such as: published 5 events (1 KiB) to bench in 2 ms, 2,185 per second; …
    rust=$("$MERIDIAN_BIN" publish bench --file "$folder/events" --text 2>&1 | sed -nE 's/.*, ([0-9,]+) per second.*/\1/p' | tr -d ,)
    echo "$go $rust"
done | awk '{ print "Go", $1, "Rust", $2, "events a second, ratio", $1 / $2; ratio[NR] = $1 / $2 }
    END { n = asort_(ratio, NR); print "median ratio", ratio[int((n + 1) / 2)] }
    function asort_(a, n, i, j, t) { for (i = 2; i <= n; i++) for (j = i; j > 1 && a[j] < a[j - 1]; j--) { t = a[j]; a[j] = a[j - 1]; a[j - 1] = t }; return n }'
