#!/usr/bin/env bash
# Creates a small cluster with a released binary and archives it, together with that binary's output for a set of commands.
# `../processes/stored.rs` opens the archive with the current build and compares.
#
#   chaos/tests/stored/pack.sh MERIDIAN VERSION      MERIDIAN: the binary of the release (0.2.0 or later); writes VERSION.tar.gz here
#
# Between releases, a development build packs a new feature level with the VERSION level-N.
#
# Needs jq, curl with HTTP/2, and confluent-kafka in python3 or in the interpreter that PYTHON names.
# Do not run it while the tests run: their nodes would dial its ports, which the archives name.
# Never pack a release again once it has an archive: extend this script with whatever the next release stores.
#
# Besides the nodes' folders, the archive holds:
#
#   read/STREAM.*        all events of a stream, its first ten, and the cursor after those; only for a release
#   read/usage-reports   a copy of that file of us
#   answers.ndjson       one command a line: its API key, arguments, exit code and JSON output
#   keys/NAME            API keys, valid only in this cluster
#
# From feature level 13 on, also:
#
#   read/founding        the founding id that nodes send to clients
#   backup/              a backup in format 1 of another cluster, with a group, a queue and an invoice
#   backup-2/            a backup in format 2, with a home stream, an ordered stream, a restricted stream and a schema
#
# Nothing that is recorded may depend on the date on which the archive is opened.
set -euo pipefail
release=$(realpath "$1")
version=$2
python=${PYTHON:-python3}
"$python" -c 'import confluent_kafka'
archive=$(realpath "$(dirname "$0")")/$version.tar.gz
folder=$(mktemp -d)
data=$folder/data
kafka=127.0.0.1:17700
kafka_eu=127.0.0.1:17701
century=36500d
month=$(date -u +%Y-%m)
# shellcheck source=infra/testing/dev-cluster.sh
source "$(dirname "$0")/../../../infra/testing/dev-cluster.sh"
trap 'stop_dev || true; wait || true; rm -rf "$folder"' EXIT

# Starts the cluster in a folder. Further arguments are options of `meridian dev`.
start() {
    # Below the ephemeral ports, so that nothing listens on these addresses when the archive is opened.
    start_dev "$release" "$1" --processes --base-port 17400 "${@:2}"
}

meridian() {
    "$release" "$@"
}

# Repeats a command until it succeeds, for about two minutes.
eventually() {
    for _ in {1..120}; do
        if "$@" >/dev/null; then return; fi
        sleep 1
    done
    echo "timed out: $*" >&2
    exit 1
}

# Prints COUNT events from number FIRST on, with and without keys, values and headers. Values are padded by PADDING bytes.
events() {
    awk -v count="$1" -v first="$2" -v more="${3:-0}" 'BEGIN {
        for (pad = " "; length(pad) < more;) pad = pad pad
        pad = substr(pad, 1, more)
        for (i = first; i < first + count; i++) {
            key = i % 7 ? "\"key-" i % 31 "\"" : "null"
            value = i % 11 == 3 ? "\"value\":null" : i % 11 == 5 ? "\"value_base64\":\"/w==\"" : "\"value\":\"" i pad "\""
            headers = i % 4 ? "" : ",\"headers\":[{\"name\":\"n\",\"value\":\"" i "\"},{\"name\":\"none\",\"value\":null}]"
            printf "{\"key\":%s,%s,\"timestamp\":%.0f%s}\n", key, value, 1700000000000 + i, headers
        }
    }'
}

publish() {
    meridian publish "$1" --file - --with-metadata --region "$2" --codec "$3" "${@:4}"
}

# Succeeds if a command's JSON output satisfies a jq condition.
prints() {
    meridian "${@:2}" --json | jq -e "$1"
}

