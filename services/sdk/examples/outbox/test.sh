#!/usr/bin/env bash
# Tests the outbox example against a real PostgreSQL and a node started from $MERIDIAN_BIN. `test.sh lint` only lints it.
set -euo pipefail
cd "$(dirname "$0")"
root=$(cd ../../../.. && pwd)
venv=${MERIDIAN_BUILD:?run this by make}/outbox-venv
python=$venv/bin/python

skip() {
    echo "SKIPPED: the outbox example: $1"
    exit 0
}

python3 -c 'import ensurepip, sys; assert sys.version_info >= (3, 14)' 2>/dev/null ||
    skip 'this machine has no Python 3.14 or later with venv'
requirements=$(cat requirements.txt ../../python/pyproject.toml)
if [[ "$(cat "$venv/installed" 2>/dev/null)" != "$requirements" ]]; then
    python3 -m venv --clear "$venv"
    "$python" -m pip install --quiet --disable-pip-version-check -r requirements.txt
    echo "$requirements" >"$venv/installed"
fi
# Use the client in this checkout, not the installed copy.
export PYTHONPATH=$root/services/sdk/python/src PYTHONDONTWRITEBYTECODE=1

if [[ "${1:-}" == lint ]]; then
    "$python" -m pip install --quiet --disable-pip-version-check -c ../../python/requirements/lint.txt mypy ruff types-protobuf
    "$python" -m ruff check --quiet --no-cache --config "$root/infra/pyproject.toml" .
    "$python" -m ruff format --quiet --no-cache --config "$root/infra/pyproject.toml" --diff .
    "$python" -m mypy --strict --no-error-summary --cache-dir "$venv/mypy-cache" outbox.py
    exit 0
fi

postgres=$("$root/infra/postgres/fetch.sh") || { (($? == 3)) && skip 'this machine has no PostgreSQL'; exit 1; }
postgres_bin=$(realpath "$(dirname "$postgres")")
tmp_dir=$(mktemp -d)
# The server listens only on a socket in its own directory. It refuses to run as root.
PGHOST=$(mktemp -d /tmp/outbox.XXXXXX)
export PGHOST PGPORT=5432 PGUSER=outbox PGDATABASE=postgres
unset PGHOSTADDR PGSERVICE
as_owner=()
if ((EUID == 0)); then
    chown nobody "$PGHOST"
    as_owner=(setpriv --reuid nobody --regid "$(id -g nobody)" --clear-groups)
fi
run_postgres() { env -C "$PGHOST" "${as_owner[@]}" "$postgres_bin/$1" -D data "${@:2}" >/dev/null; }
# shellcheck source=infra/testing/dev-cluster.sh
source "$root/infra/testing/dev-cluster.sh"
trap 'stop_dev || true; run_postgres pg_ctl stop -m immediate || true; rm -rf "$tmp_dir" "$PGHOST"' EXIT

run_postgres initdb -U "$PGUSER" -A trust -E UTF8 --no-locale --no-sync
run_postgres pg_ctl start -w -l log -o "-c listen_addresses= -c fsync=off -k $PGHOST"
unset MERIDIAN_ENDPOINT MERIDIAN_CONTEXT
start_dev "${MERIDIAN_BIN:?}" "$tmp_dir/cluster" --regions us
"$python" test_outbox.py
