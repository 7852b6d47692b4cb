#!/usr/bin/env bash
# Compiles the examples into the directory $1 (default: build). Needs a C23 compiler, pkg-config and librdkafka (on Debian, librdkafka-dev).
set -euo pipefail
sources=$(dirname "$0")
out=${1:-build}
flags=$(pkg-config --cflags --libs rdkafka)
read -ra rdkafka <<<"$flags"
mkdir -p "$out"
for program in producer consumer; do
    "${CC:-cc}" -std=c23 -O2 -Wall -Wextra -Werror -o "$out/$program" "$sources/$program.c" "$sources/common.c" "${rdkafka[@]}"
done
