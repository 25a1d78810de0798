#!/usr/bin/env python3
"""How a busy channel affects the clients of a quiet one.

    bench/subscribers.py GRIDKV [SCENARIO...]

Each scenario floods the channel `busy` of a fresh one-core node, while another client publishes to `quiet` every 5 ms. It
reports the longest time from that PUBLISH to its delivery. Set PORT to choose the first port.
"""
import os
import select
import subprocess
import sys
import threading
import time

from resident import MIB, connect, cpu_seconds, encode, status

SCRIPT = b"return redis.call('PUBLISH', 'busy', string.rep('x', 1000000))"
# Subscribers, their subscription, the bytes that each reads per 10 ms, the flooding request, and its count.
SCENARIOS = {
    "slow": (4, b"SUBSCRIBE busy", 10_000, [b"PUBLISH", b"busy", b"x" * 100_000], 1_200),
    "slow-32k": (4, b"SUBSCRIBE busy", 10_000, [b"PUBLISH", b"busy", b"x" * 32_000], 6_000),
    "slow-patterns": (200, b"PSUBSCRIBE b*", 1_000, [b"PUBLISH", b"busy", b"x" * 1_000], 100_000),
    "scripts": (10, b"SUBSCRIBE busy", MIB, [b"EVAL", SCRIPT, b"0"], 100),
    "many": (900, b"SUBSCRIBE busy", 1_000, [b"PUBLISH", b"busy", b"x" * 8_000_000], 4),
}


def subscribe(port, request):
    connection = connect(port)
    connection.sendall(encode(request.split()))
    connection.recv(1_000)
    return connection


def read(connections, step, done):
    waiting = select.poll()
    by_number = {it.fileno(): it for it in connections}
    for number in by_number:
        waiting.register(number, select.POLLIN)
    while not done.wait(0.01):
        for number, _ in waiting.poll(0):
            try:
                is_open = by_number[number].recv(step)
            except OSError:
                is_open = False
            if not is_open:
                waiting.unregister(number)


def flood(port, request, count, done):
    connection = connect(port)
    threading.Thread(target=connection.sendall, args=(encode(request) * count,), daemon=True).start()
    replies = connection.makefile("rb")
    for _ in range(count):
        replies.readline()
    time.sleep(1)
    done.set()


def longest_delay(port, done):
    """In milliseconds, or a note."""
    subscriber, publisher, longest = subscribe(port, b"SUBSCRIBE quiet"), connect(port), 0
    subscriber.settimeout(20)
    while not done.wait(0.005):
        start = time.monotonic()
        publisher.sendall(encode([b"PUBLISH", b"quiet", b"m"]))
        try:
            if not subscriber.recv(1_000).startswith(b"*3"):
                return "disconnected"
        except TimeoutError:
            return "over 20,000"
        longest = max(longest, time.monotonic() - start)
        publisher.recv(100)
    return f"{longest * 1_000:,.0f}"


def measure(program, name):
    count, subscription, step, request, request_count = SCENARIOS[name]
    port, done = int(os.environ.get("PORT", 7391)) + list(SCENARIOS).index(name), threading.Event()
    options = f"--storage memory --cores 1 --admin off --listen 127.0.0.1:{port}".split()
    process = subprocess.Popen([program, *options], stderr=subprocess.DEVNULL)
    try:
        subscribers = [subscribe(port, subscription) for _ in range(count)]
        idle = status(process, "VmRSS")
        threading.Thread(target=read, args=(subscribers, step, done), daemon=True).start()
        threading.Timer(0.2, flood, (port, request, request_count, done)).start()
        delay = longest_delay(port, done)
        asking = connect(port)
        asking.sendall(encode([b"PUBSUB", b"NUMSUB", b"busy"] if subscription.startswith(b"S") else [b"PUBLISH", b"busy", b"m"]))
        left = int(asking.recv(1_000).split(b":")[-1])
        print(f"| {name} | {delay} | {left} of {count} | {(status(process, 'VmHWM') - idle) / MIB:,.0f} | {cpu_seconds(process):.1f} |", flush=True)
    finally:
        done.set()
        process.kill()
        process.wait()


if __name__ == "__main__":
    # Killing the node ends the threads of a scenario with errors.
    threading.excepthook = lambda _: None
    print("| scenario | longest delay, ms | still subscribed | peak above idle, MiB | CPU, s |\n|---|---:|---:|---:|---:|")
    for scenario in sys.argv[2:] or SCENARIOS:
        measure(sys.argv[1], scenario)
