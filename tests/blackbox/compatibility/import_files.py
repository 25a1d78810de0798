#!/usr/bin/env python3
"""Checks `gridkv import` against a real Redis or Valkey server.

    tests/blackbox/compatibility/import_files.py GRIDKV SERVER [--commands 50000] [--seed N]

Runs a mixed workload on the server: all data types, three databases, transactions, scripts, expiries that pass during
the run, and a log rewrite in the middle. Then imports the dump and the appendonlydir, each into a new node with the
default storage, kills the node with SIGKILL, restarts it, and compares every key of a supported type with the source,
including the expiries of keys and fields. Every other key of the source must be named as skipped, and no key may be
missing without being named. Runs once with each format of the base file. Exits with status 1 on any difference.
"""

import argparse
import contextlib
import random
import re
import shutil
import socket
import subprocess
import sys
import tempfile
import time

import collection_cases

# `(a|b)` is one of the alternatives, `[a|b]` one or none. Lower-case placeholders are replaced; see `fill`. Commands
# that the server does not know, or that find a key of the wrong type, fail and are not logged.
EXPIRY = "EX seconds|PX millis|PXAT at"
STRINGS_AND_HASHES = f"""
    SET key value [NX|XX|IFEQ value] [GET] [{EXPIRY}|KEEPTTL]
    (SETNX|GETSET|APPEND|DELIFEQ) key value
    (SETEX key seconds|PSETEX key millis) value
    (INCR|DECR|GETDEL|PERSIST|DELEX) key
    (INCRBY|DECRBY|INCRBYFLOAT) key number
    INCREX key BYINT number [{EXPIRY}|PERSIST]
    GETEX key ({EXPIRY}|PERSIST)
    SETRANGE key index value
    (MSET|MSETNX) key value key value
    MSETEX 2 key value key value [NX|XX] [{EXPIRY}|KEEPTTL]
    SETBIT key index (0|1)
    BITFIELD key INCRBY u8 index number SET i16 index number
    BITOP (AND|OR|XOR|DIFF) key key key
    (DEL|UNLINK) key key
    (RENAME|RENAMENX) key key
    COPY key key [DB database] [REPLACE]
    MOVE key database
    (EXPIRE key seconds|PEXPIRE key millis|PEXPIREAT key at) [NX|XX|GT|LT]
    (HSET|HMSET) key field value field value [field value]
    HSET key field value
    HSETNX key field value
    (HINCRBY|HINCRBYFLOAT) key field number
    HDEL key field
    (HEXPIRE key seconds|HPEXPIRE key millis) [NX|XX|GT|LT] FIELDS 2 field field
    HPEXPIRE key millis FIELDS 1 field (NX|GT)
    (HPERSIST|HGETDEL) key FIELDS 1 field
    HGETEX key ({EXPIRY}|PERSIST) FIELDS 1 field
    HSETEX key [FNX|FXX] [{EXPIRY}|KEEPTTL] FIELDS 1 field value
    HSETEX key FIELDS 1 field value ({EXPIRY})
    EVAL script 2 key key value
    RESTORE key (0|millis) payload [REPLACE]
"""
OTHER_TYPES = """
    (RPUSH|SADD|PFADD|ARINSERT) key value
    (LPOP|SPOP|ZPOPMIN|PFCOUNT) key
    (SUNIONSTORE|SINTERSTORE|RPOPLPUSH|PFMERGE) key key
    (ZADD key 1 value|ZUNIONSTORE key 1 key|SORT key ALPHA STORE key|GEOADD key 1 2 value)
    (XADD key [IDMP p value] * f value|XGROUP CREATE key g 0 MKSTREAM|XREADGROUP GROUP g c STREAMS key >)
    (RPUSH list value value|LMPOP 1 list LEFT|LMOVE list list LEFT RIGHT|SORT set ALPHA STORE list)
    (SADD set value number|SPOP set 1|SMOVE set set value|ZINCRBY zset number value|ZUNIONSTORE zset 2 zset set)
    XADD stream [MAXLEN ~ 0 LIMIT 500|MAXLEN 3] * field value
    (XGROUP CREATE stream g 0 MKSTREAM|XREADGROUP GROUP g c STREAMS stream >|XGROUP CREATECONSUMER stream g d)
    (XREADGROUP GROUP g e NOACK STREAMS stream >|XAUTOCLAIM stream g f 0 0 [COUNT 1] [JUSTID])
    VADD key VALUES 2 1 2 value
"""
READS = {"list": "LRANGE key 0 -1", "set": "SMEMBERS key", "zset": "ZRANGE key 0 -1 WITHSCORES", "stream": "XINFO STREAM key FULL COUNT 0"}
FORMS = [line.strip() for line in (STRINGS_AND_HASHES * 2 + OTHER_TYPES).splitlines() if line.strip()]
SCRIPT = "redis.pcall('SETNX', KEYS[1], 7) redis.pcall('INCR', KEYS[1]) redis.pcall('HSET', KEYS[2], 'f', ARGV[1])"
# Short expiries pass during the workload; long ones outlast the comparison.
SHORT_MILLIS_MAX = 40


