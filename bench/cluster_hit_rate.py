"""Compares the hit rate of a three-node cache with that of one node.

    python3 bench/cluster_hit_rate.py target/release/gridkv [--eviction lru] [--replicas 1]

Both get the same Zipfian requests from a cache-aside client, which writes each key that it misses. The first half is
the warm-up. The single node has the memory of one copy of the cluster's data: 3 * --memory / --replicas. Tombstones may
exceed the limit, so the peak memory is printed too. Exits with 1 if the ratio is below 0.97. Needs redis-py.
"""

import argparse
import random
import re
import subprocess
import sys
import tempfile
import time
import urllib.request
from contextlib import ExitStack, suppress

import redis

DEFAULTS = dict(eviction="lfu", replicas=3, memory=8 << 20, keys=80_000, value=1_000, requests=200_000, seed=1, port=8600)
PIPELINE = 50


def get(node, path):
    with suppress(OSError), urllib.request.urlopen(f"http://127.0.0.1:{options.port + 6 + node}/{path}") as reply:
        return reply.read().decode()
    return ""


def start(stack, count, memory):
    data, port = stack.enter_context(tempfile.TemporaryDirectory()), options.port
    for node in range(count):
        line = f"--storage cache --max-memory {memory} --eviction {options.eviction} --cores 1 --pinned false"
        line += f" --listen 127.0.0.1:{port + node} --admin 127.0.0.1:{port + 6 + node} --core-ports off --log error"
        if count > 1:
            line += f" --cluster 127.0.0.1:{port + 3 + node} --data {data}/{node} --replicas {options.replicas}"
            line += " --request-timeout 5s " + (f"--join 127.0.0.1:{port + 3}" if node else "--bootstrap true")
        stack.callback(stack.enter_context(subprocess.Popen([options.binary, *line.split()])).kill)
    deadline = time.monotonic() + 60
    while not all(get(node, "readyz") for node in range(count)):
        assert time.monotonic() < deadline, "the nodes do not become ready"
        time.sleep(0.2)
    return [redis.Redis(port=port + node).pipeline(transaction=False) for node in range(count)]


def measure(count, memory):
    with ExitStack() as stack:
        clients, hits, peak, began = start(stack, count, memory), [], 0, time.monotonic()
        for step, first in enumerate(range(0, len(trace), PIPELINE)):
            client, keys = clients[step % count], trace[first : first + PIPELINE]
            for key in keys:
                client.get(key)
            for key, value in zip(keys, client.execute()):
                hits.append(value is not None)
                if value is None:
                    client.set(key, bytes(options.value))
            client.execute()
            if step % 100 == 0:
                peak = max(peak, int(re.search(r"^gridkv_store_memory_bytes (\d+)", get(step % count, "metrics"), re.M)[1]))
        measured, rate = hits[len(hits) // 2 :], len(hits) / (time.monotonic() - began)
        hit_rate = sum(measured) / len(measured)
        print(f"{count} node(s): hit rate {hit_rate:.4f}, peak memory {peak / memory:.2f} of the limit, {rate:.0f} reads/s")
        return hit_rate


parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
parser.add_argument("binary")
for name, default in DEFAULTS.items():
    parser.add_argument(f"--{name}", type=type(default), default=default, help=f"default: {default}")
options = parser.parse_args()
weights = [rank**-0.99 for rank in range(1, options.keys + 1)]
trace = random.Random(options.seed).choices([f"key:{it}" for it in range(options.keys)], weights, k=options.requests)
ratio = measure(3, options.memory) / measure(1, 3 * options.memory // options.replicas)
print(f"ratio {ratio:.3f}")
sys.exit(ratio < 0.97)
