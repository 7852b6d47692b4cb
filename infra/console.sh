#!/usr/bin/env bash
# Builds the web console and the manual into services/console/web/dist if a source file has changed.
# The binary embeds that directory. Requires Node.js 26 or later. Installs mdBook if it is missing.
# Only `console.sh release` checks all of the manual's sources, because each new dist recompiles the node.
set -euo pipefail
cd "$(dirname "$0")/../services/console/web"

built=dist/index.html
mode=${1:-}
manual_sources=dist/docs/sources.txt
newer() {
    # Ignore generated files, tests, and the directory itself, whose modification time changes with each build.
    find . ../../../proto ../../../docs/reference/errors.md ../../../docs/operate/runbook.md ../../../infra/mdbook.sh \
        \( -path ./node_modules -o -path ./dist -o -path ./src/gen -o -path ./dev -o -path ./e2e \) -prune -o ! -path . -newer "$built" -print -quit
    [[ "$mode" == release ]] || return 0
    find ../../../docs -newer "$built" -print -quit
    # The manual also contains the files that its pages link to.
    while read -r source; do
        [[ ! "../../../$source" -nt "$built" ]] || echo "$source"
    done <"$manual_sources"
}
[[ ! -f "$built" || ! -f "$manual_sources" || -n "$(newer)" ]] || exit 0

node_version=$(node --version 2>/dev/null) || node_version=none
if [[ ! "$node_version" =~ ^v([0-9]+) ]] || ((BASH_REMATCH[1] < 26)) || ! command -v npm >/dev/null; then
    echo "console: the build requires Node.js 26 or later with npm (Node.js found: $node_version). Install it
(https://nodejs.org), or run infra/console.sh on another machine and copy its services/console/web/dist here." >&2
    exit 1
fi
echo 'console: building the web console and the manual'
[[ node_modules/.package-lock.json -nt package-lock.json ]] || npm ci --no-audit --no-fund
# Build into a temporary directory, so that an interrupted build leaves no partial output.
npm run --silent build -- --outDir node_modules/.dist --emptyOutDir --logLevel warn
rm -rf dist
mv node_modules/.dist dist
