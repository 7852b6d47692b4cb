#!/usr/bin/env bash
# Packages a binary. `package.sh BINARY DIRECTORY` writes these files to DIRECTORY, replacing any earlier packages:
#
#   meridian_VERSION_ARCHITECTURE.deb            for Debian and Ubuntu
#   meridian-VERSION-linux-ARCHITECTURE.tar.gz   the same files, for /usr/local
#   meridian-VERSION-linux-ARCHITECTURE.debug    the binary's symbols
set -euo pipefail
here=$(cd "$(dirname "$0")" && pwd)
umask 022
binary=$(realpath "$1")
mkdir -p "$2"
out=$(cd "$2" && pwd)
"$here/tools.sh" dpkg-shlibdeps=dpkg-dev objcopy=binutils
. "$here/names.sh"

work=$(mktemp -d)
trap 'rm -rf "$work"' EXIT
package=$work/package
usr=$package/usr
doc=$usr/share/doc/meridian
put() { install -D -m 644 "$1" "$usr/$2"; }

install -D -m 755 "$binary" "$usr/bin/meridian"
# Backtraces show functions and lines if the debug symbols are next to the binary or in /usr/lib/debug/usr/bin.
objcopy --only-keep-debug "$binary" "$work/$name.debug"
(cd "$work" && objcopy --strip-unneeded --remove-section=.comment --add-gnu-debuglink="$name.debug" "$usr/bin/meridian")

# Files that the binary itself generates.
say() {
    mkdir -p "$(dirname "$usr/share/$1")"
    "$binary" "${@:2}" >"$usr/share/$1"
}
"$binary" manual --out "$usr/share/man/man1"
gzip -9n "$usr"/share/man/man1/*
say bash-completion/completions/meridian completions bash
say fish/vendor_completions.d/meridian.fish completions fish
say zsh/vendor-completions/_meridian completions zsh
# zsh runs the completion file as a function on the first Tab press.
echo "[[ \$funcstack[1] != _meridian ]] || _clap_dynamic_completer_meridian" >>"$usr/share/zsh/vendor-completions/_meridian"
say meridian/node.toml config example
sed -i 's,^#data = .*,data = "/var/lib/meridian",' "$usr/share/meridian/node.toml"
grep -q '^data = "/var/lib/meridian"$' "$usr/share/meridian/node.toml"

for file in alerts.yml prometheus.yml dashboards/{world,region,node,stream,billing}.json; do
    put "$repository/infra/observability/$file" "share/meridian/observability/$file"
done
put "$repository/infra/meridian-node.service" lib/systemd/system/meridian-node.service
put "$here/sysusers.conf" lib/sysusers.d/meridian.conf
put "$here/tmpfiles.conf" lib/tmpfiles.d/meridian.conf
put "$repository/LICENSE" share/doc/meridian/copyright
put "$repository/CHANGELOG.md" share/doc/meridian/changelog
gzip -9n "$doc/changelog"
"$here/licences.sh" | gzip -9n >"$doc/licences-of-libraries.gz"

tar --sort=name --owner=0 --group=0 --numeric-owner --mtime="@$SOURCE_DATE_EPOCH" \
    --transform="s,^usr,$name,;s,zsh/vendor-completions,zsh/site-functions," \
    -C "$package" -cf - usr | gzip -n >"$work/$name.tar.gz"

install -d "$package/etc/meridian" "$package/DEBIAN"
install -m 755 "$here"/deb/* "$package/DEBIAN"
# Compute the shared library dependencies and their minimum versions. The tool requires a source package's control file.
mkdir "$work/debian"
: >"$work/debian/control"
# Prefer the distribution's libraries to those of a separately installed compiler.
multiarch=$(dpkg-architecture --query DEB_HOST_MULTIARCH)
libraries=$(cd "$work" && dpkg-shlibdeps -l"/lib/$multiarch" -O "$usr/bin/meridian" | sed 's/^shlibs:Depends=//')
# apt installs ca-certificates by default. As a hard dependency, it would block upgrades of hosts without a package repository.
cat >"$package/DEBIAN/control" <<END
Package: meridian
Version: $version
Architecture: $architecture
Maintainer: The developers of Meridian
Installed-Size: $(du -sk "$usr" | cut -f1)
Depends: $libraries, passwd, systemd | systemd-standalone-sysusers, systemd | systemd-standalone-tmpfiles
Recommends: ca-certificates
Section: net
Priority: optional
Description: globally distributed event bus
 Applications publish events to their nearest region, over gRPC or the Kafka
 protocol, and consume the events of all regions from there. This package
 contains the meridian command and the meridian-node systemd service, which runs
 one node of a cluster.
END
(cd "$package" && find usr -type f -exec md5sum {} + | sort -k2 >DEBIAN/md5sums)
dpkg-deb --root-owner-group -Zzstd -z10 --build "$package" "$work/meridian_${version}_$architecture.deb" >/dev/null

rm -f "$out"/meridian[-_]*
mv "$work"/meridian[-_]* "$out"
ls -sh "$out"/meridian[-_]*
