"""The section "Requests over several keys" of GUARANTEES.md."""

import itertools
import random
import re

from harness import CORES, PATIENT, Load, encode_all, expect, expect_none, failed, refused, unknown, until
from registry import check


@check(nodes=[1, 3], storage=["file"])
def accepted_transaction_completes(cluster):
    """A transaction whose `EXEC` a node has accepted completes, whatever happens to its connection.

    Clients disconnect at random points of a pipeline. A transaction was accepted if one of its writes is visible.
    """
    cluster.start(cores=CORES, **PATIENT)
    sent, unsent = [], []
    for number in range(30):
        data, groups = b"", []
        for part in range(random.randint(1, 3)):
            prefix = f"{number}:{part}" if (number + part) % 4 else f"{{{number}:{part}}}"
            groups.append([f"{prefix}:{i}" for i in range(random.choice([4, 12, 60]))])
            body = [("INCR", key) for key in groups[-1]]
            if number % 3 != 2:
                body.insert(random.randrange(len(body)), ("DBSIZE",))
            data += (last := encode_all([("MULTI",), *body, ("EXEC",)]))
        if random.random() < 0.3:
            data = data[: -random.randint(1, len(last))]
            unsent += groups.pop()
        sent += groups
        client = random.choice(cluster.nodes).connect()
        client.must("PING")
        client.socket.sendall(data)
        for _ in range(random.randint(0, sum(len(keys) + 1 for keys in groups)) * (number % 2)):
            client.read()
        random.choice([client.close, client.reset])()

    def states():
        return [set(values) for values in cluster.any().retry(("MGET", *keys) for keys in sent)]

    until(lambda: states().count({"1"}) >= 5, "some transactions to be applied")
    until(lambda: all(state in ({None}, {"1"}) for state in states()), "partly applied transactions to complete")
    cluster.expect_values(dict.fromkeys(unsent), "writes ran without EXEC", nodes=cluster.nodes[:1])
    return f"{states().count({'1'})} of {len(sent)} transactions were accepted"


@check(nodes=[3], storage=["file"])
def cross_slot_commands_are_refused(cluster):
    """In a cluster, `RENAME`, `RENAMENX`, `MOVE`, `COPY`, `MSETNX`, conditional `MSETEX` and `BITOP` over several slots
    fail with `CROSSSLOT` and change nothing, whatever the size of the values.
    """
    client = cluster.start(**PATIENT)[0].client
    client.retry([("SET", "short", "v"), ("SET", "long", "v" * 100_000), ("HSET", "hash", "f", 1)])
    client.must("SADD", "set", *(f"member{i:040}" for i in range(500)))
    sources, wrong = ["short", "long", "hash", "set", "absent"], []
    before = client.retry(("DUMP", key) for key in sources)
    lines = ["COPY {0} {1}", "MSETNX {0} 1 {1} 1", "MSETEX 2 {0} 1 {1} 1 NX", "MSETEX 2 {0} 1 {1} 1 XX"]
    lines += ["BITOP NOT {1} {0}", "BITOP OR {1} {0} {1}", "RENAMENX {0} {1}", "RENAME {0} {1}"]
    for source, line in itertools.product(sources, [*lines, "COPY {0} {0} DB 1", "MOVE {0} 1"]):
        command = line.format(source, "target").split()
        replies = [cluster.any()(*command), cluster.any().pipeline([("MULTI",), command, ("EXEC",)])]
        wrong += [(command, reply) for reply in replies if "CROSSSLOT" not in str(reply)]
    expect_none(wrong, "commands were not refused")
    expect(client.retry(("DUMP", key) for key in [*sources, "target"]) == [*before, None], "a key has changed")
    client.must("SET", "{tag}source", "v")
    replies = client.pipeline(line.format("{tag}source", "{tag}target").split() for line in lines)
    expect_none(filter(failed, replies), "commands failed within one slot")
    expect(client.pipeline([("SELECT", 1), ("EXISTS", *sources)]) == ["OK", 0], "a key has reached database 1")


