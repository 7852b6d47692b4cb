#!/usr/bin/env bash
# Runs the steps of docs/operate/security.md in order: `test-secured.sh WORK DEBIAN.tar`, inside the namespaces that test.sh creates.
set -euo pipefail
work=$1 debian=$2
page=$(cd "$(dirname "$0")/../../docs" && pwd)/operate/security.md
. "$(dirname "$0")/hosts.sh"

boot_all
package=$(compgen -G "$work/dist/*.deb")
for host in "${hosts[@]}"; do
    on "$host" apt-get install "./${package##*/}" || fail 'the package cannot be installed'
done

for step in "$work"/steps/*; do
    case "$step" in
        *' first') follow "$step" 1 on 1 ;;
        *' each')
            for host in "${hosts[@]}"; do
                # Copy the node's certificates as the page describes, once they exist.
                made=$work/host-1/root/pki/node-$host
                [[ ! -d "$made" ]] || cp -r "$made" "$work/host-$host/root"
                follow "$step" "$host" on "$host"
            done
            ;;
    esac
done

# Clients without an API key or without TLS must be rejected.
expect_rejected() { ! on 2 meridian stream list --timeout 5s "$@" || fail "this should be refused: $*"; }
expect_rejected --endpoint http://10.0.0.1:7401
expect_rejected --endpoint https://10.0.0.1:7401
expect_rejected --endpoint https://10.0.0.1:7401 --tls-ca /etc/meridian/tls/ca.crt

printf '\nthe security page: %s steps, all done\n' "$(find "$work/steps" -type f | wc -l)"
