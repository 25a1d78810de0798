#!/usr/bin/env python3
"""How long the largest legal requests hold a core.

    bench/turns.py DIR GRIDKV     # a directory on the disk to measure, and the program

Each request gets a new node with one core. The figures are the node's own (`gridkv_turn_seconds_max`), in milliseconds,
and include the requests that store the values.
"""
import re
import socket
import sys
import tempfile
import threading
import urllib.request

from transactions import Server, bulk, encode

LARGE = "x" * (16 << 20)
TWO_LARGE = encode("SET", "a", LARGE) + encode("SET", "b", LARGE)


def multi(requests):
    return encode("MULTI") + b"".join(requests) + encode("EXEC")


def sets(count):
    return multi(encode("SET", f"key:{n}", "v" * 64) for n in range(count))


REQUESTS = {
    "BITOP over 30 values of 16 MiB": TWO_LARGE + encode("BITOP", "XOR", "c", *["a", "b"] * 15),
    "BITCOUNT, BITPOS, SETRANGE of 16 MiB": TWO_LARGE
    + encode("BITCOUNT", "a") + encode("BITPOS", "a", 0) + encode("SETRANGE", "a", 0, LARGE),
    "LCS of 2,800 bytes": encode("MSET", "a", "ab" * 1_400, "b", "ba" * 1_400) + encode("LCS", "a", "b", "LEN"),
    "EVAL without an end": encode("EVAL", "while true do end", 0),
    "MSETNX of 16,383 pairs": encode("MSETNX", *[word for n in range(16_383) for word in (f"key:{n}", "v")]),
    "MULTI of 100,000 COMMANDs": multi([encode("COMMAND")] * 100_000),
    "MULTI of 30,000 SETs": sets(30_000),
    "MULTI of 100,000 SETs": sets(100_000),
}


def longest_turn(command, requests):
    with socket.create_server(("127.0.0.1", 0)) as free:
        admin = "%s:%d" % free.getsockname()
    with Server(command + ["--admin", admin]) as server, socket.create_connection(server.address) as connection:
        threading.Thread(target=connection.sendall, args=(requests + encode("ECHO", "the end"),)).start()
        tail = b""
        while not tail.endswith(bulk("the end")):
            tail = tail[-32:] + (connection.recv(1 << 20) or sys.exit("the node has closed the connection"))
        metrics = urllib.request.urlopen(f"http://{admin}/metrics").read().decode()
        return max(map(float, re.findall(r"^gridkv_turn_seconds_max\S* (\S+)", metrics, re.MULTILINE))) * 1e3


if __name__ == "__main__":
    directory, program = sys.argv[1:] if len(sys.argv) == 3 else sys.exit(__doc__)
    print("| | `memory` | `file` |\n|---|---:|---:|")
    for name, requests in REQUESTS.items():
        with tempfile.TemporaryDirectory(dir=directory) as data:
            node = [program, "--listen", "127.0.0.1:{port}", "--cores", "1", "--data", data, "--storage"]
            turns = [f"{longest_turn(node + [storage], requests):.0f}" for storage in ("memory", "file")]
            print(f"| {name} | {' | '.join(turns)} |", flush=True)