@check(storage=["file"])
def partial_write_is_unknown(cluster):
    """An `MSET` or `DEL` over several slots that was applied only in part replies `UNKNOWN`.

    Some slots have no quorum: one of three nodes is down with one replica, or two of five with three.
    """
    first, *others = cluster.start(replicas=1 if cluster.size == 3 else 3)
    keys, requests = iter(first.client.write("k", 180)), []
    cluster.kill(others[: cluster.size // 2])
    for name, a, b in zip(itertools.cycle(["MSET", "DEL", "UNLINK"]), keys, keys):
        (client := first.connect()).send([(name, a, "new", b, "new") if name == "MSET" else (name, a, b)])
        requests.append((name, (a, b), client))
    requests = [(name, pair, client.read()) for name, pair, client in requests]
    cluster.revive()
    wrong, partial = [], set()
    for name, pair, reply in requests:
        applied = sum(value in ("new", None) for value in first.client.values(pair, "all").values())
        if not unknown(reply) and applied != (0 if refused(reply) else 2):
            wrong.append(f"{name} changed {applied} of 2 keys and answered {reply}")
        if applied == 1:
            partial.add(name)
    expect_none(wrong, "replies are untrue")
    expect(len(partial) == 3, f"only {partial} were applied in part")


def job_commands(name, i):
    """A write that creates the job `name`, and one of each kind that announces it."""
    create = [("HSET", name, "field", 1), ("SET", name, 1), ("SADD", name, 1)][i % 3]
    announce = [("LPUSH", "list", name), ("ZADD", "sorted", i, name), ("XADD", "stream", "*", "job", name)]
    return [create, [*announce, ("PUBLISH", "channel", name)][i % 4]]


@check(nodes=[1, 3], storage=["file"])
def job_exists_when_it_is_announced(cluster):
    """A write to a list, sorted set or stream, or a publication, takes effect after the earlier writes of strings,
    hashes and sets on its connection. In a `MULTI` over several slots, scripts and hash tags that have both kinds of
    write may run concurrently with each other.
    """
    nodes, seen, missing = cluster.start(cores=CORES, **PATIENT), set(), []
    subscriber = nodes[-1].connect()
    subscriber.must("SUBSCRIBE", "channel")
    nodes[0].client.must("XGROUP", "CREATE", "stream", "group", 0, "MKSTREAM")
    takes = ["BRPOP list 1", "BZPOPMIN sorted 1", "XREADGROUP GROUP group consumer COUNT 1 BLOCK 1000 STREAMS stream >"]

    def consume(worker, _):
        client = nodes[worker % len(nodes)].client
        reply = subscriber.read() if worker == 3 else client.must(*takes[worker].split())
        for name in re.findall(r"job:\d+", str(reply)):
            if not client.must("EXISTS", name):
                missing.append(reply)
            seen.add(name)

    with Load(consume) as load:
        numbers = itertools.count()
        for batch, size in enumerate([1] * 60 + [5] * 40 + [50] * 3):
            jobs = {f"job:{i}": i for i in itertools.islice(numbers, size)}
            commands = [command for name, i in jobs.items() for command in job_commands(name, i)]
            replies = cluster.any().pipeline([("MULTI",), *commands, ("EXEC",)] if batch % 5 == 0 else commands)
            expect_none(filter(failed, replies), "writes failed")
            until(lambda: load.errors or seen.issuperset(jobs), "the jobs to be consumed")
        load.stopping = True
        nodes[-1].client.must("PUBLISH", "channel", "end")
    expect_none(missing, f"of {len(seen)} jobs were announced before they existed")


@check(nodes=[1], storage=["file"])
def announced_job_survives_a_crash(cluster):
    """The same promise after `kill -9`: a queue has no entry whose job is lost."""
    (node,), numbers = cluster.start(cores=CORES, shards=4), itertools.count(0, 4)

    def step(*_):
        node.client.pipeline(command for i in itertools.islice(numbers, 50) for command in job_commands(f"job:{i}", i))

    for _ in range(10):
        with Load(step) as load:
            load.advance(2)
            node.kill()
        cluster.revive()
        names = node.client.must("LRANGE", "list", 0, -1)
        lost = len(names) - node.client.must("EXISTS", *names)
        expect(not lost, f"{lost} of {len(names)} queue entries have no job")
        node.client.must("DEL", "list")
