"""The section "Clusters" of GUARANTEES.md. The module `reads` checks read leases."""

import re
import socket
import struct
import tarfile
import time

from harness import DEADLINE, PATIENT, PORTS, REPOSITORY, Load, at, expect, expect_none, failed, refused, unknown, until
from registry import MIXED, check

RELEASED = dict(
    string="second", expiring="later", counter="5", flushed=None, deleted=None, expired=None
)  # In each archive.
PREAMBLE = struct.Struct("<6sH4xH2x")  # The first bytes between nodes, with the newest and oldest protocol version.


@check(storage=MIXED)
def transfers_keep_their_sum(cluster):
    """A transaction or script over one hash tag is atomic and isolated, across crashes, failover and slot migration."""
    cluster.start()
    tag, replicas = cluster.tag()
    keys, seen = [f"{tag}{i}" for i in range(3)], set()
    script = "redis.call('DECRBY', KEYS[1], ARGV[1]) return redis.call('INCRBY', KEYS[2], ARGV[1])"

    def audit(balances):
        expect(sum(int(balance or 0) for balance in balances) == 0, f"the balances are {balances}")
        seen.add(tuple(balances))

    def step(worker, i):
        source, target = keys[i % 3], keys[(i + 1) % 3]
        transaction = [("MULTI",), ("DECRBY", source, i), ("INCRBY", target, i), ("EXEC",)]
        cluster.any().pipeline(transaction if worker % 2 else [("EVAL", script, 2, source, target, i)])
        if not failed(balances := cluster.any()("MGET", *keys)):
            audit(balances)

    with Load(step) as load:
        fail_over(cluster, replicas[0], load)
        cluster.disturb(load)
        cluster.add().start()
        cluster.settle()
        load.advance()
    audit(cluster.any().must("MGET", *keys))
    expect(len(seen) > 20, f"only {len(seen)} different balances were read")


def fail_over(cluster, leader, load, survivors_only=False):
    """Under load: SIGSTOP and resume the preferred leader, then kill -9 and restart it.

    A load that uses only the other nodes must make progress while the leader is down.
    """
    load.advance()
    for fault in leader.pause, leader.kill:
        fault()
        until(lambda: any(node.metric("cluster_members_dead") for node in cluster.live()), "failure detection")
        if survivors_only:
            load.advance()
        cluster.revive()
        until(lambda: leader.metric("cluster_led_slots"), f"leadership to return to {leader}")
        load.advance()


@check(storage=MIXED)
def blocking_pop_delivers_once(cluster):
    """A blocking pop neither loses nor duplicates an element when a leader fails, unless it replies `UNKNOWN`."""
    cluster.start(**PATIENT)
    queue, (leader, *survivors) = cluster.tag()
    pushes, pops = {}, []

    def step(worker, i):
        client = survivors[worker % 2].client
        if worker:
            return pops.append(client("BLPOP", queue, 0.1))
        pushes[str(i)] = client("RPUSH", queue, i)
        time.sleep(0.005)

    with Load(step) as load:
        fail_over(cluster, leader, load, survivors_only=True)
    found = [reply[1] for reply in pops if isinstance(reply, list)]
    expect(len(found) > 20, f"only {len(found)} elements were popped")
    found += cluster.any().must(*at("linearizable", "LRANGE", queue, 0, -1))
    expect(len(set(found)) == len(found), f"{len(found) - len(set(found))} elements were duplicated")
    expect_none((element for element in found if refused(pushes[element])), "refused elements exist")
    lost, uncertain = (
        {element for element in pushes if not failed(pushes[element])} - set(found),
        sum(map(unknown, pops)),
    )
    expect(len(lost) <= uncertain, f"{len(lost)} elements are lost after {uncertain} unknown pops")


@check()
def contention_causes_no_error(cluster):
    """Contention never causes an error."""
    cluster.start(**PATIENT)
    commands = [("SET", "k", 1), ("INCR", "k"), ("GET", "k"), ("EXPIRE", "k", 100), ("DEL", "k")]

    def step(worker, i):
        command = at(("one", "quorum", "all", "linearizable")[worker % 4], *commands[(worker + i) % 5])
        expect(not failed(reply := cluster.any()(*command)), f"{command} answered {reply}")

    with Load(step, workers=48) as load:
        load.advance(30)


