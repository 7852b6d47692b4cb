#!/usr/bin/env bash
# Installs the missing Debian or Ubuntu packages that the build and the fault tests need.
# Needs: a Rust toolchain, a C++ compiler, apt-get. Changes nothing except through apt.
set -euo pipefail

say() { printf 'setup: %s\n' "$*"; }

# bindgen reads RocksDB's header with libclang and needs clang's own headers (stddef.h) beside it.
have_libclang() {
    [[ -n "${LIBCLANG_PATH:-}" ]] && return 0
    compgen -G '/usr/lib/llvm-*/lib/libclang*.so*' >/dev/null || compgen -G '/usr/lib/*/libclang*.so*' >/dev/null || return 1
    compgen -G '/usr/lib/llvm-*/lib/clang/*/include/stddef.h' >/dev/null || compgen -G '/usr/lib/clang/*/include/stddef.h' >/dev/null
}

if ! command -v cargo >/dev/null; then
    echo 'setup: cargo not found. Install Rust (https://rustup.rs), then try again.' >&2
    exit 1
fi

missing=()
have_libclang || missing+=(libclang-dev)
command -v mold >/dev/null || missing+=(mold)
command -v make >/dev/null || missing+=(make)
command -v pgrep >/dev/null || missing+=(procps)
command -v c++ >/dev/null || missing+=(g++)
# The fault tests need tools for network namespaces, broken links, small disks and clock jumps.
command -v ip >/dev/null || missing+=(iproute2)
command -v nft >/dev/null || [[ -x /usr/sbin/nft ]] || missing+=(nftables)
command -v mkfs.ext4 >/dev/null || [[ -x /usr/sbin/mkfs.ext4 ]] || missing+=(e2fsprogs)
compgen -G '/usr/lib/*/faketime/libfaketime.so*' >/dev/null || missing+=(libfaketime)

# The Python examples need a virtual environment.
python3 -c 'import ensurepip, venv' 2>/dev/null || missing+=(python3-venv)

if ((${#missing[@]} == 0)); then
    exit 0
fi

if ! command -v apt-get >/dev/null; then
    echo "setup: missing packages: ${missing[*]}. apt-get is not available; install them with this system's package manager." >&2
    exit 1
fi

as_root=()
if [[ "$(id -u)" != 0 ]]; then
    if ! command -v sudo >/dev/null; then
        echo "setup: packages are missing and sudo is not available. Run as root: apt-get install -y ${missing[*]}" >&2
        exit 1
    fi
    as_root=(sudo)
fi

say "installing ${missing[*]}"
export DEBIAN_FRONTEND=noninteractive
# An interrupted installation blocks every later one until its packages are configured.
"${as_root[@]}" dpkg --configure -a >/dev/null
# The lists may be stale or absent on a fresh machine: refresh them only if the first try fails.
if ! "${as_root[@]}" apt-get install -y --no-install-recommends "${missing[@]}" >/dev/null 2>&1; then
    "${as_root[@]}" apt-get update
    "${as_root[@]}" apt-get install -y --no-install-recommends "${missing[@]}"
fi
have_libclang || { echo 'setup: libclang is installed but was not found in the standard locations; set LIBCLANG_PATH to its directory' >&2; exit 1; }
