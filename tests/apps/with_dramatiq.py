"""Dramatiq: delays and retries."""

import dramatiq
from dramatiq.brokers.redis import RedisBroker

import tally

dramatiq.set_broker(RedisBroker(url=tally.URL, namespace=tally.TAG or "dramatiq"))


@dramatiq.actor(min_backoff=200, max_backoff=500)
def job(i):
    tally.work(i)


if __name__ == "__main__":
    for i in range(tally.JOBS):
        job.send_with_options(args=(i,), delay=1000 if tally.delayed(i) else None)
    tally.run_worker("dramatiq", "with_dramatiq", "-p", "1", "-t", "4")
