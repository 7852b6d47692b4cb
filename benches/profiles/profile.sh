#!/usr/bin/env bash
# Records a flame graph of all servers of a benchmark case under load: profile.sh ROW CASE SVG
# Requires the same tools as flame.sh. MERIDIAN_BIN and BENCHES name the release builds of `meridian` and `meridian-benches`.
set -euo pipefail
if [ $# -ne 3 ]; then
    echo "usage: profile.sh ROW CASE SVG, for example: profile.sh mirror-single meridian mirror-single.svg" >&2
    exit 2
fi
row=$1 case=$2 svg=$3
: "${MERIDIAN_BIN:?names the meridian to run}" "${BENCHES:?names the meridian-benches to run}"
dir=$(mktemp -d)
trap 'rm -rf "$dir"' EXIT
"$BENCHES" --quick --only "$row" --case "$case" --data "$dir/data" --out "$dir/page.md" >"$dir/log" 2>&1 &
bench=$!

servers() { pgrep -f "serve --config $dir/data/" || true; }
stopped() { for pid in $(servers); do grep -q '^State:.T' "/proc/$pid/status" 2>/dev/null && return 0; done; return 1; }
wait_until() { while kill -0 $bench 2>/dev/null && ! "$@"; do sleep 0.02; done; }
publishing() { [ -n "$(servers)" ]; }
running() { ! stopped; }

wait_until publishing
if [ "$row" = catch-up ]; then
    # The second region is paused while the backlog is written.
    wait_until stopped
    wait_until running
    span=1
else
    # Leave the elections and the warm-up out of the profile.
    sleep 1
    span=1.2
fi
"$(dirname "$0")/flame.sh" "$(servers | paste -sd,)" $span "$row, $case: all servers" "$svg"
wait $bench || { cat "$dir/log" >&2; exit 1; }
