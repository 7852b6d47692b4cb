#!/usr/bin/env bash
# Records flame graphs of running processes: flame.sh PID[,PID…] SECONDS TITLE SVG
# SVG shows CPU time. If perf may trace context switches, NAME-off-cpu.svg shows where each thread waited meanwhile.
# SIGUSR1 ends the recording early.
# Needs perf, and inferno-collapse-perf and inferno-flamegraph (cargo install inferno) on the PATH.
set -euo pipefail
if [ $# -ne 4 ]; then
    echo "usage: flame.sh PID[,PID…] SECONDS TITLE SVG" >&2
    exit 2
fi
pids=$1 span=$2 title=$3 svg=$4
dir=$(mktemp -d)
trap 'rm -rf "$dir"' EXIT

recorders=()
stop() { kill -TERM "${recorders[@]}" 2>/dev/null || true; }
trap stop USR1
perf record -q -e cpu-clock --call-graph dwarf,16384 -F 299 -p "$pids" -o "$dir/cpu" sleep "$span" &
recorders+=($!)
# Record only kernel stacks, because copying the user stack at every context switch would distort the CPU profile.
perf record -q -e context-switches -c 1 -g --kernel-callchains --switch-events -p "$pids" -o "$dir/off" sleep "$span" 2>/dev/null &
recorders+=($!)
# A signal interrupts `wait`.
until wait; do :; done

title="$title ($(git -C "$(dirname "$0")" rev-parse --short HEAD))"
perf script --no-inline -i "$dir/cpu" 2>/dev/null | inferno-collapse-perf 2>/dev/null >"$dir/folded"
inferno-flamegraph --minwidth 1 --title "$title" <"$dir/folded" >"$svg"
echo "$svg: $(awk '{ ns += $NF } END { print int(ns / 1e6) }' "$dir/folded") ms of CPU"

# Charge the time until a thread runs again to the stack with which it left the core.
perf script -i "$dir/off" --show-switch-events -F comm,tid,time,ip,sym 2>/dev/null | awk '
    /^\t/ { stack[tid] = ";" $2 stack[tid]; next }
    match($0, / [0-9]+ +[0-9]+\.[0-9]+:/) {
        thread = substr($0, 1, RSTART)
        gsub(/^ +| +$/, "", thread)
        split(substr($0, RSTART, RLENGTH - 1), field, " ")
        tid = field[1]
        if ($0 !~ /PERF_RECORD_SWITCH/) { stack[tid] = ""; left[tid] = field[2] }
        else if ($0 ~ /SWITCH IN/ && tid in left) { waited[thread stack[tid]] += field[2] - left[tid]; delete left[tid] }
    }
    END { for (key in waited) printf "%s %d\n", key, waited[key] * 1e6 }' >"$dir/waits" || true
if [ -s "$dir/waits" ]; then
    inferno-flamegraph --minwidth 1 --colors blue --countname µs --title "$title, off CPU" <"$dir/waits" >"${svg%.svg}-off-cpu.svg"
    echo "${svg%.svg}-off-cpu.svg: $(awk '{ us += $NF } END { print int(us / 1e3) }' "$dir/waits") ms off CPU"
else
    echo "no off-CPU graph: perf may not trace context switches here" >&2
fi
