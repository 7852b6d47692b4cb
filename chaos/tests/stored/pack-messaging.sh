#!/usr/bin/env bash
# Like pack-domain.sh, for idempotency keys, filters and scheduled jobs (feature level 14).
#
#   chaos/tests/stored/pack-messaging.sh MERIDIAN VERSION      writes VERSION-messaging.tar.gz here
#
# Needs jq. Do not run it while the tests run, and never replace an archive.
set -euo pipefail
# shellcheck source=chaos/tests/stored/pack-common.sh
source "$(dirname "$0")/pack-common.sh" "$1" "$2-messaging"

start
meridian stream create orders --partitions 3
meridian group create orders large --filter 'value.id > 4' --region us
meridian queue create orders reminders --filter 'has(value.remind)' --region us
seq 6 | jq -c '{id: ., customer: "c\(.)"}' >"$data/orders.ndjson"
meridian publish orders --file "$data/orders.ndjson" --key-field customer --idempotency-key-field id --region us
meridian stream move orders --shards 2 --wait --yes
echo '{"id":0,"remind":true}' | meridian publish orders --file - --delay 7d --idempotency-key reminder --region us
await '.. | .scheduled? | numbers | . == 1' queue show orders reminders --region us
meridian verify orders --wait 60s
meridian backup create "$data/backup" --region us
# The test sets its clock to this time, because keys expire and jobs become due.
date +%s >"$data/packed-at"
stop_dev
pack
