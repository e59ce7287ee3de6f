"""The SCRIPT command, and helpers that run a request in the script worker synchronously.

EVAL, EVALSHA and FCALL take the normal request path: ``kvstore/node/execution/engine.py``.
"""

import secrets
from collections.abc import Callable, Iterable, Iterator, Sequence
from queue import SimpleQueue
from typing import Final, NamedTuple

from kvstore.errors import BadRequestError, KVError
from kvstore.node.client_state.client import Client
from kvstore.node.peers.cluster_query import ClusterQuery
from kvstore.node.persistence.state_machine import write_results
from kvstore.node.scripts.script_cache import SCRIPTS_BYTES_MAX, SCRIPTS_MAX, encode_script, sha_of
from kvstore.node.scripts.script_request import NoScriptError, Outcome, ScriptRequest
from kvstore.node.server_commands.info import info_text
from kvstore.node.server_commands.pubsub_commands import pubsub
from kvstore.node.server_commands.registration import handles
from kvstore.node.service.service import Service
from kvstore.protocol.replies import OK, Argv, EncodedReply, Reply
from kvstore.protocol.resp import ReplyParser, encode_reply
from kvstore.store.commands import registry
from kvstore.store.state.entry_payload import NO_ENVELOPE
from kvstore.store.state.store import KeyValueStore
from kvstore.store.state.system_keys import SCRIPT, SCRIPTS_FLUSHED

SCRIPTS_NEED_RESP: Final = "scripts need Redis' protocol: use redis-cli"


def run_in_worker(
    client: Client,
    commands: Sequence[Argv],
    submit: Callable[[Sequence[ScriptRequest]], None] | None = None,
) -> Sequence[Reply]:
    """Run commands in the script worker (the Lua process), and wait for their replies.

    A caller may pass its own ``submit`` to send the request elsewhere, such as to the primary.
    Raises KVError or RaftError.
    """
    if client.wire_protocol == "lines":
        raise BadRequestError(SCRIPTS_NEED_RESP)
    done: SimpleQueue[tuple[Outcome, int]] = SimpleQueue()
    who = client.socket.address, client.name
    writes = [(NO_ENVELOPE, argv) for argv in commands]
    request = ScriptRequest(
        writes,
        client.user,
        client.protocol,
        None,
        lambda *end: done.put(end),
        *who,
        began_s=client.service.clock.now_s(),
    )
    (submit or client.service.run_scripts)([request])
    outcome, last_index = done.get()
    client.record_write(last_index)
    if isinstance(outcome, Exception):
        raise outcome
    assert outcome is not None  # None would mean that a watched key changed, and none is watched
    return outcome


def decode_worker_reply(reply: Reply) -> bytes:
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


@handles("SCRIPT LOAD")
def _load(client: Client, argv: Argv) -> Reply:
    """SCRIPT LOAD: compile the script in the worker, then replicate it through the log."""
    service, code = client.service, argv[2]
    sha = sha_of(code)
    service.proposer.catch_up_for_change()
    if service.scripts.cache.get_replicated(sha) is None:
        # This raises KVError if the script does not compile.
        decode_worker_reply(run_in_worker(client, [[b"SCRIPT", b"LOAD", code]])[0])
        new = SCRIPT + sha, encode_script(code)
        _update_loaded_scripts(
            service, lambda store: [*_evict_oldest_scripts(store, len(code)), new]
        )
    return sha


def _evict_oldest_scripts(store: KeyValueStore, size_bytes: int) -> Iterator[tuple[bytes, bytes]]:
    """Make room for a new script of ``size_bytes`` by evicting the oldest loaded scripts.

    Yield a (key, b"") pair for each script to evict. ``_update_loaded_scripts`` deletes those keys.
    """
    count, size_bytes = len(store.scripts) + 1, sum(store.scripts.values()) + size_bytes
    for sha, its_bytes in store.scripts.items():
        if count <= SCRIPTS_MAX and size_bytes <= SCRIPTS_BYTES_MAX:
            break
        yield SCRIPT + sha, b""
        count, size_bytes = count - 1, size_bytes - its_bytes


