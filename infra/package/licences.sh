#!/usr/bin/env bash
# Prints the licences of the libraries that are compiled into the binary: the list of libraries, each distinct licence text, and then the
# licences of the invoice font, the web console and the manual. `licences.sh meridian-operator` prints those of the operator.
set -euo pipefail
cd "$(dirname "$0")/../.."
package=${1:-meridian-cli}
sources=("${CARGO_HOME:-$HOME/.cargo}"/registry/src/*)
crates=$(cargo tree --locked --offline -p "$package" -e normal,no-proc-macro --prefix none -f '{p}|{l}' |
    sed -n 's/ (\*)$//; s/ (.*)|/|/; s/^\([^ ]*\) v\([^ |]*\)|/\1|\2|/p' | grep -v '^meridian-' | sort -u)

declare -A text users
echo "Third-party libraries in the ${package%-cli} binary, and their licences:"
echo
while IFS='|' read -r crate version licence; do
    printf '%s %s: %s\n' "$crate" "$version" "$licence"
    for source in "${sources[@]}"; do
        # RocksDB, lz4 and zstd are vendored inside the crates that compile them.
        while read -r file; do
            sum=$(tr -d ' \n' <"$file" | cksum)
            text[$sum]=$file
            users[$sum]+="${users[$sum]:+, }$crate"
        done < <(find "$source/$crate-$version" -maxdepth 2 -type f 2>/dev/null | grep -iE '/(licen[cs]e|copying|notice)[^/]*$' | sort)
    done
done <<<"$crates"

while IFS=$'\t' read -r names sum; do
    printf '\n%s\n%s\n\n' "$(printf '=%.0s' {1..100})" "$names"
    cat "${text[$sum]}"
done < <(for sum in "${!text[@]}"; do printf '%s\t%s\n' "${users[$sum]}" "$sum"; done | sort)

[[ $package == meridian-cli ]] || exit 0
printf '\n%s\n' "$(printf '=%.0s' {1..100})"
cat services/billing/invoice/font/LICENSE

printf '\n%s\n' "$(printf '=%.0s' {1..100})"
cat services/console/web/dist/licences.txt

printf '\n%s\n' "$(printf '=%.0s' {1..100})"
cat services/console/web/dist/docs/licences.txt
