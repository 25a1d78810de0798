"""The settings of the Python programs, and a connection to load backlogs in bulk."""

import os
import sys

from redis import Redis

# The timeout allows for a debug build on a busy machine.
URL, JOBS = os.environ["REDIS_URL"] + "?socket_timeout=120", int(os.environ["JOBS"])
BATCHES = [range(first, first + 1_000) for first in range(0, JOBS, 1_000)]
# The number of jobs that a worker runs.
RUN_COUNT = 10
store = Redis.from_url(URL)


def main(add, work):
    dict(add=add, work=work)[sys.argv[1]]()