@check(storage=MIXED)
def failover_causes_no_error(cluster):
    """While a healthy majority of a slot's replicas is connected, their clients see pauses, not errors, unless a pause
    exceeds `--quorum-timeout` or the level needs more replicas.
    """
    cluster.start(**PATIENT)
    tag, (leader, *survivors) = cluster.tag()

    def step(worker, i):
        # The key without braces is in the same slot, and takes plain writes.
        replies = survivors[worker % 2].client.pipeline([("INCR", f"{tag}{worker}"), ("SET", tag[1:-1], i)])
        expect(replies == [i + 1, "OK"], f"step {i} answered {replies}")

    with Load(step) as load:
        fail_over(cluster, leader, load, survivors_only=True)


@check()
def one_member_list_per_epoch(cluster):
    """All members agree on a single member list for each epoch."""
    nodes, lists = cluster.start(), {}

    def observe(worker, _):
        text = nodes[worker].cli("status")[1]
        if epoch := re.search(r"\bepoch (\d+)", text):
            members = frozenset(re.findall(r"^(n\d+)\*? +(?!left|no member)", text, re.M))
            lists.setdefault(int(epoch[1]), set()).add(members)

    with Load(observe, workers=2) as load:
        nodes[2].pause()
        for seed in nodes[:2]:  # Two concurrent joins through different members.
            cluster.add().start(join=seed.address)
        time.sleep(1)
        cluster.revive()
        expect(nodes[2].cli("leave")[0] == 0, "`gridkv leave` failed")
        cluster.nodes.remove(nodes[2])
        cluster.settle()
        load.advance(2)
    expect(len(lists) > 2, f"only the epochs {list(lists)} were observed")
    expect_none((item for item in lists.items() if len(item[1]) > 1), "epochs have several member lists")
    placements = [[(*span, set(replicas)) for *span, replicas in node.placement()] for node in cluster.nodes]
    expect(all(placement == placements[0] for placement in placements), "members place slots differently")


@check(storage=["file"])
def recovering_node_does_not_count(cluster):
    """A node that has lost data does not count towards any read until it has recovered that data."""
    cluster.create()[0].options["storage"] = "memory"
    erased = cluster.start()[0]
    lagging, holder = next(set(r) - {erased} for *_, r in erased.placement() if erased in r and len(r) == 3)
    lagging.kill()
    data = holder.client.write("k", 300)
    cluster.kill(cluster.live())
    for node in cluster.nodes:
        if node is not holder:
            node.start()
    live = cluster.live()
    until(lambda: all(node.metric("cluster_members_alive") == len(live) for node in live), "the nodes to meet")
    end = time.monotonic() + 3  # The only up-to-date replica stays down for this long.
    while time.monotonic() < end:
        for node, level in (erased, "quorum"), (lagging, "quorum"), (lagging, "linearizable"):
            replies = node.client.pipeline(at(level, "GET", key) for key in data)
            expect_none((k for k, r in zip(data, replies) if r is None), f"keys read as absent at {node} ({level})")
    cluster.revive()
    cluster.expect_values(data, "keys are lost")


@check()
def nodes_heal_without_an_operator(cluster):
    """Nodes recover without operator intervention once they can reach each other."""
    first, second, *others = cluster.start()
    data = first.client.write("k", 500)
    cluster.repair()
    for node in others:
        node.pause()
    for node in first, second:  # Two stores are lost while the rest of the cluster is unreachable.
        node.kill()
        node.start()
    time.sleep(2)
    cluster.revive()
    until(lambda: first.cli("status")[0] == 0, "`gridkv status` to say OK")
    cluster.expect_values(data, "keys are missing from a replica", ["one"])


@check(storage=["file"])
def cluster_survives_killing_all_nodes(cluster):
    """All nodes can be killed at the same time, and they restart with the data that was on disk."""
    nodes, acknowledged = cluster.start(skew=True), {}
    for _ in range(2):
        with Load(cluster.writer(acknowledged)) as load:
            load.advance(50)
            cluster.kill(nodes)
        cluster.revive()
        cluster.expect_values(acknowledged, "acknowledged writes are lost")


@check(storage=["file"])
def members_meet_at_new_addresses(cluster):
    """Members find each other again after a restart, whatever their new addresses are."""
    nodes = cluster.start()
    data = nodes[0].client.write("k", 100)
    for ports in [node.port for node in nodes[1:] + nodes[:1]], [next(PORTS) for _ in nodes]:
        cluster.kill(nodes)
        for node, port in zip(nodes, ports):
            node.port = port
        cluster.revive()
        cluster.expect_values(data, "keys are lost", ["all"])


