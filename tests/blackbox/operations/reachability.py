"""A broken link, slow links, and a member that returns far behind. Usage: reachability.py GRIDKV"""

import itertools
import subprocess
import sys
import threading
import time
from concurrent.futures import ThreadPoolExecutor

from harness import UNTUNED, Cluster, Load, at, expect, until

LINK_DOWN = "the link from this node to {} is down"


def subscribe(node, channel):
    client = node.connect()
    client.must("SUBSCRIBE", channel)
    return client


def verdict(node):
    return node.cli("status")[1]


def messages_pass_a_broken_link(cluster):
    """A subscriber misses nothing, when the link or its detour breaks or returns, or when its node is cut off for seconds."""
    a, b, c = cluster.nodes
    subscriber = subscribe(b, "early")

    def step(worker, i):
        a.client.must("PUBLISH", "early", f"{worker}:{i}")
        time.sleep(0.002)

    with Load(step) as load:
        load.advance()
        with cluster.cut([(a.host, b.host)]):
            late = subscribe(b, "late")
            a.client.must("PUBLISH", "late", "first")
            late.messages_until(lambda payload: payload == "first")
            for node, other in (a, b), (b, a):
                until(lambda: LINK_DOWN.format(other) in verdict(node), "the status to name the link")
            until(lambda: "cannot exchange writes" in verdict(c), "the third member to report the link")
            status, output = c.cli("drain", "--wait", "0s")
            expect(status != 0 and "without a quorum" in output, f"the third member may stop: {output}")
            a.client.must("SET", "key", "value")
            expect(b.client.must("KEYS", "*") == ["key"], "a scan misses a key")
            expect(a.answers() and b.answers(), "a member with a majority is not ready")
            # Gossip continues, so the first member keeps using the detour.
            cluster.ip(f"rule add to {b.host} ipproto tcp blackhole", c.host)
            until(lambda: LINK_DOWN.format(b) in verdict(c), "the detour to fail too")
            load.advance()
            cluster.ip(f"rule del to {b.host} ipproto tcp blackhole", c.host)
            until(lambda: LINK_DOWN.format(b) not in verdict(c), "the detour to return")
            load.advance()
        until(lambda: LINK_DOWN.format(b) not in verdict(a), "the link to return")
        load.advance()
        with cluster.partition(b.host):
            until(lambda: "dead" in verdict(a), "the subscriber's node to count as dead")
            load.advance()
    received = [subscriber.read()[-1].split(":") for _ in range(sum(load.counts))]
    for worker, count in enumerate(load.counts):
        numbers = [int(number) for sender, number in received if int(sender) == worker]
        expect(numbers == list(range(count)), f"the messages of publisher {worker} are wrong")
    print(f"all {len(received)} messages have arrived in order")


def restart_waits_for_catch_up(cluster):
    a, _, c = cluster.nodes
    cluster.kill([c])
    keys, value = [f"missed:{number}" for number in range(1500)], "v" * 20_000
    for key in keys:
        a.client.must("SET", key, value)
    c.start(repair_bandwidth="512KiB")
    until(lambda: "catching up" in verdict(c), "the member to report that it is behind")
    expect(not c.answers(), "a member that is catching up is ready")
    status, output = a.cli("drain", "--wait", "0s")
    expect(status != 0 and "catching up" in output, f"another member may stop meanwhile: {output}")
    c.stop()
    c.start().ready()
    lengths = c.client.pipeline(at("one", "STRLEN", key) for key in keys)
    expect(set(lengths) == {len(value)}, f"a ready member lacks {lengths.count(0)} keys")


def member_reports_what_it_missed(cluster):
    """A member returns from a partition. While it is behind, the leaders of some databases fail."""
    a, b, c = cluster.nodes
    c.stop()
    c.start(repair_bandwidth="128KiB").ready()
    cluster.settle()
    client, databases = a.connect(), range(2, 16)
    with cluster.partition(c.host):
        until(lambda: not c.answers(), "the member to notice")
        for database in databases:
            client.must("SELECT", database)
            for number in range(50):
                client.must("SET", number, "v" * 50_000)
    until(lambda: "catching up" in verdict(a), "the others to learn that it is behind")
    cluster.kill([b])
    for database in databases:
        client.must("SELECT", database)
        expect(client.must("EVAL", "return #redis.call('keys', '*')", 0) == 50, "a script misses a key")
    expect("catching up" in verdict(c), "the scripts have waited for the member")


