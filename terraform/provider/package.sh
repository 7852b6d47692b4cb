#!/usr/bin/env bash
# Builds the provider. `package.sh DIRECTORY` writes the layout of a Terraform `filesystem_mirror` to DIRECTORY,
#
#   meridian.internal/meridian/meridian/terraform-provider-meridian_VERSION_SYSTEM.zip
#
# for this machine, or for each of TARGETS="linux_amd64 linux_arm64 darwin_arm64".
set -euo pipefail
mkdir -p "$1"
out=$(cd "$1" && pwd)
cd "$(dirname "$0")"
version=$(sed -n 's/^version = "\(.*\)"$/\1/p' ../../Cargo.toml | head -n 1)
mirror=$out/meridian.internal/meridian/meridian
work=$(mktemp -d)
trap 'rm -rf "$work"' EXIT

mkdir -p "$mirror"
for target in ${TARGETS:-$(go env GOOS)_$(go env GOARCH)}; do
    binary=$work/terraform-provider-meridian_v$version
    # The build must be reproducible, because Terraform's lock files record the archive's checksum.
    CGO_ENABLED=0 GOOS=${target%_*} GOARCH=${target#*_} \
        go build -trimpath -buildvcs=false -ldflags "-s -w -X main.version=$version" -o "$binary" .
    TZ=UTC touch -d 2026-01-01 "$binary"
    archive=$mirror/terraform-provider-meridian_${version}_$target.zip
    TZ=UTC python3 -m zipfile -c "$archive" "$binary"
    echo "$archive"
done
