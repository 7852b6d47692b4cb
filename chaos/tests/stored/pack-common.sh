# shellcheck shell=bash
# Shared by the pack-*.sh scripts. Arguments: the `meridian` binary, and the name of the archive.
release=$(realpath "$1")
archive=$(realpath "$(dirname "$0")")/$2.tar.gz
folder=$(mktemp -d)
data=$folder/data
# shellcheck source=infra/testing/dev-cluster.sh
source "$(dirname "$0")/../../../infra/testing/dev-cluster.sh"

clean_up() {
    stop_dev || true
    wait || true
    rm -rf "$folder"
}
trap clean_up EXIT

meridian() {
    "$release" "$@"
}

# Records a command in answers.ndjson. The jq FILTER removes the fields that change with time.
record() {
    meridian "${@:2}" --json |
        jq -cs "{arguments: \$ARGS.positional, code: 0, output: map($1)}" --args -- "${@:2}" --json >>"$data/answers.ndjson"
}

# Waits until the output of a command satisfies a jq FILTER.
await() {
    until meridian "${@:2}" --json | jq -e "$1" >/dev/null; do sleep 0.5; done
}

# Starts the regions us, eu and ap.
# shellcheck disable=SC2120 # Further options of `meridian dev` are optional.
start() {
    start_dev "$release" "$data" --processes --base-port 35000 --regions us,eu,ap --wan us-eu=1ms,us-ap=1ms,eu-ap=1ms "$@"
}

# Writes the archive. Logs are left out. Most of a volume is zeros, which take no space in a sparse archive.
pack() {
    rm "$data"/*/log
    sed -i "s|$data/||" "$data/cluster.json"
    find "$data" \( -name LOG -o -name 'LOG.old.*' \) -delete
    cp -r --sparse=always "$data" "$folder/packed"
    tar -C "$folder/packed" --sparse --sort=name --owner=0 --group=0 --mtime='2000-01-01' -c . | gzip -9n >"$archive"
    ls -l "$archive"
}
