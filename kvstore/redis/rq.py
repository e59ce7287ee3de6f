"""RQ's ``SpawnWorker`` on ``kvstore.redis``. RQ's other workers need no adapter.

RQ starts each job's process with a plain ``redis.Redis``, made from the worker's connection
arguments. That class refuses options such as ``nodes``, so they are passed in the environment.
"""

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

# We need RQ 3.1. In older versions, a job's process would not use our ``SpawnWorker`` class, which
# gives that process a client with failover.
if not hasattr(rq.SpawnWorker, "_dump_worker_config"):
    raise ImportError("kvstore.redis.rq needs RQ 3.1 or later: pip install --upgrade rq")


class SpawnWorker(rq.SpawnWorker):
    """The class for ``rq worker --worker-class``, if each job is to run in a new interpreter."""

    def fork_work_horse(self, job: Any, queue: Any) -> None:
        options = get_connection_kwargs(self.connection)
        own = {name: options.pop(name) for name in OWN_OPTIONS if name in options}
        os.environ[_VARIABLE] = urlencode(own, doseq=True)
        connection_class = self.connection.connection_pool.connection_class
        # RQ passes the arguments of the worker's connection to the job's process, where
        # ``redis.Redis`` would refuse our own options. So start the job with a connection that
        # lacks them. Set that connection on a copy of the worker, because other threads are using
        # ``self.connection``.
        starter = copy.copy(self)
        starter.connection = redis.Redis.from_pool(
            redis.ConnectionPool(connection_class=connection_class, **options)
        )
        rq.SpawnWorker.fork_work_horse(starter, job, queue)
        self._horse_pid = starter._horse_pid

    @classmethod
    def find_by_key(cls, worker_key: str, connection: Any, *args: Any, **options: Any) -> Any:
        """Look up a worker, as RQ does.

        RQ calls this in a job's new process with a plain ``redis.Redis``. That client is replaced
        here by one that can fail over.
        """
        if _VARIABLE in os.environ and not isinstance(connection, Redis):
            arguments = get_connection_kwargs(connection)
            for name, texts in parse_qs(os.environ[_VARIABLE]).items():
                arguments[name] = ",".join(texts)
            pool = ConnectionPool(connection.connection_pool.connection_class, **arguments)
            connection = Redis(connection_pool=pool)
        return super().find_by_key(worker_key, connection, *args, **options)
