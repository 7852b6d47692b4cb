#!/usr/bin/env bash
# Like pack-regions.sh, for a cluster with an ordered stream (feature level 13).
#
#   chaos/tests/stored/pack-ordered.sh MERIDIAN VERSION      writes VERSION-ordered.tar.gz here
#
# Needs jq. Do not run it while the tests run, and never replace an archive.
set -euo pipefail
# shellcheck source=chaos/tests/stored/pack-common.sh
source "$(dirname "$0")/pack-common.sh" "$1" "$2-ordered"

start
meridian tenant update default --kafka-topics ordered
meridian stream create orders --partitions 1 --order global --home us
for home in eu ap; do
    for region in ap us eu; do echo "\"from $region before $home\"" | meridian publish orders --region "$region"; done
    meridian stream move orders --to "$home"
done
echo '"last"' | meridian publish orders --region us

meridian verify orders --wait 60s
for region in us eu ap; do record . consume orders --until-latest --region "$region"; done
stop_dev
pack
