#!/usr/bin/env bash
# Like pack-failover.sh, for a failover domain after a forced move and a failback, partition barriers and a majority
# lease (feature level 14).
#
#   chaos/tests/stored/pack-domain.sh MERIDIAN VERSION      writes VERSION-domain.tar.gz here
#
# Needs jq, and confluent-kafka in $PYTHON. Do not run it while the tests run, and never replace an archive.
set -euo pipefail
# shellcheck source=chaos/tests/stored/pack-common.sh
source "$(dirname "$0")/pack-common.sh" "$1" "$2-domain"

# Joins a Kafka group, opens two transactions and prints a line. After a line of input, commits one and aborts the other.
transact() {
    "${PYTHON:-python3}" /dev/fd/3 "$(dev_addresses 'Kafka in ap')" 3<<'PYTHON'
import sys

from confluent_kafka import Consumer, Producer, TopicPartition

config = {"bootstrap.servers": sys.argv[1]}
member = Consumer({**config, "group.id": "billing", "auto.offset.reset": "earliest", "enable.auto.commit": False})
member.subscribe(["orders"])
assert member.poll(60).value() == b"1"
producers = {}
for value in ["committed", "aborted"]:
    producer = producers[value] = Producer({**config, "transactional.id": value, "transaction.timeout.ms": 300_000})
    producer.init_transactions(60)
    producer.begin_transaction()
    producer.produce("payments", value)
    assert producer.flush(60) == 0
producers["committed"].send_offsets_to_transaction([TopicPartition("orders", 0, 1)], member.consumer_group_metadata(), 60)
print(flush=True)
input()
producers["committed"].commit_transaction(60)
producers["aborted"].abort_transaction(60)
member.close()
PYTHON
}

# Advances the group and the queue by one event. Job 2 becomes a dead letter.
process_order() {
    meridian consume orders --group reports --limit 1 --region ap
    meridian queue work orders workers --limit 1 --region ap -- sh -c 'grep -qv 2 || exit 65'
}

start --kafka
meridian stream create grown --partitions 2
meridian group create grown leased --scope global --majority-lease --region us
echo '{"key":"a","count":2}' | meridian publish grown --key-field key --region us
meridian stream update grown --partitions 3
echo '{"key":"a","count":3}' | meridian publish grown --key-field key --region us

meridian tenant update default --survive region --prefer-regions us,eu --exclude-streams grown
# A dead-letter stream that the queue creates would keep events for only 14 days.
for stream in orders payments failed; do meridian stream create "$stream" --partitions 1; done
meridian queue create orders workers --dead-letters failed --region us
seq 3 | meridian publish orders --region us
process_order
coproc transact
transactions=$!
read -r <&"${COPROC[0]}"

# Only us stores this event, so it is never acknowledged.
for region in eu ap; do meridian link pause us "$region" --yes; done
if echo quarantined | timeout -s KILL 3 "$release" publish orders --text --region us; then exit 1; fi
us=$(awk '$2 == "us-1" && $4 ~ /^http/ { print $5 }' "$dev_log")
kill -STOP "$us"
await '.survival.home == "eu"' tenant list --region eu
kill -CONT "$us"
for region in eu ap; do meridian link resume us "$region"; done
echo >&"${COPROC[1]}"
wait "$transactions"
echo 4 | meridian publish orders --region ap
process_order
await '.queue.dead == 1' queue describe orders workers --region eu

meridian region failback us --yes
echo 5 | meridian publish orders --region ap
process_order

# No answer names the home, because it fails over if us starts more slowly than the other regions.
for stream in orders payments failed grown; do
    meridian verify "$stream" --wait 60s
    for region in us eu ap; do record . consume "$stream" --until-latest --region "$region"; done
done
record 'del(.survival.home)' tenant list
positions='{scope, lag: {events: .lag.events}, cursor}'
for group in reports billing; do record "$positions" group describe orders "$group" --region ap; done
record '{scope, lag: {events: .lag.events}, queue}' queue describe orders workers --region ap
record '{scope, majority_lease}' group describe grown leased --region us
stop_dev
pack
