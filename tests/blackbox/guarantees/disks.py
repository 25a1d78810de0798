"""The section "Disks" of GUARANTEES.md."""

import itertools
import json
import shutil
import time

from harness import PATIENT, Load, expect, expect_none, failed, frozen, refused, until
from registry import check


@check(nodes=[1, 3], storage=["file"], remedy=["restart and DEL", "DEL", "FLUSHALL", "FLUSHDB"])
def full_disks_can_be_freed(cluster, remedy):
    """On full disks, keys can be read, deleted and flushed, also after a restart and however many writes were rejected.
    Writes are then accepted again.
    """
    for node in cluster.create(shards=1, **PATIENT):
        cluster.mount(node.data, "-t", "tmpfs", "-o", "size=16m", "tmpfs")
    first, value, replies = cluster.start()[0], "v" * 50_000, {}
    lists = [f"list{i}" for i in range(10)]
    expect_none(
        filter(failed, first.client.pipeline(("RPUSH", key, *["e" * 100] * 200) for key in lists)), "pushes failed"
    )
    large = []
    while not first.client("SET", key := f"large{len(large)}", value).startswith("DISKFULL"):
        large.append(key)
        expect(len(large) < 1000, "no write is rejected with DISKFULL")
    writes = itertools.cycle([(*words, "v" * 400) for words in [("HSET", "field"), ("SADD",), ("RPUSH",), ("APPEND",)]])
    while sum(map(refused, replies.values())) < 12_000:  # Enough to reach half of the slots.
        expect(len(replies) < 50_000, "small writes are not rejected")
        keys = [f"new{len(replies) + i}" for i in range(200)]
        replies.update(
            zip(keys, cluster.any().pipeline((name, key, *rest) for key, (name, *rest) in zip(keys, writes)))
        )
    if remedy == "restart and DEL":
        cluster.kill(cluster.nodes)
        cluster.revive()
    lengths = first.client.pipeline(("LLEN", key) for key in lists)
    expect_none((length for length in lengths if length != 200), "reads of lists went wrong")
    expect(first.client("GET", large[0]) == value, "a value cannot be read")
    removals = [(remedy,)] if remedy.startswith("FLUSH") else [("DEL", key) for key in large + lists]
    expect_none(filter(failed, first.client.pipeline(removals)), f"of {len(removals)} removals failed")
    cluster.expect_values(first.client.write("after", 40, value) | dict.fromkeys(lists + large), "keys are wrong")
    until(lambda: all(node.answers("/readyz/writes") for node in cluster.nodes), "/readyz/writes to return 200")
    sample = {key: replies[key] for key in list(replies)[::23]}
    for (key, reply), exists in zip(sample.items(), first.client.retry(("EXISTS", key) for key in sample)):
        expect(not exists or not refused(reply), f"{key} exists after {reply}")
        expect(failed(reply) or exists == remedy.endswith("DEL"), f"EXISTS {key} answered {exists}")


@check(nodes=[1], storage=["lsm"])
def many_shards_leave_room_for_deletions(cluster):
    """Neither the buffers of many shards nor small requests that rewrite large values use up the disk. After all keys
    are deleted, writes are accepted again.
    """
    (node,) = cluster.create(shards=16, **PATIENT)
    cluster.mount_image(node, "1200M")
    cluster.start()
    keys, value, replies = [], "v" * 100_000, []
    while not any(map(failed, replies)):
        keys += (batch := [f"key{len(keys) + i}" for i in range(50)])
        replies = node.client.pipeline(("SET", key, value) for key in batch)
    for _ in range(2):
        replies += node.client.pipeline(("EXPIRE", key, 10_000) for key in keys)
    expect_none((it for it in replies if failed(it) and not it.startswith("DISKFULL")), "writes failed")
    expect_none(filter(failed, node.client.pipeline(("DEL", key) for key in keys)), "deletions failed")
    until(lambda: node.answers("/readyz/writes"), "/readyz/writes to return 200")


@check(nodes=[1], storage=["file"])
def scheduled_snapshots_stop_no_write(cluster):
    """Scheduled snapshots cause no write to be rejected, unless a copy-on-write file system fills up completely: the
    oldest are removed first, with a warning. A manual snapshot is never removed.
    """
    (node,) = cluster.create(snapshot_every="200ms", snapshot_keep=1000)
    cluster.mount(node.data, "-t", "tmpfs", "-o", "size=24m", "tmpfs")
    cluster.start()
    until(lambda: not failed(node.client("GRIDKV", "SNAPSHOT", "manual")), "a manual snapshot")

    def has_removed():
        replies = node.client.pipeline(("SET", i, "v" * 50_000) for i in range(60))
        expect_none(filter(failed, replies), "writes were rejected")
        return "removed a scheduled snapshot" in node.log.read_text()

    until(has_removed, "a snapshot to be removed")
    for _ in range(10):
        has_removed()
    expect("manual" in str(node.client.must("GRIDKV", "SNAPSHOTS")), "the manual snapshot is gone")


