#!/usr/bin/env bash
# Tests snapshots in an S3-compatible store: upload, verification, retention, and all kinds of restore.
#
# The ports are fixed, so the suite runs in a network namespace.
# Needs `rclone`, `redis-cli`, `curl`, and SeaweedFS's `weed`, which acts as the store and verifies signatures.
set -euo pipefail
gridkv=$(realpath "${1:?the gridkv binary}")
dist=$(cd "$(dirname "$0")/../../../engine/dist" && pwd)
place=$(mktemp -d)
cd "$place"
trap 'kill -9 $(jobs -p) 2>/dev/null; wait 2>/dev/null; rm -rf "$place"' EXIT

export AWS_ACCESS_KEY_ID=trial-access AWS_SECRET_ACCESS_KEY=trial-secret AWS_REGION=us-east-1
export AWS_ENDPOINT=http://127.0.0.1:18333 AWS_ALLOW_HTTP=true
export RCLONE_CONFIG=/dev/null RCLONE_CONFIG_S3_TYPE=s3 RCLONE_CONFIG_S3_PROVIDER=SeaweedFS
export RCLONE_CONFIG_S3_ENV_AUTH=true RCLONE_CONFIG_S3_ENDPOINT=$AWS_ENDPOINT
unset AWS_CA_BUNDLE

eventually() {
    for _ in $(seq 600); do
        if "$@" >/dev/null 2>&1; then return; fi
        sleep 0.2
    done
    tail -n 5 ./*.log
    echo "FAILED: $*" >&2
    exit 1
}
# node NUMBER DIRECTORY [OPTION ...]
node() {
    "$gridkv" --cores 1 --listen "127.0.0.1:1770$1" --admin "127.0.0.1:1771$1" --data "${@:2}" 2>>"$2.log" &
    nodes[$1]=$!
}
stop() { kill "${nodes[@]}" && wait "${nodes[@]}" && nodes=(); }
ready() { curl -fs "127.0.0.1:1771$1/readyz"; }
has() { curl -fs "127.0.0.1:1771$1/metrics" | grep -x "gridkv_snapshot_$2"; }
lists() { [ "$("$gridkv" snapshots --at "$1" | awk '/ complete( without.*)?$/ { sub(/\..*/, ""); print }' | xargs)" = "$2" ]; }
fill() { seq 1000 | sed "s/.*/SET key:& $2/" | redis-cli -p "1770$1" >/dev/null; }
holds() { [ "$(seq 1000 | sed 's/^/GET key:/' | redis-cli -p "1770$1" | grep -cx "$2")" = 1000 ]; }
take() { "$gridkv" snapshot "$1" --node 127.0.0.1:17701 "${@:2}" >/dev/null; }

