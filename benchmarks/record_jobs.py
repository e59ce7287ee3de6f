"""Records what BullMQ, Celery and Sidekiq send for their jobs, for ``costs.py`` to replay.

    python -m benchmarks.record_jobs BullMQ Celery Sidekiq

Each library runs the first job of ``applications.py``: a producer adds a job for an idle worker,
and waits until it is done. A relay in front of Redis passes on one connection's requests at a time,
and notes the replies that they cause. So the recorded order is the one in which Redis ran them.
"""

import argparse
import re
import select
import socket
import tempfile
from collections.abc import Iterator, Sequence
from contextlib import ExitStack, closing, contextmanager
from itertools import chain
from pathlib import Path
from typing import Final

from benchmarks.applications import installed_commands, run_jobs, running
from benchmarks.harness.recordings import (
    ANY_REPLY,
    RECEIVE_BYTES,
    REPLY_S_MAX,
    Recording,
    ReplyAndPushParser,
    Step,
    recording_path,
    reply_shape,
)
from benchmarks.harness.report import print_progress
from benchmarks.harness.systems import HOST, RedisReplicas, require_programs, scratch_directory
from benchmarks.harness.workload import LoadError
from kvstore.protocol.resp import encode_request

WARM_UP_JOBS: Final = 3
JOBS: Final = 20
QUIET_S: Final = 0.01  # after so long without a reply, Redis has sent all that it will
BLOCKING_POP: Final = re.compile(rb"\*\d+\r\n\$\d+\r\nB[RZ]POP", re.IGNORECASE)

# An argument that only the request which adds a job has.
ADDS_JOB: Final = {"BullMQ": b"@example.com", "Celery": b"LPUSH", "Sidekiq": b"lpush"}


class RedisWithoutSync(RedisReplicas):
    """Redis that never waits for its disk, so that it replies within QUIET_S."""

    fsync = "no"


class RelayedConnection:
    """A client's connection, and the one to Redis that belongs to it."""

    def __init__(self, number: int, client: socket.socket, redis_port: int) -> None:
        self.number = number
        self.client = client
        self.server = socket.create_connection((HOST, redis_port))
        # A request is an array of strings, which is a reply too.
        self._parsers = {end: ReplyAndPushParser() for end in (self.client, self.server)}
        for end in self._parsers:
            end.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)

    def forward(self, source: socket.socket) -> list:
        """Pass on what one end has sent, and return the requests or replies that it completes."""
        if not (data := source.recv(RECEIVE_BYTES)):
            self.close()
            return []
        (self.server if source is self.client else self.client).sendall(data)
        self._parsers[source].feed(data)
        return self._parsers[source].take()

    @property
    def is_open(self) -> bool:
        return self.client.fileno() >= 0

    def close(self) -> None:
        self.client.close()
        self.server.close()


def relay(listener: socket.socket, redis_port: int) -> Iterator[Step]:
    """Relay all connections to Redis, and yield the steps. Raises LoadError if clients fall silent."""
    connections: list[RelayedConnection] = []
    step = None
    with ExitStack() as stack:
        while True:
            servers = {each.server: each for each in connections if each.is_open}
            clients = {each.client: each for each in connections if each.is_open}
            ready = select.select(servers, [], [], QUIET_S)[0]
            ready = ready or select.select([*servers, *clients, listener], [], [], REPLY_S_MAX)[0]
            if not ready:
                raise LoadError(f"the application has sent nothing for {REPLY_S_MAX:g} s")
            # A blocking pop goes first, so that the worker is idle when the next job comes.
            source = next((each for each in ready if each in clients and _pops(each)), ready[0])
            if connection := servers.get(source):
                shapes = map(reply_shape, connection.forward(source))
                step.replies.extend((connection.number, shape) for shape in shapes)
            elif source is listener:
                connection = RelayedConnection(len(connections), listener.accept()[0], redis_port)
                connections.append(stack.enter_context(closing(connection)))
            elif requests := clients[source].forward(source):
                if step:
                    yield step
                step = Step(clients[source].number, [*map(_for_replay, requests)], [])


def _pops(client: socket.socket) -> bool:
    """Whether the request that a client has sent is a blocking pop. It is left in the socket."""
    return BLOCKING_POP.match(client.recv(RECEIVE_BYTES, socket.MSG_PEEK)) is not None


def _for_replay(argv: list[bytes]) -> list[bytes]:
    """Return a request without this host's name, and with a timeout that no slow replay reaches."""
    if BLOCKING_POP.match(encode_request(argv)):
        argv = [*argv[:-1], b"%d" % REPLY_S_MAX]
    name = re.compile(rb"\b%b\b" % re.escape(socket.gethostname().encode()))
    return [name.sub(b"host", arg) for arg in argv]


def cut_recording(title: str, steps: Iterator[Step], adds_job: bytes) -> Recording:
    """Take the steps of WARM_UP_JOBS jobs and all before them, and then those of JOBS jobs."""
    warm_up, counted, added = [], [], 0
    for step in steps:
        added += any(adds_job in arg for arg in chain.from_iterable(step.requests))
        if added > WARM_UP_JOBS + JOBS:
            break
        if added > WARM_UP_JOBS:
            counted.append(step)
        else:  # servers answer a handshake differently, by their version
            replies = [(number, ANY_REPLY) for number, _ in step.replies]
            warm_up.append(step._replace(replies=replies))
    return Recording(title, JOBS, warm_up, counted)


@contextmanager
def _new_redis(directory: Path) -> Iterator[int]:
    """Run a Redis that has neither keys nor scripts, and yield its port."""
    redis = RedisWithoutSync()
    try:
        redis.start(Path(tempfile.mkdtemp(dir=directory)))
        yield redis.port
    finally:
        redis.stop()


def record(library: str, command: Sequence[str], directory: Path) -> Recording:
    log = directory / f"{library}.log"
    with _new_redis(directory) as port:  # only a whole run prints the version
        version = run_jobs((*command, "--brief"), port, log)["version"]
    with (
        _new_redis(directory) as port,
        socket.create_server((HOST, 0)) as listener,
        closing(relay(listener, port)) as steps,
        running(command, listener.getsockname()[1], log),
    ):
        return cut_recording(f"{library} {version}", steps, ADDS_JOB[library])


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__.partition("\n")[0])
    parser.add_argument("libraries", choices=ADDS_JOB, nargs="+")
    args = parser.parse_args()
    require_programs("redis-server")
    with scratch_directory() as directory:
        for library, command in installed_commands(args.libraries, directory).items():
            recording = record(library, command, directory)
            recording_path(library).write_text(recording.to_json(), encoding="ascii")
            print_progress(f"{recording.title}: {len(recording.counted) / JOBS:g} steps for a job")


if __name__ == "__main__":
    main()
