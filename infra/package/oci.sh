#!/usr/bin/env bash
# Writes an image archive that Podman, Docker and containerd can load: `oci.sh ARCHIVE NAME:TAG CONFIG LAYER…`.
# CONFIG is a jq expression for the image's execution parameters. Each LAYER is a tar file, compressed if its name ends in .gz.
set -euo pipefail
umask 022
archive=$(realpath -m "$1") tag=$2 config=$3
epoch=${SOURCE_DATE_EPOCH:-0}
work=$(mktemp -d)
trap 'rm -rf "$work"' EXIT
mkdir -p "$work/blobs/sha256"

digest() { openssl dgst -sha256 -r | cut -d ' ' -f 1; }

# Adds a file to the image, and prints its descriptor. Arguments: the file, and the end of its media type.
add_blob() {
    local sum
    sum=$(digest <"$1")
    ln -sf "$(realpath "$1")" "$work/blobs/sha256/$sum"
    jq -nc --arg type "$2" --arg sum "$sum" --argjson size "$(stat -L --format=%s "$1")" \
        '{mediaType: "application/vnd.oci.image.\($type)", digest: "sha256:\($sum)", $size}'
}

for layer in "${@:4}"; do
    if [[ $layer == *.gz ]]; then
        add_blob "$layer" layer.v1.tar+gzip >>"$work/layers"
        echo "\"sha256:$(gzip -dc "$layer" | digest)\"" >>"$work/diff-ids"
    else
        add_blob "$layer" layer.v1.tar | tee -a "$work/layers" | jq .digest >>"$work/diff-ids"
    fi
done

jq -sc --arg architecture "$(dpkg --print-architecture)" --argjson epoch "$epoch" \
    "{created: (\$epoch | todate), os: \"linux\", \$architecture, config: ($config), rootfs: {type: \"layers\", diff_ids: .}}" \
    "$work/diff-ids" >"$work/config"
jq -sc --argjson config "$(add_blob "$work/config" config.v1+json)" \
    '{schemaVersion: 2, mediaType: "application/vnd.oci.image.manifest.v1+json", $config, layers: .}' "$work/layers" >"$work/manifest"
# containerd takes the image's name from its own annotation, which must be a full reference.
add_blob "$work/manifest" manifest.v1+json | jq -c --arg tag "$tag" '{schemaVersion: 2, manifests: [. + {annotations:
    {"org.opencontainers.image.ref.name": $tag, "io.containerd.image.name": "docker.io/library/\($tag)"}}]}' >"$work/index.json"
echo '{"imageLayoutVersion":"1.0.0"}' >"$work/oci-layout"
# Docker reads this manifest instead of the index.
jq -c --arg tag "$tag" 'def blob: "blobs/" + (.digest | sub(":"; "/"));
    [{Config: (.config | blob), RepoTags: [$tag], Layers: [.layers[] | blob]}]' "$work/manifest" >"$work/manifest.json"

tar --dereference --sort=name --mode=u=rwX,go=rX --owner=0 --group=0 --numeric-owner --mtime="@$epoch" \
    -cf "$archive" -C "$work" blobs index.json manifest.json oci-layout
