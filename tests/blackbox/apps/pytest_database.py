"""A pytest plugin that makes redis-py use database 1 instead of 0, because kombu's tests have no such setting."""

from redis.connection import AbstractConnection

initialize = AbstractConnection.__init__
AbstractConnection.__init__ = lambda self, db=0, **options: initialize(self, db or 1, **options)
