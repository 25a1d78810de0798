"""Runs programs that use common client libraries. Each prints "passed" at its end.

programs/smoke.* use one node. The others use a cluster, and must see no error while one of its three nodes is killed.
"""

import argparse
import os
import subprocess
import sys
import time

from harness import BLACKBOX, CORES, Cluster, Failure, expect, until

SOURCES = BLACKBOX / "clients/programs"
PROGRAMS = [*sorted(path.name for path in SOURCES.glob("smoke.*")), "cluster.py", "cluster.mjs", "client_cache.py"]


def start_on_node(cluster, name):
    (node,) = cluster.start(cores=CORES, shards=2, keyspace_events="KEA")
    return cluster.program(name, SOURCES / name, node.port)


def has_three_masters(nodes):
    """Whether all nodes have the same slot map, in which each of them is a master."""
    first, *others = (node.client.must("CLUSTER", "SLOTS") for node in nodes)
    return all(other == first for other in others) and len({master[1] for _, _, master, *_ in first}) == 3


def start_on_cluster(cluster, name):
    nodes = cluster.start(request_timeout="3s")
    until(lambda: has_three_masters(nodes), "one slot map with three masters")
    settings = dict(stdin=subprocess.PIPE, env=os.environ | dict(WRITER=nodes[1].endpoint))
    program = cluster.program(name, SOURCES / name, nodes[0].host, nodes[0].port, **settings)
    until(lambda: program.expect_running() or "ready" in program.output().splitlines(), f"{name} to be ready")
    cluster.kill(nodes[2:])
    program.expect_running()
    program.process.stdin.write(b"end\n")
    program.process.stdin.close()
    return program


def passes(binary, name):
    is_standalone, started, outcome = name.startswith("smoke."), time.monotonic(), "ok"
    try:
        with Cluster(binary, 1 if is_standalone else 3) as cluster:
            output = (start_on_node if is_standalone else start_on_cluster)(cluster, name).expect_success(300)
            expect("passed" in output.splitlines(), f"{name} ended early:\n{output}")
            for node in cluster.nodes[:2]:
                node.expect_running()
    except Failure as failure:
        outcome = f"FAILED: {failure}"
    print(f"{name:16} {time.monotonic() - started:3.0f} s  {outcome}")
    return outcome == "ok"


parser = argparse.ArgumentParser(description=__doc__)
parser.add_argument("binary")
parser.add_argument("--only", nargs="+", choices=PROGRAMS, default=PROGRAMS)
options = parser.parse_args()
sys.exit(not all([passes(options.binary, name) for name in options.only]))
