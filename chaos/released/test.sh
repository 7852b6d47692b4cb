#!/usr/bin/env bash
# Runs an earlier release's tests against $MERIDIAN_BIN: `test.sh RELEASE COMPONENT`. scenarios.txt lists the valid pairs.
set -euo pipefail
: "${MERIDIAN_BUILD:?run this by make}" "${MERIDIAN_BIN:?run this by make}"
declare -A commits=(
    [0.1.0]=f488d9db27c182593e2310203380219780b3544f
    [0.2.0]=beab0eab1ee2583d7e53acdb829f369c2302d20a
    [0.3.0]=43ce93590268fcd8cc7e89fbddfd0f7d4ad130cc
)
release=${1:-} component=${2:-}
here=$(realpath "$(dirname "$0")")
root=$(realpath "$here/../..")

fail() {
    echo "$1" >&2
    exit 1
}
skip() {
    echo "SKIPPED: $component of release $release: $1"
    exit 0
}

# edit SED_SCRIPT FILE… edits extracted files, and fails if none of them changes.
edit() {
    local before
    before=$(cksum "${@:2}")
    sed -i -E "$@"
    [[ $(cksum "${@:2}") != "$before" ]] || fail "release $release: $1 matches nothing in ${*:2}"
}

# Disables the tests in exclusions.txt. They are renamed, because the released scripts already use the runners' filters.
exclude_tests() {
    local file name
    while read -r _ _ file name _; do
        edit "s/^(func|def|async def) $name\(/\1 excluded_$name(/" "$file"
    done < <(grep "^$release $component " "$here/exclusions.txt")
}

# Restricts a client's tests to those that its release runs only with a server.
select_live_tests() {
    local script=services/sdk/$component/test.sh
    case $component in
    go) edit 's/go test /&-run "^(Example|TestLive)" /' "$script" ;;
    python) edit 's,"\$\{@:2\}",tests/test_live.py,' "$script" ;;
    typescript) edit 's/\*\.test\.js/live.test.js/' "$script" ;;
    java) edit 's/filter=\(\)/filter=(--include-tag live)/' "$script" ;;
    esac
}

