"""Increments a counter through Sentinel discovery. See ../sentinel.py."""

import sys
import time
from contextlib import suppress

import redis

store = redis.Sentinel([address.split(":") for address in sys.argv[1:]]).master_for("mymaster")
while True:
    with suppress(redis.RedisError):
        print(store.incr("python"), flush=True)
    time.sleep(0.05)
