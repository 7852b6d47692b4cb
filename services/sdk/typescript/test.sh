#!/usr/bin/env bash
# Builds and tests the TypeScript client. With MERIDIAN_BIN, the tests include a live cluster and the guide's examples.
#   test.sh [lint | package DIR | install | agent | bench]
set -euo pipefail
command=${1:-test}
[[ $command != package ]] || out=$(realpath -m "${2:?usage: test.sh package DIR}")
cd "$(dirname "$0")"
root=$(cd ../../.. && pwd)
bench=$root/benches/clients/typescript
export PATH=$PWD/node_modules/.bin:$PATH

if ! command -v node >/dev/null || ! command -v npm >/dev/null; then
    echo 'SKIPPED: the TypeScript client: this machine has no Node.js'
    [[ $command == test || $command == lint || $command == install ]]
    exit
fi

# Usage: if_changed STAMP COMMAND PATH… Runs the command unless the files are as they were after its last success.
if_changed() {
    local stamp=$1 action=$2 sum
    shift 2
    sum=$(find "$@" -name gen -prune -o -type f -print0 | sort -z | xargs -0 cksum | cksum)
    [[ -f $stamp && $(<"$stamp") == "$sum" ]] && return
    rm -f "$stamp"
    # A larger young generation saves the compiler and the linter much garbage collection.
    NODE_OPTIONS="${NODE_OPTIONS:-} --max-semi-space-size=128" "$action" >&2
    echo "$sum" >"$stamp"
}

install_dependencies() { npm ci --ignore-scripts --no-audit --no-fund --loglevel=error; }

compile() {
    rm -rf dist test/gen
    buf generate
    node tools/reasons.js >src/gen/reasons.ts
    node tools/examples.js
    tsc
    # The CommonJS build only translates the syntax, and reuses the declarations of the first build.
    tsc -p tsconfig.cjs.json
    echo '{ "type": "commonjs" }' >dist/cjs/package.json
    (cd dist/esm && find src -name '*.d.ts' | tar -cf - -T -) | tar -xf - -C dist/cjs
    cp "$root/LICENSE" dist
}

build() {
    # Concurrent commands share node_modules and dist.
    exec 9<test.sh
    flock 9
    if_changed node_modules/.stamp install_dependencies package.json package-lock.json
    if_changed dist/.stamp compile src test tools ./*.json buf.gen.yaml test.sh "$root/proto" \
        "$root/docs/reference/errors.md" "$root/docs/develop/typescript.md"
    exec 9<&-
}

lint() {
    prettier --log-level warn --config .prettierrc.json --check . "$bench"/*.js
    (cd "$root" && eslint --max-warnings 0 --config "$OLDPWD/eslint.config.js" "$OLDPWD" "$bench")
}

print_command() { node -p 'JSON.stringify([process.execPath, process.argv[1]])' "$1"; }

build
case $command in
lint) if_changed dist/.lint-stamp lint dist/.stamp ./*.config.js .prettierrc.json README.md "$bench"/*.js ;;
test)
    [[ -n ${MERIDIAN_BIN:-} ]] || echo 'SKIPPED: the TypeScript client against a live cluster: MERIDIAN_BIN is not set'
    exec node --test --test-reporter=spec dist/esm/test/*.test.js
    ;;
package)
    mkdir -p "$out"
    npm pack --loglevel=error --pack-destination "$out"
    typedoc --logLevel Warn --treatWarningsAsErrors --out "$out/docs"
    ;;
install)
    : "${MERIDIAN_BIN:?run this by make}"
    exec node --test --test-reporter=spec dist/esm/test/install.js
    ;;
agent) print_command "$PWD/dist/esm/test/agent.js" ;;
bench)
    cd "$bench"
    if_changed node_modules/.stamp install_dependencies package.json package-lock.json
    print_command "$bench/bench.js"
    ;;
*)
    echo "unknown command $command: expected lint, package DIR, install, agent or bench" >&2
    exit 2
    ;;
esac
