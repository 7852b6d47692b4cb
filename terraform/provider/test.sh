#!/usr/bin/env bash
# Runs the Terraform provider's tests. MERIDIAN_BIN names the binary for the cluster under test. Arguments go to `go test`.
# `test.sh lint` only lints the provider and checks the format of all Terraform files; it needs no binary.
# Tests that cannot run on this machine print `SKIPPED: name: reason`.
set -euo pipefail
cd "$(dirname "$0")"

# Disable Terraform's online check for a newer version.
export CHECKPOINT_DISABLE=1

skip() {
    printf 'SKIPPED: %s: %s\n' "$1" "$2"
}

if ! command -v go >/dev/null; then
    skip 'the Terraform provider' 'this machine has no go'
    exit
fi

if [[ ${1:-} == lint ]]; then
    ../../infra/lint-go.sh
    if command -v terraform >/dev/null; then
        terraform fmt -check -recursive -diff ..
    else
        skip 'terraform fmt' 'this machine has no terraform'
    fi
    exit 0
fi

command -v terraform >/dev/null || skip "the provider's acceptance tests" 'this machine has no terraform'
[[ -n ${MERIDIAN_BIN:-} ]] || skip "the provider's acceptance tests" 'MERIDIAN_BIN names no binary'
# `test.sh lint` runs vet.
go test -vet=off -count=1 -timeout 15m "$@" ./...