def _update_loaded_scripts(
    service: Service, texts: Callable[[KeyValueStore], Iterable[tuple[bytes, bytes]]]
) -> None:
    """Add or delete loaded scripts in the replicated state.

    ``texts`` is a function that yields the (key, value) pairs to write. An empty value deletes the
    key. A pair is skipped if another client changes its key first.
    """
    with service.machine.lock:
        store = service.store
        changes = [
            (NO_ENVELOPE, [b"SYSTEM", name, b"%d" % store.system_version(name), text])
            for name, text in texts(store)
        ]
    for reply, _ in write_results(service.proposer.propose(changes), len(changes)):
        if isinstance(reply, KVError):
            raise reply


def _local_eval_scripts_exist(service: Service, args: Argv) -> Sequence[bytes]:
    """Return 1 or 0 for each SHA-1 in ``args``: whether the primary has it from an EVAL.

    SCRIPT EXISTS sends this query to all nodes. Only the primary's cache counts, because only the
    primary sees every EVAL. So a secondary always returns 0.
    """
    cache = service.scripts.cache
    return [b"%d" % (service.node.is_leader and cache.get_local(sha) is not None) for sha in args]


_EXISTS_QUERY: Final = ClusterQuery("SCRIPTS", _local_eval_scripts_exist, reads=True)


@handles("SCRIPT EXISTS")
def _exists(client: Client, argv: Argv) -> Reply:
    service = client.service
    cache, names = service.scripts.cache, [sha.lower() for sha in argv[2:]]
    client.catch_up()
    found = {sha for sha in names if cache.get(sha) is not None}
    if unsure := [sha for sha in names if sha not in found]:
        for answer in service.cluster_queries.query_all(_EXISTS_QUERY, *unsure).found:
            found |= {sha for sha, exists in zip(unsure, answer, strict=True) if exists == b"1"}
    return [int(sha in found) for sha in names]


def _find_local_code(service: Service, args: Argv) -> Sequence[bytes]:
    code = service.scripts.cache.get_local(args[0])
    return [] if code is None else [code]


_CODE_QUERY: Final = ClusterQuery("SCRIPT CODE", _find_local_code, reads=True)


@handles("SCRIPT SHOW")
def _show(client: Client, argv: Argv) -> Reply:
    """SCRIPT SHOW, as in Valkey. A script from EVAL may be cached only at another node."""
    service, sha = client.service, argv[2].lower()
    service.proposer.catch_up()
    if (code := service.scripts.cache.get(sha)) is not None:
        return code
    for answer in service.cluster_queries.query_all(_CODE_QUERY, sha).found:
        if answer:
            return answer[0]
    raise NoScriptError("No matching script.")


@handles("SCRIPT FLUSH")
def _flush(client: Client, argv: Argv) -> Reply:
    check_flush_args("SCRIPT FLUSH only support", argv)
    service = client.service
    service.proposer.catch_up_for_change()
    mark = SCRIPTS_FLUSHED, secrets.token_bytes(8)
    _update_loaded_scripts(
        service, lambda store: [*((SCRIPT + sha, b"") for sha in store.scripts), mark]
    )
    return OK


def check_flush_args(text: str, argv: Argv) -> None:
    """Raise BadRequestError unless the subcommand has no argument, or just SYNC or ASYNC.

    ``text`` is the beginning of the error message.
    """
    if len(argv) > 3 or (len(argv) == 3 and argv[2].upper() not in {b"SYNC", b"ASYNC"}):
        raise BadRequestError(f"{text} SYNC|ASYNC option")


@handles("FUNCTION KILL")
@handles("SCRIPT KILL")
def kill(client: Client, argv: Argv) -> Reply:
    """SCRIPT KILL and FUNCTION KILL: stop the script that is running on the primary."""
    service = client.service
    if service.node.is_leader or not service.serves_as_secondary:
        service.scripts.kill(registry.command_name(argv[0]))
        return OK
    return run_in_worker(client, [argv], service.forwarded_scripts.forward)[0]


class ScriptCaller(NamedTuple):
    """Executes INFO and PUBSUB when a Lua script calls them, on the thread ``script-scheduler``."""

    service: Service

    def call(self, argv: Argv) -> bytes:
        """Execute the command, and return its reply or error in RESP.

        The script worker has already checked the number of arguments and the user's permissions.
        """
        try:
            if argv[0].upper() == b"INFO":
                return encode_reply(info_text(self.service, argv))
            return encode_reply(pubsub(self, argv))
        except KVError as error:
            return encode_reply(error)