# Records a command in answers.ndjson. The jq FILTER removes the fields that change with time.
record() {
    local filter=$1 code=0
    shift
    meridian "$@" --json >"$folder/output" || code=$?
    ((code == ${expected_code:-0})) || { echo "exit code $code: meridian $*" >&2; exit 1; }
    jq -cs --arg key "${MERIDIAN_API_KEY_FILE#"$data/"}" --argjson code "$code" \
        "{key: \$key, arguments: \$ARGS.positional, code: \$code, output: map($filter)}" \
        --args -- "$@" --json <"$folder/output" >>"$data/answers.ndjson"
}

# Succeeds if the binary supports feature level 13, which came with the command `transaction`.
has_level_13() {
    meridian transaction --help >/dev/null 2>&1
}

# The archive of a feature level leaves out the bulk data, to stay small.
is_release() {
    [[ $version != level-* ]]
}

# Calls a gRPC METHOD in region us with a MESSAGE in printf escapes, and prints the response headers. For RPCs that have no command.
grpc() {
    local length
    length=$(printf '%b' "$2" | wc -c)
    printf '\0\0\0\0%b%b' "\\x$(printf %02x "$length")" "$2" |
        curl -sS --noproxy '*' --http2-prior-knowledge --data-binary @- -D - -o /dev/null -H 'content-type: application/grpc' \
            -H "authorization: Bearer $(<"$MERIDIAN_API_KEY_FILE")" "http://127.0.0.1:17400/meridian.v1.$1" | tr -d '\r'
}

# The worker of every queue here: job 2 becomes a dead letter.
worker=(sh -c 'grep -qv 2 || { echo "bad job" >&2; exit 65; }')

invoice=INV-000001
if has_level_13; then
    # A backup of another cluster. The packed one restores it, and so continues its invoice numbers.
    start "$folder/former" --regions us
    meridian stream create restored --partitions 1
    meridian stream create restored-failed --partitions 1
    seq 4 | meridian publish restored
    meridian consume restored --group readers --limit 2 >/dev/null
    meridian queue create restored workers --max-tries 3 --dead-letters restored-failed
    meridian queue work restored workers --limit 3 -- "${worker[@]}"
    meridian billing start --yes
    meridian rate-card apply committed - <<'CARD'
currency = "EUR"

[[period]]
from = 2020-01-01
price = [{ meter = "ingress", unit = "KiB", price = 0.05 }]

[[commitment]]
name = "long"
from = 2020-01-01
until = 2029-12-31
amount = 6000
CARD
    meridian organisation create leaver --rate-card committed
    eventually meridian invoice seal leaver --month "$month" --early --yes
    meridian backup create "$folder/backup"
    stop_dev
    invoice=INV-000002
fi

start "$data"
stop_dev
# A new cluster needs unclaimed buckets.
rm -f "$data"/tiering/*/meridian-owner.json
# Format the nodes again: with small files that are settled without delay, and with authentication.
for node in "$data"/*-1; do
    rm -r "$node"/{volume,index,catalog,placement}
    printf '\n[storage]\nfile_bytes = "16MiB"\nretention_check_every = "1s"\ndropped_leaves_within = "0s"\n' >>"$node/node.toml"
    # Only us creates an owner's key.
    [[ $node == */us-1 ]] || meridian format --config "$node/node.toml"
    printf '\n[auth]\nrequired = true\n' >>"$node/node.toml"
done
meridian format --config "$data/us-1/node.toml"
sed -i "/^\[listen\]/a kafka = \"$kafka\"" "$data/us-1/node.toml"
if has_level_13; then
    sed -i "/^\[listen\]/a kafka = \"$kafka_eu\"" "$data/eu-1/node.toml"
    mv "$folder/backup" "$data/"
fi
mkdir "$data/keys" "$data/read"
mv "$data/us-1/owner.key" "$data/keys/owner"
export MERIDIAN_API_KEY_FILE=$data/keys/owner
start "$data"

