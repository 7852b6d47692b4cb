#!/usr/bin/env bash
# Like pack-restores.sh, for a hole in a stream's order, trim anchors, expiries and a restored audit log (feature level 14).
# The last backup in backup/ was taken while a region was down.
#
#   chaos/tests/stored/pack-holes.sh MERIDIAN VERSION      writes VERSION-holes.tar.gz here
#
# Needs jq. Do not run it while the tests run, and never replace an archive.
set -euo pipefail
# shellcheck source=chaos/tests/stored/pack-common.sh
source "$(dirname "$0")/pack-common.sh" "$1" "$2-holes"

# Fails unless the FILEs contain TEXT.
require() {
    grep -qa "$@" || { echo "\"$1\" is missing from ${*:2}" >&2; exit 1; }
}

# Publishes TEXT to the ordered stream in both regions, and waits until it is ordered and mirrored.
publish() {
    for region in us eu; do
        echo "$1 in $region" | meridian publish ordered --text --region "$region"
        until meridian consume ordered --until-latest --region us | grep "$1 in $region"; do sleep 0.5; done
    done
    meridian verify ordered --wait 60s
}

# Only a cluster with authentication has an audit log. This cluster and its keys are not archived.
data=$folder/source start --secure
meridian stream create orders --partitions 1
for event in deleted kept; do echo "$event" | meridian publish orders --text --region us; done
meridian backup create "$folder/backup" --region us
for region in us ap; do meridian consume orders --group "reports-$region" --limit 1 --region "$region"; done
meridian backup create "$folder/backup" --region us
kill -KILL "$(<"$folder/source/ap-1/node.lock")"
until meridian backup create "$folder/backup" --region us; do sleep 0.5; done
for field in rewound_groups group_inconsistency; do require "$field" "$folder"/backup/backups/*.json; done
stop_dev

start
cd "$data"
mv "$folder/backup" .
meridian backup restore backup --backup 1 --keep-offsets --region us
meridian consume orders --group first --limit 1 --region us
cursor=$(meridian group describe orders first --region us --json | jq -r .cursor)
meridian stream trim orders --before "$cursor" --yes

# With two regions and no witness, the home is the only voter.
meridian stream create ordered --partitions 1 --order global --home eu
meridian dev remove-region ap --yes --data "$data"
await '.home.voters == ["eu"]' stream describe ordered --region eu
publish 'before the hole'
until [[ -s us-1/volume/expiries-1 && -s eu-1/volume/expiries-1 ]]; do sleep 0.5; done
publish 'zeroed on disk'
stop_dev

# The only node of eu loses the end of its volume.
volume=$(grep -l 'zeroed on disk in eu' eu-1/volume/*.rounds)
offset=$(grep -abo 'zeroed on disk in eu' "$volume" | cut -d: -f1)
dd if=/dev/zero of="$volume" bs=4096 seek=$((offset / 4096)) count=256 conv=notrunc
start_dev "$release" "$data" --processes
until meridian shard restore eu --dry-run 2>&1 | tee "$folder/restore" | grep recoverable; do sleep 0.5; done
meridian shard restore eu 2>&1 | tee -a "$folder/restore"
require 'another order' "$folder/restore"
publish 'after the hole'

for stream in orders ordered; do
    for region in us eu; do record . consume "$stream" --until-latest --region "$region"; done
done
record . audit --restored
meridian backup create second-backup --region us
for field in restored_audit replication_factors; do require "$field" second-backup/backups/*.json; done
for backup in backup second-backup; do record . backup verify "$backup"; done
stop_dev

require MRDNMRK2 us-1/volume/volume.mark
require ENDOFLOG us-1/volume/*.rounds
ls {us,eu}-1/volume/progress-1
find ap-1 -mindepth 1 ! -name node.toml -delete
pack
