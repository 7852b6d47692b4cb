# shellcheck shell=bash
# shellcheck disable=SC2034 # The sourcing scripts use these variables.
# Sets the version and the timestamp of the artefacts, from the current commit. Sourced by package.sh and image.sh.
repository=$(cd "$(dirname "${BASH_SOURCE[0]}")/../.." && pwd)
version=$(sed -n '/^\[workspace.package\]/,/^\[/ s/^version = "\(.*\)"/\1/p' "$repository/Cargo.toml")
SOURCE_DATE_EPOCH=$(git -C "$repository" log -1 --format=%ct 2>/dev/null || date +%s)
export SOURCE_DATE_EPOCH
# Between releases, each commit's package must upgrade the packages of earlier commits.
if commit=$(git -C "$repository" rev-parse --short=7 HEAD 2>/dev/null) &&
    [[ -z "$(git -C "$repository" tag --points-at HEAD --list "v$version")" ]]; then
    version+="+$(git -C "$repository" rev-list --count HEAD).$commit"
fi
architecture=$(dpkg --print-architecture)
name=meridian-$version-linux-$architecture
