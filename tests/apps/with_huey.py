"""Huey: schedules, retries and results. Each of its atomic steps uses one key, so it needs no hash tag."""

from huey import RedisHuey

import tally

huey = RedisHuey("app", url=tally.URL)
job = huey.task(retries=1, retry_delay=1)(tally.work)

if __name__ == "__main__":
    results = [job.schedule((i,), delay=2) if tally.delayed(i) else job(i) for i in range(tally.JOBS)]
    tally.run_worker("huey.bin.huey_consumer", "with_huey.huey")
    assert results[2].get(blocking=True) == 2
