#!/usr/bin/env bash
# Builds an OCI image from the package that `package.sh` wrote to DIRECTORY. `image.sh DIRECTORY` adds
#
#   meridian-VERSION-linux-ARCHITECTURE.image.tar   for `podman load`, `docker load`, `skopeo copy oci-archive:…`
#
# The image contains only the meridian binary and the C and C++ libraries of the host's Debian release: no shell and no package
# manager. Building it requires no container engine, daemon or root privileges.
set -euo pipefail
here=$(cd "$(dirname "$0")" && pwd)
umask 022
out=$(cd "$1" && pwd)
"$here/tools.sh" mmdebstrap=mmdebstrap umoci=umoci jq=jq
. "$here/names.sh"
package=$out/meridian_${version}_$architecture.deb
[[ -f "$package" ]] || { echo "image: $package does not exist; run package.sh first" >&2; exit 1; }

work=$(mktemp -d)
trap 'rm -rf "$work"' EXIT

# The packages are extracted, not installed, so none of their scripts run. Their licence files are kept.
libraries=$work/libraries.tar
mmdebstrap --quiet --variant=extract --include=libc6,libgcc-s1,libstdc++6 "$(. /etc/os-release && echo "$VERSION_CODENAME")" "$libraries"
tar --delete --wildcards -f "$libraries" ./dev ./etc ./tmp ./var './usr/lib/*/gconv' './usr/share/[!d]*'

# The node's user has a numeric id, because Kubernetes cannot verify from a name that a user is not root.
user=7401
root=$work/root
mkdir -p "$root"/{etc/meridian,usr/bin,tmp,var/lib/meridian}
# From Debian 13 on, the dynamic loader is only in /usr, but binaries still refer to its old path.
for folder in lib lib64; do
    tar -tf "$libraries" "./$folder" >/dev/null 2>&1 || ln -s "usr/$folder" "$root/$folder"
done
chmod 1777 "$root/tmp"
chmod 700 "$root/var/lib/meridian"
dpkg-deb --fsys-tarfile "$package" | tar -xC "$root" ./usr/bin/meridian ./usr/share/doc/meridian
printf 'root:x:0:0:root:/:/sbin/nologin\nmeridian:x:%s:%s::/var/lib/meridian:/sbin/nologin\n' $user $user >"$root/etc/passwd"
printf 'root:x:0:\nmeridian:x:%s:\n' $user >"$root/etc/group"
layer() { tar -C "$root" --sort=name --mtime="@$SOURCE_DATE_EPOCH" --numeric-owner -f "$work/meridian.tar" "$@"; }
layer -c --owner=0 --group=0 --exclude=./var/lib/meridian .
layer -r --owner=$user --group=$user ./var/lib/meridian

tag=meridian:${version/+/-}
image=$work/oci:$tag
umoci init --layout "$work/oci"
umoci new --image "$image"
created=$(date -u -d "@$SOURCE_DATE_EPOCH" +%FT%TZ)
add() { umoci raw add-layer --image "$image" --history.created "$created" "$1"; }
add "$libraries"
add "$work/meridian.tar"
umoci config --image "$image" --no-history --os linux --architecture "$architecture" \
    --created "$created" \
    --config.user $user:$user --config.workingdir /var/lib/meridian --config.volume /var/lib/meridian \
    --config.env PATH=/usr/bin --config.entrypoint /usr/bin/meridian \
    --config.cmd serve --config.cmd --config --config.cmd /etc/meridian/node.toml \
    --config.exposedports 7401/tcp --config.exposedports 7501/tcp --config.exposedports 7601/tcp \
    --config.stopsignal SIGTERM
umoci gc --layout "$work/oci"

# Docker reads this manifest instead of the index of an OCI layout.
cd "$work/oci"
manifest=$(jq -r '"blobs/" + (.manifests[0].digest | sub(":"; "/"))' index.json)
jq -c --arg tag "$tag" 'def blob: "blobs/" + (.digest | sub(":"; "/"));
    [{Config: (.config | blob), RepoTags: [$tag], Layers: [.layers[] | blob]}]' "$manifest" >manifest.json
tar --sort=name --mode=u=rwX,go=rX --owner=0 --group=0 --numeric-owner --mtime="@$SOURCE_DATE_EPOCH" -cf "$out/$name.image.tar" -- *
ls -sh "$out/$name.image.tar"
