#!/usr/bin/env bash
# Like pack-regions.sh, for a cluster with home streams and Kafka defaults (feature level 13).
#
#   chaos/tests/stored/pack-homes.sh MERIDIAN VERSION      writes VERSION-homes.tar.gz here
#
# Needs jq. Do not run it while the tests run, and never replace an archive.
set -euo pipefail
# shellcheck source=chaos/tests/stored/pack-common.sh
source "$(dirname "$0")/pack-common.sh" "$1" "$2-homes"

publish() {
    echo "\"$2\"" | meridian publish orders --region "$1"
}

start
meridian tenant update default --kafka-topics home --kafka-automatic-failover --kafka-groups global
meridian stream create orders --partitions 1 --home us
publish eu forwarded
meridian stream move orders --to eu
publish eu 'before the cut'
meridian verify orders --wait 60s

# No other region gets the next event before the home is forced away.
for region in us ap; do meridian link pause eu "$region" --yes; done
publish eu late
meridian stream move orders --to ap --force --region ap
publish ap 'after the cut'
for region in us ap; do meridian link resume eu "$region"; done
until meridian consume orders --until-latest --region ap | grep -q late; do sleep 0.5; done
publish us last

meridian verify orders --wait 60s
for region in us eu ap; do record . consume orders --until-latest --region "$region"; done
record . stream describe orders
record . tenant list
stop_dev
pack
