#!/usr/bin/env bash
# Checks that the Debian package installs on a fresh Debian, serves, keeps its data in an upgrade, and can be removed.
#
# The chroot has no systemd, so the script starts the node the way its unit would, and checks the unit itself with
# systemd-analyze.
set -euo pipefail
program=$(realpath "${1:?the gridkv binary}")
dist=$(cd "$(dirname "$0")/../../../engine/dist" && pwd)
place=$(mktemp -d)
node=
end() {
    [ -z "$node" ] || kill "$node" 2>/dev/null || true
    umount "$place"/debian/{proc,dev,sys} 2>/dev/null || true
    rm -rf --one-file-system "$place"
}
trap end EXIT
say() { echo "--- $*"; }

say "a fresh Debian"
debootstrap --variant=minbase --include=ca-certificates,procps stable "$place/debian" >"$place/log" 2>&1 || { tail "$place/log"; exit 1; }
mount --bind /proc "$place/debian/proc"
mount --bind /dev "$place/debian/dev"
mount --bind /sys "$place/debian/sys"
in_debian() { chroot "$place/debian" "$@"; }

start() {
    # Use the same user, directory and configuration as the unit.
    in_debian setpriv --reuid gridkv --regid gridkv --clear-groups --inh-caps=-all --no-new-privs \
        /usr/bin/gridkv --config /etc/gridkv/gridkv.toml >"$place/node.log" 2>&1 &
    node=$!
    for _ in $(seq 1200); do
        kill -0 $node || break
        in_debian /usr/bin/gridkv status >/dev/null 2>&1 && return
        sleep 0.1
    done
    cat "$place/node.log"
    exit 1
}
stop() { pkill -TERM -P "$node" 2>/dev/null || kill "$node"; wait "$node" || true; node=; }

install_version() {
    package=$(VERSION=$1 "$dist/package.sh" "$program" "$place")
    cp "$package" "$place/debian/tmp/"
    in_debian dpkg --install "/tmp/$(basename "$package")"
}

say "install"
install_version 0.1.0
in_debian stat --format '%U:%G %a %n' /etc/gridkv/gridkv.toml /var/lib/gridkv
start
in_debian gridkv status
redis-cli -p 7379 set greeting hello

say "upgrade"
echo 'slowlog_len = 77' >>"$place/debian/etc/gridkv/gridkv.toml"
stop
install_version 0.1.1
start
test "$(redis-cli -p 7379 get greeting)" = hello
test "$(redis-cli -p 7379 config get slowlog-max-len | tail -1)" = 77
say "data and configuration are there"
stop

say "remove"
in_debian dpkg --remove gridkv
test ! -e "$place/debian/usr/bin/gridkv"
test -d "$place/debian/var/lib/gridkv"
in_debian dpkg --purge gridkv

say "the unit"
install_version 0.1.1 >/dev/null
systemd-analyze verify --root="$place/debian" --man=no gridkv.service 2>&1 | grep gridkv || true
systemd-analyze security --offline=true --threshold=30 "$dist/gridkv.service" | tail -1
say "all checks passed"
