#!/usr/bin/env bash
# Tests snapshots in an S3-compatible store: upload, verification, retention, and all kinds of restore.
#
#   s3.sh GRIDKV seaweedfs|garage
#   s3.sh GRIDKV seaweedfs --versioned      also an aged, versioned bucket, which keeps the server busy for minutes
#
# The ports are fixed, so the suite runs in a network namespace. Needs `rclone`, `redis-cli`, `curl`, and the server,
# which verifies signatures. A step that begins with a version checks a behaviour of that server on which GridKV relies.
set -euo pipefail
gridkv=$(realpath "${1:?the gridkv binary}")
server=${2:?seaweedfs or garage}
dist=$(cd "$(dirname "$0")/../../../engine/dist" && pwd)
place=$(mktemp -d)
cd "$place"
trap 'kill -9 $(jobs -p) 2>/dev/null; wait 2>/dev/null; rm -rf "$place"' EXIT

# Garage prescribes the format of its keys.
AWS_ACCESS_KEY_ID=GK$(printf '%024d' 1) AWS_SECRET_ACCESS_KEY=$(printf '%064d' 2)
export AWS_ACCESS_KEY_ID AWS_SECRET_ACCESS_KEY AWS_REGION=us-east-1
export AWS_ENDPOINT=http://127.0.0.1:18333 AWS_ALLOW_HTTP=true
export RCLONE_CONFIG=/dev/null RCLONE_CONFIG_S3_TYPE=s3 RCLONE_CONFIG_S3_PROVIDER=Other RCLONE_CONFIG_S3_NO_CHECK_BUCKET=true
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

# s3 METHOD PATH [CURL_OPTION ...] prints the HTTP status.
s3() {
    curl -s -o /dev/null -w '%{http_code}' -X "$1" --aws-sigv4 aws:amz:us-east-1:s3 -H x-amz-content-sha256:UNSIGNED-PAYLOAD \
        --user "$AWS_ACCESS_KEY_ID:$AWS_SECRET_ACCESS_KEY" "$AWS_ENDPOINT/$2" "${@:3}"
}

