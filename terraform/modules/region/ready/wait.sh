#!/usr/bin/env bash
# Waits until the node at $READY is ready and the node $REPLACES, if set, is removed, which happens once its replicas have moved.
set -euo pipefail

is_ready() { curl --silent --show-error --fail --max-time 10 ${TLS_CA:+--cacert "$TLS_CA"} "$READY"; }
is_gone() {
    local nodes
    nodes=$(meridian node list --json) && ! grep --quiet --extended-regexp "\"node\": *$REPLACES\b" <<<"$nodes"
}
await() {
    until said=$("$1" 2>&1); do
        # curl exits with 60 if it does not trust the certificate. Retrying would not help.
        if (($? == 60)); then
            printf 'the certificate at %s is signed by an untrusted CA; set tls_ca to the path of the CA certificate\n%s\n' "$READY" "$said" >&2
            exit 1
        fi
        if ((SECONDS > LIMIT)); then
            printf '%s\n%s\n' "$2" "$said" >&2
            exit 1
        fi
        sleep 2
    done
}

await is_ready "the node at $READY is not ready; check /var/log/cloud-init-output.log and \`journalctl -u meridian-node\` on its machine"
[[ -z "$REPLACES" ]] || await is_gone "node $REPLACES has not been removed yet; check its progress with \`meridian node list\` and \`meridian shard list\`"