@check(nodes=[3], storage=["file", "lsm"])
def hung_disk_of_an_idle_member_is_reported(cluster):
    """The same as `hung_disk_is_reported`, without clients. The member itself must keep responding."""
    hung, other, _ = cluster.create()
    disk = cluster.mount_image(hung, "128M" if cluster.storage == "file" else "1G")
    cluster.start()
    with frozen(disk):
        until(lambda: "disk" in str(json.loads(other.http("/status")[1])["reasons"]), f"{other} to report the disk")
        status, text = other.cli("drain", "--wait", "1s")
        expect(status != 0 and "disk" in text, f"{other} was drained: {text}")
        until(lambda: hung.http("/readyz")[0] == 503, f"{hung} to report its own disk")
        other.client.must("SET", "key", 1)
        until(lambda: hung.metric("wal_pending_seconds"), "the write to wait for the disk")
    until(lambda: other.cli("drain", "--wait", "1s")[0] == 0, "`gridkv drain` to succeed")


@check(nodes=[1, 3], storage=["file"])
def hung_disk_is_reported(cluster):
    """A disk that completes no writes is reported by `gridkv status` on every node, and `gridkv drain` refuses to drain
    a node that a quorum then depends on.
    """
    hung, *others = cluster.create()
    disk = cluster.mount_image(hung)
    hung.options["acl_file"] = disk / "users.acl"
    hung.options["acl_file"].touch()
    writer, saver, acknowledged = cluster.start()[-1], hung.connect(), {}

    def step(_, i):
        if not failed(writer.client("SET", f"k{i}", i)):
            acknowledged[f"k{i}"] = str(i)
        time.sleep(0.05)

    def is_reported(node):
        status = json.loads(node.http("/status")[1])
        return status["verdict"] != "ok" and "disk" in str(status["reasons"]) and node.cli("status")[0] != 0

    with Load(step, workers=1) as load:
        load.advance()
        with frozen(disk):
            saver.send([("ACL", "SAVE")])  # If this blocked a core, the node could not report its status.
            for node in cluster.nodes:
                until(lambda: is_reported(node), f"{node} to report the disk of {hung}")
            for node in others:
                status, text = node.cli("drain", "--wait", "1s")
                expect(status != 0 and "can be stopped" not in text, f"{node} was drained: {text}")
                node.ready().client.must("INCR", "served")
        expect(saver.read() == "OK", "ACL SAVE has failed")
        load.advance()
    until(lambda: all(node.cli("status")[0] == 0 for node in cluster.nodes), "`gridkv status` to say OK")
    cluster.expect_values(acknowledged, "acknowledged writes are lost")
    for node in others[:1]:
        until(lambda: node.cli("drain", "--wait", "1s")[0] == 0, "`gridkv drain` to succeed")


@check(nodes=[1], storage=["file"], fault=["removed", "truncated", "zeroed"])
def lost_file_is_reported(cluster, fault):
    """With `file`, a missing, truncated or zeroed log file is reported, unless only the last second of writes before a
    crash is affected. A standalone node that may have lost writes starts only with `--accept-loss`.
    """
    (node,) = cluster.start()
    node.client.write("k", 200, value="payload")
    node.kill()
    path = next(path for path in node.data.glob("shard-*/*.log") if b"payload" in path.read_bytes())
    if fault == "removed":
        path.unlink()
    else:
        path.write_bytes(path.read_bytes()[:8192] if fault == "truncated" else bytes(path.stat().st_size))
    status, text = cluster.cli("check", "--data", node.data)
    expect(status == 1 and path.name in text, f"`gridkv check` exited with {status}: {text}")
    node.start()
    until(lambda: not node.running, "the node to refuse to start")
    expect("--accept-loss" in node.log.read_text(), "the error does not name the remedy")
    node.start(accept_loss="true").ready().stop()
    node.start().ready()
    until(lambda: node.cli("status")[0] == 0, "`gridkv status` to say OK")


@check(nodes=[1], storage=["file", "lsm"], fault=["missing", "older"])
def replaced_shard_is_reported(cluster, fault):
    """A shard directory that is missing, belongs to another shard or node, or is an older copy is reported, unless the
    copy is from the last two seconds before a crash. `--accept-loss` then starts a standalone node.
    """
    (node,) = cluster.start()
    node.stop()
    shard, copy = node.data / "shard-0000", node.data / "copy"
    shutil.copytree(shard, copy)
    node.start().ready()
    node.client.write("k", 200)
    node.stop()
    shutil.rmtree(shard)
    if fault == "older":
        copy.rename(shard)
    status, text = cluster.cli("check", "--data", node.data)
    expect(status != 0, f"`gridkv check` found nothing: {text}")
    node.start()
    until(lambda: not node.running, "the node to refuse to start")
    expect("--accept-loss" in node.log.read_text(), "the error does not name the remedy")
    node.start(accept_loss="true").ready().stop()
    node.start().ready()
