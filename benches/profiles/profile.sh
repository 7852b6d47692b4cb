#!/usr/bin/env bash
# Records flame graphs of all servers of a benchmark case: profile.sh ROW CASE SVG [PHASE]
# The recording covers only the measured phase, and not start-up or verification. PHASE=consume selects the second phase of kafka-clients.
# Requires the same tools as flame.sh. MERIDIAN_BIN and BENCHES name the release builds of `meridian` and `meridian-benches`.
set -euo pipefail
if [ $# -lt 3 ] || [ $# -gt 4 ]; then
    echo "usage: profile.sh ROW CASE SVG [PHASE], for example: profile.sh mirror-single meridian mirror-single.svg" >&2
    exit 2
fi
row=$1 case=$2 svg=$3 wanted=${4:-}
: "${MERIDIAN_BIN:?names the meridian to run}" "${BENCHES:?names the meridian-benches to run}"

# The benchmark prints "phase NAME PID,PID…" when a phase starts, and "phase end" when it ends.
MERIDIAN_BENCH_PHASES=1 "$BENCHES" --quick --seconds 4 --only "$row" --case "$case" 2>&1 >/dev/null | {
    recorder='' is_recording=false
    while read -r line; do
        read -r word phase pids <<<"$line"
        if [ "$word" != phase ]; then
            echo "$line" >&2
        elif $is_recording; then
            kill -USR1 "$recorder" 2>/dev/null || true
            is_recording=false
        elif [ -z "$recorder" ] && [ "$phase" = "${wanted:-$phase}" ]; then
            "$(dirname "$0")/flame.sh" "$pids" 600 "$row, $case: all servers" "$svg" &
            recorder=$! is_recording=true
        fi
    done
    wait "${recorder:?the benchmark has no such phase}"
}
