#!/usr/bin/env bash
# Builds the binary and links it to bin/meridian: `build.sh` for development, `build.sh release` optimised.
# Run it with `make build` or `make release`, which set the environment.
set -euo pipefail
cd "$(dirname "$0")/.."
: "${CARGO_TARGET_DIR:?not set; run make build or make release}"

infra/setup.sh
infra/console.sh "${1:-}" || echo 'build: the web console could not be built; continuing without it' >&2
if [[ "${1:-}" == release ]]; then
    folder=release
    infra/rocksdb.sh
    cargo build --locked --release -p meridian-cli --bin meridian
else
    folder=debug
    infra/rocksdb-dev.sh
    cargo build --locked -p meridian-cli -p meridian-workspace-hack --bin meridian
fi
mkdir -p bin
ln -sfn "$CARGO_TARGET_DIR/$folder/meridian" bin/meridian
