#!/usr/bin/env bash
# Like pack-domain.sh, for a cluster that was restored from a backup, and then had a trim, a shard restore and a region
# restore (feature level 14). The archive also holds the backup, in backup/, and its events, in read/STREAM.ndjson.
#
#   chaos/tests/stored/pack-restores.sh MERIDIAN VERSION      writes VERSION-restores.tar.gz here
#
# Needs jq. Do not run it while the tests run, and never replace an archive.
set -euo pipefail
# shellcheck source=chaos/tests/stored/pack-common.sh
source "$(dirname "$0")/pack-common.sh" "$1" "$2-restores"

streams=(orders moved ordered jobs failed)

# Publishes TEXT to the ordinary, home and ordered streams.
publish() {
    for region in us eu ap; do
        for stream in orders ordered; do echo "$1 in $region" | meridian publish "$stream" --text --region "$region"; done
    done
    echo "$1" | meridian publish moved --text --region us
}

# Processes COUNT jobs. Job 2 becomes a dead letter.
work() {
    meridian queue work jobs workers --limit "$1" --region us -- sh -c 'grep -qv 2 || exit 65'
    await '.queue.dead == 1' queue describe jobs workers --region us
}

verify() {
    for stream in "${streams[@]}"; do meridian verify "$stream" --wait 60s; done
}

# Only a cluster with authentication has an audit log. This cluster and its keys are not archived.
data=$folder/source start --secure
for stream in orders jobs failed; do meridian stream create "$stream" --partitions 1; done
meridian stream create ordered --partitions 1 --order global
meridian stream create moved --partitions 1 --home eu
echo 'before the move' | meridian publish moved --text --region eu
meridian stream move moved --to us --yes
publish 'backed up'
meridian stream update orders --partitions 2
meridian link set us eu --limit 10MiB --yes
meridian shard grow 17
meridian queue create jobs workers --dead-letters failed --region us
seq 3 | meridian publish jobs --region us
work 3
meridian consume moved --group reports --limit 1 --region us
verify
meridian backup create "$folder/backup" --region us
mkdir "$folder/read"
for stream in "${streams[@]}"; do
    meridian consume "$stream" --until-latest --with-metadata --region us >"$folder/read/$stream.ndjson"
done
stop_dev

start
cd "$data"
mv "$folder"/{backup,read} .
meridian backup restore backup --keep-offsets --region us
publish 'after the backup restore'
seq 4 5 | meridian publish jobs --region us
work 1
meridian stream create trimmed --partitions 1
streams+=(trimmed)
echo deleted | meridian publish trimmed --text --region us
meridian consume trimmed --group first --limit 1 --region us
cursor=$(meridian group describe trimmed first --region us --json | jq -r .cursor)
echo kept | meridian publish trimmed --text --region us
meridian stream trim trimmed --before "$cursor" --yes
echo 'zeroed on disk' | meridian publish orders --text --region eu
verify
stop_dev

# The only node of eu loses the end of its volume.
volume=$(grep -l 'zeroed on disk' eu-1/volume/*.rounds)
offset=$(grep -abo 'zeroed on disk' "$volume" | cut -d: -f1)
dd if=/dev/zero of="$volume" bs=4096 seek=$((offset / 4096)) count=256 conv=notrunc
start
until meridian shard restore eu --dry-run | grep recoverable; do sleep 0.5; done
meridian shard restore eu
publish 'after the shard restore'
verify

# The only node of ap loses its disk, and node 4 takes over its directory.
lost=$(<ap-1/node.lock)
kill -KILL "$lost"
while kill -0 "$lost" 2>/dev/null; do sleep 0.1; done
find ap-1 -mindepth 1 ! -name node.toml -delete
sed -i -e '/^\[listen\]/,$s/\(:35.0\)2/\13/' -e '/^allow_founding/d' \
    -e '0,/^id = 3/s||id = 4\nadvertise_peer = "http://127.0.0.1:35103"\nadvertise_client = "http://127.0.0.1:35003"|' ap-1/node.toml
meridian format --config ap-1/node.toml
meridian node add --config ap-1/node.toml
"$release" serve --config ap-1/node.toml >ap-1/log 2>&1 &
replacement=$!
trap 'kill "$replacement" 2>/dev/null || true; clean_up' EXIT
sed -i 's/\(:35.0\)2/\13/' cluster.json
until meridian region restore ap --lost 3 --dry-run; do sleep 0.5; done
meridian region restore ap --lost 3 --continue-offsets
publish 'after the region restore'
verify

for stream in "${streams[@]}"; do
    record . verify "$stream"
    # The order of an ordinary stream's lanes varies.
    [[ $stream != orders ]] || continue
    for region in us eu ap; do record . consume "$stream" --until-latest --region "$region"; done
done
record '{scope, lag: {events: .lag.events}, cursor}' group describe moved reports --region us
record '{scope, lag: {events: .lag.events}, queue}' queue describe jobs workers --region us
record 'map(del(.state))' link list
record . backup verify backup
record . backup audit backup --since 2020-01-01
kill "$replacement"
wait "$replacement"
trap clean_up EXIT
stop_dev
jq '.nodes[2] |= with_entries(select(.value | numbers).value += 1)' dev.json >"$folder/dev.json"
mv "$folder/dev.json" .
pack