@check(nodes=[5], storage=["file"])
def removal_keeps_a_majority(cluster):
    """No removal of a member discards a majority of a key's replicas without `--accept-loss`."""
    cluster.start()  # Five nodes only: with two of three down, no vote is possible.
    tag, (survivor, *lost) = cluster.tag()
    data = survivor.client.write(tag, 50)
    cluster.kill(lost)
    replies = [survivor.cli("remove", node) for node in lost]
    expect(replies[1][0] != 0 and "accept-loss" in replies[1][1], f"two of three replicas were removed: {replies}")
    for node in lost[replies[0][0] == 0 :]:
        status, text = survivor.cli("remove", node, "--accept-loss")
        expect(status == 0, f"--accept-loss was refused: {text}")
    cluster.nodes = cluster.live()
    cluster.settle()
    cluster.expect_values(data, "keys of the surviving replica are lost")


@check()
def rebalancing_keeps_zones_apart(cluster):
    """Replicas that are in different zones remain in different zones while slots migrate."""
    for i, node in enumerate(cluster.create(repair_bandwidth="200KiB")):
        node.options["zone"] = f"z{i % 3}"
    first, observed = cluster.start()[0], set()
    first.client.write("k", 500, value="v" * 1000)

    def observe(*_):
        observed.add(bool(first.metric("cluster_migrating_slots")))
        ranges = first.placement()
        expect_none(
            (r for r in ranges if len({n.options["zone"] for n in r[2]}) < min(3, len(r[2]))), "ranges share a zone"
        )
        time.sleep(0.05)

    with Load(observe, workers=1):
        cluster.add(zone="z1").start()
        cluster.settle()
    expect(True in observed, "no migration was observed")


@check(storage=["file"])
def rolling_upgrade_fails_no_request(cluster):
    """No request fails during a rolling upgrade."""
    for node in cluster.create(**PATIENT):
        node.binary = cluster.previous or cluster.binary
    nodes = cluster.start()
    serving = list(nodes)

    def step(worker, i):
        client = (choices := list(serving))[i % len(choices)].client
        replies = client.pipeline([("SET", f"k{worker}:{i}", i), ("GET", f"k{worker}:{i}"), ("INCR", f"n{worker}")])
        expect(replies == ["OK", str(i), i + 1], f"step {i} through {client.node} answered {replies}")

    with Load(step, workers=3) as load:
        for node in nodes:
            serving.remove(node)  # What a load balancer does when /readyz fails.
            load.advance(2)
            node.stop()
            node.binary = cluster.binary
            serving.append(node.start().ready())
            load.advance()
    return "" if cluster.previous else "restarts of one binary; pass --previous for an upgrade"


@check(nodes=[3], storage=["file"])
def first_release_is_upgraded_offline(cluster):
    """A cluster of 0.2.0 is upgraded by stopping all nodes and starting them on the same directories. Its nodes and
    newer ones refuse each other.

    The check plays the old node: it opens a connection with the protocol versions of 0.2.0, which are 12 to 17.
    """
    with tarfile.open(REPOSITORY / "tests/fixtures/releases/0.2.0.tar.gz") as files:
        files.extractall(cluster.directory)
    first, *_ = cluster.create()
    cluster.revive()
    cluster.expect_values(RELEASED | first.client.write("new", 20), "keys are wrong", ["all", "linearizable"])
    with socket.create_connection(("127.0.0.1", first.port + 2), DEADLINE) as link:
        link.sendall(PREAMBLE.pack(b"GRIDKV", 17, 12))
        _, _, oldest = PREAMBLE.unpack(link.makefile("rb").read())
    expect(oldest > 17, f"the node offers protocol {oldest}")
    until(lambda: "stop all nodes" in first.log.read_text(), "the log to explain the refusal")


