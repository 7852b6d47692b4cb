#!/usr/bin/env bash
# Like pack.sh, for a cluster whose regions, links and shard sets were changed. These formats belong to feature level 13.
#
#   chaos/tests/stored/pack-regions.sh MERIDIAN VERSION      writes VERSION-regions.tar.gz here
#
# Needs jq. Do not run it while the tests run, and never replace an archive.
#
# Besides the nodes' folders, the archive holds:
#
#   read/STREAM.ndjson   all events of a stream that has several lanes
#   answers.ndjson       one command a line: its arguments, exit code and JSON output
#
# Nothing that is recorded may depend on the date on which the archive is opened, or on the nodes' ports.
set -euo pipefail
# shellcheck source=chaos/tests/stored/pack-common.sh
source "$(dirname "$0")/pack-common.sh" "$1" "$2-regions"

# Publishes 10 events to STREAM in REGION. Further arguments are options of `meridian publish`.
publish() {
    seq -f "$1 from $2 %g" 10 | meridian publish "$1" --text --region "$2" "${@:3}"
}

# Edits dev.json with a jq filter.
edit_dev_config() {
    jq "$1" "$data/dev.json" >"$folder/dev.json"
    mv "$folder/dev.json" "$data/"
}

start
meridian billing start --yes
meridian rate-card apply list - <<'CARD'
currency = "EUR"

[[period]]
from = 2020-01-01
price = [{ meter = "ingress", unit = "KiB", price = 0.05 }, { meter = "transfer", unit = "KiB", price = 0.01 }]
CARD
meridian stream create orders --partitions 2
for region in us eu ap; do publish orders "$region"; done

meridian dev add-region sa --data "$data"
meridian dev add-region tie --witness --data "$data"
publish orders sa

# The events of ap remain in the other regions.
meridian dev remove-region ap --yes --data "$data"

# Region us erases this stream. The events that it published remain in eu and sa.
meridian stream create private --partitions 1 --regions us,eu,sa
for region in us eu; do publish private "$region"; done
meridian verify private --wait 60s
meridian stream update private --regions eu,sa --wait --yes

meridian tenant create shop --regions eu,sa
meridian organisation create acme --tenant default --tenant shop --rate-card list
meridian stream create sales --tenant shop --partitions 1
publish sales eu --tenant shop

meridian link set us eu --limit 10MiB --compression on --yes
meridian stream create urgent --partitions 1 --priority high
publish urgent us

meridian shard grow 20
meridian stream create wide --partitions 20
for region in us sa; do publish wide "$region"; done

for stream in orders private urgent wide; do
    meridian verify "$stream" --wait 60s
done
meridian verify sales --tenant shop --wait 60s
# Replaying this invoice reads the billing facts about regions.
meridian invoice seal acme --month "$(date -u +%Y-%m)" --early --yes

mkdir "$data/read"
for stream in orders private wide; do
    meridian consume "$stream" --until-latest --with-metadata --region eu >"$data/read/$stream.ndjson"
done
record 'map({name, id, state, nodes, added_at_ms})' region list
record 'map(del(.state))' link list
record . tenant list
record . stream list
record . stream list --tenant shop
record 'map({origin, number})' shard list --region us
record 'del(.regions[].sealed_through_ms)' billing status
for stream in orders private urgent wide; do
    record . verify "$stream"
done
record . verify sales --tenant shop
record . consume urgent --until-latest --region sa
record . consume sales --tenant shop --until-latest --region sa
record . invoice replay INV-000001

# The catalog keeps the nodes' ports, so they must be outside the range of the tests' nodes.
jq -e 'all(.nodes[]; .client_port >= 35000 and .client_port < 35005)' "$data/dev.json" >/dev/null ||
    { echo 'dev add-region fell back to other ports: free 35003 to 35304, and try again' >&2; exit 1; }
stop_dev

# The witness stays in the catalog, but `meridian dev` must not start it: on other ports, it would never become ready.
edit_dev_config '(.regions[] | select(.witness)).removed = true'
find "$data"/{ap,tie}-1 -mindepth 1 ! -name node.toml -delete
for config in "$data"/*/node.toml; do
    printf '\n[storage]\n' >>"$config"
done

pack
