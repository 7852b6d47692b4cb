#!/usr/bin/env bash
# Runs mdBook with the given arguments. Installs it into $MERIDIAN_BUILD/mdbook first, once: from conda-forge if possible, otherwise from source.
set -euo pipefail

tools=${MERIDIAN_BUILD:-$HOME/.cache/meridian}/mdbook
version=0.5.2

if [[ "$(cat "$tools/stamp" 2>/dev/null)" != "$version" ]]; then
    if ! "$(dirname "$0")/conda.sh" "$tools" "mdbook==$version"; then
        echo 'mdbook: compiling mdBook (first run only); install micromamba, mamba or conda to download it instead' >&2
        cargo install --locked --debug --force --root "$tools" --target-dir "$tools/target" \
            --no-default-features --features search "mdbook@$version"
        rm -rf "$tools/target"
    fi
    echo "$version" >"$tools/stamp"
fi
exec "$tools/bin/mdbook" "$@"
