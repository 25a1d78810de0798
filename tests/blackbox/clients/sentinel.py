"""Shows that unmodified Sentinel clients find another node when theirs is partitioned or killed.

Each client increments a counter and prints its value. Each of three nodes is partitioned in turn, and then killed. A
fault lasts until all clients have recovered, and the script prints their longest pauses.
"""

import argparse
import contextlib
import subprocess
import threading
import time

from harness import BLACKBOX, Cluster, until

CLIENTS = {
    "redis-py": ["sentinel.py"],
    "ioredis": ["sentinel.mjs", "ioredis"],
    "node-redis": ["sentinel.mjs", "redis"],
}


@contextlib.contextmanager
def killed(node):
    node.kill()
    yield
    node.start()


def measure(cluster, names):
    successes = {name: [0] for name in names}

    def record(name, lines):
        for _ in lines:
            successes[name].append(time.monotonic())

    def wait_for_progress():
        since = time.monotonic() + 10
        for name, times in successes.items():
            until(lambda: times[-1] > since, name)

    nodes = cluster.start(hosts=cluster.create_hosts())
    for name in names:
        file, *arguments = CLIENTS[name] + [node.endpoint for node in nodes]
        client = cluster.program(name, BLACKBOX / "clients/programs" / file, *arguments, stdout=subprocess.PIPE)
        threading.Thread(target=record, args=(name, client.process.stdout), daemon=True).start()
    wait_for_progress()
    for fault, inject in ("partition", lambda node: cluster.partition(node.host)), ("kill", killed):
        begin = time.monotonic()
        for node in nodes:
            with inject(node):
                wait_for_progress()
            cluster.settle()
        for name, times in successes.items():
            pause = max(b - a for a, b in zip(times, times[1:]) if b > begin)
            print(f"{fault:9} {name:12} longest pause {pause:.1f} s")


parser = argparse.ArgumentParser(description=__doc__)
parser.add_argument("binary")
parser.add_argument("--only", nargs="+", choices=CLIENTS, default=list(CLIENTS))
options = parser.parse_args()
with Cluster(options.binary, 3, "file") as cluster:
    measure(cluster, options.only)
