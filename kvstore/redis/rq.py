"""RQ's ``SpawnWorker`` on ``kvstore.redis``. RQ's other workers need no adapter.

RQ starts each job's process with a plain ``redis.Redis``, made from the worker's connection
arguments. That class refuses options such as ``nodes``, so they are passed in the environment.
"""

from __future__ import annotations

import copy
import os
from typing import Any, Final
from urllib.parse import parse_qs, urlencode

import redis
import rq
from rq.connections import get_connection_kwargs

from kvstore.redis import ConnectionPool, Redis
from kvstore.redis.options import OWN_OPTIONS

__all__ = ["SpawnWorker"]

_VARIABLE: Final = "RQ_KVSTORE_OPTIONS"

# With an older RQ, the job's process would ignore this class.
if not hasattr(rq.SpawnWorker, "_dump_worker_config"):
    raise ImportError("kvstore.redis.rq needs RQ 3.1 or later: pip install --upgrade rq")


class SpawnWorker(rq.SpawnWorker):
    """The class for ``rq worker --worker-class``, if each job is to run in a new interpreter."""

    def fork_work_horse(self, job: Any, queue: Any) -> None:
        options = get_connection_kwargs(self.connection)
        own = {name: options.pop(name) for name in OWN_OPTIONS if name in options}
        os.environ[_VARIABLE] = urlencode(own, doseq=True)
        connection_class = self.connection.connection_pool.connection_class
        # Start the job from a copy of this worker, because its connection has to be replaced, and
        # other threads are using the original.
        starter = copy.copy(self)
        starter.connection = redis.Redis.from_pool(
            redis.ConnectionPool(connection_class=connection_class, **options)
        )
        rq.SpawnWorker.fork_work_horse(starter, job, queue)
        self._horse_pid = starter._horse_pid

    @classmethod
    def find_by_key(cls, worker_key: str, connection: Any, *args: Any, **options: Any) -> Any:
        """Look up a worker. In a job's process, switch to a client with failover first."""
        if _VARIABLE in os.environ and not isinstance(connection, Redis):
            arguments = get_connection_kwargs(connection)
            for name, texts in parse_qs(os.environ[_VARIABLE]).items():
                arguments[name] = ",".join(texts)
            pool = ConnectionPool(connection.connection_pool.connection_class, **arguments)
            connection = Redis(connection_pool=pool)
        return super().find_by_key(worker_key, connection, *args, **options)
