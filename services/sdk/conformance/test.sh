#!/usr/bin/env bash
# Runs the conformance tests of the clients against real nodes: test.sh [--full] [--only SCENARIO] [CLIENT…]
set -euo pipefail
cd "$(dirname "$0")"
: "${MERIDIAN_BUILD:?run this by make}" "${MERIDIAN_BIN:?run this by make}"
exec python3 -B -m driver "$@"
