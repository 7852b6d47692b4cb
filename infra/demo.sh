#!/usr/bin/env bash
# The first part of `make demo`: kills the home of a tenant with `--survive region` under load, and checks that a
# running consumer receives every event once.
set -euo pipefail
binary=${1:?usage: infra/demo.sh MERIDIAN_BINARY}
# shellcheck source=testing/dev-cluster.sh
source "$(dirname "$0")/testing/dev-cluster.sh"

events_per_region=5000
total_events=$((2 * events_per_region))
mkdir -p data
work=$(mktemp -d data/demo-XXXXXX)

clean_up() {
    local status=$? pid
    for pid in $(jobs -pr); do
        kill "$pid" 2>/dev/null || true
    done
    wait
    if ((status == 0)); then
        rm -rf "$work"
    else
        echo "the demo did not finish; the cluster's data and node logs remain in $work" >&2
    fi
}
trap clean_up EXIT
trap 'exit 130' INT
trap 'exit 143' TERM

# Prints a command and runs it.
show() {
    echo "\$ meridian $*"
    "$binary" "$@"
}

# The developer's own variables and contexts must not select another cluster or tenant.
unset "${!MERIDIAN_@}" XDG_CONFIG_HOME
export HOME=$PWD/$work

echo 'starting regions us, eu, ap with a simulated WAN'
start_dev "$binary" "$work/cluster" --processes --wan us-eu=80ms,us-ap=120ms,eu-ap=150ms
echo "watch it in a browser: $(awk '$2 == "eu-1" && $4 ~ /^http/ { print $4 }' "$dev_log")"
show tenant update default --survive region --prefer-regions us,eu
show stream create orders --partitions 4

echo "publishing $total_events events in eu and ap, and consuming them in ap"
touch "$work/received"
timeout 180 "$binary" consume orders --limit "$total_events" --region ap >"$work/received" &
consumer=$!
publishers=()
for region in eu ap; do
    seq -f "\"$region-%.0f\"" "$events_per_region" >"$work/sent-$region"
    # Without a terminal, the publishers draw no progress bars over each other.
    "$binary" publish orders --file "$work/sent-$region" --rate 500 --region "$region" &> >(sed -u "s/^/$region: /") &
    publishers+=($!)
done
while (($(wc -l <"$work/received") < total_events / 3)); do
    kill -0 "$consumer"
    sleep 0.1
done

kill -KILL "$(awk '$2 == "us-1" && $4 ~ /^http/ { print $5 }' "$dev_log")"
echo 'sent SIGKILL to us-1; the home region is now down'
for client in "${publishers[@]}" "$consumer"; do
    wait "$client"
done
show tenant list --region eu

sort "$work"/sent-* >"$work/sent"
sort "$work/received" | cmp "$work/sent"
"$binary" consume orders --until-latest --region eu | sort | cmp "$work/sent"
echo "$total_events published and $total_events received: none lost, none duplicated, and no client restarted"
printf '\nNext, without --survive region: an ordinary stream, which every region writes by itself.\n'
