#!/usr/bin/env bash
# Like pack-domain.sh, for converted streams, node zones, paused balancing and a pinned shard (feature level 14).
#
#   chaos/tests/stored/pack-kinds.sh MERIDIAN VERSION      writes VERSION-kinds.tar.gz here
#
# Needs jq. Do not run it while the tests run, and never replace an archive.
set -euo pipefail
# shellcheck source=chaos/tests/stored/pack-common.sh
source "$(dirname "$0")/pack-common.sh" "$1" "$2-kinds"

start --nodes 2 --zones a,b
meridian balance pause --region us
# A replica can move only to a node that has none of its shard.
meridian region set-replication 1 --region us --yes
await 'all(.[]; (.members | length) == 1 and (.changing | not))' shard list --region us
from=$(meridian shard list --region us --json | jq '.[] | select(.origin == "us" and .number == 0).members[0]')
meridian shard move --region us --shard us/0 --from "$from" --to $((3 - from)) --wait --yes
record 'map({state, pinned_shards})' balance status --region us
record 'map({node, zone})' node list

publish() {
    for region in us eu ap; do echo "$2 in $region" | meridian publish "$1" --text --region "$region"; done
}

# Each name lists the stream's conversions.
for stream in home ordered home-ordered-home; do
    meridian stream create "$stream" --partitions 1
    publish "$stream" ordinary
    for kind in ${stream//-/ }; do
        meridian stream convert "$stream" --to "$kind" --home eu --yes
        publish "$stream" "$kind"
    done
    meridian verify "$stream" --wait 60s
    for region in us ap; do record . consume "$stream" --until-latest --region "$region"; done
done
stop_dev
pack