# Applies later fixes of races and timing assumptions to the released tests.
backport_test_fixes() {
    case $release:$component in
    0.1.0:rust*)
        # A child's command line is empty just after it is spawned, so signal it by PID until it is reaped.
        edit '/signals::to_node\(pid, &self.config\(region\), signal\)/i if self.node(region).child.is_some() { return signals::to(pid, signal); }' \
            chaos/src/world.rs
        edit '/panic!\("\{region\} ended /i self.has_ended(region);' chaos/src/world.rs
        # Limit the events for each kill. Otherwise, on a slow machine, each verification takes longer than the last.
        edit 's/std::sync::atomic::.*/tokio::sync::Semaphore;/
            s/AtomicBool::new\(false\)/Semaphore::new(0)/
            s/AtomicBool/Semaphore/
            s/stop\.store\(.*/stop.close();/
            s/while !stop\.load\(.*/while let Ok(permit) = stop.acquire().await { permit.forget();/
            /done \+= strike\(/i for publisher in publishing.values() { publisher.stop.add_permits(100); }' chaos/tests/kills.rs
        ;;
    0.2.0:go)
        # A read until caught up can end before the client's node has applied an acknowledged event.
        local dir=services/sdk/go await='if err := meridian.AwaitReadable(ctx, client,'
        git -C "$root" show "90fab90ac6012b87ab08fe466a9180a687bf59c8:$dir/export_test.go" >"$dir/export_test.go"
        edit "/^func publish\(/,/^}/ s/^}/$await stream); err != nil { log.Fatal(err) }\n}/" "$dir/example_test.go"
        edit "/rest, err := client.NewConsumer\(\"payments\"/i $await \"payments\"); err != nil { t.Fatal(err) }" "$dir/live_test.go"
        edit "/read := func\(options /i $await \"starts\"); err != nil { t.Fatal(err) }" "$dir/live_test.go"
        ;;
    0.2.0:examples)
        # Empty the log first, or the script can match a line of the previous cluster.
        # shellcheck disable=SC2016
        edit '/ dev --regions us /i : >"$folder/log"' services/sdk/examples/test.sh
        ;;
    0.2.0:kafka-go)
        # A restarted node answers clients before `meridian dev` records its new PID.
        edit '/if err := syscall.Kill/ { N; N; s/if err := ([^;]*);.*/until(ctx, t, "the node is killed", func() bool { return \1 == nil })/ }' \
            "$kafka/clients/go/events_test.go"
        ;;
    0.[23].0:terraform-provider | 0.[23].0:terraform-configurations)
        # Two tests can pick the same base port. Without one, `meridian dev` reserves its ports.
        edit 's/, "--base-port", fmt.Sprint\(freePorts\(\)\)//' terraform/provider/internal/provider/*_test.go
        ;;
    0.[23].0:kafka-python)
        # kafka-python can lose the result of a group join that outlasts a poll.
        cp "$root/services/api/kafka/clients/python/join_workaround.py" "$kafka/clients/python"
        edit 's/return KafkaPythonMember\(/from join_workaround import finish_joins_across_polls; finish_joins_across_polls(consumer); &/' \
            "$kafka/clients/python/libraries.py"
        ;;
    0.3.0:kafka-connect)
        # A new Kafka broker can answer NOT_COORDINATOR.
        local test=clients/python/test_mirror_maker.py function='/^def committed_offset/,/^    return int/'
        edit "${function}d" "$kafka/$test"
        sed -n "${function}p" "$root/services/api/kafka/$test" >>"$kafka/$test"
        ;;
    0.[23].0:kafka-tools)
        # On a slow machine, progress lines precede the total.
        edit 's/\^(20000 records sent)/(^| )\1/' "$kafka/clients/tools/test.sh"
        ;;
    esac
}

# Makes the released provider's tests apply their configurations with the current provider.
use_current_provider() (
    rm -rf services/sdk/go terraform/provider/internal/current
    cp -r "$root/services/sdk/go" services/sdk
    cd terraform/provider
    cp "$root"/terraform/provider/{go.mod,go.sum,main.go} .
    cp -r "$root/terraform/provider/internal/provider" internal/current
    rm internal/current/*_test.go
    edit 's,/internal/provider",/internal/current",' main.go
    cp "$here/current_test.go.in" internal/provider/current_test.go
    if [[ $release == 0.3.0 ]]; then
        # Wording: the plan now fails with the server's error.
        edit 's/Cannot reduce the number of partitions[^`]*/cannot\\s+shrink/' internal/provider/stream_test.go
    fi
    [[ $release == 0.2.0 ]] || return 0
    edit 's/resource\.Test\(t, resource/testWithAnyWording(t, resource/' internal/provider/*_test.go
    # In these two steps the releases conflict, and the tests of 0.3.0 assert the opposite: removing an attribute resets it, and a
    # stream's deletion protection also applies outside Terraform.
    edit 's/(ordersOf\(5\), PostApplyFunc: are)\(2\)/\1(0)/' internal/provider/stream_min_regions_test.go
    edit '/ExpectError: .*is protected/a {Config: streamConfig(w, "lives", "deletion_protection = false")},' internal/provider/stream_test.go
)

# Applies the released example with the released and then the current modules, and checks every node.toml that it generates.
test_modules() {
    command -v terraform >/dev/null || skip 'this machine has no terraform'
    export CHECKPOINT_DISABLE=1 TF_CLI_CONFIG_FILE=/dev/null
    cd terraform/examples/three-regions
    rm -rf .terraform terraform.tfstate
    for modules in "$tree" "$root"; do
        edit "s,\"[^\"]*/modules/region\",\"$modules/terraform/modules/region\"," main.tf
        terraform init -no-color >/dev/null
        terraform apply -no-color -input=false -auto-approve >/dev/null
        terraform output -json configurations >configurations.json
        for node in {us,eu,ap}-{1,2,3}; do
            python3 -c 'import json, sys; print(json.load(sys.stdin)[sys.argv[1]])' "$node" <configurations.json >"$node.toml"
            "$MERIDIAN_BIN" config check "$node.toml"
        done
    done
}

# Runs a released agent with its own driver, and then on the kinds of stream that its release lacks.
test_conformance() {
    "$tree/services/sdk/conformance/test.sh" "$1"
    (cd "$root/services/sdk/conformance" && MERIDIAN_AGENT_SOURCES=$tree/services/sdk python3 -B -m driver --only history "$1")
}

# test_rust TREE builds a released program with the client crate of TREE, and runs it.
# The program's workspace has the current lock file, features and profiles, so it reuses the builds of third-party crates.
# Meridian's crates are outside that workspace, so Cargo identifies them by absolute path and overwrites none of the checkout's builds.
test_rust() {
    local name=released-${release//./-}-$component package=$tree/services/sdk/program features='"fake", "opentelemetry"' targets
    case $release in
    0.1.0)
        [[ $1 == "$root" ]] || features=''
        targets="lib = { name = 'meridian_chaos', path = '$tree/chaos/src/lib.rs' }
test = [{ name = '$name', path = '$tree/chaos/tests/kills.rs' }]"
        ;;
    0.2.0)
        targets="test = [{ name = '$name', path = '../rust/tests/scenarios/main.rs' }]"
        # The fake bus is part of the client, so only the current one can change.
        [[ $1 == "$root" ]] || edit '/^async fn the_fake_bus_/i #[ignore]' services/sdk/rust/tests/scenarios/main.rs
        ;;
    *) targets="example = [{ name = '$name', path = '../rust/examples/conformance_agent.rs' }]" ;;
    esac
    mkdir -p "$package"
    cp "$root/Cargo.lock" "$package"
    cat >"$package/Cargo.toml" <<END
