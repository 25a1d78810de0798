#!/usr/bin/env bash
# Two builds of gridkv beside each other as clusters of three copies in memory, in one run: all nodes on one
# processor, the client on another. What a request costs is the processor time of all three nodes.
#
#   bench/cluster_versions.sh DIR BEFORE AFTER >section.md
#
# BEFORE and AFTER are programs `gridkv`; DIR is a directory for what they keep. Ratios are of AFTER to BEFORE:
# rates above 1 are faster, processor time below 1 is less. PAIRS, SECONDS_EACH and VALUE_SIZE say how much.
set -euo pipefail
cd "$(dirname "$0")/.."
dir=${1:?a directory}
before=$(realpath "${2:?the program before}")
after=$(realpath "${3:?the program after}")
bin=${CARGO_TARGET_DIR:-target}/release
mkdir -p "$dir"
data=$(mktemp -d "$dir/cluster-versions.XXXXXX")
. bench/three_nodes.sh
trap 'stop_clusters; rm -rf "$data"' EXIT

cluster "$before" 17600 "$data"
cluster "$after" 17000 "$data"
for level in quorum linearizable; do
    for reads in 0 1; do
        title="$([ $reads = 0 ] && echo SET || echo GET) at $level"
        echo "cluster_versions: $title" >&2
        "$bin/gridkv-bench" compare --a-name after --b-name before "$(target 17000 $level)" "$(target 17600 $level)" \
            --keys "${KEYS:-100000}" --value-size "${VALUE_SIZE:-64}" --client-cpus 1 -c 50 --reads $reads \
            --pairs "${PAIRS:-5}" --warmup 300ms --duration "${SECONDS_EACH:-2}s" --load --title "$title" \
            --markdown "$data/report.md" >/dev/null
    done
done
cat "$data/report.md"
