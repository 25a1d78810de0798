#!/usr/bin/env bash
# Builds a container image from a compiled binary:
#
#   cargo build --profile dist --package gridkv && engine/dist/image.sh target/dist/gridkv
#   podman run --security-opt seccomp=engine/dist/seccomp.json --env GRIDKV_PASSWORD=secret -p 7379:7379 gridkv
#
# For cluster-aware clients, add `--env GRIDKV_ANNOUNCE=HOST:7379 -p 14500-14531:14500-14531` (two ports per core).
#
# Container runtimes block io_uring by default. seccomp.json allows the same system calls as the systemd unit.
# Set BUILDER to podman, buildah or docker. CA_BUNDLE names the root certificates, with which the node verifies S3.
set -euo pipefail
program=$(realpath "${1:?path of the gridkv binary}")
dist=$(cd "$(dirname "$0")" && pwd)
# This fails if the binary was built without S3.
"$program" config --snapshot-to s3://bucket >/dev/null
place=$(mktemp -d)
trap 'rm -rf "$place"' EXIT
root=$place/root
install -D -m 755 "$program" "$root/usr/bin/gridkv"
strip "$root/usr/bin/gridkv"
ldd "$program" | grep -o '/[^ ]*' | while read -r library; do
    install -D -m 755 "$library" "$root$library"
done
bundle=/etc/ssl/certs/ca-certificates.crt
install -D -m 644 "${CA_BUNDLE:-$bundle}" "$root$bundle"
install -d -m 700 "$place/data"
install -d -m 1777 "$root/tmp"
# The default format of Podman and Buildah has no health check.
BUILDAH_FORMAT=docker "${BUILDER:-podman}" build --tag "${TAG:-gridkv}" \
    --label "org.opencontainers.image.version=$("$program" --version | cut -d' ' -f2)" \
    --label "org.opencontainers.image.revision=${COMMIT:-unknown}" --file "$dist/Containerfile" "$place"
