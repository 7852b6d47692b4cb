#!/usr/bin/env bash
# Tests and packages the Python client. With MERIDIAN_BIN, the tests include a live cluster and the guide's examples.
#   test.sh [test PYTEST_ARGUMENT… | lint | format | generate | package DIR | install | agent | bench]
# PYTHON selects the interpreter. Tools are installed in a virtual environment under $MERIDIAN_BUILD.
set -euo pipefail
command=${1:-test}
[[ $command != package ]] || out=$(realpath -m "${2:?usage: test.sh package DIR}")
cd "$(dirname "$0")"
bench=$(cd ../../../benches/clients/python && pwd)
interpreter=${PYTHON:-python3}

if ! version=$("$interpreter" -c 'import ensurepip, sys; assert sys.version_info >= (3, 14); print(sys.version)' 2>/dev/null); then
    echo 'SKIPPED: the Python client: this machine has no Python 3.14 or later with venv'
    [[ $command == test || $command == lint || $command == install || $command == agent ]]
    exit
fi
# The environment imports the client from this checkout, so each checkout has its own.
venv=$(realpath -m "${MERIDIAN_BUILD:-$HOME/.cache/meridian}/python-client-$(cksum <<<"$PWD $version" | cut -d ' ' -f 1)")
python=$venv/bin/python
export RUFF_NO_CACHE=true
# Modules are compiled on first use, which is faster than compiling whole packages on installation.
unset PYTHONDONTWRITEBYTECODE

# Installs the packages of a requirements file, unless they are installed.
require() (
    mkdir -p "$venv"
    exec 9>"$venv/lock"
    flock 9
    if [[ ! -f $venv/created ]]; then
        "$interpreter" -m venv "$venv"
        echo "$PWD/src" >"$("$python" -c 'import site; print(site.getsitepackages()[0])')/meridian_sdk.pth"
        touch "$venv/created"
    fi
    if ! cmp -s "$1" "$venv/installed-${1##*/}"; then
        "$python" -m pip install --quiet --disable-pip-version-check --no-compile -r "$1" >&2
        cp "$1" "$venv/installed-${1##*/}"
    fi
)

ruff() { "$venv/bin/ruff" "$@" --quiet --config pyproject.toml . "$bench"; }
print_command() { "$python" -c 'import json, sys; print(json.dumps([sys.executable, sys.argv[1]]))' "$1"; }
build_wheel() {
    require requirements/package.txt
    "$python" -m hatchling build --target wheel --directory "$1"
}

scratch=$(mktemp -d)
trap 'rm -rf "$scratch"' EXIT
require requirements/test.txt
case $command in
test)
    [[ -n ${MERIDIAN_BIN:-} ]] || echo 'SKIPPED: the Python client against a live cluster: MERIDIAN_BIN is not set'
    "$python" -m pytest --quiet --basetemp "$scratch/tests" "${@:2}"
    ;;
lint)
    require requirements/lint.txt
    ruff format --diff
    ruff check
    "$python" tools/generate.py "$scratch"
    for file in "$scratch"/*; do
        cmp -s "$file" "src/meridian_sdk/${file##*/}" || {
            echo "src/meridian_sdk/${file##*/} is out of date: run services/sdk/python/test.sh generate" >&2
            exit 1
        }
    done
    MYPYPATH=src "$python" -m mypy --no-error-summary --cache-dir "$venv/mypy-cache" src tests/typing_check.py
    ;;
format)
    require requirements/lint.txt
    ruff check --fix-only
    ruff format
    ;;
generate)
    require requirements/lint.txt
    "$python" tools/generate.py src/meridian_sdk
    ;;
package)
    build_wheel "$out"
    "$python" tools/reference.py "$out/docs"
    ;;
install)
    : "${MERIDIAN_BIN:?run this by make}"
    build_wheel "$scratch"
    MERIDIAN_WHEEL=$(echo "$scratch"/*.whl) "$python" -m pytest --quiet --basetemp "$scratch/tests" tests/install.py
    ;;
agent) print_command "$PWD/tests/agent.py" ;;
bench)
    require "$bench/requirements.txt"
    # Compiling during a trial would count towards its peak memory.
    "$python" -c 'import confluent_kafka, meridian_sdk'
    print_command "$bench/bench.py"
    ;;
*)
    echo "unknown command $command: expected test, lint, format, generate, package DIR, install, agent or bench" >&2
    exit 2
    ;;
esac
