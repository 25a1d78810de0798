#!/usr/bin/env bash
# Builds a Debian package from a compiled binary:
#
#   cargo build --profile dist --package gridkv && engine/dist/package.sh target/dist/gridkv DIR
#
# Writes the package to DIR and prints its path. Requires dpkg-deb, which every Debian system has.
set -euo pipefail
program=$(realpath "${1:?path of the gridkv binary}")
out=$(realpath "${2:?where the package goes}")
dist=$(cd "$(dirname "$0")" && pwd)
version=${VERSION:-$("$program" --version | cut -d' ' -f2)}
architecture=$(dpkg --print-architecture)
# This fails if the binary was built without S3.
"$program" config --snapshot-to s3://bucket >/dev/null

root=$(mktemp -d)
trap 'rm -rf "$root"' EXIT
chmod 755 "$root"
put() { install -D -m "$1" "$2" "$root/$3"; }
put 755 "$program" usr/bin/gridkv
strip "$root/usr/bin/gridkv"
put 640 "$dist/gridkv.toml" etc/gridkv/gridkv.toml
put 644 "$dist/gridkv.service" usr/lib/systemd/system/gridkv.service
put 644 "$dist/gridkv.sysusers" usr/lib/sysusers.d/gridkv.conf
put 755 "$dist/to-directory.sh" usr/share/gridkv/to-directory.sh
put 755 "$dist/to-rclone.sh" usr/share/gridkv/to-rclone.sh
put 644 "$dist/alerts.yaml" usr/share/doc/gridkv/alerts.yaml
put 644 "$dist/haproxy.cfg" usr/share/doc/gridkv/haproxy.cfg
put 644 "$dist/grafana.json" usr/share/doc/gridkv/grafana.json
put 644 "$dist/../../LICENSE" usr/share/doc/gridkv/copyright
mkdir -p "$root"/usr/share/{man/man1,bash-completion/completions,zsh/vendor-completions,fish/vendor_completions.d}
"$program" man "$root/usr/share/man/man1"
gzip -9n "$root"/usr/share/man/man1/*
(cd "$dist/../docs" && find . -name '*.md' -exec install -D -m 644 {} "$root/usr/share/doc/gridkv/{}" \;)
gzip -9n <"$dist/../CHANGELOG.md" >"$root/usr/share/doc/gridkv/NEWS.gz"
gzip -9n >"$root/usr/share/doc/gridkv/changelog.gz" <<END
gridkv ($version) unstable; urgency=medium

  * Built from commit ${COMMIT:-unknown}. NEWS.gz has the changes.

 -- GridKV <gridkv@localhost>  $(date --rfc-email --utc ${SOURCE_DATE_EPOCH:+--date "@$SOURCE_DATE_EPOCH"})
END
"$program" completions bash >"$root/usr/share/bash-completion/completions/gridkv"
"$program" completions zsh >"$root/usr/share/zsh/vendor-completions/_gridkv"
"$program" completions fish >"$root/usr/share/fish/vendor_completions.d/gridkv.fish"

mkdir "$root/DEBIAN"
cat >"$root/DEBIAN/control" <<END
Package: gridkv
Version: $version
Architecture: $architecture
Maintainer: GridKV <gridkv@localhost>
Installed-Size: $(du -sk "$root" | cut -f1)
Depends: ca-certificates, libc6 (>= 2.36), libgcc-s1, libstdc++6, procps
Recommends: systemd
Section: database
Priority: optional
Description: replicated, Redis-compatible key-value store
 GridKV is thread-per-core and built on io_uring. It runs as a single node or
 as a self-healing cluster.
END
echo /etc/gridkv/gridkv.toml >"$root/DEBIAN/conffiles"
cat >"$root/DEBIAN/postinst" <<'END'
#!/bin/sh
set -e
[ "$1" = configure ] || exit 0
if command -v systemd-sysusers >/dev/null; then
    systemd-sysusers gridkv.conf
elif ! getent passwd gridkv >/dev/null; then
    useradd --system --user-group --home-dir /var/lib/gridkv --shell /usr/sbin/nologin gridkv
fi
# The file may contain a password.
chown root:gridkv /etc/gridkv/gridkv.toml
install -d -m 700 -o gridkv -g gridkv /var/lib/gridkv
if [ -d /run/systemd/system ]; then
    systemctl daemon-reload
    if [ -z "$2" ]; then
        systemctl enable --now gridkv
    else
        systemctl try-restart gridkv
    fi
fi
END
cat >"$root/DEBIAN/prerm" <<'END'
#!/bin/sh
set -e
if [ "$1" = remove ] && [ -d /run/systemd/system ]; then
    systemctl disable --now gridkv
fi
END
cat >"$root/DEBIAN/postrm" <<'END'
#!/bin/sh
set -e
[ -d /run/systemd/system ] && systemctl daemon-reload
if [ "$1" = purge ] && [ -d /var/lib/gridkv ]; then
    echo "gridkv: the data in /var/lib/gridkv was kept; remove it if it is no longer needed"
fi
exit 0
END
chmod 755 "$root"/DEBIAN/p*
package="$out/gridkv_${version}_$architecture.deb"
dpkg-deb --root-owner-group --build "$root" "$package" >/dev/null
echo "$package"
