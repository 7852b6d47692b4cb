#!/usr/bin/env bash
# Provides a PostgreSQL server in DIRECTORY/bin, from this machine or else from conda-forge, and prints the path of `postgres`.
# The sink tests start it on loopback, as the user nobody if they run as root.
# Usage: fetch.sh [DIRECTORY]. The default is $MERIDIAN_BUILD/postgres, where the tests look.
# Requires a PostgreSQL server, micromamba, mamba or conda, and exits with 3 without them.
set -euo pipefail

folder=${1:-${MERIDIAN_BUILD:-$HOME/.cache/meridian}/postgres}
if [[ ! -x "$folder/bin/postgres" ]]; then
    # Remove the remains of a failed download or of an uninstalled server.
    rm -rf "$folder"
    # Debian does not put the server binaries on PATH.
    own=$(command -v initdb || printf '%s\n' /usr/lib/postgresql/*/bin/initdb | sort -V | tail -n 1)
    if [[ -x "$own" ]]; then
        mkdir -p "$folder"
        ln -s "$(dirname "$(readlink -f "$own")")" "$folder/bin"
    else
        prefix=$folder
        if ((EUID == 0)); then
            # The user nobody cannot enter root's home, and an environment cannot be moved.
            prefix=$(mktemp -d /var/tmp/meridian-postgres.XXXXXX)
            chmod 755 "$prefix"
            prefix=$prefix/env
            mkdir -p "$folder"
            ln -s "$prefix/bin" "$folder/bin"
        fi
        "$(dirname "$0")/../conda.sh" "$prefix" postgresql
    fi
fi
"$folder/bin/postgres" --version >&2
echo "$folder/bin/postgres"
