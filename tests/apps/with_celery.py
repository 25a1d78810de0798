"""Celery, with the store as broker and result backend: countdowns, retries and a chord."""

from celery import Celery, chord

import tally

app = Celery("with_celery", broker=tally.URL, backend=tally.URL)
if tally.TAG:
    app.conf.broker_transport_options = app.conf.result_backend_transport_options = {"global_keyprefix": tally.TAG}
job = app.task(name="job", autoretry_for=(RuntimeError,), default_retry_delay=1)(tally.work)


@app.task(name="total")
def total(numbers):
    return sum(numbers)


if __name__ == "__main__":
    results = [job.apply_async((i,), countdown=1 if tally.delayed(i) else None) for i in range(tally.JOBS)]
    tally.run_worker("celery", "-A", "with_celery", "worker", "-c", "1")
    assert [result.get() for result in results] == list(range(tally.JOBS))
    assert chord([total.s([1, 2]), total.s([3])])(total.s()).get() == 6