class Error(str):
    """An error reply."""


class Server:
    """A server process and a connection to it."""

    def __init__(self, stack, command, port):
        self.process = subprocess.Popen(command, stdout=subprocess.DEVNULL)
        stack.callback(self.kill)
        while True:
            with contextlib.suppress(ConnectionError):
                self.socket = stack.enter_context(socket.create_connection(("127.0.0.1", port)))
                self.replies = self.socket.makefile("rb")
                if self.call("PING") == "PONG":
                    return
            if self.process.poll() is not None:
                sys.exit(f"{command[0]} did not start")
            time.sleep(0.05)

    def kill(self):
        self.process.kill()
        self.process.wait()

    def call(self, *words):
        words = [word if type(word) is bytes else str(word).encode() for word in words]
        self.socket.sendall(b"*%d\r\n" % len(words) + b"".join(b"$%d\r\n%s\r\n" % (len(it), it) for it in words))
        return self.reply()

    def reply(self):
        line = self.replies.readline().decode("latin-1")
        kind, rest = line[:1], line[1:-2]
        if kind in ("$", "*") and rest == "-1":
            return None
        if kind == "$":
            return self.replies.read(int(rest) + 2)[:-2]
        if kind == "*":
            return [self.reply() for _ in range(int(rest))]
        return Error(rest) if kind == "-" else int(rest) if kind == ":" else rest

    def keys(self):
        """Selects each database and yields its keys, each after its name in the report of an import."""
        for database in range(3):
            self.call("SELECT", database)
            place = b" in database %d" % database if database else b""
            yield from ((b'"%s"%s' % (key, place), key) for key in self.call("KEYS", "*"))

    def contents(self):
        """Returns the type and expiry of each key, and its value if GridKV supports the type."""
        found = {}
        for name, key in self.keys():
            kind, value = self.call("TYPE", key), None
            if kind == "string":
                value = self.call("GET", key)
                # The bytes of equal HyperLogLogs can differ.
                if value.startswith(b"HYLL") and type(count := self.call("PFCOUNT", key)) is int:
                    value = count
            elif kind == "hash":
                pairs = self.call("HGETALL", key)
                if not pairs:
                    continue
                times = self.call("HPEXPIRETIME", key, "FIELDS", len(pairs) // 2, *pairs[::2])
                value = sorted(zip(pairs[::2], pairs[1::2], times))
            elif kind in READS:
                words = [key if word == "key" else word for word in READS[kind].split()]
                value = collection_cases.normalize(words, self.call(*words))
            elif kind == "none":
                continue
            found[name] = (kind, self.call("PEXPIRETIME", key), value)
        return found


def run_workload(server, rng, count, key_count):
    def fill(word):
        if word in READS:
            return f"{word}:{rng.randrange(key_count // 20 + 1)}"
        key = f"key:{rng.randrange(key_count)}"
        millis = rng.choice([rng.randint(1, SHORT_MILLIS_MAX), rng.randint(10**7, 10**9), rng.randint(10**7, 10**9)])
        choices = {
            "key": lambda: key,
            "value": lambda: rng.choice([b"", b"1", b"-7", b"1.5", b"EX", b"ab" * 100, rng.randbytes(rng.randrange(40))]),
            "field": lambda: rng.choice(["f", "g", "h", "", "FIELDS", "f" * 70]),
            "number": lambda: rng.randint(-100, 100),
            "index": lambda: rng.randrange(200),
            "database": lambda: rng.randrange(3),
            "seconds": lambda: rng.randint(10**4, 10**6),
            "millis": lambda: millis,
            "at": lambda: int(time.time() * 1000) + millis,
            "script": lambda: SCRIPT,
            "payload": lambda: server.call("DUMP", key) or b"",
        }
        return choices.get(word, lambda: word)()

    def choose(group):
        return "" if group[0][0] == "[" and rng.random() < 0.5 else rng.choice(group[1].split("|"))

    def draw():
        form = re.sub(r"\[(.*?)\]", choose, rng.choice(FORMS))
        return [fill(word) for word in re.sub(r"\((.*?)\)", choose, form).split()]

    for _ in range(count):
        chance = rng.random()
        if chance < 0.01:
            server.call("SELECT", rng.choice([0, 0, 0, 1, 2]))
        elif chance < 0.0101:
            server.call(*rng.choice([("SWAPDB", 0, 1), ("SWAPDB", 1, 2)]))
        elif chance < 0.05:
            for words in [["MULTI"], draw(), draw(), draw(), ["EXEC"]]:
                server.call(*words)
        else:
            server.call(*draw())
    server.call("SELECT", 0)


def free_port():
    with socket.create_server(("127.0.0.1", 0)) as probe:
        return probe.getsockname()[1]


def check_import(gridkv, path, expected, port):
    """Returns the differences after an import, SIGKILL and a restart."""
    with contextlib.ExitStack() as stack:
        data = stack.enter_context(tempfile.TemporaryDirectory())
        start = [gridkv, "--data", f"{data}/data", "--listen", f"127.0.0.1:{port}", "--admin", "off", "--log", "error"]
        node = Server(stack, start, port)
        ended = subprocess.run([gridkv, "import", path, "--to", f"127.0.0.1:{port}"], capture_output=True)
        node.kill()
        found = Server(stack, start, port).contents()
    skipped = dict(re.findall(rb'^skipped key (".*?"[^:]*): (.*)$', ended.stderr, re.MULTILINE))
    print(f"  {path.rpartition('/')[2]}: status {ended.returncode}; {ended.stdout.decode().strip()}")
    problems = [] if ended.returncode == int(bool(skipped)) else [f"wrong status: {ended.stderr[-300:]}"]
    for key in sorted({*expected, *found}):
        theirs, ours = expected.get(key), found.get(key)
        # Such a key may be skipped only because of an unsupported command on it or on a key that it derives from.
        reason = skipped.get(key, b"")
        is_excused = re.search(rb"GEOADD|IDMP|XADD failed|skipped key", reason) or reason and theirs and theirs[2] is None
        if ours != (None if is_excused else theirs):
            problems.append(f"{key}: source {theirs}, GridKV {ours}, skipped: {reason}")
    kinds = [kind for kind, _, _ in found.values()]
    print(f"    compared { {kind: kinds.count(kind) for kind in sorted(set(kinds))} }: {len(problems)} differences")
    return problems


def check_server(options, rng, has_preamble):
    with contextlib.ExitStack() as stack:
        place, port = stack.enter_context(tempfile.TemporaryDirectory()), options.port or free_port()
        settings = ["--save", "", "--appendonly", "yes", "--auto-aof-rewrite-percentage", "0", "--aof-timestamp-enabled", "yes"]
        settings += ["--aof-use-rdb-preamble", "yes" if has_preamble else "no"]
        command = [options.server, "--port", str(port), "--dir", place, *settings]
        server = Server(stack, command, port)
        # The second half of the workload uses only half of the keys, so that the others come from the base file alone.
        key_count = max(options.commands // 20, 2)
        run_workload(server, rng, options.commands // 2, key_count)
        server.call("BGREWRITEAOF")
        run_workload(server, rng, options.commands // 2, key_count // 2)
        while re.search(rb"aof_rewrite_(in_progress|scheduled):1", server.call("INFO", "persistence")):
            time.sleep(0.05)
        time.sleep(2 * SHORT_MILLIS_MAX / 1000)
        # Complete the files before reading the keys, because reading logs the deletion of expired keys.
        server.call("WAITAOF", 1, 0, 0)
        server.call("SAVE")
        shutil.copytree(f"{place}/appendonlydir", f"{place}/copy/appendonlydir")
        expected = server.contents()
        server.kill()
        # The server does not log a consumer that a read or claim creates without delivering to it, so its own replay
        # is the reference for the streams of the log.
        server = Server(stack, command, port)
        streams = {name: it for name, it in server.contents().items() if it[0] == "stream"}
        server.kill()
        paths = {f"{place}/dump.rdb": expected, f"{place}/copy/appendonlydir": expected | streams}
        return [problem for path, keys in paths.items() for problem in check_import(options.gridkv, path, keys, port)]


def main():
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawTextHelpFormatter)
    parser.add_argument("gridkv")
    parser.add_argument("server")
    parser.add_argument("--commands", type=int, default=50_000)
    parser.add_argument("--port", type=int, help="default: a free one")
    parser.add_argument("--seed", type=int, default=random.randrange(2**32))
    options = parser.parse_args()
    rng, problems = random.Random(options.seed), []
    for has_preamble in (True, False):
        print(f"seed {options.seed}, base file as {'a dump' if has_preamble else 'commands'}", flush=True)
        problems += check_server(options, rng, has_preamble)
    if problems:
        sys.exit("\n".join(problems[:20]))


if __name__ == "__main__":
    main()