if has_level_13; then
    # These streams come first, so that the backup contains no others.
    meridian stream create homed --partitions 1 --home eu
    meridian stream create ordered --partitions 1 --order global --home eu
    meridian stream create restricted --partitions 1 --regions us,eu
    echo '{"type":"record","name":"Order","fields":[{"name":"id","type":"long"}]}' | meridian schema register restricted-value -
    meridian schema contract restricted --owner checkout --value-enforcement payload
    echo '{"id":1}' | meridian publish restricted --region us
    for stream in homed ordered; do
        seq 2 | meridian publish "$stream" --region ap
        meridian stream move "$stream" --to us
        seq 3 4 | meridian publish "$stream" --region eu
        meridian verify "$stream" --wait 60s
    done
    meridian backup create "$data/backup-2" --region us
fi

# This fills the first file of each volume, which the test has the current build settle.
meridian stream create large --partitions 1
if is_release; then events 24 0 900000 | publish large ap none; fi
meridian verify large --wait 60s

# Tenants, principals, keys and grants.
meridian tenant create shop
meridian service-account create checkout --description 'publishes sales'
meridian grant create service:checkout publisher 'shop/*'
meridian grant create service:checkout consumer default/orders@reports
meridian grant create user:ada@example.com billing cluster
meridian api-key create service:checkout --file "$data/keys/checkout"
meridian api-key create user:ada@example.com --expires-in "$century" --file "$data/keys/ada"
meridian api-key create service:checkout --file "$data/keys/revoked"
meridian api-key revoke "$(cut -d_ -f2 "$data/keys/revoked")"

# Metering, prices and limits.
if has_level_13; then meridian backup restore "$data/backup" --region us; fi
meridian billing start --yes
meridian rate-card apply list - <<'CARD'
currency = "EUR"

[[period]]
from = 2020-01-01
price = [
  { meter = "ingress", unit = "KiB", free = 1, price = 0.05 },
  { meter = "transfer", unit = "KiB", price = 0.01 },
  { meter = "egress", unit = "KiB", price = 0.02 },
  { meter = "storage", unit = "GiB-month", price = 0.08 },
]
CARD
meridian organisation create acme --display-name 'Acme Ltd' --tenant shop --tenant-label shop:team=web \
    --label cost-centre=4711 --owner user:ada@example.com --rate-card list
meridian budget set acme web --amount 2500 --label team=web --thresholds 50,90
meridian quota set --tenant shop --ingress 10MiB --egress 30MiB --connections 200 --streams 10 --partitions 40 \
    --stored 500GiB --mirrored 900GiB
meridian quota set --principal service:checkout --requests 500
meridian stream create sales --tenant shop --partitions 1 --min-regions 2 --label team=web \
    --retention "$century" --region-retention-bytes eu=1GiB
events 100 0 | MERIDIAN_API_KEY_FILE=$data/keys/checkout publish sales us none --tenant shop
meridian consume sales --tenant shop --region eu --limit 100 >/dev/null

# Events in every codec, from every region.
for stream in orders:4 grown:2 gone:2 capped:1 trimmed:1 jobs:1 failed-jobs:1 payments:1; do
    meridian stream create "${stream%:*}" --partitions "${stream#*:}"
done
events 200 0 | publish orders us lz4
events 200 200 | publish orders eu none
events 200 400 | publish orders ap zstd
events 100 0 | publish grown us gzip
meridian stream update grown --partitions 5
events 100 100 | publish grown us snappy
events 50 0 | publish gone us lz4
meridian stream delete gone --yes

events 12 0 | publish trimmed us lz4
events 8 12 | publish trimmed us lz4
cursor=$(meridian consume trimmed --region us --limit 12 --print-cursor 2>&1 >/dev/null)
meridian stream trim trimmed --before "$cursor" --yes

# Consumer groups of both scopes.
meridian consume orders --region eu --group reports --limit 150 >/dev/null
meridian consume grown --region us --group search --scope global --limit 70 >/dev/null

# A work queue: jobs 1 and 3 are done, 2 is a dead letter, 4 and 5 are waiting. Its dead-letter stream was created above, because one
# that the queue creates keeps events for only 14 days.
seq 3 | meridian publish jobs --region us
meridian queue create jobs workers --region us --lease 45s --max-tries 3 --dead-letters failed-jobs
meridian queue work jobs workers --region us --limit 3 -- "${worker[@]}"
seq 4 5 | meridian publish jobs --region us

