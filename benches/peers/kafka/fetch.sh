#!/usr/bin/env bash
# Downloads Kafka's jars into a directory, unless it exists, and prints its path as the last line.
# Usage: fetch.sh [DIRECTORY]. The default is a directory in $MERIDIAN_BUILD/peers that is specific to this pom.xml.
# Requires Maven 3.10, access to its configured registry, and Java 25 or later.
set -euo pipefail
here=$(cd "$(dirname "${BASH_SOURCE[0]}")" && pwd)

version=$(sed -n 's|.*<kafka.version>\(.*\)</kafka.version>.*|\1|p' "$here/pom.xml")
sum=$(cksum <"$here/pom.xml")
folder=${1:-${MERIDIAN_BUILD:-$HOME/.cache/meridian}/peers/kafka-$version-${sum%% *}}

if [[ ! -d "$folder" ]]; then
    command -v mvn >/dev/null || { echo 'fetch: no mvn found: install Maven 3.10 and JDK 25' >&2; exit 1; }
    mkdir -p "$(dirname "$folder")"
    # Download into a temporary directory and rename it at the end, so that a failed download is not mistaken for a complete one.
    fresh=$(mktemp -d "$folder.XXXXXX")
    trap 'rm -rf "$fresh"' EXIT
    mvn -q -B -f "$here/pom.xml" dependency:copy-dependencies -DincludeScope=runtime -DoutputDirectory="$fresh" >&2
    chmod 755 "$fresh"
    mv -T "$fresh" "$folder"
fi
cd "$folder" && pwd
