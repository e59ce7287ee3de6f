"""The SCRIPT command, and helpers that run a request in the script worker synchronously.

EVAL, EVALSHA and FCALL take the normal request path: ``kvstore/server/operations.py``.
"""

from __future__ import annotations

import secrets
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from queue import SimpleQueue
from typing import Final

from kvstore.commands import registry
from kvstore.errors import BadRequestError, KVError
from kvstore.handlers.subcommands import Subcommand, Subcommands
from kvstore.protocol.replies import OK, Argv, EncodedReply, Reply
from kvstore.protocol.resp import ReplyParser
from kvstore.scripts.script_cache import SCRIPTS_BYTES_MAX, SCRIPTS_MAX, sha_of, text_of
from kvstore.scripts.script_request import Job, Outcome
from kvstore.service.client import Client
from kvstore.service.cluster_query import Question
from kvstore.service.service import Service
from kvstore.state.entry_payload import PLAIN
from kvstore.state.state_machine import results_of
from kvstore.state.store import SCRIPT, SCRIPTS_FLUSHED, KeyValueStore
from kvstore.version import KILL_LEVEL, LOADED_SCRIPTS_LEVEL

NOT_IN_LINES: Final = "scripts need Redis' protocol: use redis-cli"


def run_job(
    client: Client,
    run: Sequence[Argv],
    submit: Callable[[Sequence[Job]], None] | None = None,
) -> Sequence[Reply]:
    """Run commands as one script request, and wait for their replies.

    ``submit`` replaces ``Service.run_scripts``. Raises KVError or RaftError.
    """
    if client.language == "lines":
        raise BadRequestError(NOT_IN_LINES)
    done: SimpleQueue[tuple[Outcome, int]] = SimpleQueue()
    who = client.link.address, client.name
    writes = [(PLAIN, argv) for argv in run]
    job = Job(writes, client.user, client.protocol, {}, lambda *end: done.put(end), *who)
    (submit or client.service.run_jobs)([job])
    outcome, last_index = done.get()
    client.note_write(last_index)
    if isinstance(outcome, Exception):
        raise outcome
    assert outcome is not None  # no key is watched, so none has changed
    return outcome


def answer_in(reply: Reply) -> bytes:
    """Return the bulk string in a script worker's reply, or raise its error."""
    assert isinstance(reply, EncodedReply)
    parser = ReplyParser()
    parser.feed(reply.data)
    (answer,) = parser.take()
    if isinstance(answer, KVError):
        raise answer
    assert isinstance(answer, bytes)
    return answer


# ---- SCRIPT --------------------------------------------------------------------------------------


def _load(client: Client, argv: Argv) -> Reply:
    """SCRIPT LOAD: compile the script in the worker, then replicate it through the log."""
    service, code = client.service, argv[2]
    if not _is_shared(service):
        if service.node.is_leader:
            _compile(client, code)
        return service.scripts.cache.keep(code)
    sha = sha_of(code)
    service.proposals.catch_up()
    if service.scripts.cache.loaded(sha) is None:
        _compile(client, code)
        new = SCRIPT + sha, text_of(code)
        _change_loaded(service, lambda store: [*_for_room(store, len(code)), new])
    return sha


def _compile(client: Client, code: bytes) -> None:
    """Raise KVError if the script does not compile."""
    answer_in(run_job(client, [[b"SCRIPT", b"LOAD", code]])[0])


def _is_shared(service: Service) -> bool:
    """Whether the cluster level allows loaded scripts in the replicated state."""
    return service.store.agreement.level >= LOADED_SCRIPTS_LEVEL


def _for_room(store: KeyValueStore, size_bytes: int) -> Iterator[tuple[bytes, bytes]]:
    """Yield deletions of the oldest loaded scripts until one more of this size fits."""
    count, size_bytes = len(store.scripts) + 1, sum(store.scripts.values()) + size_bytes
    for sha, its_bytes in store.scripts.items():
        if count <= SCRIPTS_MAX and size_bytes <= SCRIPTS_BYTES_MAX:
            break
        yield SCRIPT + sha, b""
        count, size_bytes = count - 1, size_bytes - its_bytes


def _change_loaded(
    service: Service, texts: Callable[[KeyValueStore], Iterable[tuple[bytes, bytes]]]
) -> None:
    """Set these system keys, each unless another client changed it first."""
    with service.machine.lock:
        store = service.store
        changes = [
            (PLAIN, [b"SYSTEM", name, b"%d" % store.system_version(name), text])
            for name, text in texts(store)
        ]
    for reply, _ in results_of(service.proposals.propose(changes), len(changes)):
        if isinstance(reply, KVError):
            raise reply


def _exists_here(service: Service, words: Argv) -> Sequence[bytes]:
    """Report which scripts came with EVAL. Only the primary answers, as it has seen them all."""
    cache = service.scripts.cache
    return [b"%d" % (service.node.is_leader and cache.kept(sha) is not None) for sha in words]


_EXISTS: Final = Question("SCRIPTS", _exists_here, reads=True)


def _exists(client: Client, argv: Argv) -> Reply:
    service = client.service
    cache, names = service.scripts.cache, [sha.lower() for sha in argv[2:]]
    if not _is_shared(service):
        return [int(cache.kept(sha) is not None) for sha in names]
    service.proposals.catch_up()
    found = {sha for sha in names if cache.loaded(sha) is not None}
    if unsure := [sha for sha in names if sha not in found]:
        for answer in service.all_nodes.ask(_EXISTS, *unsure).found:
            found |= {sha for sha, exists in zip(unsure, answer, strict=True) if exists == b"1"}
    return [int(sha in found) for sha in names]


def _flush(client: Client, argv: Argv) -> Reply:
    check_flush("SCRIPT FLUSH only support", argv)
    service = client.service
    if not _is_shared(service):
        service.scripts.cache.clear()
        return OK
    service.proposals.catch_up()
    mark = SCRIPTS_FLUSHED, secrets.token_bytes(8)
    _change_loaded(service, lambda store: [*((SCRIPT + sha, b"") for sha in store.scripts), mark])
    return OK


def check_flush(text: str, argv: Argv) -> None:
    """Raise the error that begins with ``text`` unless only SYNC or ASYNC follows."""
    if len(argv) > 3 or (len(argv) == 3 and argv[2].upper() not in {b"SYNC", b"ASYNC"}):
        raise BadRequestError(f"{text} SYNC|ASYNC option")


def kill(client: Client, argv: Argv) -> Reply:
    """SCRIPT KILL and FUNCTION KILL: stop the script that is running on the primary."""
    service = client.service
    is_known = service.store.agreement.level >= KILL_LEVEL
    if service.node.is_leader or not (service.serves_all and is_known):
        service.scripts.kill(registry.name_of(argv[0]))
        return OK
    return run_job(client, [argv], service.forwarded_jobs.post)[0]


script = Subcommands(
    "SCRIPT",
    Subcommand(
        "EXISTS <sha1> [<sha1> ...]",
        -3,
        "Returns for each script whether EVALSHA can run it.",
        _exists,
    ),
    Subcommand("FLUSH [ASYNC|SYNC]", -2, "Deletes all scripts.", _flush),
    Subcommand("KILL", 2, "Stops the running script. None of its writes is done.", kill),
    Subcommand("LOAD <script>", 3, "Stores a script for EVALSHA. Returns its sha1.", _load),
)


FUNCTIONS: Final[Mapping[str, Callable[[Client, Argv], Reply]]] = {
    "SCRIPT": script,
}