echo "{\"identities\": [{\"name\": \"trial\", \"actions\": [\"Admin\", \"Read\", \"Write\", \"List\"], \"credentials\":
    [{\"accessKey\": \"$AWS_ACCESS_KEY_ID\", \"secretKey\": \"$AWS_SECRET_ACCESS_KEY\"}]}]}" >users.json
mkdir store
weed server -dir store -ip 127.0.0.1 -ip.bind 127.0.0.1 -master.port 19333 -volume.port 18080 -filer.port 18888 \
    -master.volumeSizeLimitMB 512 -volume.max 50 -s3 -s3.port 18333 -s3.config users.json >store.log 2>&1 &
store=$!
eventually rclone mkdir s3:backups
eventually rclone touch s3:backups/probe

echo "an endpoint without TLS is refused, and the error names the setting"
at=s3://backups/some/where
if env -u AWS_ALLOW_HTTP "$gridkv" snapshots --at $at 2>refusal; then exit 1; fi
grep AWS_ALLOW_HTTP=true refusal
if AWS_ALLOW_HTTP=0 "$gridkv" config --check --snapshot-to $at 2>refusal; then exit 1; fi
grep AWS_ALLOW_HTTP=true refusal
"$gridkv" config --check --snapshot-to $at

echo "a wrong key is reported without being revealed"
AWS_SECRET_ACCESS_KEY=wrong-secret node 1 alone --snapshot-to $at
eventually ready 1
fill 1 first; take auto-1
eventually has 1 'upload_failing 1'
grep -m1 SignatureDoesNotMatch alone.log
if grep -e wrong-secret -e trial-access alone.log; then exit 1; fi
stop

echo "the next run uploads it, and a larger one; two are kept, and share their files"
node 1 alone --snapshot-to $at --snapshot-to-keep 2 --snapshot-to-timeout 20s
eventually lists $at auto-1
for n in $(seq 4); do head -c 10000000 /dev/urandom | redis-cli -p 17701 -x SET "large:$n" >/dev/null; done
fill 1 second; take auto-2; eventually lists $at 'auto-1 auto-2'

echo "a stalled store delays no client, and loses no snapshot"
kill -STOP $store
eventually grep -q "^State:.T" /proc/$store/status
fill 1 third; take auto-3
eventually has 1 'upload_failing 1'
holds 1 third
kill -CONT $store
eventually lists $at 'auto-2 auto-3'
eventually has 1 'upload_failing 0'
[ "$(rclone size --json s3:backups | sed 's/.*"bytes":\([0-9]*\).*/\1/')" -lt 60000000 ]
[ "$(rclone lsf -R s3:backups --files-only | grep -c auto-1)" = 0 ]
stop
"$gridkv" restore --at $at --from latest --data latest
node 1 latest
eventually ready 1
holds 1 third
stop

echo "a file that has changed in the store is refused"
file=s3:backups/$(rclone lsf -R s3:backups --files-only --include '*.log' --format sp | sort -n | sed -n '$s/.*;//p')
rclone cat "$file" | tr f g >changed && rclone copyto --ignore-times changed "$file"
if "$gridkv" restore --at $at --from auto-2 --data changed-data 2>refusal; then exit 1; fi
grep 'has changed since the upload' refusal

echo "three members upload, one of them through rclone"
at=s3://backups/cluster
member() { node "$1" "$2$1" --node-id "$2$1" --cluster "127.0.0.1:1772$1" --segment 1MiB --request-timeout 30s "${@:3}"; }
member 1 old --bootstrap --snapshot-to $at
member 2 old --join 127.0.0.1:17721 --snapshot-to $at
member 3 old --join 127.0.0.1:17721 --snapshot-to "command:$dist/to-rclone.sh s3:backups/cluster"
settled() { [ "$("$gridkv" status --node 127.0.0.1:17701 | grep -c 'alive.*100.0%')" = 3 ]; }
eventually settled; eventually ready 2; eventually ready 3
fill 1 shared; take whole --cluster
eventually lists $at whole
eventually has 3 'uploads_total 1'; has 3 'upload_failures_total 0'

echo "two of them complete a backup while the third is down, which undoes a FLUSHDB"
kill -9 "${nodes[2]}" && unset 'nodes[2]'
is_dead() { grep '^old2 .*dead' < <("$gridkv" status --node 127.0.0.1:17701); }
eventually is_dead
fill 1 newer
redis-cli -e -p 17701 ACL SETUSER reader on '>secret' +get '~*'
redis-cli -e -p 17701 FUNCTION LOAD $'#!lua name=seven\nredis.register_function("seven", function() return 7 end)'
take nightly --cluster
eventually lists $at 'whole nightly'
redis-cli -e -p 17701 FLUSHDB
"$gridkv" restore --at $at --from latest --node 127.0.0.1:17703 --database 0
holds 1 newer
stop

echo "four new members restore that backup at the same time"
for n in 1 2 3 4; do
    echo "new$n 127.0.0.1:1772$n $("$gridkv" keygen "key$n" | sed -n 's/public key //p')"
done >members
"$gridkv" plan --at $at --from nightly --members members --out plan
seq 4 | xargs -P4 -I{} "$gridkv" restore --at $at --plan plan --identity key{} --data new{}
for n in 1 2 3 4; do member $n new; done
for n in 1 2 3 4; do eventually ready $n && holds $n newer || exit 1; done
[ "$(redis-cli -p 17704 FCALL seven 1 key)" = 7 ]
[ "$(redis-cli -p 17704 AUTH reader secret)" = OK ]
stop
echo "all checks passed"
