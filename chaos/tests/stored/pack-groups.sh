#!/usr/bin/env bash
# Like pack-regions.sh, for a cluster with grants to single sign-on groups (feature level 13).
#
#   chaos/tests/stored/pack-groups.sh MERIDIAN VERSION      writes VERSION-groups.tar.gz here
#
# Needs jq. Do not run it while the tests run, and never replace an archive.
set -euo pipefail
# shellcheck source=chaos/tests/stored/pack-common.sh
source "$(dirname "$0")/pack-common.sh" "$1" "$2-groups"

start
meridian grant create group:platform owner cluster
meridian grant create 'group:/Order Team' developer 'orders*'
record . grant list
stop_dev
pack
