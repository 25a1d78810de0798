"""Runs the migration guide with real servers: migration.py BINARY [NAME...]

The `move_*` checks run the guide's commands under load, while the tool and a node of the target are killed. The others
each show one behavior of Redis 8.8 or Valkey 9.1 that the tools depend on.
"""

import contextlib
import queue
import random
import re
import select
import shlex
import shutil
import signal
import socket
import subprocess
import sys
import threading
import time

from collection_cases import draw_case
from harness import (
    BLACKBOX,
    DEADLINE,
    LOCAL,
    PATIENT,
    PORTS,
    REPOSITORY,
    Cluster,
    Load,
    encode_all,
    expect,
    expect_none,
    failed,
    until,
)

REDIS, OLD_REDIS, VALKEY = "redis-server-8", "redis-server-6", "valkey-server"
PAUSE = "--pause", "1h"
FAR = 4102444800000
LIBRARY = "#!lua name=lib\nredis.register_function('f', function() return %d end)"
CHECKS = {}


def check(*binaries):
    def register(function):
        for binary in binaries:
            CHECKS[f"{function.__name__}/{binary.replace('-server', '')}"] = function, binary

    return register


def start_source(cluster, binary, *options, **more):
    defaults = ["--save", "", "--repl-diskless-sync-delay", "0"]
    return cluster.valkey(*defaults, *options, binary=binary, **more)


def start_redis_cluster(cluster, binary, ranges, *options):
    """Starts one server for each item of `ranges`, which is a first and a last slot, or empty."""
    ports = [next(PORTS) for _ in ranges]
    bus = lambda port: ["--cluster-enabled", "yes", "--cluster-port", port + 1]
    servers = [start_source(cluster, binary, *bus(port), *options, port=port) for port in ports]
    for epoch, (server, slots) in enumerate(zip(servers, ranges), 1):
        server.client.must("CLUSTER", "SET-CONFIG-EPOCH", epoch)
        if slots:
            server.client.must("CLUSTER", "ADDSLOTSRANGE", *slots)
    for server in servers[1:]:
        server.client.must("CLUSTER", "MEET", LOCAL, servers[0].port, servers[0].port + 1)
    is_formed = lambda it: (
        "state:ok" in it.client("CLUSTER", "INFO") and it.client("CLUSTER", "NODES").count(" connected") == len(ports)
    )
    until(lambda: all(map(is_formed, servers)), "the Redis Cluster to form")
    return servers


class Import:
    """`gridkv import --follow` in the background."""

    def __init__(self, cluster, *arguments):
        self.process = cluster.spawn("import", cluster.binary, *arguments)
        self.seen = 0

    def wait_for(self, line):
        """Waits until a line that starts with `line` follows those that were waited for before."""
        find = lambda: ("\n" + self.process.log.read_text(errors="replace")).find("\n" + line, self.seen) + 1
        self.seen = until(lambda: find() or self.process.expect_running(), f"the import to print '{line}'")
        return self

    def restart(self):
        self.process.kill()
        self.seen = len(self.process.log.read_text(errors="replace"))
        self.process.start()

    def finish(self):
        self.process.process.send_signal(signal.SIGINT)
        expect("the target is complete" in self.process.expect_success(), self.process.output())
        return self.process.log.read_text(errors="replace")

    def fail_to_finish(self, text):
        self.process.process.send_signal(signal.SIGINT)
        self.expect_failure(text)

    def expect_failure(self, text):
        status = self.process.process.wait(DEADLINE)
        expect(
            status == 1 and text in self.process.output(),
            f"status {status} instead of '{text}': {self.process.output()}",
        )


def follow(cluster, source, options=PAUSE):
    """Starts a node unless there is one, and returns it with an import that has caught up."""
    node = (cluster.nodes or cluster.start())[0]
    tool = Import(cluster, "import", f"redis://{source.endpoint}", "--node", node.endpoint, "--follow", *options)
    return node, tool.wait_for("caught up")


def expect_cli(cluster, status, text, *arguments):
    found, output = cluster.cli(*arguments)
    expect(
        found == status and text in output,
        f"{arguments}: status {found} instead of {status} and '{text}': {output[-1500:]}",
    )
    return output


def expect_equal(cluster, source, node, *options):
    return expect_cli(cluster, 0, "no difference", "verify", f"redis://{source.endpoint}", node.endpoint, *options)


READS = {"string": "GET", "hash": "HGETALL", "list": "LRANGE 0 -1", "set": "SMEMBERS", "zset": "ZRANGE 0 -1 WITHSCORES"}
READS["stream"] = "XRANGE - +"


