#!/usr/bin/env bash
# Compiles RocksDB once into $MERIDIAN_BUILD/rocksdb/librocksdb.a. Release builds link it, through ROCKSDB_LIB_DIR (see the Makefile).
# Development builds use it only if infra/rocksdb-dev.sh finds no prebuilt library.
# The sources, their list and the flags come from the librocksdb-sys crate. Header parsing dominates the compile time, so several sources
# are compiled as one unit and the most common headers are precompiled. This takes a third of the time.
# A stamp file next to the library records its inputs. The library is rebuilt only when they change.
set -euo pipefail
cd "$(dirname "$0")/.."

build=${MERIDIAN_BUILD:-$HOME/.cache/meridian}
lib=$build/rocksdb
# Source bytes per compilation unit. Larger units save little more time, and take over a gigabyte of memory each.
unit_bytes=${ROCKSDB_UNIT_BYTES:-200000}

version_of() { awk -v name="name = \"$1\"" '$0 == name { getline; gsub(/version = |"/, ""); print; exit }' Cargo.lock; }
version=$(version_of librocksdb-sys)
[[ -n "$version" ]] || { echo 'rocksdb: librocksdb-sys is missing from Cargo.lock' >&2; exit 1; }

flags=(-O2 -std=c++20 -fPIC -ffunction-sections -fdata-sections -w -include cstdint
    -DNDEBUG -DLZ4 -DHAVE_ALIGNED_NEW -DHAVE_UINT128_EXTENSION -DOS_LINUX -DROCKSDB_PLATFORM_POSIX
    -DROCKSDB_LIB_IO_POSIX -DROCKSDB_SCHED_GETCPU_PRESENT -DROCKSDB_AUXV_GETAUXVAL_PRESENT -DROCKSDB_FALLOCATE_PRESENT
    -DROCKSDB_RANGESYNC_PRESENT)
# Target the same processors as .cargo/config.toml. They support crc32c in hardware.
case "$(uname -m)" in
    x86_64) flags+=(-march=x86-64-v2) ;;
    aarch64) flags+=(-march=armv8-a+crc+crypto) ;;
esac
stamp="librocksdb-sys $version; lz4-sys $(version_of lz4-sys); ${flags[*]}; $(c++ -dumpfullversion -dumpversion)"
up_to_date() { [[ -f "$lib/librocksdb.a" && "$(cat "$lib/stamp" 2>/dev/null)" == "$stamp" ]]; }

up_to_date && exit 0
mkdir -p "$lib"
exec 9>"$lib/lock"
flock 9
up_to_date && exit 0

# Prints the directory in which cargo stores a package's sources.
sources_of() {
    python3 -c '
import json, pathlib, sys
packages = json.load(sys.stdin)["packages"]
print(next(pathlib.Path(p["manifest_path"]).parent for p in packages if p["name"] == sys.argv[1]))' "$1" <<<"$metadata"
}
host=$(rustc -vV | sed -n 's/^host: //p')
metadata=$(cargo metadata --quiet --locked --format-version 1 --filter-platform "$host")
crate=$(sources_of librocksdb-sys)
lz4=$(sources_of lz4-sys)

# Reuse the objects of an interrupted build if it had the same inputs.
work=$build/rocksdb-build
[[ "$(cat "$work/stamp" 2>/dev/null)" == "$stamp" ]] || rm -rf "$work"
mkdir -p "$work"
printf '%s' "$stamp" >"$work/stamp"

# List one compilation unit per line. Neighbouring sources are grouped, because they share the most headers.
{
    grep -v -x -F util/build_version.cc "$crate/rocksdb_lib_sources.txt" | sed 's|^|rocksdb/|'
    echo build_version.cc
} | while read -r source; do
    printf '%s %s\n' "$(stat -c %s "$crate/$source")" "$source"
done | awk -v most="$unit_bytes" '
    size > 0 && size + $1 > most { print line; size = 0; line = "" }
    { size += $1; line = line " " $2 }
    END { print line }' >"$work/units"
units=$(wc -l <"$work/units")

# A precompiled header must be the first include, so it replaces cstdint in the flags and includes cstdint itself.
shared=$work/shared.h
includes=(-I"$crate" -I"$crate/rocksdb/include" -I"$crate/rocksdb" -I"$lz4/liblz4/lib")
compile() {
    c++ "${flags[@]/#cstdint/$shared}" "${includes[@]}" "$@"
}

# Compiles a unit. Sources that cannot share a unit, because their file-local names collide, are compiled one by one.
compile_unit() {
    local number=$1 source sources
    [[ ! -f "$work/$number.done" ]] || return 0
    read -ra sources <<<"$(sed -n "${number}p" "$work/units")"
    printf '#include "%s"\n' "${sources[@]/#/$crate/}" >"$work/$number.cc"
    if ! compile -c "$work/$number.cc" -o "$work/$number.o" 2>"$work/$number.log"; then
        rm -f "$work/$number.o"
        for source in "${sources[@]}"; do
            compile -c "$crate/$source" -o "$work/$number-$(tr / - <<<"$source").o"
        done
    fi
    touch "$work/$number.done"
}

echo "rocksdb: compiling librocksdb-sys $version (first build only); this takes about six minutes on two cores"
started=$SECONDS
printf '#include <cstdint>\n#include "db/db_impl/db_impl.h"\n' >"$shared"
if [[ ! -f "$shared.gch" ]]; then
    c++ "${flags[@]}" "${includes[@]}" -x c++-header "$shared" -o "$shared.new"
    mv "$shared.new" "$shared.gch"
fi
jobs=$(nproc)
for ((number = 1; number <= units; number++)); do
    ((number <= jobs)) || wait -n
    ((number % 10 != 0)) || echo "rocksdb: compiling unit $number of $units ($((SECONDS - started)) s elapsed)"
    compile_unit "$number" &
done
for ((number = 1; number <= jobs; number++)); do
    wait -n
done

# Link the compiler's C++ runtime statically, so that the binary runs on hosts with an older one.
runtime=$(c++ -print-file-name=libstdc++.a)
[[ ! -f $runtime ]] || cp "$runtime" "$lib"
rm -f "$lib/librocksdb.a.new"
find "$work" -name '*.o' -print0 | sort -z | xargs -0 ar rcs "$lib/librocksdb.a.new"
mv "$lib/librocksdb.a.new" "$lib/librocksdb.a"
printf '%s' "$stamp" >"$lib/stamp"
echo "rocksdb: done in $((SECONDS - started)) s"
# Only the archive is needed from here on.
rm -rf "$work"