def publisher_waits_for_slow_links(cluster):
    """More is published than the queue of a link holds."""
    subscribers, count = [subscribe(node, "bulk") for node in cluster.nodes[1:]], 500
    cluster.limit_bandwidth(100)
    with ThreadPoolExecutor() as pool:
        readers = [pool.submit(lambda it: [int(it.read()[-1][:9]) for _ in range(count)], it) for it in subscribers]
        for number in range(count):
            cluster.nodes[0].client.must("PUBLISH", "bulk", f"{number:<100000}")
        expect(all(it.result() == list(range(count)) for it in readers), "messages are lost")
    cluster.limit_bandwidth(10_000)


def pops_outlast_an_interrupted_burst(cluster):
    """After the interruption, the questions about their outcomes wait behind the burst."""
    clients = [node.connect() for node in cluster.nodes for _ in range(6)]
    for number, client in enumerate(clients):
        client.must("RPUSH", f"queue:{number}", *range(2000))
    cluster.limit_bandwidth(20)
    is_over = threading.Event()

    def consume(number):
        for expected in itertools.takewhile(lambda _: not is_over.wait(0.02), range(2000)):
            expect(clients[number].must("LPOP", f"queue:{number}") == str(expected), "an element is lost")

    with ThreadPoolExecutor(100) as pool:
        tasks = [pool.submit(consume, number) for number in range(len(clients))]
        tasks += [
            pool.submit(cluster.nodes[i % 3].connect().must, "SET", f"burst:{i}", "v" * 500_000) for i in range(60)
        ]
        time.sleep(0.5)
        with cluster.cut(itertools.combinations([node.host for node in cluster.nodes], 2)):
            time.sleep(15)
        is_over.set()
        for task in tasks:
            task.result()
    cluster.limit_bandwidth(10_000)
    cluster.settle()


def scan_outlasts_slow_links(cluster):
    """Each reply of a member takes several seconds, and is requested only once."""
    client, keys = cluster.nodes[0].connect(), [f"{number:020000}" for number in range(100)]
    client.must("SELECT", 1)
    for key in keys:
        client.must(*at("all", "SET", key, ""))
    cluster.limit_bandwidth(4)
    before = cluster.sent_bytes()
    expect(sorted(client.must("KEYS", "*")) == keys, "a scan misses a key")
    ratio = (cluster.sent_bytes() - before) / sum(map(len, keys))
    print(f"a scan has sent {ratio:.1f} times the size of its keys")
    expect(ratio < 4, "the keys were sent repeatedly")
    cluster.limit_bandwidth(10_000)


def slow_member_has_no_backlog(cluster):
    """Only the link to one member is slow. It is needed as soon as another one fails, and later has all writes."""
    a, b, c = cluster.nodes
    keys, value = [f"ahead:{number}" for number in range(400)], "v" * 100_000
    shaping = "tc qdisc {} dev port3 root tbf rate 20mbit burst 64kb latency 50ms"
    subprocess.run(shaping.format("add").split(), check=True)
    subscriber = subscribe(c, "busy")
    for key in keys:
        a.client.must("SET", key, value)
        a.client.must("PUBLISH", "busy", value)
    b.kill()
    before = cluster.sent_bytes()
    a.client.must("INCR", "after the failure")
    megabytes = (cluster.sent_bytes() - before) / 1e6
    print(f"a request has waited for {megabytes:.1f} MB on the slow link")
    expect(megabytes < 20, "a request has waited behind the backlog")
    subscriber.close()
    lengths = lambda: set(c.client.pipeline(at("one", "STRLEN", key) for key in keys))
    until(lambda: lengths() == {len(value)}, "the slow member to have all writes")
    subprocess.run(shaping.format("del").split(), check=True)
    cluster.revive()


def main():
    with Cluster(sys.argv[1], 3, "file") as cluster:
        cluster.start(hosts=cluster.create_hosts(), **UNTUNED | dict(cores=2, pinned="false", sync_log="1MiB"))
        messages_pass_a_broken_link(cluster)
        cluster.settle()
        publisher_waits_for_slow_links(cluster)
        scan_outlasts_slow_links(cluster)
        pops_outlast_an_interrupted_burst(cluster)
        slow_member_has_no_backlog(cluster)
        restart_waits_for_catch_up(cluster)
        member_reports_what_it_missed(cluster)


main()
