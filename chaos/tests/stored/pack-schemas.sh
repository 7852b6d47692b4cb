#!/usr/bin/env bash
# Like pack-regions.sh, for a cluster with schemas, schema settings and stream contracts (feature level 13).
#
#   chaos/tests/stored/pack-schemas.sh MERIDIAN VERSION      writes VERSION-schemas.tar.gz here
#
# Needs jq. Do not run it while the tests run, and never replace an archive.
set -euo pipefail
# shellcheck source=chaos/tests/stored/pack-common.sh
source "$(dirname "$0")/pack-common.sh" "$1" "$2-schemas"

# Prints an Avro record with an id and the given further fields.
order() {
    echo '{"type":"record","name":"Order","fields":[{"name":"id","type":"long"}'"$1"']}'
}

start
for stream in orders payments clicks; do meridian stream create "$stream" --partitions 1; done

order '' | meridian schema register orders-value -
meridian schema contract orders --owner checkout --description 'Placed orders' --value-enforcement payload
echo '{"id":1}' | meridian publish orders --region us
order ',{"name":"note","type":"string","default":""}' | meridian schema register orders-value -
echo '{"id":2,"note":"second"}' | meridian publish orders --region us
meridian schema delete orders-value --version 1

echo 'syntax = "proto3"; message Money { int64 cents = 1; }' | meridian schema register money -
echo 'syntax = "proto3"; import "money.proto"; message Payment { Money amount = 1; }' |
    meridian schema register payments-value - --reference money.proto=money@1
meridian schema contract payments --value-enforcement id
echo '{"amount":{"cents":"250"}}' | meridian publish payments --region eu

echo '{"type":"object","properties":{"page":{"type":"string"}}}' | meridian schema register clicks-value - --format json
meridian schema contract clicks --value-enforcement payload --report-only
meridian schema config clicks-value --compatibility full-transitive --compatibility-policy lenient --mode read-only
meridian schema config --compatibility forward

order '' | meridian schema register :.staging:orders-value -
meridian tenant create shop
order '' | meridian schema register sales-value - --tenant shop

# Id 6 belongs to a permanently deleted schema, and must not be assigned again.
echo '"string"' | meridian schema register gone - --format avro
meridian schema delete gone --yes
meridian schema delete gone --permanent --yes

for stream in orders payments; do
    meridian verify "$stream" --wait 60s
    record . consume "$stream" --until-latest --region ap
done
for stream in orders payments clicks; do record . schema contract "$stream"; done
for subject in orders-value payments-value clicks-value :.staging:orders-value; do record . schema get "$subject"; done
record . schema get --id 1
record . schema get sales-value --tenant shop
record . schema list
record . schema list orders-value --deleted
record . schema config
record . schema config clicks-value
stop_dev
pack
