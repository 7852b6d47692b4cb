#!/usr/bin/env bash
# Installs the last commit from a git URL as the manual describes, in an empty directory, and runs the result:
#   test-install.sh server | rust | go | java | typescript
# `server` compiles everything, RocksDB included, with none of this repository's build settings. The clients need $MERIDIAN_BIN.
# services/sdk/python/tests/install.py installs the Python client from a git URL.
set -euo pipefail
repository=$(cd "$(dirname "$0")/.." && pwd)
component=${1:-server}
source "$(dirname "$0")/testing/dev-cluster.sh"
[[ $component == server ]] || MERIDIAN_BIN=$(realpath "${MERIDIAN_BIN:?run this by make}")
unset CARGO_TARGET_DIR ROCKSDB_LIB_DIR MERIDIAN_ENDPOINT MERIDIAN_CONTEXT MERIDIAN_API_KEY MERIDIAN_API_KEY_FILE MERIDIAN_TLS_CA

work=$(mktemp -d)
trap 'stop_dev; rm -rf "$work"' EXIT
cd "$work"
# The checkout may be on another branch, or on none.
git clone --quiet --bare --shared "$repository" meridian.git
git -C meridian.git update-ref refs/heads/main "$(git -C "$repository" rev-parse HEAD)"
git -C meridian.git symbolic-ref HEAD refs/heads/main
url=file://$work/meridian.git

require() {
    command -v "$1" >/dev/null && return
    echo "SKIPPED: install:$component: this machine has no $1"
    exit 0
}

start_cluster() {
    start_dev "$MERIDIAN_BIN" "$work/cluster" --regions us --nodes 1
}

# first_block LANGUAGE PAGE prints the first code block in that language of a client's guide.
first_block() {
    awk -v fence="\`\`\`$1" 'found && $0 == "```" { exit } found; $0 == fence { found = 1 }' "$repository/docs/develop/$2"
}

case $component in
server)
    cargo install --locked --root "$work" --git "$url" meridian-cli
    bin/meridian demo
    ;;
rust)
    cargo new --quiet --vcs none app
    cd app
    first_block toml clients.md | sed "1d; s,\"URL\",\"$url\"," >>Cargo.toml
    # The lock file keeps new releases of third-party crates from changing the result.
    cp "$repository/Cargo.lock" .
    start_cluster
    endpoint=$(grep -o -m 1 'http://127\.0\.0\.1:[0-9]*' "$MERIDIAN_CLUSTER" | sed -n 1p)
    first_block rust clients.md | sed "s,http://127.0.0.1:7401,$endpoint," >src/main.rs
    cargo run --quiet | grep paid
    ;;
go)
    require go
    module=meridian.internal/meridian.git/services/sdk/go
    # If the URL is not rewritten, git fails without connecting to a host.
    export GOPRIVATE=meridian.internal GIT_CONFIG_COUNT=3
    export GIT_CONFIG_KEY_1=protocol.allow GIT_CONFIG_VALUE_1=never GIT_CONFIG_KEY_2=protocol.file.allow GIT_CONFIG_VALUE_2=always
    export GIT_CONFIG_KEY_0=url.$url.insteadOf GIT_CONFIG_VALUE_0=https://meridian.internal/meridian
    mkdir app
    cd app
    go mod init app
    cp "$repository/services/sdk/go/go.sum" .
    go mod edit -require "$module@main"
    # The file's first example connects and creates a stream, and checks its output.
    sed 's/^package .*/package app/; /^func ExampleConnect/,/^}/ { /^}/q }' "$repository/services/sdk/go/example_test.go" |
        grep -v '^\s"errors"$' >example_test.go
    start_cluster
    go test -mod=mod -vet=off -v | grep -- '--- PASS: ExampleConnect'
    ;;
java)
    require mvn
    git clone --quiet --depth 1 "$url" checkout
    mvn -q -B -f checkout/services/sdk/java install
    rm -rf checkout
    echo "<project><modelVersion>4.0.0</modelVersion><groupId>example</groupId><artifactId>app</artifactId><version>1</version>
        <dependencies>$(first_block xml java.md)</dependencies></project>" >pom.xml
    mvn -q -B org.apache.maven.plugins:maven-dependency-plugin:3.11.0:copy-dependencies -DoutputDirectory=lib
    awk -v dir="$work" -f "$repository/services/sdk/java/tools/guide.awk" "$repository/docs/develop/java.md"
    start_cluster
    java -cp "$(printf '%s:' lib/*.jar)" Example1.java
    ;;
typescript)
    # npm cannot install from a subdirectory of a git repository, so the package is built in a clone.
    git clone --quiet --depth 1 "$url" checkout
    checkout/services/sdk/typescript/test.sh install
    ;;
*)
    echo "unknown component $component: expected server, rust, go, java or typescript" >&2
    exit 2
    ;;
esac
