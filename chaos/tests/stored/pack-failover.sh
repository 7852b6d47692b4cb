#!/usr/bin/env bash
# Like pack-homes.sh, for a forced failover that keeps one commit and excludes another (feature level 14).
#
#   chaos/tests/stored/pack-failover.sh MERIDIAN VERSION      writes VERSION-failover.tar.gz here
#
# Needs jq, and confluent-kafka in $PYTHON. Do not run it while the tests run, and never replace an archive.
set -euo pipefail
# shellcheck source=chaos/tests/stored/pack-common.sh
source "$(dirname "$0")/pack-common.sh" "$1" "$2-failover"

# Writes VALUE in a transaction. With an OFFSET, commits the transaction together with that input offset.
transact() {
    "${PYTHON:-python3}" - "$(jq -r '.regions[0].nodes[0].kafka' "$data/cluster.json")" "$@" <<'PYTHON'
import sys

from confluent_kafka import Consumer, Producer, TopicPartition

servers, value, *offsets = sys.argv[1:]
producer = Producer({"bootstrap.servers": servers, "transactional.id": value})
producer.init_transactions(60)
producer.begin_transaction()
producer.produce("payments", value)
assert producer.flush(60) == 0
for offset in offsets:
    group = Consumer({"bootstrap.servers": servers, "group.id": "billing"}).consumer_group_metadata()
    producer.send_offsets_to_transaction([TopicPartition("orders", 0, int(offset))], group, 60)
    producer.commit_transaction(60)
PYTHON
}

start --kafka
for stream in orders payments; do meridian stream create "$stream" --partitions 1 --home us; done
meridian group create orders billing --scope global --region us
seq 3 | meridian publish orders --region us
transact open
transact kept 1
meridian verify payments --wait 60s

for region in eu ap; do meridian link pause us "$region" --yes; done
transact excluded 2
meridian region failover us --to eu --force --yes
echo after | meridian publish payments --text --region eu
for region in eu ap; do meridian link resume us "$region"; done
until meridian transaction excluded --region eu --events | grep excluded; do sleep 0.5; done

meridian verify payments --wait 60s
for region in us eu ap; do record . consume payments --until-latest --region "$region"; done
record . stream describe payments
record . transaction excluded --region eu
record '{active_region, lag: {events: .lag.events}}' group describe orders billing --region eu
record '{transfers: [.transfers[] | {moved, moved_groups}]}' region failback us --dry-run
stop_dev
pack