if has_level_13; then
    grpc ClusterService/GetTopology '' | sed -n 's/^meridian-founding: //p' | grep . >"$data/read/founding"

    # An explicit and an automatic home tenant, and a description that is cleared.
    meridian service-account create mailer --description 'to be cleared'
    meridian grant create service:mailer consumer 'shop/*'
    meridian api-key create service:mailer --file "$data/keys/mailer"
    meridian grant create service:mailer consumer default/orders
    meridian tenant home set service:checkout shop
    grpc AccessService/CreateServiceAccount '\x0a\x0eservice:mailer\x18\x01' | grep -x 'grpc-status: 0'

    meridian grant create 'group:/Order Team' developer 'orders*'
    meridian tenant update shop --kafka-topics home --kafka-groups global

    meridian stream create protected --partitions 1 --deletion-protection --skip-stalled-transactions-after 20m
    for stream in tasks failed-tasks prices stalled; do
        meridian stream create "$stream" --partitions 1
    done

    # A group and a queue that were regional first. Jobs 1 and 3 are done, and 2 is a dead letter.
    seq 4 | meridian publish tasks --region us
    seq 5 6 | meridian publish tasks --region us
    meridian consume tasks --region us --group promoted --limit 5 >/dev/null
    meridian group update tasks promoted --scope global --region us
    for queue in global redriven reset; do
        meridian queue create tasks "$queue" --region us --dead-letters failed-tasks
        meridian queue work tasks "$queue" --region us --limit 3 -- "${worker[@]}"
        eventually prints '.queue.dead == 1' queue describe tasks "$queue" --region us
    done
    meridian queue update tasks global --scope global --deletion-protection --region us
    # A reset makes a dead letter obsolete.
    meridian queue reset tasks reset --to start --region us --yes
    # A trim drops jobs 1 to 4, so that job 4 is lost.
    cursor=$(meridian consume tasks --region us --limit 4 --print-cursor 2>&1 >/dev/null)
    meridian stream trim tasks --before "$cursor" --yes
    eventually prints '.queue.dropped == 1' queue describe tasks global --region us
    # Job 2 gets its content from its dead letter.
    meridian queue redrive tasks redriven --region us

    # A trim drops a key's new value and leaves its old one in another lane.
    echo '{"key":"tea","value":"old"}' | publish prices ap none
    meridian verify prices --wait 60s
    echo '{"key":"tea","value":"new"}' | publish prices us none
    meridian verify prices --wait 60s
    cursor=$(meridian consume prices --region us --limit 1 --print-cursor 2>&1 >"$folder/output")
    grep -x new "$folder/output"
    meridian stream trim prices --before "$cursor" --yes
fi

# Kafka: committed and aborted transactions with group offsets, a plain offset commit, and an event above 1 MiB.
"$python" - "$kafka" "$MERIDIAN_API_KEY_FILE" <<'PYTHON'
import sys
from pathlib import Path

from confluent_kafka import Consumer, Producer, TopicPartition
from confluent_kafka.admin import AdminClient, NewTopic

config = {
    "bootstrap.servers": sys.argv[1],
    "security.protocol": "SASL_PLAINTEXT",
    "sasl.mechanism": "PLAIN",
    "sasl.username": "owner",
    "sasl.password": Path(sys.argv[2]).read_text().strip(),
}
consumer = Consumer({**config, "group.id": "kafka-transactional"})
producer = Producer({**config, "transactional.id": "stored"})
producer.init_transactions(60)
for offset, outcome in [(2, "committed"), (3, "committed"), (4, "aborted")]:
    producer.begin_transaction()
    producer.produce("payments", f"{outcome} {offset}")
    producer.send_offsets_to_transaction([TopicPartition("jobs", 0, offset)], consumer.consumer_group_metadata(), 60)
    assert producer.flush(60) == 0
    (producer.commit_transaction if outcome == "committed" else producer.abort_transaction)(60)
