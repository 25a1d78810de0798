#!/usr/bin/env python3
"""Counts the acknowledged BullMQ and RQ jobs that are lost in a fault, and the pauses. Needs root and iproute2.

The store is three GridKV nodes, or a Valkey primary and replica with three Sentinels, all with default settings.
Each host is a network namespace. The victim is the leader of the queues' slot, or the primary.

  kill       SIGKILL for the victim
  restart    SIGKILL, and a restart after one second
  partition  the victim and the other hosts lose each other's packets for 60 seconds; the clients reach all hosts
  all        SIGKILL for all servers, and a restart after one second

Each producer adds up to 10 jobs per second, of which every second one is due in an hour. A job is lost if it was
acknowledged, never ran, and is not queued at the end. A pause is the longest time between two jobs, which is at least
0.1 s for adding and 0.2 s for running. A worker that exits is restarted. The exit status is 1 if a job was lost.
"""

import argparse
import re
import sys
import time

from harness import HERE, HOSTS, PORT, PYTHON, Testbed, call, install, isolate, until

CLIENTS = dict(bullmq=("node", HERE / "failover_bullmq.js"), rq=(PYTHON, HERE / "failover_rq.py"))
FAULTS = ["kill", "restart", "partition", "all"]


def start_gridkv(testbed, options):
    """Returns all servers, of which the first is the victim, and those that the clients are given."""
    nodes = testbed.cluster(options.store, hosts=HOSTS)
    ask = lambda line: call(nodes[0].host, nodes[0].port, line)
    slot = int(ask("CLUSTER KEYSLOT db1").split()[0][1:])  # The hash tag of database 1.
    until(lambda: "fail?" not in ask("CLUSTER NODES"), "the slot map")
    ranges = re.findall(r":(\d+)\n:(\d+)\n\*\d+\n\$\d+\n(\S+)", ask("CLUSTER SLOTS"))
    leader = next(host for first, last, host in ranges if int(first) <= slot <= int(last))
    nodes.sort(key=lambda node: node.host != leader)
    if options.through == "haproxy":
        return nodes, [testbed.haproxy(nodes)]
    return nodes, nodes if options.through == "sentinel" else nodes[1:2]


def start_valkey(testbed, _):
    servers = [testbed.valkey(host=HOSTS[0]), testbed.valkey("--replicaof", HOSTS[0], PORT, host=HOSTS[1])]
    until(lambda: "state=online" in call(HOSTS[0], PORT, "INFO replication"), "the replica")
    for port in range(PORT + 1, PORT + 4):
        (config := testbed.directory / f"{port}.conf").write_text(f"sentinel monitor mymaster {HOSTS[0]} {PORT} 2\n")
        servers.append(testbed.valkey(config, "--sentinel", host=HOSTS[2], port=port))
    return servers, servers[2:]


class Library:
    """The producer and the worker of one library."""

    def __init__(self, testbed, name, entries):
        self.name, self.directory, self.exit_count = name, testbed.directory, 0
        addresses = [f"{entry.host}:{entry.port}" for entry in entries]
        self.start = lambda role: testbed.start(f"{name}-{role}", *CLIENTS[name], role, *addresses, cwd=self.directory)
        self.producer, self.worker = self.start("add"), self.start("work")

    def events(self, kind):
        """Returns pairs of a job's number and a time."""
        (path := self.directory / f"{self.name}.{kind}").touch()
        return [(int(i), float(at)) for i, at in map(str.split, path.read_text().splitlines())]

    def supervise(self):
        if self.worker.child.poll() is not None:
            self.exit_count += 1
            self.worker.start()

    def has_run_since(self, start):
        self.supervise()
        return sum(at > start for _, at in self.events("ran")) >= 25

    def report(self, fault, start):
        self.producer.kill()
        self.worker.kill()
        assert self.start("list").child.wait(120) == 0
        added, ran, stored = map(self.events, ("added", "ran", "stored"))
        lost = dict(added).keys() - dict(ran + stored).keys()
        pause = lambda events: max(b - a for (_, a), (_, b) in zip(events, events[1:]) if b > start)
        errors, repeats = added[-1][0] + 1 - len(added), len(ran) - len(dict(ran))
        print(
            f"{fault:9} {self.name:6} acknowledged {len(added)}, lost {len(lost)}, ran twice {repeats}, errors {errors},",
            f"pause in adding {pause(added):.1f} s, in running {pause(ran):.1f} s, worker exits {self.exit_count}",
            flush=True,
        )
        return len(lost)


def count_lost(testbed, fault, options):
    def wait(seconds):
        end = time.time() + seconds
        until(lambda: all([library.has_run_since(end - 5) for library in libraries]) and time.time() > end, "jobs to run")

    testbed.create_hosts()
    servers, entries = (start_valkey if options.store == "valkey" else start_gridkv)(testbed, options)
    libraries = [Library(testbed, name, entries) for name in CLIENTS]
    wait(10)
    start, victim = time.time(), servers[0].host
    if fault == "partition":
        with testbed.partition(victim):
            until(lambda: [library.supervise() for library in libraries] and time.time() > start + 60, "the end")
    else:
        victims = servers if fault == "all" else servers[:1]
        for server in victims:
            server.child.kill()
        time.sleep(1)
        for server in victims if fault != "kill" else []:
            server.child.wait()
            server.start()
    # Sentinel needs up to 20 seconds to demote a primary that has returned.
    wait(30 if fault == "partition" else 10)
    return sum(library.report(fault, start) for library in libraries)


def main():
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawTextHelpFormatter)
    parser.add_argument("store", help="the path of a gridkv binary, or `valkey`")
    parser.add_argument("--faults", nargs="+", choices=FAULTS, default=FAULTS)
    routes = ["survivor", "haproxy", "sentinel"]
    parser.add_argument("--through", choices=routes, default=routes[0], help="how the clients reach GridKV")
    parser.add_argument("--rounds", type=int, default=1)
    options = parser.parse_args()
    install()
    isolate()
    lost = 0
    for fault in options.faults * options.rounds:
        with Testbed() as testbed:
            lost += count_lost(testbed, fault, options)
    return lost > 0


if __name__ == "__main__":
    sys.exit(main())
