#!/usr/bin/env bash
# Like pack-domain.sh, for a converted ordered stream, coupled streams and a move fence (feature level 14).
#
#   chaos/tests/stored/pack-converted.sh MERIDIAN VERSION      writes VERSION-converted.tar.gz here
#
# Needs jq, and confluent-kafka in $PYTHON. Do not run it while the tests run, and never replace an archive.
set -euo pipefail
# shellcheck source=chaos/tests/stored/pack-common.sh
source "$(dirname "$0")/pack-common.sh" "$1" "$2-converted"

start --kafka
for stream in debits credits moved; do meridian stream create "$stream" --partitions 1 --home us; done
"${PYTHON:-python3}" - "$(dev_addresses 'Kafka in us')" <<'PYTHON'
import sys

from confluent_kafka import Producer

producer = Producer({"bootstrap.servers": sys.argv[1], "transactional.id": "transfer"})
producer.init_transactions(60)
producer.begin_transaction()
for topic in ["debits", "credits"]:
    producer.produce(topic, "1")
producer.commit_transaction(60)
PYTHON
echo 1 | meridian publish moved --region us
meridian stream move moved --to eu --yes
echo 2 | meridian publish moved --region eu

meridian tenant create shop
meridian stream create orders --tenant shop --partitions 1 --order global
for region in us eu ap; do echo "before in $region" | meridian publish orders --text --tenant shop --region "$region"; done
meridian tenant update shop --survive region
echo after | meridian publish orders --text --tenant shop --region ap

for stream in default/debits default/credits default/moved shop/orders; do
    name=("${stream#*/}" --tenant "${stream%/*}")
    meridian verify "${name[@]}" --wait 60s
    for region in us eu ap; do record . consume "${name[@]}" --until-latest --region "$region"; done
done
stop_dev
pack
