#!/usr/bin/env bash
# Records a flame graph of running processes: flame.sh PID[,PID…] SECONDS TITLE SVG
# Needs perf, and inferno-collapse-perf and inferno-flamegraph (cargo install inferno) on the PATH.
set -euo pipefail
if [ $# -ne 4 ]; then
    echo "usage: flame.sh PID[,PID…] SECONDS TITLE SVG" >&2
    exit 2
fi
pids=$1 span=$2 title=$3 svg=$4
dir=$(mktemp -d)
trap 'rm -rf "$dir"' EXIT
perf record -q -e cpu-clock --call-graph dwarf,16384 -F 299 -p "$pids" -o "$dir/perf" sleep "$span" || true # perf stops early if the processes exit.
commit=$(git -C "$(dirname "$0")" rev-parse --short HEAD)
perf script --no-inline -i "$dir/perf" 2>/dev/null | inferno-collapse-perf 2>/dev/null >"$dir/folded"
inferno-flamegraph --minwidth 1 <"$dir/folded" --title "$title ($commit)" >"$svg"
echo "$svg: $(awk '{ ns += $NF } END { print int(ns / 1e6) }' "$dir/folded") ms of CPU"
