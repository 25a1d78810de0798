"""Tests Python cluster clients, which route requests by slot. Usage: cluster.py HOST PORT

Prints "ready" after the initial checks. The caller then kills a node, and the script continues until it reads a line.
"""

import asyncio
import sys
import threading

from glide_sync import ConnectionError as GlideConnectionError
from glide_sync import GlideClusterClient, GlideClusterClientConfiguration, NodeAddress
from redis.asyncio.cluster import RedisCluster as AsyncCluster
from redis.cluster import RedisCluster

HOST, PORT = sys.argv[1], int(sys.argv[2])
KEYS = [f"key:{number}" for number in range(300)]


def redis_py(protocol):
    store = RedisCluster(host=HOST, port=PORT, protocol=protocol, decode_responses=True)
    store.flushall()
    assert len(store.get_primaries()) == 3
    with store.pipeline() as pipe:
        for key in KEYS:
            pipe.set(key, key)
        assert pipe.execute() == [True] * len(KEYS)
    assert [store.get(key) for key in KEYS] == KEYS
    assert sorted(store.scan_iter("key:*", count=50)) == sorted(KEYS)
    reader = RedisCluster(host=HOST, port=PORT, decode_responses=True, read_from_replicas=True)
    assert sorted(reader.scan_iter("key:*", count=50)) == sorted(KEYS)
    assert reader.dbsize(target_nodes=RedisCluster.PRIMARIES) == len(KEYS)
    reader.close()
    replies = store.mset_nonatomic({"a": 1, "b": 2}), store.mget_nonatomic("a", "b")
    assert replies[0] and replies[1] == ["1", "2"], replies
    with store.pipeline(transaction=True) as pipe:
        replies = pipe.set("{tag}a", 1).incr("{tag}a").execute()
    assert replies[1] == 2, replies
    assert store.delete("a", "b", "{tag}a") == 3
    return store


async def redis_py_async():
    async with AsyncCluster(host=HOST, port=PORT, decode_responses=True) as store:
        some = KEYS[:20]
        assert await asyncio.gather(*(store.get(key) for key in some)) == some


def glide():
    addresses = [NodeAddress(HOST, PORT)]
    store = GlideClusterClient.create(GlideClusterClientConfiguration(addresses, request_timeout=5000))
    assert [store.get(key) for key in KEYS] == [key.encode() for key in KEYS]
    assert store.dbsize() == len(KEYS)
    assert store.mget(KEYS) == [key.encode() for key in KEYS]
    return store


def ask(request, *arguments):
    """Glide does not repeat a request that was in flight to the killed node. That can happen only once."""
    global has_lost_connection
    try:
        return request(*arguments)
    except GlideConnectionError:
        if has_lost_connection:
            raise
        has_lost_connection = True
        return request(*arguments)


has_lost_connection = False
stores = [redis_py(2), redis_py(3)]
asyncio.run(redis_py_async())
stores.append(glide())
print("ready", flush=True)

ended = threading.Event()
threading.Thread(target=lambda: (sys.stdin.readline(), ended.set()), daemon=True).start()
rounds = 0
while not ended.is_set() or rounds < 1:
    for store in stores:
        for key in KEYS[:60]:
            ask(store.set, key, str(rounds))
            assert ask(store.get, key) in (str(rounds), str(rounds).encode())
    rounds += 1
print("passed")