package = { name = '$name', edition = '2024' }
$targets
[dependencies]
meridian-sdk = { path = '$1/services/sdk/rust', features = [$features] }
$(printf '%s.workspace = true\n' meridian-workspace-hack bytes nix parking_lot rand serde serde_json tempfile tokio toml)
$(sed -n "s,path = \",&$root/,; /^\[workspace.dependencies\]/,\$p" "$root/Cargo.toml")
END
    # Cargo reads .cargo/config.toml from the working directory.
    cd "$root"
    local options=(--quiet --manifest-path "$package/Cargo.toml" --config=profile.dev.package.meridian-{sdk,wire}.opt-level=0)
    [[ $targets == example* ]] || exec cargo test "${options[@]}" --test "$name"
    cargo build "${options[@]}" --example "$name"
    MERIDIAN_AGENT_RUST=$CARGO_TARGET_DIR/debug/examples/$name test_conformance rust
}

grep -qxF "$release $component" "$here/scenarios.txt" || fail "usage: test.sh RELEASE COMPONENT, with a pair from $here/scenarios.txt"
commit=${commits[$release]}
git -C "$root" cat-file -e "$commit" 2>/dev/null || skip "this clone lacks commit ${commit:0:8}; run git fetch --unshallow"

CARGO_TARGET_DIR=$(realpath -m "${CARGO_TARGET_DIR:-$MERIDIAN_BUILD/target}")
: "${ROCKSDB_LIB_DIR:=$MERIDIAN_BUILD/rocksdb-dev}"
MERIDIAN_BIN=$(realpath "$MERIDIAN_BIN")
MERIDIAN_BUILD=$(realpath -m "$MERIDIAN_BUILD/released/$release")
export CARGO_TARGET_DIR ROCKSDB_LIB_DIR
tree=$MERIDIAN_BUILD/source/$component
mkdir -p "$tree"
cd "$tree"
# Extracting again undoes the last run's edits, and keeps its installed packages.
git -C "$root" archive "$commit" | tar -x
exclude_tests

kafka=services/api/kafka
if [[ $release == 0.2.0 ]]; then
    kafka=services/kafka
    # This release's scripts also run linters, which are slow and say nothing about the server.
    edit 's/go vet |gofmt -l |[./]*infra\/staticcheck.sh|npx biome |"[^ ]*\/(ruff|mypy)" |(ruff|mypy) /true /g' \
        {"$kafka/clients",services/sdk/{examples,go},terraform/provider}/test.sh
fi
backport_test_fixes
if [[ $release:$component == 0.3.0:kafka-failover ]]; then
    # A corrected result: after a forced move, the test expects a new event at the offset of an acknowledged one.
    edit 's/(end_offset\("eu", topic\) ==) 7/\1 2 * 10**11 + 7/
        s/\(1, "second"\), \(7, "third"\)/(10**11 + 1, "second"), (2 * 10**11 + 7, "third")/' "$kafka/clients/python/test_failover.py"
    # A corrected result: the test expects the cut before an open transaction, which lost the commits behind it.
    edit 's/"before", "after", "open", "unmirrored"/"before", "open", "after", "unmirrored"/' "$kafka/clients/python/test_failover.py"
    # This expected failure now passes.
    edit 's/pytest.param\(False, marks=UNKNOWN_GROUP\)/False/' "$kafka/clients/python/test_failover_applications.py"
fi
# Go's test cache does not notice a new server binary.
GOFLAGS="$(go env GOFLAGS 2>/dev/null || true) -count=1"
export GOFLAGS

case $component in
go | python | typescript | java)
    select_live_tests
    "services/sdk/$component/test.sh"
    [[ $release == 0.2.0 ]] || test_conformance "$component"
    ;;
examples) services/sdk/examples/test.sh ;;
kafka-*) "$kafka/clients/test.sh" "${component#kafka-}" ;;
terraform-provider) terraform/provider/test.sh ;;
terraform-configurations)
    use_current_provider
    terraform/provider/test.sh
    ;;
terraform-modules) test_modules ;;
rust) test_rust "$tree" ;;
rust-source) test_rust "$root" ;;
*) fail "scenarios.txt lists the unknown component $component" ;;
esac