consumer.close()

consumer = Consumer({**config, "group.id": "kafka-plain"})
consumer.commit(offsets=[TopicPartition("jobs", 0, 1)], asynchronous=False)
consumer.close()

admin = AdminClient(config)
admin.create_topics([NewTopic("oversized", 1, config={"max.message.bytes": "2000000"})])["oversized"].result(60)
producer = Producer({**config, "message.max.bytes": 2_000_000})
producer.produce("oversized", " " * 1_100_000)
assert producer.flush(60) == 0
PYTHON

# Retention drops most of `capped`. Settling then releases the second file, and moves what is still needed to a new one.
if is_release; then
    events 8 0 900000 | publish capped ap none
    meridian verify capped --wait 60s
    meridian stream update capped --retention-bytes 1MiB --yes
    for node in us-1 eu-1 ap-1; do
        eventually test ! -e "$data/$node/volume/volume-0000000000000002.rounds"
    done
fi

# An invoice and a credit note, once the tenant's usage has been reported.
for meter in ingress egress transfer; do
    eventually prints "any(.lines[]; .meter == \"$meter\")" invoice preview acme --month "$month"
done
meridian invoice seal acme --month "$month" --early --yes
meridian invoice credit "$invoice" --amount 0.05 --reason goodwill --yes
if has_level_13; then meridian invoice seal leaver --month "$month" --early --final --yes; fi

# A power cut in eu, and events that it misses.
events 50 600 | publish orders eu lz4
for stream in orders grown large; do
    meridian verify "$stream" --wait 60s
done
if has_level_13; then
    # Leave a transaction open. Its timeout restarts whenever eu does, so it stays open while the archive is tested.
    # Also store a share group's settings, and leave a member in a Kafka group.
    "$python" - "$kafka" "$MERIDIAN_API_KEY_FILE" "$kafka_eu" <<'PYTHON'
import os
import sys
from pathlib import Path

from confluent_kafka import Consumer, Producer
from confluent_kafka.admin import AdminClient, AlterConfigOpType, ConfigEntry, ConfigResource

config = {
    "bootstrap.servers": sys.argv[1],
    "security.protocol": "SASL_PLAINTEXT",
    "sasl.mechanism": "PLAIN",
    "sasl.username": "owner",
    "sasl.password": Path(sys.argv[2]).read_text().strip(),
}
admin = AdminClient(config)
limit = ConfigEntry("share.delivery.count.limit", "7", incremental_operation=AlterConfigOpType.SET)
group = ConfigResource("group", "kafka-share", incremental_configs=[limit])
admin.incremental_alter_configs([group])[group].result(60)

consumer = Consumer({**config, "group.id": "kafka-member", "auto.offset.reset": "earliest", "session.timeout.ms": 300_000})
consumer.subscribe(["homed"])
assert consumer.poll(60).error() is None

producer = Producer({**config, "bootstrap.servers": sys.argv[3], "transactional.id": "stalled", "transaction.timeout.ms": 900_000})
producer.init_transactions(60)
producer.begin_transaction()
producer.produce("stalled", "never committed")
assert producer.flush(60) == 0
os._exit(0)
PYTHON
    echo 'behind the transaction' | meridian publish stalled --text --region eu
    meridian verify stalled --wait 60s
fi
kill -KILL "$(awk '$1 == "eu" { print $5 }' "$dev_log")"
events 50 650 | publish orders us lz4

if has_level_13; then
    eventually prints 'length == 1' transaction skip stalled --region us --yes
fi

for stream in orders grown large; do
    is_release || break
    meridian consume "$stream" --until-latest --with-metadata --region us >"$data/read/$stream.ndjson"
    meridian consume "$stream" --limit 10 --with-metadata --region us --print-cursor \
        >"$data/read/$stream.first" 2>"$data/read/$stream.cursor"
