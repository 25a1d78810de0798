"""Huey, with one thread for each worker."""

from huey import RedisHuey

from common import URL, main, run

huey = RedisHuey("app", url=URL)
main(huey.task()(run), lambda: huey.create_consumer().run())
