"""Tests typical uses of common Python libraries. Usage: smoke.py PORT"""

import sys
import threading

import celery
import django
import redis
from django.conf import settings
from limits import RateLimitItemPerMinute
from limits.storage import RedisStorage
from limits.strategies import FixedWindowRateLimiter

PORT = int(sys.argv[1])
URL = f"redis://127.0.0.1:{PORT}/0"


def commands(protocol):
    store = redis.Redis(port=PORT, protocol=protocol, decode_responses=True)
    store.flushall()
    assert store.set("k", "v", ex=100, nx=True) and store.get("k") == "v"
    assert store.set("k", "w", xx=True, get=True) == "v"
    # The default pipeline is a transaction.
    with store.pipeline() as pipe:
        pipe.set("a", 1).incr("a").mget("a", "k").expire("a", 100)
        assert pipe.execute() == [True, 2, ["2", "w"], True]
    with store.pipeline(transaction=False) as pipe:
        assert pipe.setbit("bits", 7, 1).bitcount("bits").execute() == [0, 1]
    with store.pipeline() as pipe:
        pipe.incr("k").set("b", 2)
        replies = pipe.execute(raise_on_error=False)
        assert isinstance(replies[0], redis.ResponseError) and replies[1] is True
    assert sorted(store.scan_iter("*")) == ["a", "b", "bits", "k"]
    assert store.getdel("b") == "2" and store.getex("a", persist=True) == "2"
    assert store.client_info()["resp"] == str(protocol)


def keys_that_change(protocol):
    store = redis.Redis(port=PORT, protocol=protocol, decode_responses=True)
    with store.pubsub(ignore_subscribe_messages=True) as heard:
        heard.psubscribe("__keyspace@0__:app:*")
        # The subscription is confirmed first.
        assert heard.get_message(timeout=10) is None
        store.set("app:1", "v")
        message = heard.get_message(timeout=10)
        assert (message["channel"], message["data"]) == ("__keyspace@0__:app:1", "set")


def increments_by_watching():
    store = redis.Redis(port=PORT)

    def work():
        for _ in range(100):
            store.transaction(lambda pipe: step(pipe), "n")

    def step(pipe):
        value = int(pipe.get("n") or 0)
        pipe.multi()
        pipe.set("n", value + 1)

    threads = [threading.Thread(target=work) for _ in range(4)]
    [thread.start() for thread in threads]
    [thread.join() for thread in threads]
    assert store.get("n") == b"400"


def locks():
    store = redis.Redis(port=PORT)
    lock = store.lock("lock", timeout=10)
    assert lock.acquire(blocking=False) and lock.owned()
    assert not store.lock("lock", timeout=10).acquire(blocking=False)
    assert lock.extend(20) and lock.reacquire()
    lock.release()
    assert not store.exists("lock")
    count = 0

    def work():
        nonlocal count
        for _ in range(20):
            with store.lock("turn", timeout=10, sleep=0.001):
                seen = count
                count = seen + 1

    threads = [threading.Thread(target=work) for _ in range(4)]
    [thread.start() for thread in threads]
    [thread.join() for thread in threads]
    assert count == 80


def limits():
    limiter = FixedWindowRateLimiter(RedisStorage(URL))
    item = RateLimitItemPerMinute(3)
    assert [limiter.hit(item, "somebody") for _ in range(5)] == [True] * 3 + [False] * 2


def django_cache():
    backend = "django.core.cache.backends.redis.RedisCache"
    other = {"BACKEND": "django_redis.cache.RedisCache", "LOCATION": URL}
    settings.configure(CACHES={"default": {"BACKEND": backend, "LOCATION": URL}, "other": other})
    django.setup()
    from django.core.cache import cache

    cache.clear()
    assert cache.add("k", {"v": 1}) and not cache.add("k", 2)
    assert cache.set_many({"a": 1, "b": 2, "c": 3}, timeout=100) == []
    assert cache.get_many(["a", "b", "d"]) == {"a": 1, "b": 2}
    assert cache.incr("a") == 2 and cache.touch("a", 50) and cache.has_key("a")
    cache.delete_many(["a", "b"])
    assert cache.get_or_set("a", lambda: 7) == 7


def django_redis():
    from django.core.cache import caches

    cache = caches["other"]
    cache.set("user:1", 1, timeout=100)
    assert cache.incr("user:1") == 2 and 0 < cache.ttl("user:1") <= 100 and cache.persist("user:1")
    with cache.lock("turn", timeout=10):
        assert cache.keys("user:*") == ["user:1"] and cache.delete_pattern("user:*") == 1
    assert cache.hset("profile", "name", "Ada") == 1 and cache.hexists("profile", "name")
    assert cache.hlen("profile") == 1 and cache.hdel("profile", "name") == 1


def celery_results():
    """The result is stored and published in one transaction, while its caller waits on the channel."""
    waiter, worker = (celery.Celery(broker="memory://", backend=URL, set_as_current=False) for _ in range(2))
    store = redis.Redis(port=PORT)

    def work():
        while not store.pubsub_channels("celery-task-meta-*"):
            pass
        worker.backend.mark_as_done("task", {"sum": 3})

    threading.Thread(target=work, daemon=True).start()
    result = waiter.AsyncResult("task")
    assert result.get(timeout=30) == {"sum": 3}
    result.forget()


def spring_session():
    """Sends the commands of Spring Session's default repository: save, change the id at login, save, find, delete."""
    store, (old, new) = redis.Redis(port=PORT), (f"spring:session:sessions:{it}" for it in "ab")
    fields = {b"creationTime": b"\xac\xed\0\5", b"maxInactiveInterval": b"1800", b"sessionAttr:cart": b"x" * 3000}
    store.execute_command("HMSET", old, *(word for pair in fields.items() for word in pair))
    assert store.pexpireat(old, 4102444800000) and store.exists(old) and store.rename(old, new)
    # An attribute is removed by an empty value.
    store.execute_command("HMSET", new, "sessionAttr:cart", "")
    assert store.hgetall(new) == {**fields, b"sessionAttr:cart": b""} and store.pexpiretime(new) == 4102444800000
    assert store.delete(new) == 1 and store.hgetall(new) == {}


def dotnet_cache():
    """.NET's distributed cache writes three fields and an expiry with a script, or since version 8 with a pipeline."""
    store, names = redis.Redis(port=PORT), ["absexp", "sldexp", "data"]
    script = "redis.call('HSET', KEYS[1], unpack(ARGV, 2)) redis.call('EXPIRE', KEYS[1], ARGV[1]) return 1"
    assert store.register_script(script)(["entry"], [60, "absexp", -1, "sldexp", 600000000, "data", b"\0\1"]) == 1
    assert store.hmget("entry", names) == [b"-1", b"600000000", b"\0\1"] and store.ttl("entry") > 0
    pipe = store.pipeline(transaction=False).hset("entry", mapping=dict(zip(names, "123"))).expire("entry", 90)
    assert pipe.hmget("entry", names[:2]).unlink("entry").execute() == [0, True, [b"1", b"2"], 1]


commands(2)
commands(3)
keys_that_change(2)
keys_that_change(3)
increments_by_watching()
locks()
limits()
django_cache()
django_redis()
celery_results()
spring_session()
dotnet_cache()
print("passed")
