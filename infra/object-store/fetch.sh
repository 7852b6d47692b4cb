#!/usr/bin/env bash
# Installs SeaweedFS from conda-forge once, and prints the path of its binary, `weed`. The backup tests use it as their S3 server.
# Usage: fetch.sh [DIRECTORY]. The default is $MERIDIAN_BUILD/seaweedfs, where the tests look.
# Needs micromamba, mamba or conda, and exits with 3 without them.
set -euo pipefail

folder=${1:-${MERIDIAN_BUILD:-$HOME/.cache/meridian}/seaweedfs}
if [[ ! -x "$folder/bin/weed" ]]; then
    "$(dirname "$0")/../conda.sh" "$folder" seaweedfs
fi
"$folder/bin/weed" version >&2
echo "$folder/bin/weed"
