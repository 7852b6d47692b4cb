#!/usr/bin/env bash
# Lints every shell script (shellcheck) and Python file (ruff, mypy) that git tracks or does not ignore.
# Runs all linters even if one fails. A linter that cannot be installed prints `SKIPPED: name: reason`.
set -euo pipefail
cd "$(dirname "$0")/.."
root=$PWD
venv=$(realpath -m "${MERIDIAN_BUILD:-$HOME/.cache/meridian}/linters")
status=0

# This script is embedded in each machine's user data, so even a new comment can make Terraform replace machines.
machine_script=terraform/modules/region/machine.sh
example=services/sdk/examples/python
kafka_tests=services/api/kafka/clients/python

shell_files=() example_files=() kafka_files=() other_files=()
shebang='^#!.*[/ ](ba|da)?sh( |$)'
files=$(git -c core.quotePath=false ls-files --cached --others --exclude-standard --deduplicate)
while IFS= read -r file; do
    [[ -f $file ]] || continue
    case $file in
        "$machine_script") ;;
        *.sh) shell_files+=("$file") ;;
        # services/sdk/python/test.sh lints these, with the client's dependencies.
        services/sdk/python/*.py | benches/clients/python/*.py) ;;
        # services/sdk/examples/outbox/test.sh lints these.
        services/sdk/examples/outbox/*.py) ;;
        "$example"/*.py) example_files+=("$root/$file") ;;
        "$kafka_tests"/*.py) kafka_files+=("$root/$file") ;;
        *.py) other_files+=("$root/$file") ;;
        *)
            if [[ ${file##*/} != *.* ]] && IFS= read -r -n 100 line <"$file" && [[ $line =~ $shebang ]]; then
                shell_files+=("$file")
            fi
            ;;
    esac
done <<<"$files"

if infra/package/tools.sh shellcheck=shellcheck; then
    shellcheck --external-sources --source-path=SCRIPTDIR "${shell_files[@]}" || status=1
    # The script sources a file that exists only on the provisioned machines, and that file sets PACKAGE.
    shellcheck --exclude=SC1091,SC2153 "$machine_script" || status=1
else
    echo 'SKIPPED: shellcheck: installation failed'
fi

# mypy needs the libraries that the Kafka tests import.
requirements=$(cat infra/lint-requirements.txt "$kafka_tests/requirements.txt")
if [[ "$(cat "$venv/installed" 2>/dev/null)" != "$requirements" ]]; then
    if ! python3 -m venv --clear "$venv" ||
        ! "$venv/bin/python" -m pip install --quiet --disable-pip-version-check -r /dev/stdin <<<"$requirements"; then
        echo 'SKIPPED: ruff and mypy: installation failed'
        exit "$status"
    fi
    echo "$requirements" >"$venv/installed"
fi
export PATH=$venv/bin:$PATH RUFF_NO_CACHE=true

# run_ruff and run_mypy take DIRECTORY FILE… and use the pyproject.toml in DIRECTORY.
run_ruff() {
    env -C "$1" ruff check --quiet --config pyproject.toml "${@:2}" || status=1
    env -C "$1" ruff format --quiet --config pyproject.toml --check --diff "${@:2}" || status=1
}
run_mypy() {
    env -C "$1" mypy --no-error-summary --cache-dir "$venv/mypy-cache/$1" "${@:2}" || status=1
}

run_ruff "$kafka_tests" "${kafka_files[@]}"
run_mypy "$kafka_tests" "${kafka_files[@]}"

stubs=$venv/stubs
mkdir -p "$stubs"
python -m grpc_tools.protoc -Iproto --pyi_out="$stubs" --mypy_grpc_out="quiet:$stubs" \
    proto/meridian/v1/{common,events,groups,queues,streams}.proto
run_ruff "$example" "${example_files[@]}"
MYPYPATH=$stubs run_mypy "$example" "${example_files[@]}"

# Tests need no type annotations.
sources=() module_sources=()
for file in "${other_files[@]}"; do
    [[ ${file##*/} != test_* ]] || continue
    sources+=("$file")
    [[ $file != "$root"/terraform/modules/* ]] || module_sources+=("$file")
done
run_ruff infra "${other_files[@]}"
run_mypy infra "${sources[@]}"
# The Terraform modules also support Debian's Python 3.11.
run_mypy infra --python-version 3.11 "${module_sources[@]}"

exit "$status"
