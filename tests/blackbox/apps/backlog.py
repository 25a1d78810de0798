"""Works off a backlog of delayed jobs with a cold cache and a new leader, and prints the time until the first job.

  restart  all nodes are stopped and started, one at a time
  kill     the leader is killed

The store is one node with two cores (database 0), or three nodes (database 1), with the default timeouts. One client is
BullMQ. The other promotes all due jobs in one script before each pop, as Laravel's queue does. Any error is a failure.
"""

import argparse
import time

from harness import BLACKBOX, CORES, UNTUNED, Cluster, expect

POP = """local due = redis.call('zrangebyscore', KEYS[1], '-inf', '+inf')
if #due > 0 then redis.call('zremrangebyrank', KEYS[1], 0, #due - 1) end
for i = 1, #due, 100 do redis.call('rpush', KEYS[2], unpack(due, i, math.min(i + 99, #due))) end
return redis.call('lpop', KEYS[2])"""


def run(options, size, fault):
    with Cluster(options.binary, size, "file") as cluster:
        # A debug build on a busy machine needs the longer limits.
        patience = dict(script_timeout="60s", request_timeout="30s") if options.patient else {}
        nodes = cluster.start(**UNTUNED | dict(cores=CORES if size == 1 else 1, pinned="false") | patience)
        nodes, database = (nodes, 0) if size == 1 else (cluster.replicas("db1"), 1)
        entry, program = nodes[-1], BLACKBOX / "apps/programs/backlog_bullmq.js"
        bullmq = lambda *words: cluster.program(words[0], program, entry.port, database, *words).expect_success(600)
        bullmq("add", options.jobs)
        entry.client.must("SELECT", database)
        for first in range(0, options.jobs, 1_000):
            entry.client.must("ZADD", "delayed", *(word for n in range(first, first + 1_000) for word in (n, f"{n:0200}")))
        for node in nodes if fault == "restart" else []:
            node.stop()
            node.start()
            cluster.settle()
        if fault == "kill":
            nodes[0].kill()
        seconds = float(bullmq("work").split()[-1])
        entry.client.must("SELECT", database)
        started = time.monotonic()
        expect(int(entry.client.must("EVAL", POP, 2, "delayed", "ready")) == 0, "the first job is popped")
        print(f"{size} nodes, {fault:7}  BullMQ {seconds:.2f} s, script {time.monotonic() - started:.2f} s", flush=True)


parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawTextHelpFormatter)
parser.add_argument("binary")
parser.add_argument("--jobs", type=int, default=20_000)
parser.add_argument("--patient", action="store_true", help="raise the timeouts")
arguments = parser.parse_args()
for setup in (1, "restart"), (3, "restart"), (3, "kill"):
    run(arguments, *setup)
