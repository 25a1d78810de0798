"""RQ: scheduled jobs, retries and dependencies."""

from datetime import timedelta

from redis import Redis
from rq import Queue, Retry

import tally

queue = Queue(connection=Redis.from_url(tally.URL))
job = None
for i in range(tally.JOBS):
    if tally.delayed(i):
        job = queue.enqueue_in(timedelta(seconds=1), tally.work, i)
    else:
        job = queue.enqueue(tally.work, i, retry=Retry(max=1), depends_on=job if i % 10 == 5 else None)
tally.run_worker("rq.cli", "worker", "--url", tally.URL, "--with-scheduler")
