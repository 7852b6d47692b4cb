#!/usr/bin/env bash
# Like pack-regions.sh, for a cluster with compacted and tiered streams in directory buckets (feature level 14).
#
#   chaos/tests/stored/pack-tiers.sh MERIDIAN VERSION      writes VERSION-tiers.tar.gz here
#
# Needs jq. Do not run it while the tests run, and never replace an archive.
set -euo pipefail
# shellcheck source=chaos/tests/stored/pack-common.sh
source "$(dirname "$0")/pack-common.sh" "$1" "$2-tiers"

start
compacted=(--cleanup-policy compact --max-compaction-lag 1s --delete-retention 1s)
meridian stream create table --partitions 1 "${compacted[@]}"
meridian stream create tiered-table --partitions 1 "${compacted[@]}" --local-retention 1s
meridian stream create history --partitions 1 --local-retention 1s
streams=(table tiered-table history)

# Compaction removes the first batch, and parts of the other two. Only b, d and the last value of a survive.
for stream in "${streams[@]}"; do
    for batch in '{a: 1}' '{b: 2, c: 2, d: 2}' '{a: 3, c: null}'; do
        jq -nc "$batch | to_entries[]" | meridian publish "$stream" --with-metadata --region us
    done
done

for region in us eu ap; do
    for stream in tiered-table history; do
        await 'any(.[].lanes[]; .tiered.local_first == 6)' stream retention "$stream" --region "$region"
    done
    for stream in table tiered-table; do
        await '[., inputs] | length == 3' consume "$stream" --until-latest --region "$region"
    done
done
meridian tenant rotate-key default --wait
meridian stream fill history --wait
cd "$data"
meridian backup create backups --region us

for stream in "${streams[@]}"; do
    meridian verify "$stream" --wait 60s
    for region in us eu ap; do record . consume "$stream" --until-latest --region "$region"; done
done
record . backup verify backups --against-cluster --region us
stop_dev
pack
