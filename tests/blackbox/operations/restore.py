#!/usr/bin/env python3
"""Measures each node's disk and network I/O when a cluster is restored from a single directory, and with a plan.

    tests/blackbox/operations/restore.py GRIDKV [NODES [KEYS [SHARDS]]]      # 5 nodes, 100,000 keys of 1,000 bytes, 4 shards

Prints counts, not times. Disk bytes are counted by the kernel's block layer, so TMPDIR must be on a disk.
"""
import json
import os
import pathlib
import re
import socket
import subprocess
import sys
import tempfile
import time
import urllib.request

PROGRAM = sys.argv[1]
NODES, KEYS, SHARDS = [int(it) for it in sys.argv[2:]] + [5, 100_000, 4][len(sys.argv) - 2:]
CLIENTS, ADMIN, CLUSTER = 17400, 17500, 17600
running = []


def tool(*words):
    """Runs a subcommand. Returns its output and the bytes that it read from and wrote to disk."""
    child = subprocess.Popen([PROGRAM, *map(str, words)], stdout=subprocess.PIPE, text=True)
    said = child.stdout.read()
    _, status, used = os.wait4(child.pid, 0)
    assert status == 0, words
    return said, used.ru_inblock * 512, used.ru_oublock * 512


def page(node, path):
    return urllib.request.urlopen(f"http://127.0.0.1:{ADMIN + node}{path}", timeout=30).read().decode()


def metric(node, name):
    return int(float(re.search(rf"^gridkv_{name} (\S+)", page(node, "/metrics"), re.M)[1]))


def is_whole(node):
    try:
        status = json.loads(page(node, "/status"))
        alive = [it for it in status["members"] if it["state"] == "alive" and it["node"]]
        return len(alive) == NODES and status["moving"] == 0 and page(node, "/readyz")
    except OSError:
        return False


def start(place):
    for node in range(NODES):
        words = ["--data", place / f"n{node}", "--node-id", f"n{node}", "--cores", 1, "--shards", SHARDS,
                 "--segment", "1MiB", "--cache", "8MiB", "--request-timeout", "30s",
                 "--listen", f"127.0.0.1:{CLIENTS + node}", "--admin", f"127.0.0.1:{ADMIN + node}",
                 "--cluster", f"127.0.0.1:{CLUSTER + node}"] + ["--join", f"127.0.0.1:{CLUSTER}"] * (node > 0)
        running.append(subprocess.Popen([PROGRAM, *map(str, words)], stderr=subprocess.DEVNULL))
    while not all(is_whole(node) for node in range(NODES)):
        assert all(it.poll() is None for it in running), "a node has ended"
        time.sleep(0.2)


def stop():
    while running:
        node = running.pop()
        node.kill()
        node.wait()


def each_key(request, expected):
    with socket.create_connection(("127.0.0.1", CLIENTS)) as client, client.makefile("rb") as replies:
        for first in range(0, KEYS, 500):
            keys = range(first, min(first + 500, KEYS))
            client.sendall(b"".join(map(request, keys)))
            wanted = b"".join(map(expected, keys))
            assert replies.read(len(wanted)) == wanted, f"keys from {first}"


def report(title, place, restores):
    start(place)
    print(f"\n{title}\n      restore: records read  keys written  MB read  MB written"
          "  then the node: MB read  MB written  MB sent  MB received")
    for node, process in enumerate(running):
        said, read, written = restores.get(node, ("restored 0 keys; read 0 records", 0, 0))
        keys, records = re.search(r"restored (\d+) keys.* read (\d+) records", said).groups()
        disk = dict(line.split(": ") for line in pathlib.Path(f"/proc/{process.pid}/io").read_text().splitlines())
        links = [metric(node, f"cluster_link_bytes_{way}_total") / 1e6 for way in ("out", "in")]
        print(f"n{node:<3}{records:>23}{keys:>14}{read / 1e6:9.1f}{written / 1e6:12.1f}"
              f"{int(disk['read_bytes']) / 1e6:24.1f}{int(disk['write_bytes']) / 1e6:12.1f}"
              f"{links[0]:9.2f}{links[1]:13.2f}")
    print("epoch", json.loads(page(0, "/status"))["epoch"], flush=True)
    each_key(lambda key: b"GET key:%d\r\n" % key, lambda key: b"$1000\r\n%01000d\r\n" % key)
    stop()


def main(place):
    start(place / "old")
    each_key(lambda key: b"SET key:%d %01000d\r\n" % (key, key), lambda key: b"+OK\r\n")
    taken = tool("snapshot", "all", "--cluster", "--admin", f"127.0.0.1:{ADMIN}")[0]
    sources = [word for line in taken.splitlines() for word in ("--from", line.split()[1])]
    stop()
    report("through one directory", place / "one", {0: tool("restore", *sources, "--data", place / "one/n0")})
    keys = [tool("keygen", place / f"key{node}")[0].split()[2] for node in range(NODES)]
    (place / "members").write_text("".join(f"n{at} 127.0.0.1:{CLUSTER + at} {key}\n" for at, key in enumerate(keys)))
    tool("plan", *sources, "--members", place / "members", "--out", place / "plan")
    report("by a plan", place / "all", {
        node: tool("restore", *sources, "--plan", place / "plan", "--identity", place / f"key{node}",
                   "--data", place / f"all/n{node}") for node in range(NODES)})


with tempfile.TemporaryDirectory() as directory:
    try:
        main(pathlib.Path(directory))
    finally:
        stop()