start_seaweedfs() {
    echo "{\"identities\": [{\"name\": \"trial\", \"actions\": [\"Admin\", \"Read\", \"Write\", \"List\"], \"credentials\":
        [{\"accessKey\": \"$AWS_ACCESS_KEY_ID\", \"secretKey\": \"$AWS_SECRET_ACCESS_KEY\"}]}]}" >users.json
    weed server -dir store -ip 127.0.0.1 -ip.bind 127.0.0.1 -master.port 19333 -volume.port 18080 -filer.port 18888 \
        -master.volumeSizeLimitMB 512 -volume.max 50 -s3 -s3.port 18333 -s3.config users.json >>store.log 2>&1 &
    store=$! version="SeaweedFS $(weed version 2>&1 | awk '/^version/ { print $3 }')"
}
set_up_seaweedfs() { eventually s3 PUT backups --fail; }

start_garage() {
    cat >garage.toml <<EOF
metadata_dir = "store/meta"
data_dir = "store/data"
db_engine = "sqlite"
replication_factor = 1
compression_level = "none"
rpc_bind_addr = "127.0.0.1:19333"
rpc_public_addr = "127.0.0.1:19333"
rpc_secret = "$(printf '%064d' 3)"
s3_api = { s3_region = "us-east-1", api_bind_addr = "127.0.0.1:18333" }
EOF
    export GARAGE_CONFIG_FILE=garage.toml
    garage server >>store.log 2>&1 &
    store=$! version="Garage 2.2"
}
set_up_garage() {
    eventually garage status
    garage layout assign --zone here --capacity 10G "$(garage node id --quiet | cut -d@ -f1)"
    garage layout apply --version 1
    eventually garage bucket create backups
    garage key import --yes "$AWS_ACCESS_KEY_ID" "$AWS_SECRET_ACCESS_KEY"
    garage bucket allow --read --write backups --key "$AWS_ACCESS_KEY_ID"
}

mkdir store
"start_$server"
"set_up_$server" >>store.log 2>&1
eventually rclone touch s3:backups/probe

echo "$version: a missing file is a 404, a write is visible at once, and a missing bucket is an error"
[ "$(s3 GET backups/absent) $(s3 PUT backups/absent -d x) $(s3 GET backups/absent)" = "404 200 200" ]
[ "$(s3 DELETE backups/absent) $(s3 GET backups/absent)" = "204 404" ]
if "$gridkv" snapshots --at s3://absent 2>refusal; then exit 1; fi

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
grep -m1 -e SignatureDoesNotMatch -e AccessDenied alone.log
if grep -e wrong-secret -e "$AWS_ACCESS_KEY_ID" alone.log; then exit 1; fi
stop

echo "the next run uploads it, and a larger one; two are kept, and share their files"
node 1 alone --snapshot-to $at --snapshot-to-keep 2 --snapshot-to-timeout 20s
eventually lists $at auto-1
for n in $(seq 4); do head -c 10000000 /dev/urandom | redis-cli -p 17701 -x SET "large:$n" >/dev/null; done
fill 1 second; take auto-2; eventually lists $at 'auto-1 auto-2'

echo "a stalled store delays no client, and loses no snapshot"
kill -STOP "$store"
eventually grep -q "^State:.T" "/proc/$store/status"
fill 1 third; take auto-3
eventually has 1 'upload_failing 1'
holds 1 third
kill -CONT "$store"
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

echo "a restore outlasts a restart of the store"
mkdir gate
cat >gated.sh <<EOF
case \$1\$2 in get*.log) touch gate/reached; while [ ! -e gate/open ]; do sleep 0.1; done ;; esac
RCLONE_RETRIES=1 RCLONE_LOW_LEVEL_RETRIES=1 exec $dist/to-rclone.sh s3:backups/some/where "\$@"
EOF
"$gridkv" restore --at "command:sh gated.sh" --from latest --data patient >patient.log &
restore=$!
eventually test -e gate/reached
kill -9 "$store"
wait "$store" 2>/dev/null || true
touch gate/open
eventually grep 'waiting up to 15m for the store' patient.log
"start_$server"
wait $restore
grep 'restored 1004 keys' patient.log

echo "$version: a file that is damaged on the store's disk stays listed; the node replaces it"
node 1 rotting --segment 1MiB --snapshot-to s3://backups/rotting
eventually ready 1
fill 1 "marker-of-the-value-$(printf '%0100d' 0)"; take before; eventually has 1 'uploads_total 1'
# Flip a bit wherever the server has stored the value.
grep -robaF -m1 marker-of-the-value store | awk -F: '!seen[$1]++ { print $1, $2 }' | while read -r path offset; do
    printf l | dd of="$path" bs=1 seek="$offset" conv=notrunc status=none
done
# The restart empties the server's caches.
kill "$store"
wait "$store" || true
"start_$server"
eventually rclone copyto --ignore-times gated.sh s3:backups/probe
listed=$(rclone lsf -R s3:backups/rotting --files-only --include '*.log' | wc -l)
if "$gridkv" restore --at s3://backups/rotting --from before --data rotten 2>refusal; then exit 1; fi
grep -e --partial refusal
[ "$(rclone lsf -R s3:backups/rotting --files-only --include '*.log' | wc -l)" = "$listed" ]
take after; eventually has 1 'uploads_total 2'; eventually lists s3://backups/rotting 'before after'
"$gridkv" restore --at s3://backups/rotting --from before --data rotten | grep 'restored 1000 keys'
stop

echo "the removal of its backups frees all files of a former node"
for id in $("$gridkv" snapshots --at s3://backups/rotting | cut -d' ' -f1); do
    "$gridkv" snapshots --at s3://backups/rotting --remove "$id"
done
[ "$(rclone lsf -R s3:backups/rotting --files-only)" = index/OWNERS ]

if [ "${3:-}" = --versioned ]; then
    echo "$version: deleted objects of a versioned bucket hide others from listings; backups go on"
    [ "$(s3 PUT aged)" = 200 ]
    rclone backend versioning s3:aged Enabled
    for method in PUT DELETE; do s3 $method 'aged/complete/a.[1000-2100]/node-0' -d x >/dev/null; done
    node 1 aged --segment 1MiB --snapshot-to s3://aged --snapshot-to-keep 1
    eventually ready 1
    fill 1 aged; take auto-1; eventually lists s3://aged auto-1
    take auto-2; eventually lists s3://aged auto-2
    [ -z "$(rclone lsf -R s3:aged/complete --files-only --s3-list-version 2)" ]
    "$gridkv" restore --at s3://aged --from latest --data from-aged | grep 'restored 1000 keys'
    stop
fi

echo "a file that has changed in the store is refused"
file=s3:backups/$(rclone lsf -R s3:backups --files-only --include 'some/**.log' --format sp | sort -n | sed -n '$s/.*;//p')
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
