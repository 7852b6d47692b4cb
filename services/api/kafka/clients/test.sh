#!/usr/bin/env bash
# Tests the Kafka listener with Kafka's clients as they are: franz-go (`go`), kafka-python and librdkafka (`python`), kafkajs (`node`), the Java client
# in Kafka's console tools (`tools`), Kafka Connect and MirrorMaker 2 (`connect`). They meet in a world of two regions, and then in one that asks who
# calls. `test.sh go tools` runs these alone. MERIDIAN_PORTS is the first port of the worlds; free ones are taken if not given.
# `test.sh lint` only lints the Go and JavaScript tests and needs no binary. infra/lint-scripts.sh lints the Python tests.
# Needs: $MERIDIAN_BIN, the command `meridian`. Go, Python 3.9, Node.js and Java are skipped where they are not; packages go to $MERIDIAN_BUILD.
set -euo pipefail
cd "$(dirname "$0")"
: "${MERIDIAN_BUILD:?run this by make}"

# What is there, and its packages.
there=()
skip() {
    printf 'SKIPPED: Kafka clients in %s: %s\n' "$1" "$2"
}
prepare_go() {
    command -v go >/dev/null || { skip Go 'this machine has no Go'; return; }
    (cd go && go mod download) || { skip Go 'its modules are out of reach'; return; }
    there+=(go)
}
venv=$MERIDIAN_BUILD/kafka-clients-venv
has_python() {
    # Anew only when what is wanted has changed.
    ! diff -q python/requirements.txt "$venv/installed" >/dev/null 2>&1 || return 0
    python3 -m venv --clear "$venv" || { skip Python 'this machine has no python3 with venv'; return 1; }
    "$venv/bin/python" -m pip install -q -r python/requirements.txt || { skip Python 'its packages are out of reach'; return 1; }
    cp python/requirements.txt "$venv/installed"
}
has_java() {
    KAFKA_JARS=$(../../../../benches/peers/kafka/fetch.sh) || { skip Java 'there is no Java with Maven, or its packages are out of reach'; return 1; }
    export KAFKA_JARS
}
prepare_python() {
    ! has_python || there+=(python)
}
prepare_node() {
    command -v npm >/dev/null || { skip Node.js 'this machine has no npm'; return; }
    (cd node && npm ci --no-audit --no-fund --silent) || { skip Node.js 'its packages are out of reach'; return; }
    there+=(node)
}
prepare_tools() {
    ! has_java || there+=(tools)
}
# Python starts these programs.
prepare_connect() {
    ! { has_java && has_python; } || there+=(connect)
}

lint_go() {
    (cd go && ../../../../../infra/lint-go.sh)
}
lint_node() {
    (cd node && npx biome check --error-on-warnings)
}
if [[ "${1:-}" == lint ]]; then
    prepare_go
    prepare_node
    for client in "${there[@]}"; do
        "lint_$client"
    done
    exit 0
fi

: "${MERIDIAN_BIN:?names no program}"
wanted=("$@")
((${#wanted[@]} > 0)) || wanted=(go python node tools connect)
for client in "${wanted[@]}"; do
    "prepare_$client"
done
((${#there[@]} > 0)) || exit 0

folder=$(mktemp -d)
world=''
end() {
    [[ -z "$world" ]] || { kill "$world" 2>/dev/null || true; wait "$world" || true; }
    world=''
}
leave() {
    local status=$?
    end
    if ((status == 0)); then
        rm -rf "$folder"
    else
        echo "Kafka clients: what the nodes said is in $folder" >&2
    fi
}
trap leave EXIT

# Starts a world in a folder of its own, and finds out where Kafka's clients reach it.
start() {
    "$MERIDIAN_BIN" dev --kafka --data "$folder/$1" ${MERIDIAN_PORTS:+--base-port "$MERIDIAN_PORTS"} "${@:2}" >"$folder/$1.log" 2>&1 &
    world=$!
    until grep -qs '^cluster: ' "$folder/$1.log"; do
        kill -0 $world 2>/dev/null || { cat "$folder/$1.log" >&2; exit 1; }
        sleep 0.1
    done
    KAFKA_US=$(sed -n 's/^Kafka in us: //p' "$folder/$1.log")
    KAFKA_EU=$(sed -n 's/^Kafka in eu: //p' "$folder/$1.log")
    export KAFKA_US KAFKA_EU MERIDIAN_CLUSTER=$folder/$1/cluster.json
}

# Runs the clients that are there, with what is for a world of this kind.
all() {
    for client in "${there[@]}"; do
        printf 'Kafka clients: %s, in a %s world\n' "$client" "$1"
        "test_$client" "$1"
    done
}
test_go() {
    local tests=(-skip '^TestSecure|^TestNode')
    [[ "$1" == plain ]] || tests=(-run '^TestSecure')
    go_test "${tests[@]}"
}
go_test() {
    (cd go && go test -vet=off -count=1 -timeout 10m "$@" .)
}
test_python() {
    local tests=(-k 'not secure')
    [[ "$1" == plain ]] || tests=(-k secure)
    pytest "${tests[@]}" --ignore test_connect.py --ignore test_mirror_maker.py
}
test_connect() {
    [[ "$1" != plain ]] || pytest test_connect.py test_mirror_maker.py
}
pytest() {
    (cd python && "$venv/bin/python" -B -m pytest -q "$@")
}
test_node() {
    node --test --test-reporter=spec node/kafkajs.test.js
}
test_tools() {
    tools/test.sh "$KAFKA_JARS" "$1"
}

unset MERIDIAN_API_KEY MERIDIAN_API_KEY_FILE MERIDIAN_TLS_CA MERIDIAN_ENDPOINT MERIDIAN_CONTEXT
start plain --regions us,eu --nodes 3 --processes --respawn
all plain
# These kill nodes. The elections that follow are to disturb no other test.
[[ " ${there[*]} " != *' go '* ]] || go_test -run '^TestNode'
end
start secure --regions us --secure
export MERIDIAN_TLS_CA=$folder/secure/pki/ca.crt
MERIDIAN_API_KEY=$(cat "$folder/secure/owner.key")
export MERIDIAN_API_KEY
all secure
