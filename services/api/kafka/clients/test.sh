#!/usr/bin/env bash
# Tests the Kafka listener with unmodified Kafka clients: franz-go (`go`), kafka-python and librdkafka (`python`), kafkajs (`node`), the
# Java client in Kafka's console tools (`tools`), Kafka Connect and MirrorMaker 2 (`connect`), and Flink's Avro format (`flink`).
# The one exception is python/join_workaround.py, which works around a defect in kafka-python.
# `python` and `node` also test Confluent's serializers with the schema registry.
# `failover` moves the homes of topics and kills a region, on its own three-region cluster. It also tests Kafka Streams and Flink jobs.
# `changelog` restores a compacted and tiered Kafka Streams store in another region, on its own three-region cluster.
# `drill` runs applications with `--survive region` through MERIDIAN_FAULTS (default: 9) region faults, on its own clusters.
# `oauth` tests franz-go with access tokens that expire, on its own node.
# `compaction` reads compacted topics with librdkafka, the Java client, franz-go, sarama, kafka-go and kafkajs, on its own node.
# It also reads a partition that has a gap.
# `zones` tests `client.rack` with librdkafka, the Java client and franz-go, on its own cluster with zones.
# `isolation` cuts those clients' zone off. `moves` runs their transactions and groups while a topic is moved, restricted and converted.
# The others run against a two-region cluster, and then against a cluster with authentication. `test.sh go tools` runs only those clients.
# MERIDIAN_PORTS is the clusters' first port. Free ports are used by default.
# `test.sh lint` only lints the Go and JavaScript tests and needs no binary. infra/lint-scripts.sh lints the Python tests.
# Requires $MERIDIAN_BIN. Clients whose runtime (Go, Python, Node.js, Java) is missing are skipped. Packages go to $MERIDIAN_BUILD.
set -euo pipefail
cd "$(dirname "$0")"
: "${MERIDIAN_BUILD:?run this by make}"

