"""How to install and start each queue library and each pub/sub library that the manual names.

The code is in ``programs/``, which builds on the programs of ``../queues``. Where one worker can
serve two queues, the call that is awaited has its own, so that it can overtake the burst.

asynq is missing, because the tests fetch no Go modules.
"""

import os
import shutil
import signal
import sys
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any, Final

from tests.support.program import run_program

HERE: Final = Path(__file__).parent
# The directory, beside the programs, for the Python packages of a single library.
PACKAGES: Final = "packages"
# A reply over pub/sub races with its subscription, so one call would prove little.
_PUBSUB_CALLS: Final = 300


@dataclass(frozen=True)
class Library:
    """A library's programs. A command that begins with "python" runs in the tests' own Python."""

    caller: str
    workers: Sequence[str]
    environ: Mapping[str, str] = field(default_factory=dict)
    # The arguments of `pip install`, for what requirements-dev.txt lacks.
    pip: str = ""
    # The packages to add to ../package.json.
    npm: str = ""
    # The signal that asks a worker for a normal shutdown.
    stop_signal: signal.Signals = signal.SIGTERM
    # How many connections of the idle workers wait in a blocking command.
    blocked_count: int = 0
    # How many calls are awaited after the burst, one after the other.
    awaited_count: int = 1
    # Whether docs/REDIS_PY.md shows the library with kvstore.redis. The variable CLIENT selects it.
    has_recipe: bool = False

    def missing_programs(self) -> set[str]:
        names = {command.split()[0] for command in (self.caller, *self.workers)} - {"python"}
        return {name for name in names if not shutil.which(name)}

    def install(self, directory: Path) -> None:
        """Put the programs into ``directory``, with the packages that they need."""
        for programs in (HERE.parent / "queues" / "programs", HERE / "programs"):
            shutil.copytree(programs, directory, dirs_exist_ok=True)
        if self.pip:
            pip = (sys.executable, "-m", "pip", "install", "--quiet", "--no-compile")
            run_program((*pip, f"--target={PACKAGES}", *self.pip.split()), directory, os.environ)
        if self.caller.startswith("node "):
            shutil.copy(HERE.parent / "package.json", directory)
            npm = ("npm", "install", "--no-audit", "--no-fund", "--silent")
            run_program((*npm, *self.npm.split()), directory, os.environ)


def _python(name: str, *workers: str, **options: Any) -> Library:
    """Describe a library whose workers are Python modules of its own."""
    commands = [f"python -m {worker}" for worker in workers]
    return Library(f"python {name}_burst.py", commands, **options)


def _two_roles(command: str, **options: Any) -> Library:
    """Describe a library whose worker and caller are one program of ours."""
    return Library(f"{command} call", [f"{command} work"], **options)


def _pubsub(command: str, **options: Any) -> Library:
    return _two_roles(command, awaited_count=_PUBSUB_CALLS, **options)


def _channels(layer: str, **options: Any) -> Library:
    environ = {"LAYER": f"channels_redis.{layer}"}
    return _pubsub("python channels_burst.py", environ=environ, **options)


def _faststream(destination: str) -> Library:
    worker, environ = "faststream run faststream_burst:app", {"DESTINATION": destination}
    pip = "faststream[cli,redis]==0.7.*"
    return _python("faststream", worker, environ=environ, pip=pip, awaited_count=_PUBSUB_CALLS)


def _socket_io(adapter: str) -> Library:
    npm = "socket.io@4 @socket.io/redis-adapter@8 @socket.io/redis-streams-adapter@0.3"
    return _pubsub("node socket_io_burst.mjs", environ={"ADAPTER": adapter}, npm=npm)


def _taskiq(broker: str) -> Library:
    worker = "taskiq worker taskiq_burst:broker --workers=1"
    return _python("taskiq", worker, environ={"BROKER": broker}, blocked_count=1)


_OLDER: Final = "--requirement=requirements.txt"
_RQ_WORKER: Final = "rq.cli worker urgent default"

LIBRARIES: Final = {
    "apscheduler": _python("apscheduler"),
    "arq": _python("arq", "arq arq_burst.WorkerSettings", pip=_OLDER, has_recipe=True),
    "bee-queue": _two_roles("node bee_queue_burst.mjs", npm="bee-queue@2", blocked_count=2),
    "bull": _two_roles("node bull_burst.mjs", npm="bull@4", blocked_count=2),
    "bullmq": _two_roles("node bullmq_burst.mjs", blocked_count=2),
    "celery": _python(
        "celery",
        "celery --app=celery_burst worker --concurrency=2 --queues=celery,urgent --without-mingle",
        blocked_count=1,
        has_recipe=True,
    ),
    "channels": _channels("core.RedisChannelLayer", blocked_count=1),
    "channels-pubsub": _channels("pubsub.RedisPubSubChannelLayer"),
    "django-tasks": Library(
        "python django_burst.py",
        ["python -m django kv_worker"],
        {"DJANGO_SETTINGS_MODULE": "django_settings"},
        blocked_count=1,
    ),
    "docket": _python(
        "docket",
        "docket worker --tasks=docket_burst:tasks --url=$REDIS_URL",
        pip="pydocket==0.36.*",
    ),
    "dramatiq": _python("dramatiq", "dramatiq dramatiq_burst --processes=1", has_recipe=True),
    "faststream-channel": _faststream("channel"),
    "faststream-list": _faststream("list"),
    "faststream-stream": _faststream("stream"),
    "hocuspocus": _pubsub(
        "node hocuspocus_burst.mjs", npm="@hocuspocus/server@4 @hocuspocus/extension-redis@4 yjs@13"
    ),
    "huey": _python(
        "huey", "huey.bin.huey_consumer huey_tasks.huey", stop_signal=signal.SIGINT, blocked_count=1
    ),
    "ioredis": _pubsub("node pubsub_burst.mjs", environ={"LIBRARY": "ioredis"}),
    "node-redis": _pubsub("node pubsub_burst.mjs", environ={"LIBRARY": "node-redis"}),
    "python-socketio": _pubsub("python socketio_burst.py", pip="python-socketio==5.*"),
    "redis-py": _pubsub("python redis_py_burst.py", has_recipe=True),
    "redis-py-asyncio": _pubsub("python redis_py_asyncio_burst.py", has_recipe=True),
    "rq": _python(
        "rq",
        f"{_RQ_WORKER} --connection-class=$CLIENT.Redis",
        blocked_count=1,
        has_recipe=True,
    ),
    "rq-scheduler": _python(
        "rq_scheduler",
        _RQ_WORKER,
        "rq_scheduler.scripts.rqscheduler --url=$REDIS_URL --interval=1",
        pip="rq-scheduler==0.14.*",
        blocked_count=1,
    ),
    "saq": _python("saq", "saq saq_tasks.settings", pip=_OLDER),
    "sidekiq": Library(
        "ruby sidekiq_burst.rb",
        ["sidekiq --require=./sidekiq_burst.rb --queue=urgent --queue=default"],
        blocked_count=1,
    ),
    "socket.io": _socket_io("classic"),
    "socket.io-sharded": _socket_io("sharded"),
    "socket.io-streams": _socket_io("streams"),
    "streaq": _python("streaq", "streaq run streaq_burst:worker", pip="streaq==7.*"),
    "taskiq-list": _taskiq("ListQueueBroker"),
    "taskiq-stream": _taskiq("RedisStreamBroker"),
}
