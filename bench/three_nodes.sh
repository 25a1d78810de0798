# Clusters of three nodes in memory, all on processor 0, for the scripts that compare two builds.

cluster() { # program, first port, directory
    local program=$1 port=$2 data=$3 number join
    for number in 1 2 3; do
        join=()
        [ $number = 1 ] || join=(--join 127.0.0.1:$((port + 101)))
        "$program" --cpus 0 --storage memory --data "$data/$port-$number" --listen 127.0.0.1:$((port + number)) \
            --admin 127.0.0.1:$((port + 200 + number)) --cluster 127.0.0.1:$((port + 100 + number)) "${join[@]}" \
            >"$data/$port-$number.log" 2>&1 &
    done
    for number in 1 2 3; do
        for _ in $(seq 300); do
            if curl -sf "127.0.0.1:$((port + 200 + number))/readyz" >/dev/null; then continue 2; fi
            sleep 0.1
        done
        echo "node $number of $program does not become ready: see $data" >&2
        exit 1
    done
    # /readyz of a single node says so before the others have joined.
    for _ in $(seq 300); do
        if [ "$(curl -s "127.0.0.1:$((port + 201))/status" | grep -o '"state":"alive"' | wc -l)" = 3 ]; then return; fi
        sleep 0.1
    done
    exit 1
}

target() { # first port, level
    echo "resp://127.0.0.1:$(($1 + 1))?peers=127.0.0.1:$(($1 + 2)),127.0.0.1:$(($1 + 3))&consistency=$2"
}

stop_clusters() {
    kill $(jobs -p) 2>/dev/null || true
    wait 2>/dev/null || true
}
