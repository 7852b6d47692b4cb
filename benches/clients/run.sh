#!/usr/bin/env bash
# Compares each Meridian client with its language's Kafka client. See README.md, or `run.sh --help`.
set -euo pipefail
export MERIDIAN_BUILD=${MERIDIAN_BUILD:-$HOME/.cache/meridian}
here=$(dirname "$(realpath "$0")")
exec python3 -B -c 'import sys; sys.path[0] = sys.argv.pop(1); from compare.main import main; main()' "$here" "$@"
