#!/usr/bin/env bash
# Like pack-domain.sh, for a stream that has moved to other shards and one that has left a region (feature level 14).
#
#   chaos/tests/stored/pack-moves.sh MERIDIAN VERSION      writes VERSION-moves.tar.gz here
#
# Needs jq. Do not run it while the tests run, and never replace an archive.
set -euo pipefail
# shellcheck source=chaos/tests/stored/pack-common.sh
source "$(dirname "$0")/pack-common.sh" "$1" "$2-moves"

publish() {
    for region in "${@:3}"; do echo "$2 in $region" | meridian publish "$1" --text --region "$region"; done
}

start
for stream in moved restricted; do meridian stream create "$stream" --partitions 1; done
# The copy of a trimmed lane has a gap frame, and a state row for the producer.
publish moved trimmed us
sleep 2
meridian stream trim moved --before -1s --yes
publish moved before us eu ap
meridian stream move moved --shards 2 --wait --yes
# Another region becomes the custodian of the lane from ap.
publish restricted before us eu ap
meridian stream update restricted --regions us,eu --wait --yes
for stream in moved restricted; do
    publish "$stream" after eu
    meridian verify "$stream" --wait 60s
    meridian consume "$stream" --until-latest --with-metadata --region us >"$data/$stream.ndjson"
done
stop_dev
pack