def contents(servers, databases):
    """Reads the keys that do not expire soon with ordinary commands, independently of `gridkv verify`."""
    found = {}
    for server, database in ((server, database) for server in servers for database in databases):
        client = server.connect()
        client.must("SELECT", database)
        keys = [key for key in client.must("KEYS", "*") if "brief" not in key and "stalled-check" not in key]
        kinds, expiries = (client.retry((name, key) for key in keys) for name in ("TYPE", "PEXPIRETIME"))
        reads = [READS[kind].split() for kind in kinds]
        for key, kind, expiry, value in zip(
            keys, kinds, expiries, client.retry((it[0], key, *it[1:]) for it, key in zip(reads, keys))
        ):
            if kind == "string" and value.startswith("HYLL"):
                value = client.must("PFCOUNT", key)
            elif kind == "hash":
                times = client.must("HPEXPIRETIME", key, "FIELDS", len(value) // 2, *value[::2])
                value = sorted(zip(value[::2], value[1::2], times))
            elif kind == "zset":
                value = [(member, float(score)) for member, score in zip(value[::2], value[1::2])]
            elif kind == "stream":
                groups = [it[1] for it in client.must("XINFO", "GROUPS", key)]
                value = (
                    value,
                    {it: [entry[:2] for entry in client.must("XPENDING", key, it, "-", "+", 9999)] for it in groups},
                )
            found[database, key] = kind, expiry, sorted(value) if kind == "set" else value
    return found


def expect_same(ours, theirs):
    expect(len(theirs) > 50, "the source has few keys")
    expect_none((key for key in ours.keys() | theirs.keys() if ours.get(key) != theirs.get(key)), "different keys")


def draw_writes(rng, tag):
    """Commands of all types, among them counters that would show a repeated write, and keys that expire at once."""
    key = lambda kind: f"{tag}{kind}{rng.randrange(3)}"
    return draw_case(rng, tag) + [
        ["INCR", key("counter")],
        ["APPEND", key("text"), rng.random()],
        ["INCRBYFLOAT", key("float"), 0.25],
        ["MSET", key("plain"), rng.random(), key("plain"), 1],
        ["SETBIT", key("bits"), rng.randrange(99), 1],
        ["BITOP", "XOR", key("bits"), key("bits"), key("text")],
        ["HINCRBY", key("hash"), rng.randrange(4), 1],
        ["HINCRBYFLOAT", key("hash"), "float", 0.5],
        ["HPEXPIREAT", key("hash"), FAR + rng.randrange(9), "FIELDS", 1, rng.randrange(4)],
        ["HPERSIST", key("hash"), "FIELDS", 1, rng.randrange(4)],
        ["SPOP", key("s")],
        ["XADD", key("log"), "MAXLEN", "~", 5, "*", "f", "v"],
        ["SET", key("brief"), 1, "PX", rng.randint(1, 900)],
        ["INCR", key("brief")],
        ["MULTI"],
        ["SET", tag + "saved", 1, "PX", 99],
        ["INCR", tag + "saved"],
        ["PERSIST", tag + "saved"],
        ["EXEC"],
        ["EVAL", "redis.call('RPUSH', KEYS[1], redis.call('INCR', KEYS[2]))", 2, key("history"), key("counter")],
    ]


def guide_commands(**places):
    """Returns the arguments of the guide's commands by subcommand, with real addresses."""
    text = (REPOSITORY / "engine/docs/use/migration.md").read_text().split("## Migrating from Redis")[1]
    lines = re.findall(r"^ +((?:gridkv|redis-cli) .*)", text, re.M)
    fill = lambda word: re.sub(r"OLD|NEW\d:7379", lambda it: places[it[0].split(":")[0]], word)
    return {
        words[0] if words[0] != "gridkv" else words[1]: list(map(fill, words[1:])) for words in map(shlex.split, lines)
    }


def move(cluster, binary, sources, databases):
    # After each kill, the tool waits for twice the request timeout.
    nodes = cluster.start(**PATIENT | dict(request_timeout="3s", cores=2 if cluster.size == 1 else 1))
    guide = guide_commands(OLD=sources[0].endpoint, NEW1=nodes[0].endpoint, NEW2=nodes[1 % len(nodes)].endpoint)
    for source in sources:
        source.client.must(*guide["redis-cli"][2:])
        source.client.must("FUNCTION", "LOAD", LIBRARY % 1)
    owner = lambda tag: next(it for it in sources if not failed(it.client("EXISTS", tag)))
    for name, words in dict(RPUSH=[], SADD=[], ZADD=[1.5], HSET=["f"]).items():
        items = (
            it
            for n in range(9000)
            for it in [*(word * n if name == "ZADD" else f"{word}{n}" for word in words), f"item:{n}"]
        )
        owner(name).client.must(name, name, *items)
    rngs = [random.Random(worker) for worker in range(2)]

    def write(worker, _):
        tag = "{%d}" % rngs[worker].randrange(12)
        commands = [["SELECT", rngs[worker].choice(databases)], *draw_writes(rngs[worker], tag), ["ECHO", "last reply"]]
        with owner(tag).socket() as connection:
            connection.sendall(encode_all(commands))
            expect(b"last reply\r\n" in connection.makefile("rb"), "the source has closed the connection")
        time.sleep(0.3)  # A debug build on a busy machine must be able to catch up.

    application = BLACKBOX / "apps/programs/migration_bullmq.js"
    jobs = cluster.program("jobs", application, "run", owner("{jobs}").port, databases[-1])
    with Load(write, len(rngs)) as load:
        load.advance(8)
        tool = Import(cluster, *guide["import"]).wait_for("caught up")
        load.advance(3)
        tool.restart()
        tool.wait_for("caught up")
        nodes[0].kill()
        load.advance(5)
        nodes[0].start().ready()
        for source in sources:
            source.client.must("CLIENT", "KILL", "TYPE", "replica")
            source.client.must("FUNCTION", "LOAD", "REPLACE", LIBRARY % 2)
        load.advance(5)
    jobs.process.terminate()
    jobs.expect_success()
    log = tool.finish()
    for source in sources:
        source.client.must("CLIENT", "UNPAUSE")
    expect_none(
        (it for it in log.splitlines() if re.match("copying all|warning(?!.*CROSSSLOT)", it)), "unexpected lines"
    )
    for node in nodes if len(nodes) > 1 else []:
        node.client.must("CONFIG", "SET", "request-timeout", PATIENT["request_timeout"])
    expect_cli(cluster, 0, "no difference", *guide["verify"])
    expected = contents(sources, databases)
    expect_same(contents(nodes[:1], databases), expected)
    expect(nodes[-1].client.must("FCALL", "f", 0) == 2, "the library was not replaced")

    dump = cluster.directory / "dump.rdb"
    expect_cli(cluster, 0, "keys were written", "export", dump, *guide["export"][2:-1], binary.split("-")[0])
    back = start_source(cluster, binary, "--dir", cluster.directory)
    expect_same(contents([back], databases), expected)
    expect_cli(cluster, 0, "no difference", "verify", nodes[0].endpoint, f"redis://{back.endpoint}", "--strict")

    cluster.program("drain", application, "drain", nodes[0].port, databases[-1]).expect_success()
    added, ran = (sorted((cluster.directory / f"bullmq.{kind}").read_text().split()) for kind in ("added", "ran"))
    expect(added and added == ran, f"{len(added)} jobs were added, and {len(ran)} ran")


@check(REDIS)
def move_to_cluster(cluster, binary):
    move(cluster, binary, [start_source(cluster, binary)], [0, 1])


@check(VALKEY)
def move_to_node(cluster, binary):
    move(cluster, binary, [start_source(cluster, binary)], [0, 1])


@check(REDIS)
def move_three_primaries_to_cluster(cluster, binary):
    move(cluster, binary, start_redis_cluster(cluster, binary, [(0, 5000), (5001, 11000), (11001, 16383)]), [0])


@check(REDIS, VALKEY)
def both_kinds_of_dump_have_field_expiries(cluster, binary):
    """Valkey closes the link at a field expiry unless the replica has announced its version."""
    source, [node] = start_source(cluster, binary), cluster.start()
    source.client.retry([("HSETEX", "h", "PXAT", FAR, "FIELDS", 1, "f", "v"), ("SET", "k", "v")])
    for database, is_diskless in (1, "yes"), (2, "no"):
        source.client.must("CONFIG", "SET", "repl-diskless-sync", is_diskless)
        mapping = "--database", f"0:{database}"
        expect_cli(
            cluster, 0, "2 keys were written", "import", f"redis://{source.endpoint}", "--node", node.endpoint, *mapping
        )
        expect_equal(cluster, source, node, *mapping)


@check(REDIS, VALKEY)
def resumed_stream_keeps_its_database(cluster, binary):
    """`+CONTINUE` does not repeat `SELECT`. `GETACK` counts toward the offset, but `WAIT` must not count the tool."""
    source = start_source(cluster, binary)
    node, tool = follow(cluster, source)
    source.client.retry([("SELECT", 3), ("INCR", "n")])
    expect(source.client("WAIT", 1, 1500) == 0, "WAIT has counted the import")
    node.client.must("SELECT", 3)
    until(lambda: node.client("GET", "n") == "1", "the first write")
    tool.restart()
    source.client.must("INCR", "n")
    log = tool.wait_for("caught up").finish()
    expect(node.client("GET", "n") == "2" and "copying all keys again" not in log, log)


@contextlib.contextmanager
def reply_trap(node, word):
    """Yields the port of a relay to `node`, and a queue of the connections whose replies it withholds after `word`."""
    trapped = queue.Queue()

    def relay(client):
        with contextlib.suppress(OSError), node.socket() as server:
            is_trapped = False
            while data := (ready := select.select([client, server], [], [])[0][0]).recv(1 << 16):
                if ready is server and is_trapped:
                    return trapped.put(client)
                is_trapped |= word in data
                (server if ready is client else client).sendall(data)
        client.close()

    def accept(listener):
        with contextlib.suppress(OSError):
            while True:
                threading.Thread(target=relay, args=[listener.accept()[0]], daemon=True).start()

    with socket.create_server((LOCAL, 0)) as listener:
        threading.Thread(target=accept, args=[listener], daemon=True).start()
        yield listener.getsockname()[1], trapped


@check(VALKEY)
def write_without_a_reply_is_not_repeated(cluster, binary):
    source, [node] = start_source(cluster, binary), cluster.start()
    with reply_trap(node, b"incrby") as (port, trapped):
        tool = Import(
            cluster, "import", f"redis://{source.endpoint}", "--node", f"{LOCAL}:{port}", "--follow", *PAUSE
        ).wait_for("caught up")
        for key in "broken", "killed":
            source.client.retry([("MULTI",), ("INCRBY", key, 5), ("APPEND", key, 1), ("EXEC",)])
            with trapped.get(timeout=DEADLINE):
                if key == "killed":
                    tool.restart()
                    tool.wait_for("caught up")
        tool.finish()
    expect(node.client("MGET", "broken", "killed") == ["51", "51"], "a write was lost or repeated")


@check(VALKEY)
def remaining_client_prevents_the_switch(cluster, binary):
    source = start_source(cluster, binary)
    node, tool = follow(cluster, source, options=())
    with Load(lambda *_: source.client.must("INCR", "n") and time.sleep(0.01), 1):
        until(lambda: node.client("EXISTS", "n"), "a write")
        tool.fail_to_finish("still being written")
    source.client.must("CLIENT", "SETNAME", "forgotten")
    tool.restart()
    tool.wait_for("safe to switch").fail_to_finish('"forgotten" (last command: client|setname)')
    source.client.must("CLIENT", "KILL", "TYPE", "normal", "SKIPME", "no")
    tool.restart()
    tool.wait_for("caught up").finish()
    expect_equal(cluster, source, node)


@check(REDIS, OLD_REDIS, VALKEY)
def pause_ends_the_writes(cluster, binary):
    source = start_source(cluster, binary)
    node, tool = follow(cluster, source)
    writer = cluster.spawn("writer", "redis-cli", "-p", source.port, "-r", -1, "-i", 0.01, "INCR", "n")
    until(lambda: node.client("EXISTS", "n"), "a write")
    tool.finish()
    until(lambda: "blocked_clients:1" in source.client("INFO", "clients"), "the writer to wait")
    expect(node.client("GET", "n") == source.client("GET", "n"), "a write was lost")
    writer.kill()


def start_replica(cluster, binary, primary):
    replica = start_source(cluster, binary, "--replicaof", LOCAL, primary.port)
    until(lambda: "master_link_status:up" in replica.client("INFO", "replication"), "the replica")
    return replica


@check(REDIS, VALKEY)
def lagging_replica_is_not_the_end(cluster, binary):
    """A replica whose writes are paused does not apply its stream, and still reports its link as up."""
    primary = start_source(cluster, binary)
    replica = start_replica(cluster, binary, primary)
    node, tool = follow(cluster, replica)
    replica.client.must("CLIENT", "PAUSE", 3000, "WRITE")
    primary.client.must("INCR", "n")
    tool.finish()
    expect(node.client("GET", "n") == "1", "a write was lost")
    expect(
        "cmdstat_client|pause:calls=2," in replica.client("INFO", "commandstats"), "Sentinel could promote the replica"
    )


@check(REDIS, VALKEY)
def promoted_replica_prevents_the_switch(cluster, binary):
    """These are the steps of a failover by Sentinel, which demotes the old primary seconds later."""
    old = start_source(cluster, binary, "--repl-ping-replica-period", 3600)
    new = start_replica(cluster, binary, old)
    old.client.retry([("INCR", "n"), ("WAIT", 1, 0)])
    node, tool = follow(cluster, old)
    new.client.retry([("REPLICAOF", "NO", "ONE"), ("INCR", "n")])
    tool.fail_to_finish("has become another primary")
    expect("paused_actions:write" not in old.client("INFO", "clients"), "the source is still paused")
    old.client.must("REPLICAOF", LOCAL, new.port)
    tool.restart()
    tool.wait_for("caught up")
    history = re.search(r"master_replid:(\w+)", new.client("INFO", "replication"))[1]
    until(
        lambda: f"{old.endpoint} {history}" in (cluster.directory / "gridkv-import/servers").read_text(),
        "the new replica",
    )
    old.kill()
    until(lambda: f"port={old.port}," not in new.client("INFO", "replication"), "the replica to leave")
    new.client.must("INCR", "n")
    tool.fail_to_finish("does not answer")
    # The import goes on with the servers that it has seen.
    tool.restart()
    tool.wait_for("caught up")
    tool.finish()
    expect(node.client("GET", "n") == "3", "a write was lost or repeated")


@check(VALKEY)
def promotion_during_the_copy_prevents_the_switch(cluster, binary):
    old, [node] = start_source(cluster, binary), cluster.start()
    new = start_replica(cluster, binary, old)
    old.client.retry([("INCR", "n"), ("WAIT", 1, 0), ("CONFIG", "SET", "repl-diskless-sync-delay", 3600)])
    tool = Import(cluster, "import", f"redis://{old.endpoint}", "--node", node.endpoint, "--follow", *PAUSE)
    until(lambda: "state=wait_bgsave" in old.client("INFO", "replication"), "the import to ask for a dump")
    new.client.retry([("REPLICAOF", "NO", "ONE"), ("INCR", "n")])
    until(lambda: f"port={new.port}," not in old.client("INFO", "replication"), "the replica to leave")
    old.client.must("CONFIG", "SET", "repl-diskless-sync-delay", 0)
    tool.wait_for("caught up").fail_to_finish("has become another primary")


@check(VALKEY)
def flushed_target_prevents_the_switch(cluster, binary):
    source = start_source(cluster, binary)
    source.client.write("k", 9)
    node, tool = follow(cluster, source)
    node.client.must("FLUSHALL")
    tool.fail_to_finish("the target has lost key")
    source.client.must("INCR", "n")
    tool.restart()
    tool.wait_for("caught up").finish()
    expect_equal(cluster, source, node)


@check(VALKEY)
def eviction_between_two_runs_leads_to_a_new_copy(cluster, binary):
    source, [node] = (
        start_source(cluster, binary),
        cluster.start(storage="cache", eviction="volatile-lru", max_memory="1GiB"),
    )
    source.client.write("k", 2000)
    source.client.retry(("SET", f"session{i}", "v" * 1_000_000, "PXAT", FAR) for i in range(8))
    _, tool = follow(cluster, source)
    tool.process.kill()
    node.client.must("CONFIG", "SET", "maxmemory", 4 << 20)
    until(lambda: node.client("SET", "k", 1) and "evicted_keys:0" not in node.client("INFO", "stats"), "an eviction")
    node.client.must("CONFIG", "SET", "maxmemory", 1 << 30)
    (cluster.directory / "gridkv-import/safe").unlink(missing_ok=True)  # No client has switched.
    tool.restart()
    tool.wait_for("caught up").finish()
    expect_equal(cluster, source, node)


@check(VALKEY)
def file_is_not_resumed_after_a_loss(cluster, binary):
    source, [node] = start_source(cluster, binary), cluster.start(storage="memory")
    source.client.write("k", 50_000)
    source.client.must("SAVE")
    arguments = "import", source.data / "dump.rdb", "--node", node.endpoint, "--state", cluster.directory / "state"
    tool, progress = cluster.spawn("import", cluster.binary, *arguments), cluster.directory / "state/progress"
    # The tool runs only for moments, so it saves its progress long before the end.
    until(lambda: tool.resume() or node.client("PING") and tool.pause() or progress.exists(), "a checkpoint")
    tool.kill()
    node.client.must("FLUSHALL")
    expect_cli(cluster, 1, "the target has lost key", *arguments)
    node.kill()
    node.start().ready()
    expect_cli(cluster, 0, "50000 keys were written", *arguments)


@check(VALKEY)
def target_may_forbid_transactions(cluster, binary):
    source, [node] = start_source(cluster, binary), cluster.start()
    source.client.must("RPUSH", "jobs", 1, 2, 3, 4, 5)
    _, tool = follow(cluster, source)
    for rules, left in (["-exec"], 3), (["+exec", "-multi"], 1):
        node.client.must("ACL", "SETUSER", "default", *rules)
        source.client.retry([("MULTI",), ("LPOP", "jobs"), ("LPOP", "jobs"), ("EXEC",)])
        until(lambda: node.client("LLEN", "jobs") == left, "the pops")
    tool.finish()


@check(OLD_REDIS)
def missing_stream_counters_are_no_difference(cluster, binary):
    source = start_source(cluster, binary)
    source.client.retry([("XADD", "x", "*", "f", "v")] * 3)
    node, tool = follow(cluster, source)
    source.client.must("XADD", "x", "MAXLEN", 2, "*", "f", "v")
    tool.finish()
    expect_equal(cluster, source, node)


@check(VALKEY)
def unsynced_member_restarts_while_moving_to_cluster(cluster, binary):
    source, nodes = start_source(cluster, binary), cluster.start(durability="interval:1s")
    source.client.write("k", 9)
    node, tool = follow(cluster, source)
    nodes[2].kill()
    nodes[2].start().ready()
    tool.wait_for("copying all keys again").wait_for("caught up").finish()
    expect_equal(cluster, source, node)


@check(OLD_REDIS, REDIS, VALKEY)
def large_collections_are_streamed(cluster, binary):
    """With this --max-value, the tool reads 512 KiB of a collection at once."""
    source, [node] = start_source(cluster, binary), cluster.start(max_value="64KiB")
    for n in range(0, 2000, 100):
        items = [(i * 7 % 2001, f"{i:0600}") for i in range(n, n + 100)]
        writes = [[("RPUSH", "l", v), ("SADD", "s", v), ("ZADD", "z", i, v), ("HSET", "h", i, v)] for i, v in items]
        source.client.retry([*sum(writes, []), *(("XADD", "x", "*", "f", v) for _, v in items)])
    source.client.must("XGROUP", "CREATE", "x", "g", 0)
    source.client.must("XREADGROUP", "GROUP", "g", "c", "COUNT", 500, "STREAMS", "x", ">")
    if binary != OLD_REDIS:
        source.client.retry(("HPEXPIREAT", "h", FAR + i, "FIELDS", 1, i) for i in range(0, 2000, 50))
    expect_cli(cluster, 0, "5 keys were written", "import", f"redis://{source.endpoint}", "--node", node.endpoint)
    expect_equal(cluster, source, node)


@check(OLD_REDIS)
def relative_expiry_does_not_copy_its_key(cluster, binary):
    """Before Redis 7, the stream has `EXPIRE` as the client has sent it."""
    source = start_source(cluster, binary)
    source.client.must("ZADD", "z", 1, "m")
    node, tool = follow(cluster, source)
    tool.process.pause()
    source.client.retry([("ZINCRBY", "z", 1, "m"), ("EXPIRE", "z", 9999), ("SETEX", "s", 9999, "v")])
    until(lambda: source.client("TTL", "z") <= 9996, "the stream to lag")
    tool.process.resume()
    tool.finish()
    expect("cmdstat_dump" not in source.client("INFO", "commandstats"), "a key was copied")
    expect_equal(cluster, source, node)


@check(REDIS, VALKEY)
def source_without_psync_is_scanned(cluster, binary):
    source, [node] = start_source(cluster, binary, "--rename-command", "PSYNC", ""), cluster.start()
    source.client.must("FUNCTION", "LOAD", LIBRARY % 1)
    source.client.write("k", 2000)
    source.client.retry(
        [("SELECT", 3), ("HSETEX", "h", "PXAT", FAR, "FIELDS", 1, "f", "v"), ("SET", "k", "v", "PXAT", FAR)]
    )
    expect_cli(cluster, 0, "2002 keys were written", "import", f"redis://{source.endpoint}", "--node", node.endpoint)
    expect_equal(cluster, source, node)


@check(VALKEY)
def replica_without_its_primary_is_not_scanned(cluster, binary):
    options = "--rename-command", "PSYNC", "", "--replicaof", LOCAL, next(PORTS)
    source, [node] = start_source(cluster, binary, *options), cluster.start()
    expect_cli(cluster, 1, "lost its primary", "import", f"redis://{source.endpoint}", "--node", node.endpoint)


@check(VALKEY)
def scan_starts_over_after_a_restart_of_the_source(cluster, binary):
    """The order of the keys depends on a seed that each process draws."""
    source, [node] = start_source(cluster, binary, "--rename-command", "PSYNC", ""), cluster.start()
    source.client.write("k", 50_000)
    source.client.must("SAVE")
    tool = Import(cluster, "import", f"redis://{source.endpoint}", "--node", node.endpoint)
    until(lambda: node.client("DBSIZE") > 0, "the first keys")
    node.client.must("CLIENT", "PAUSE", 3_600_000, "WRITE")
    source.kill()
    source.start().ready()
    node.client.must("CLIENT", "UNPAUSE")
    tool.process.expect_success()
    expect_equal(cluster, source, node)


@check(REDIS, VALKEY)
def late_commands_find_expired_keys(cluster, binary):
    """The target has removed keys and fields whose expiry the source has extended in time."""
    source = start_source(cluster, binary)
    node, tool = follow(cluster, source)
    now = lambda: time.time() * 1000
    for delay in 1000, 4000, 16000:
        end = int(now()) + delay
        source.client.retry(
            [("SET", "n", 5, "PXAT", end), ("HSETEX", "h", "PXAT", end, "FIELDS", 1, "f", 5), ("SET", "mark", end)]
        )
        until(lambda: node.client("GET", "mark") == str(end), "the keys to arrive")
        tool.process.kill()
        source.client.retry(
            [("INCR", "n"), ("PERSIST", "n"), ("COPY", "n", "copy"), ("HPERSIST", "h", "FIELDS", 1, "f")]
        )
        if source.client.retry([("GET", "n"), ("HGET", "h", "f")]) == ["6", "5"]:
            break
        tool.restart()
    until(lambda: node.client("EXISTS", "n", "h") == 0, "the keys to expire on the target")
    tool.restart()
    tool.wait_for("caught up").finish()
    expect(node.client.retry([("GET", "n"), ("TTL", "n"), ("HGET", "h", "f")]) == ["6", -1, "5"], "a key was lost")
    expect_equal(cluster, source, node)


@check(REDIS, VALKEY)
def ambiguous_commands_give_the_same_result(cluster, binary):
    """A real replica gets other members from `SORT`, and Redis trims it too little."""
    source = start_source(cluster, binary)
    node, tool = follow(cluster, source)
    source.client.must("SADD", "s", *range(-300, 300), "x")
    source.client.retry(("XADD", "x", f"{n}-1", "f", "v") for n in range(1, 300))
    source.client.retry(
        [("XGROUP", "CREATE", "x", "g", 0), ("XREADGROUP", "GROUP", "g", "c", "NOACK", "STREAMS", "x", ">")]
    )
    source.client.retry([("SORT", "s", "BY", "none*", "ALPHA", "LIMIT", 0, 9, "STORE", "sorted"), ("MOVE", "s", 2)])
    source.client.retry([("XADD", "y", "MAXLEN", "~", 1, "LIMIT", 5, "*", "f", "v"), ("RENAME", "y", "z")])
    if binary == REDIS:
        source.client.must("XTRIM", "x", "MINID", "~", 50, "ACKED")
    tool.finish()
    expect_equal(cluster, source, node, "--strict")


@check(REDIS, VALKEY)
def history_reads_are_not_replicated(cluster, binary):
    source = start_source(cluster, binary)
    node, tool = follow(cluster, source)
    source.client.retry([("XADD", "x", "1-1", "f", "v"), ("XGROUP", "CREATE", "x", "g", 0)])
    source.client.retry(("XREADGROUP", "GROUP", "g", "c", "STREAMS", "x", start) for start in (">", 0))
    tool.finish()
    expect('ignored: key "x"' in expect_equal(cluster, source, node), "the delivery counts are equal")
    expect_cli(cluster, 1, 'different: key "x"', "verify", f"redis://{source.endpoint}", node.endpoint, "--strict")


@check(REDIS)
def unsupported_commands_stop_the_import(cluster, binary):
    source = start_source(cluster, binary)
    node, tool = follow(cluster, source)
    source.client.retry([("ARSET", "array", 0, "v"), ("SET", "later", "v")])
    tool.expect_failure("ARSET, which GridKV lacks")
    tool.process.command += ("--partial",)
    tool.restart()
    expect('skipped key "array"' in tool.wait_for("caught up").finish(), "the key is not named")
    expect(node.client("KEYS", "*") == ["later"], "the import did not continue")


@check(VALKEY)
def lost_backlog_leads_to_a_new_copy(cluster, binary):
    source = start_source(cluster, binary, "--repl-backlog-size", "16kb")
    source.client.write("old", 9)
    library = "#!lua name={}\nredis.register_function('f', function() return 1 end)".format
    source.client.must("FUNCTION", "LOAD", library("old"))
    node, tool = follow(cluster, source)
    tool.wait_for("safe to switch").process.kill()
    until(lambda: "connected_slaves:0" in source.client("INFO", "replication"), "the link to close")
    source.client.write("new", 500, "v" * 500)
    tool.restart()
    tool.expect_failure("clients may have been switched")
    node.client.must("FLUSHALL")
    tool.restart()
    tool.wait_for("caught up").process.pause()
    source.client.retry([("CLIENT", "KILL", "TYPE", "replica"), ("DEL", "old:1")])
    source.client.retry([("FUNCTION", "DELETE", "old"), ("FUNCTION", "LOAD", library("new"))])
    source.client.write("new", 500, "w" * 500)
    tool.process.resume()
    tool.wait_for("copying all keys again").wait_for("caught up")
    expect_equal(cluster, source, node)
    source.kill()
    source.start()
    tool.expect_failure("the source has lost all its keys")
    expect(node.client("DBSIZE") == 508, "the target was flushed")
    shutil.rmtree(cluster.directory / "gridkv-import")
    tool.restart()
    tool.expect_failure("needs empty databases")


@check(VALKEY)
def restart_of_an_unsynced_target_leads_to_a_new_copy(cluster, binary):
    source, [node] = start_source(cluster, binary), cluster.start(durability="none")
    source.client.must("SET", "first", 1)
    node, tool = follow(cluster, source)
    node.client.must("SAVE")
    source.client.must("INCR", "n")
    until(lambda: node.client("GET", "n"), "the write")
    node.kill()
    node.start().ready()
    tool.wait_for("copying all keys again").wait_for("caught up").finish()
    expect_equal(cluster, source, node)


@check(VALKEY)
def restart_of_an_evicting_target_leads_to_a_new_copy(cluster, binary):
    source, [node] = start_source(cluster, binary), cluster.start(eviction="lru", max_memory="1GiB")
    source.client.must("SET", "first", 1)
    node, tool = follow(cluster, source)
    node.kill()
    node.start().ready()
    tool.wait_for("copying all keys again").wait_for("caught up").finish()
    expect_equal(cluster, source, node)


@check(VALKEY)
def restored_target_leads_to_a_new_copy(cluster, binary):
    source, [node] = start_source(cluster, binary), cluster.start()
    source.client.must("INCR", "n")
    node, tool = follow(cluster, source)
    snapshot, restored = node.client.must("GRIDKV", "SNAPSHOT", "old"), cluster.directory / "restored"
    source.client.must("INCR", "n")
    until(lambda: node.client("GET", "n") == "2", "the write")
    node.kill()
    expect_cli(cluster, 0, "restored 1 keys", "restore", "--from", snapshot, "--data", restored)
    node.start(data=restored).ready()
    tool.wait_for("copying all keys again").wait_for("caught up").finish()
    expect_equal(cluster, source, node)


@check(VALKEY)
def replacement_of_a_frozen_primary_is_followed(cluster, binary):
    """The link of the import ends, but the old primary still accepts connections."""
    old = start_source(cluster, binary, "--repl-ping-replica-period", 3600)
    new = start_replica(cluster, binary, old)
    old.client.retry([("INCR", "n"), ("WAIT", 1, 0)])
    node, tool = follow(cluster, old)
    tool.process.kill()
    old.pause()
    new.client.retry([("REPLICAOF", "NO", "ONE"), ("INCR", "n")])
    tool.restart()
    until(lambda: node.client("GET", "n") == "2", "the write of the new primary")


@check(REDIS)
def failover_of_a_primary_is_followed(cluster, binary):
    primary, replica = start_redis_cluster(cluster, binary, [(0, 16383), ()])
    replica.client.must("CLUSTER", "REPLICATE", primary.client("CLUSTER", "MYID"))
    until(lambda: "master_link_status:up" in replica.client("INFO", "replication"), "the replica")
    primary.client.must("INCR", "n")
    node, tool = follow(cluster, primary)
    replica.client.must("CLUSTER", "FAILOVER")
    until(lambda: replica.client("ROLE")[0] == "master", "the failover")
    replica.client.must("INCR", "n")
    tool.finish()
    expect(node.client("GET", "n") == "2", "a write was lost or repeated")


def migrate_slots(binary, source, target):
    """Starts an atomic migration of the slot of the tag `{b}`."""
    if binary == REDIS:
        return target.client.must("CLUSTER", "MIGRATION", "IMPORT", 3000, 3400)
    return source.client.must(
        "CLUSTER", "MIGRATESLOTS", "SLOTSRANGE", 3000, 3400, "NODE", target.client("CLUSTER", "MYID")
    )


@check(REDIS, VALKEY)
def resharding_stops_the_import(cluster, binary):
    """Valkey removes the moved keys with plain `UNLINK`s. Redis logs them with a zero checksum."""
    source, target = start_redis_cluster(
        cluster, binary, [(0, 9000), (9001, 16383)], "--appendonly", "yes", "--appendfsync", "always"
    )
    source.client.retry([("HSET", "{b}hash", "f", "v"), ("RPUSH", "{b}list", 1)])
    node, tool = follow(cluster, source)
    migrate_slots(binary, source, target)
    tool.expect_failure("moving slots")
    until(
        lambda: target.client("EXISTS", "{b}hash") == 1 and failed(source.client("EXISTS", "{b}hash")), "the migration"
    )
    # If the migration was slow to start, the source has seemed idle. The import then replaces no keys by itself.
    if "safe to switch" in tool.process.output():
        node.client.must("FLUSHALL")
    tool.restart()
    tool.wait_for("caught up").finish()
    expect_equal(cluster, source, node)
    expect_cli(cluster, 0, "2 keys were written", "import", target.data / "appendonlydir", "--node", node.endpoint)


@check(REDIS, VALKEY)
def unfinished_slot_migration_is_left_out(cluster, binary):
    source, target = start_redis_cluster(cluster, binary, [(0, 9000), (9001, 16383)], "--rdbcompression", "no")
    source.client.write("{b}", 200, "v" * 20_000)
    source.client.must("CONFIG", "SET", "rdb-key-save-delay", 500_000)
    target.client.must("SET", "a", "own")
    migrate_slots(binary, source, target)
    until(
        lambda: target.client.must("SAVE") and b"{b}" in (target.data / "dump.rdb").read_bytes(),
        "hidden keys in a dump",
    )
    [node] = cluster.start()
    expect_cli(cluster, 0, "unfinished slot migration", "import", target.data / "dump.rdb", "--node", node.endpoint)
    expect(node.client("KEYS", "*") == ["a"], "hidden keys were imported")


@check(REDIS, VALKEY)
def replica_of_gridkv_gets_no_export(cluster, binary):
    """After any error but `NOMASTERLINK` and `LOADING`, a replica falls back to `SYNC`."""
    [node] = cluster.start()
    node.client.must("SET", "k", "v")
    replica = start_source(cluster, binary, "--replicaof", LOCAL, node.port)
    until(lambda: replica.log.read_text().count("NOMASTERLINK") >= 2, "two attempts of the replica")
    expect(
        replica.client("DBSIZE") == 0 and "cmdstat_sync" not in node.client("INFO", "commandstats"),
        "it has fallen back",
    )


@check(VALKEY)
def restricted_user_and_tls_suffice(cluster, binary):
    certificate, key, port = cluster.directory / "cert.pem", cluster.directory / "key.pem", next(PORTS)
    request = "req -x509 -newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes -subj /CN=test -addext subjectAltName=IP:127.0.0.1"
    request += " -addext basicConstraints=critical,CA:FALSE"
    subprocess.run(["openssl", *request.split(), "-keyout", key, "-out", certificate], check=True, capture_output=True)
    files = "--tls-cert-file", certificate, "--tls-key-file", key, "--tls-ca-cert-file", certificate
    source, [node] = start_source(cluster, binary, "--tls-port", port, *files), cluster.start()
    rules = re.search(r"source needs `(.*?)`", (REPOSITORY / "engine/docs/use/migration.md").read_text(), re.S)[1]
    source.client.retry([("ACL", "SETUSER", "mover", "on", ">p@ss", *rules.split()), ("SET", "k", "v")])
    options = ["--node", node.endpoint, "--source-ca", certificate, "--source-cert", certificate, "--source-key", key]
    output = expect_cli(cluster, 1, "WRONGPASS", "import", f"rediss://mover:wrong@{LOCAL}:{port}", *options)
    expect("wrong@" not in output, "the password was printed")
    tool = Import(cluster, "import", f"rediss://mover:p%40ss@{LOCAL}:{port}", *options, "--follow", *PAUSE).wait_for(
        "caught up"
    )
    source.client.must("COPY", "k", "k", "DB", 1)
    tool.finish()
    expect_cli(cluster, 0, "no difference", "verify", f"rediss://mover:p%40ss@{LOCAL}:{port}", *options[1:])


def main():
    program, *names = sys.argv[1:]
    for name, (function, binary) in CHECKS.items():
        if names and not any(it in name for it in names):
            continue
        version = subprocess.run([binary, "--version"], capture_output=True, text=True).stdout.split(" sha=")[0]
        started_at = time.monotonic()
        with Cluster(program, 3 if name.split("/")[0].endswith("_to_cluster") else 1, "file") as cluster:
            function(cluster, binary)
        print(f"{name}: {version}: passed in {time.monotonic() - started_at:.0f} s", flush=True)


if __name__ == "__main__":
    main()
