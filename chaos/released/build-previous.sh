#!/usr/bin/env bash
# Prints the path of the previous release's `meridian` binary. The first run builds it, which takes as long as a full build.
set -euo pipefail
: "${MERIDIAN_BUILD:?run this by make}"
release=0.3.0 commit=43ce93590268fcd8cc7e89fbddfd0f7d4ad130cc
folder=$(realpath -m "$MERIDIAN_BUILD/released/$release")
if [[ ! -x $folder/meridian ]]; then
    tree=$folder/source/server
    mkdir -p "$tree"
    git -C "$(dirname "$0")/../.." archive "$commit" | tar -x -C "$tree"
    (cd "$tree" && CARGO_TARGET_DIR=target CARGO_INCREMENTAL=0 cargo build --locked -p meridian-cli --bin meridian >&2)
    mv "$tree/target/debug/meridian" "$folder"
    rm -rf "$tree"
fi
echo "$folder/meridian"