done
stop_dev
cp "$data/us-1/usage-reports" "$data/read/"
# The test moves the other listeners to free ports, and adds one for Kafka itself.
sed -i '/^kafka = /d' "$data"/*/node.toml

# Record the release's output on a copy of the data, so that it starts from the same bytes as the test does.
cp -r --sparse=always "$data" "$folder/copy"
start "$folder/copy"
for stream in orders capped; do
    meridian verify "$stream" --wait 60s
done
record . audit --since 2020-01-01
# An ordered stream may fail over while the nodes start.
record 'map(del(.home | select(.global_order) | .region, .term))' stream list
record . stream list --tenant shop
record . tenant list
record . service-account list
record 'del(.last_used_ms)' api-key list
record . grant list
record . organisation describe acme
record . rate-card show list
record 'del(.month, .spent, .forecast, .reached)' budget list
record '.used |= with_entries(select(.key | IN("streams", "partitions", "stored_bytes")))' quota list
record 'del(.regions[].sealed_through_ms)' billing status
# Storage and streams accrue until the month ends. The invoice pins them.
record '{month, rows: .rows | map(del(.storage, .streams))}' usage --month "$month" --tenant shop --by region
record . invoice list
record . invoice show "$invoice"
record . invoice show CN-000001
record . invoice replay "$invoice"
positions='del(.lag.seconds, .partitions[].lag.seconds)'
record "$positions" group describe orders reports --region eu
record "$positions" group describe grown search --region us
record "$positions" group describe jobs kafka-plain --region us
record "$positions" group describe jobs kafka-transactional --region us
record "$positions" queue describe jobs workers --region us
for region in us eu; do
    for stream in capped trimmed jobs failed-jobs payments oversized; do
        record . consume "$stream" --until-latest --region "$region"
    done
done
if has_level_13; then
    record . tenant home list
    record . invoice show INV-000003
    record . invoice replay INV-000003
    record "$positions" group describe tasks promoted --region us
    for queue in global redriven reset; do
        record "$positions" queue describe tasks "$queue" --region us
    done
    record . queue why tasks global 0/us/3 --region us
    record . consume prices --latest-by-key --until-caught-up --region us
    record 'map(del(.age_ms))' transaction list
    record . consume stalled --until-caught-up --region us
    record . schema get restricted-value
    record . schema contract restricted
    for stream in homed ordered restricted; do
        record . consume "$stream" --until-latest --region eu
    done
fi
# These commands come last, because they add to the usage and to the audit stream that are recorded above.
record . consume sales --tenant shop --until-latest --region ap
for key in checkout ada; do
    MERIDIAN_API_KEY_FILE=$data/keys/$key record . auth whoami
done
MERIDIAN_API_KEY_FILE=$data/keys/revoked expected_code=3 record . auth whoami
if has_level_13; then
    MERIDIAN_API_KEY_FILE=$data/keys/mailer record . auth whoami
    # The test runs commands in the archive's folder.
    cd "$data"
    record . backup invoices backup
    record . backup invoice backup INV-000001
    record '{groups}' backup restore backup --stream restored --as again --region us
    record '{lag: {events: .lag.events}}' group describe again readers --region us
    record '{lag: {events: .lag.events}, queue: {settings: {max_tries: .queue.settings.max_tries}}}' queue describe again workers --region us
    record . backup verify backup-2
    for stream in homed ordered restricted; do
        record '{}' backup restore backup-2 --stream "$stream" --as "$stream-again" --region us
        record '{value, timestamp}' consume "$stream-again" --until-latest --region eu
        record 'del(.id, .created_at_ms, .version, .home.term, .home.segments)' stream describe "$stream-again"
    done
fi
stop_dev

# Logs are left out. Most of a volume is zeros, which take no space in a sparse archive.
rm "$data"/*/log
sed -i "s|$data/||" "$data/cluster.json"
find "$data" \( -name LOG -o -name 'LOG.old.*' \) -delete
cp -r --sparse=always "$data" "$folder/packed"
tar -C "$folder/packed" --sparse --sort=name --owner=0 --group=0 --mtime='2000-01-01' -c . | gzip -9n >"$archive"
ls -l "$archive"
