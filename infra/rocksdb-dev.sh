#!/usr/bin/env bash
# Provides RocksDB for development builds in $MERIDIAN_BUILD/rocksdb-dev.
# Uses conda-forge's static library of exactly the version that Cargo.lock names, which saves compiling it. Falls back to the library
# that infra/rocksdb.sh compiles, as release builds do. Either way the binary needs no shared library from conda.
set -euo pipefail
cd "$(dirname "$0")/.."

build=${MERIDIAN_BUILD:-$HOME/.cache/meridian}
lib=$build/rocksdb-dev

# The crate has RocksDB's version after the plus sign: 0.19.0+11.8.1.
version=$(awk '$0 == "name = \"librocksdb-sys\"" { getline; gsub(/.*\+|"/, ""); print; exit }' Cargo.lock)
# The C++ runtime must be at least as new as conda-forge's compiler.
packages=("rocksdb==$version" zstd-static zlib libstdcxx-devel_linux-64=16)

copy_prebuilt() {
    local env=$lib/env snappy=/usr/lib/x86_64-linux-gnu/libsnappy.a
    [[ "$(uname -sm)" == 'Linux x86_64' ]] || return
    infra/conda.sh "$env" "${packages[@]}" || return
    # conda-forge has no static Snappy.
    infra/package/tools.sh "$snappy=libsnappy-dev" || return
    cp "$snappy" "$env/lib/libz.a" "$env"/lib/gcc/*/*/libstdc++.a "$lib" || return
    # The zstd-sys crate bundles another version of zstd, so RocksDB's copy gets its own symbol names.
    nm --defined-only --extern-only "$env/lib/libzstd.a" | awk 'NF == 3 { print $3, "rocksdb_" $3 }' | sort -u >"$env/names" || return
    objcopy --redefine-syms "$env/names" "$env/lib/libzstd.a" "$lib/librocksdb-zstd.a" || return
    objcopy --redefine-syms "$env/names" "$env/lib/librocksdb.a" "$lib/librocksdb-core.a" || return
    rm -rf "$env"
    # A linker script, so that -lrocksdb also links the codecs. LZ4 comes from the lz4-sys crate.
    echo 'GROUP(-lrocksdb-core -l:libsnappy.a -l:libz.a -lrocksdb-zstd)' >"$lib/librocksdb.so"
}

mkdir -p "$build"
exec 9>"$lib.lock"
flock 9
if [[ "$(cat "$lib/stamp" 2>/dev/null)" != "${packages[*]}" || ! -e "$lib/librocksdb.so" && ! -e "$lib/librocksdb.a" ]]; then
    rm -rf "$lib"
    mkdir "$lib"
    if ! copy_prebuilt; then
        echo 'rocksdb: compiling from source, because the prebuilt library could not be installed (it needs x86-64 Linux, libsnappy-dev, and micromamba, mamba or conda)'
        rm -rf "${lib:?}"/*
        ln -s ../rocksdb/librocksdb.a "$lib"
    fi
    echo "${packages[*]}" >"$lib/stamp"
fi
[[ ! -L "$lib/librocksdb.a" ]] || infra/rocksdb.sh