@check(nodes=[1], storage=["file", "lsm"])
def released_data_is_readable(cluster):
    """Data written by a release can be read by all later releases."""
    archives = sorted((REPOSITORY / "tests/fixtures/releases").glob("*.tar.gz"))
    expect(archives, "tests/fixtures/releases has no archive")
    for archive in archives:
        with tarfile.open(archive) as files:
            files.extractall(directory := cluster.directory / archive.stem)
        node = cluster.standalone(data=directory / cluster.storage).start().ready()
        keys = node.client.must("KEYS", "*")
        expect(keys and None not in node.client.retry(("DUMP", key) for key in keys), f"{archive.name} is unreadable")
        cluster.expect_values(RELEASED, f"keys of {archive.name} are wrong", nodes=[node])
        if cluster.storage == "file":
            expect(cluster.cli("check", "--data", directory / "file/snapshots/kept")[0] == 0, "the snapshot is damaged")
        node.kill()


@check(credential=["secret", "keys"])
def membership_needs_a_credential(cluster, credential):
    """A node cannot become a member without the cluster secret or a trusted key."""
    nodes, intruders = cluster.create(), [cluster.standalone(), cluster.standalone()]
    own, other = dict(cluster_secret="right" * 8), dict(cluster_secret="wrong" * 8)
    if credential == "keys":
        keys = [re.search(r"\b[0-9a-f]{64}\b", cluster.cli("keygen", node.data)[1])[0] for node in nodes + intruders]
        own, other = dict(trusted_keys=",".join(keys[:-2])), dict(trusted_keys=",".join(keys))
    for node in nodes:
        node.options |= own
    cluster.start()
    nodes[0].client.must("SET", "private", "v")
    for node, options in zip(intruders, [other, {}]):
        node.start(cluster=node.address, join=nodes[0].address, node_id=node.name, **options)
    counters = "datagrams_refused", "links_refused", "unauthenticated_disconnects"
    until(lambda: sum(nodes[0].metric(f"cluster_{name}_total") for name in counters) >= 4, "rejected attempts to join")
    time.sleep(2)  # The intruders keep trying.
    for node in intruders:
        expect(node.client("GET", "private") != "v" and node.http("/readyz")[0] != 200, f"{node} was admitted")
    expect(len(nodes[0].client.must("CLUSTER", "NODES").splitlines()) == len(nodes), "the member list has grown")


@check(nodes=[3], storage=["file"])
def wrong_clock_harms_only_its_member(cluster):
    """Design promise 5, for the requests that change all members, and for their status."""
    first, second, skewed = cluster.start()
    library = "#!lua name=it\nredis.register_function('f', function() return {} end)".format
    first.client.must("SET", "key", 0)
    skewed.kill()
    skewed.clock = 3600
    skewed.start()
    until(lambda: "ahead" in skewed.http("/readyz")[1], "the member to notice its clock")
    requests = [["FLUSHDB"], ["FLUSHALL"], ["SELECT", 1], ["FLUSHDB"], ["SET", "key", 1], ["INCR", "n"], ["SAVE"]]
    skewed.connect().exchange([*requests, ["FUNCTION", "LOAD", library(1)], ["ACL", "SETUSER", "app", "on"]])
    cluster.cli("snapshot", "skewed", "--cluster", "--admin", f"{skewed.host}:{skewed.port + 1}")
    for number, node in enumerate([first, second], 2):
        requests = [["SET", "key", number], ["INCR", "n"], ["FUNCTION", "LOAD", "REPLACE", library(number)]]
        replies = node.connect().exchange([*requests, ["GET", "key"], ["FCALL", "f", 0]])
        expect(not any(map(failed, replies)) and replies[-2:] == [str(number), number], f"{node}: {replies}")
    status, output = cluster.cli("drain", "--admin", f"{first.host}:{first.port + 1}")
    expect(status != 0 and "clock" in output, f"a sound member can be stopped: {output}")


@check(nodes=[3], storage=["file"])
def flush_fails_no_write_to_another_database(cluster):
    """Design promise 5. The cutoff must cover the clock of the dead member, and so leads the slowest one by far."""
    fast, slow, dead = cluster.start(skew=True)
    dead.kill()

    def write(worker, iteration):
        reply = [fast, slow][worker % 2].client(["SET", "INCRBY"][worker // 2], f"k{worker}", 1)
        expect(not failed(reply), f"write {iteration} of client {worker}: {reply}")

    flusher = fast.connect()
    with Load(write) as load:
        for _ in range(3):
            load.advance()
            expect(flusher.exchange([["SELECT", 1], ["SET", "key", 1], ["FLUSHDB"]]) == ["OK"] * 3, "a flush failed")
        load.advance()