# The clients whose runtime and packages are installed.
available=()
skip() {
    printf 'SKIPPED: Kafka clients in %s: %s\n' "$1" "$2"
}
prepare_go() {
    command -v go >/dev/null || { skip Go 'this machine has no Go'; return; }
    (cd go && go mod download) || { skip Go 'its modules are out of reach'; return; }
    available+=(go)
}
venv=$MERIDIAN_BUILD/kafka-clients-venv
has_python() {
    # Recreate the virtual environment only when the requirements change.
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
    ! has_python || available+=(python)
}
has_node() {
    command -v npm >/dev/null || { skip Node.js 'this machine has no npm'; return 1; }
    # Reinstall the packages only when the lock file changes.
    if ! cmp -s node/package-lock.json node/node_modules/.installed; then
        (cd node && npm ci --no-audit --no-fund --silent) || { skip Node.js 'its packages are out of reach'; return 1; }
        cp node/package-lock.json node/node_modules/.installed
    fi
}
prepare_node() {
    ! has_node || available+=(node)
}
prepare_tools() {
    ! has_java || available+=(tools)
}
# The Python tests start Kafka Connect and MirrorMaker.
prepare_connect() {
    ! { has_java && has_python; } || available+=(connect)
}
copy_jars() {
    mvn -q -B -f "$1/pom.xml" dependency:copy-dependencies -DincludeScope=runtime -DoutputDirectory="$2"
}
flink_jars=$MERIDIAN_BUILD/flink-jars-$(cksum <flink/pom.xml | cut -d ' ' -f 1)
prepare_flink() {
    has_java || return 0
    command -v javac >/dev/null || { skip Flink 'this machine has no JDK'; return; }
    copy_jars flink "$flink_jars" || { skip Flink 'its packages are out of reach'; return; }
    available+=(flink)
}
streams_jars=$MERIDIAN_BUILD/streams-jars-$(cksum <java/pom.xml | cut -d ' ' -f 1)
programs=$MERIDIAN_BUILD/failover-clients
# has_applications PART GO_MODULE downloads the packages that the parts with Java and Go applications need.
has_applications() {
    { has_java && has_python; } || return 1
    { command -v javac && command -v go; } >/dev/null || { skip "$1" 'this machine has no JDK or no Go'; return 1; }
    { (cd "$2" && go mod download) && copy_jars java "$streams_jars" && copy_jars flink "$flink_jars"; } ||
        { skip "$1" 'its packages are out of reach'; return 1; }
}
compile_applications() {
    export FAILOVER_CLASS_PATH="$programs:$streams_jars/*" FLINK_CLASS_PATH="$programs:$flink_jars/*"
    javac -proc:none -cp "$flink_jars/*" -d "$programs" flink/CountClicks.java
    javac -proc:none -cp "$streams_jars/*" -d "$programs" java/*.java
}
build_franz_go() {
    export FRANZ_GO_CLIENT=$programs/franz-go
    (cd go && go build -buildvcs=false -o "$FRANZ_GO_CLIENT" ./client)
}
has_failover=''
prepare_failover() {
    has_applications failover go || return 0
    compile_applications
    build_franz_go
    has_failover=yes
}
has_changelog=''
prepare_changelog() {
    has_applications changelog go || return 0
    compile_applications
    has_changelog=yes
}
has_compaction=''
prepare_compaction() {
    { has_applications compaction go && has_node; } || return 0
    compile_applications
    build_franz_go
    (cd go && go build -buildvcs=false -o "$programs/go-consumer" ./consumer)
    has_compaction=yes
}
has_zones=''
prepare_zones() {
    has_applications zones go || return 0
    compile_applications
    build_franz_go
    has_zones=yes
}
has_isolation=''
prepare_isolation() {
    has_applications isolation go || return 0
    compile_applications
    build_franz_go
    has_isolation=yes
}
has_moves=''
prepare_moves() {
    has_applications moves go || return 0
    compile_applications
    build_franz_go
    has_moves=yes
}
has_drill=''
prepare_drill() {
    has_applications drill ../../../sdk/go || return 0
    compile_applications
    export DRILL_WORKER=$programs/drill-worker
    (cd ../../../sdk/go && go build -buildvcs=false -o "$DRILL_WORKER" ./internal/drill)
    has_drill=yes
}
has_oauth=''
prepare_oauth() {
    { command -v go >/dev/null && (cd go && go mod download); } || { skip oauth 'this machine has no Go, or its modules are out of reach'; return; }
    has_oauth=yes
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
    for client in "${available[@]}"; do
        "lint_$client"
    done
    exit 0
fi

: "${MERIDIAN_BIN:?names no program}"
wanted=("$@")
((${#wanted[@]} > 0)) || wanted=(go python node tools connect flink failover changelog drill oauth compaction zones isolation moves)
for client in "${wanted[@]}"; do
    "prepare_$client"
done

folder=$(mktemp -d)
source ../../../../infra/testing/dev-cluster.sh
end() {
    stop_dev || true
}
leave() {
    local status=$?
    end
    if ((status == 0)); then
        rm -rf "$folder"
    else
        echo "Kafka clients: the node logs are in $folder" >&2
    fi
}
trap leave EXIT

# Starts a cluster in its own directory, and looks up the addresses of its Kafka and schema registry listeners.
start() {
    start_dev "$MERIDIAN_BIN" "$folder/$1" --kafka ${MERIDIAN_PORTS:+--base-port "$MERIDIAN_PORTS"} "${@:2}"
    KAFKA_US=$(dev_addresses 'Kafka in us')
    KAFKA_EU=$(dev_addresses 'Kafka in eu')
    KAFKA_AP=$(dev_addresses 'Kafka in ap')
    REGISTRY_US=$(dev_addresses 'schema registry in us')
    REGISTRY_EU=$(dev_addresses 'schema registry in eu')
    export KAFKA_US KAFKA_EU KAFKA_AP REGISTRY_US REGISTRY_EU
}

# Runs each available client's tests for this kind of cluster.
all() {
    for client in "${available[@]}"; do
        printf 'Kafka clients: %s, on a %s cluster\n' "$client" "$1"
        "test_$client" "$1"
    done
}
test_go() {
    local tests=(-skip '^TestSecure|^TestNode|^TestOAuth')
    [[ "$1" == plain ]] || tests=(-run '^TestSecure')
    go_test "${tests[@]}"
}
go_test() {
    (cd go && go test -vet=off -count=1 -timeout 10m "$@" .)
}
test_python() {
    local tests=(-k 'not secure')
    [[ "$1" == plain ]] || tests=(-k secure)
    pytest "${tests[@]}" --ignore=test_{compaction,connect,gaps,import,mirror_maker,moves,zone_isolation,zones}.py --ignore-glob 'test_failover*'
}
test_connect() {
    [[ "$1" != plain ]] || pytest test_connect.py test_import.py test_mirror_maker.py
}
pytest() {
    (cd python && "$venv/bin/python" -B -m pytest -q "$@")
}
test_node() {
    node --test --test-reporter=spec node/*.test.js
}
test_tools() {
    tools/test.sh "$KAFKA_JARS" "$1"
}
test_flink() {
    "$MERIDIAN_BIN" stream create flink-orders --partitions 1
    "$MERIDIAN_BIN" schema contract flink-orders --value-enforcement payload
    java -cp "$KAFKA_JARS/*:$flink_jars/*" flink/AvroRoundTrip.java flink-orders
}

unset MERIDIAN_API_KEY MERIDIAN_API_KEY_FILE MERIDIAN_TLS_CA MERIDIAN_ENDPOINT MERIDIAN_CONTEXT
if [[ -n "$has_failover" ]]; then
    start failover --regions us,eu,ap --processes
    echo 'Kafka clients: failover, on a three-region cluster'
    pytest --basetemp "$folder/clients" test_failover.py test_failover_applications.py test_failover_ordered.py
    end
fi
if [[ -n "$has_changelog" ]]; then
    start changelog --regions us,eu,ap --processes
    echo 'Kafka clients: changelog, on a three-region cluster'
    pytest --basetemp "$folder/stores" test_failover_changelog.py
    end
fi
if [[ -n "$has_drill" ]]; then
    echo 'Kafka clients: drill, on three regions that are 80 ms apart'
    pytest --capture no --basetemp "$folder/drill" test_failover_drill.py
fi
if [[ -n "$has_oauth" ]]; then
    start oauth --regions us --secure
    # Restart the node with a token issuer, whose key the test writes.
    end
    export JWKS_FILE=$folder/jwks.json
    printf '%s\n' '[[auth.oidc]]' 'issuer = "https://127.0.0.1"' 'audience = "meridian"' "jwks_file = '$JWKS_FILE'" 'clock_skew = "0s"' \
        >>"$folder/oauth/us-1/node.toml"
    start oauth
    echo 'Kafka clients: oauth, on a secure cluster'
    MERIDIAN_TLS_CA=$folder/oauth/pki/ca.crt MERIDIAN_API_KEY=$(cat "$folder/oauth/owner.key") go_test -run '^TestOAuth'
    end
fi
if [[ -n "$has_compaction" ]]; then
    start compaction --regions us
    echo 'Kafka clients: compaction, on one node'
    pytest --basetemp "$folder/consumers" test_compaction.py test_gaps.py -k 'not per_connection'
    end
    printf '\n[kafka]\ngap_resets_per_connection = true\n' >>"$folder/compaction/us-1/node.toml"
    start compaction --regions us
    pytest --basetemp "$folder/resets" test_gaps.py -k 'per_connection or kafka_python'
    end
fi
if [[ -n "$has_zones" ]]; then
    start zones --regions us,eu --nodes 4 --zones a,b,c --processes --respawn
    echo 'Kafka clients: zones, on two regions with three zones'
    pytest --basetemp "$folder/racks" test_zones.py
    end
fi
if [[ -n "$has_isolation" ]]; then
    echo 'Kafka clients: isolation, on one region with three zones'
    pytest --basetemp "$folder/isolation" test_zone_isolation.py
fi
if [[ -n "$has_moves" ]]; then
    start moves --regions us,eu --nodes 3 --processes
    echo 'Kafka clients: moves, on two regions'
    pytest --basetemp "$folder/applications" test_moves.py
    end
fi
((${#available[@]} > 0)) || exit 0
start plain --regions us,eu --nodes 3 --processes --respawn
all plain
# These tests kill nodes. They run separately, so that the resulting elections disturb no other test.
[[ " ${available[*]} " != *' go '* ]] || go_test -run '^TestNode'
end
start secure --regions us --secure
export MERIDIAN_TLS_CA=$folder/secure/pki/ca.crt
MERIDIAN_API_KEY=$(cat "$folder/secure/owner.key")
export MERIDIAN_API_KEY
all secure
