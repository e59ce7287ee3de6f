"""``KVStoreClient``: uses a cluster as one store, across failovers.

Rule 1: every write has its own serial number in a client session (Raft thesis, section 6.3). The
cluster applies the write exactly once, however often it is sent, and answers each retry with the
cached first reply.
Rule 2: reads and writes can therefore be retried safely, on another node and after a backoff, until
they are answered or ``timeout_s`` has passed. This holds for a request that was refused (no
connection, MOVED, CLUSTERDOWN, BUSY), and also for one that may have been applied (the connection
broke after it was sent, or the node replied UNKNOWN). Scripts, PUBLISH, administrative commands and
a blocking XREADGROUP with NOACK have no serial, so they are retried only after a refusal.
Rule 3: once an attempt may have been applied, the refusal of a later attempt proves nothing. Only
the result of executing the command settles the outcome. If no result arrives in time, the caller
gets ``OutcomeUnknownError``, and can read the key to find out.
Rule 4: a client belongs to the cluster of the first node that answered it. It skips nodes of other
clusters, because such a node may have taken over the address of a dead node. There is one
exception: the other cluster has a primary, and has members at more than half of the addresses of
our cluster's voters. Then our cluster can no longer have a majority at those addresses, so it must
have been restored or bootstrapped again. The client continues with the new cluster, in a new
session. The outcome of a write that was in flight is unknown.
Rule 5: each process has its own connections and its own session. A forked child never uses the
connections or the session of its parent.
Rule 6: the client uses no mutexes. A fork could copy a mutex that is held, an interrupt could leave
one held, and a signal handler that uses the client would wait for the very call that it interrupts.
Instead, each step on shared data is one atomic operation of a builtin type. Where two steps depend
on each other, a comment says what may happen between them.

The first write opens the session. A session expires after an hour without a write, and the client
then opens a new one. The outcome of a write that was in flight in the expired session is unknown.

Any number of threads may share a client, because each call takes its own connection from the pool.
The pool tracks that connection under a *caller*, a token object that is created for the call. The
client starts no thread, except one for each distributed lock that it holds
(``kvstore/client/lock.py``). ``kvstore/client/call_retries.py`` decides whether a request may be
retried, and ``kvstore/client/pool.py`` chooses the node.
"""

from __future__ import annotations

import itertools
import math
import os
import random
import secrets
import ssl
import threading
import time
from collections import deque
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from contextlib import AbstractContextManager, closing, suppress
from dataclasses import replace
from numbers import Number
from typing import Final, NamedTuple, Self, cast

from kvstore.client.call_retries import OPEN_SESSION, Call, SessionHandle, fail_overtaken_reads
from kvstore.client.lock import Lock, hold_lock
from kvstore.client.login import Login, parse_endpoints
from kvstore.client.pool import (
    CONNECT_S_MIN,
    ClusterView,
    ConnectionPool,
    JSONValue,
    NodeConnection,
    NodeDirectory,
    expect_type,
    parse_json_reply,
    seconds_until,
)
from kvstore.client.stored import StoredHash, StoredList, StoredSet
from kvstore.client.watch import Changes
from kvstore.errors import (
    BadRequestError,
    BusyError,
    KVError,
    NoPrimaryError,
    NoSessionError,
    NotPrimaryError,
    OutcomeUnknownError,
    SerialReusedError,
)
from kvstore.protocol.json_values import json_or_text, text_or_json_bytes
from kvstore.protocol.replies import Reply
from kvstore.settings.address import Address
from kvstore.store.commands.dispatch import validate
from kvstore.store.commands.registry import COMMANDS, TABLE
from kvstore.text.manual_links import cluster_command

# One argument of a request, as a caller may write it; text becomes UTF-8.
Argument = str | bytes | int

DEFAULT_NODES: Final = ("127.0.0.1:6379", "127.0.0.1:6380", "127.0.0.1:6381")
# How long a node has to answer the first request on a new connection. A node that misses this
# timeout may be hung, so the client avoids it for a while, despite any redirects. The timeout
# doubles with each try, in case the node is merely slow.
PROBE_S_MAX: Final = 1.0
BACKOFF_S_MIN: Final = 0.020
BACKOFF_S_MAX: Final = 0.500
# The most data that a pipeline sends before it reads replies. This much fits into the socket
# buffers. With more, the client and the server could both block in a send, and deadlock.
CHUNK_BYTES_MAX: Final = 64 * 1024
CHUNK_REQUESTS_MAX: Final = 1024
CLOSE_S_MAX: Final = 0.5
_CONNECTION_SCOPED_REASON: Final = (
    "it depends on one connection, and this client pools several. Use redis-cli or a Redis library"
)
# The commands that this client refuses to send, each with the reason for the error message.
UNSUITABLE_COMMANDS: Final[Mapping[bytes, str]] = {
    **{
        row.name.encode(): _CONNECTION_SCOPED_REASON
        for row in TABLE
        if (row.group in ("connection", "transactions") and "in_batch" not in row.flags)
        or "subscribes" in row.flags
        if row.name != "CLIENT"
    },
    b"AUTH": "as_user() gives a client with another login",
    b"SELECT": "in_database() gives a client for another database",
    b"FOLLOW": "watch() gives the changes one by one",
    b"BACKUP": f"its answer is a stream; use {cluster_command('backup', 'FILE')}",
    b"ONCE": _CONNECTION_SCOPED_REASON,
}
# The subcommands of CLIENT that are allowed, because they do not change the connection's state.
_SUITABLE_CLIENT_SUBCOMMANDS: Final = frozenset(
    b"GETNAME GETREDIR HELP ID INFO KILL LIST PAUSE TRACKINGINFO UNBLOCK UNPAUSE".split()
)


class Versioned(NamedTuple):
    """A value and its version. Pass the version to ``cas`` to replace the value."""

    value: JSONValue
    version: int


def _to_bytes(argument: object) -> bytes:
    if isinstance(argument, bytes):
        return argument
    # Refuse other types. Converting them to text, such as "None" or "['a', 'b']", would silently
    # address the wrong key.
    if isinstance(argument, bool) or not isinstance(argument, str | Number):
        several = isinstance(argument, Iterable) and not isinstance(argument, bytearray)
        hint = "; to pass all that is in it, write delete(*keys), exists(*keys) or mget(keys)"
        raise TypeError(
            f"a key, or any argument of a request, is text, bytes or a number, not {argument!r:.80}"
            f" ({type(argument).__name__}){hint if several else ''}"
        )
    # With surrogateescape, a key that is not valid UTF-8 is encoded back to its original bytes.
    return str(argument).encode("utf-8", "surrogateescape")


def _check_suitable(argv: Sequence[bytes]) -> None:
    """Raise BadRequestError if this client does not support the command."""
    name, why = argv[:1], UNSUITABLE_COMMANDS.get(argv[0].upper())
    if argv[0].upper() == b"CLIENT" and argv[1:]:
        subcommand = argv[1].upper()
        is_known = subcommand.decode(errors="replace") in COMMANDS["CLIENT"].subcommands
        if is_known and subcommand not in _SUITABLE_CLIENT_SUBCOMMANDS:
            name, why = argv[:2], _CONNECTION_SCOPED_REASON
    if why:
        raise BadRequestError(f"{b' '.join(name).decode()} is not supported by this client: {why}.")


def _backoff_delays() -> Iterator[float]:
    """Seconds to wait before each retry: exponential backoff with jitter."""
    pause_s = BACKOFF_S_MIN
    while True:
        yield random.uniform(pause_s / 2, pause_s)
        pause_s = min(pause_s * 2, BACKOFF_S_MAX)


# ---- The client ----------------------------------------------------------------------------------


class KVStoreClient:
    """A client of a cluster: JSON values under text keys. The rules are at the top of the module.

    ``nodes`` are addresses of the cluster: ``"host:port"``, or
    ``"rediss://user:password@host:port/3"``. ``DEFAULT_NODES`` has the ports 6379 to 6381 of this
    host. At least one of these nodes has to be alive at the first call, and the client learns the
    other addresses from it. Behind NAT, give an address for each node. Unless a URL or ``login``
    gives them, the password and the TLS files are taken from the environment: see
    ``LOGIN_VARIABLES`` in ``kvstore/client/login.py``.

    ``timeout_s`` covers a whole call with all its attempts. Every method may raise
    ``NoPrimaryError``, which means that the time ran out and nothing was executed, or another error
    of ``kvstore.errors``. A write raises ``OutcomeUnknownError`` if it was sent but no answer came
    in time. Scripts, published messages and administrative commands are never sent again if they
    may have been executed.

    A value is a ``JSONValue``, and comes back as it was stored. What other clients have stored is
    read as JSON if it is JSON, and otherwise as text. A number such as ``1.10`` is returned as a
    subclass of ``float``. To serialize it with orjson, pass ``default=float``.

    The client sends some extra commands. If a user's ACL lists individual commands, add these:

        to use                                  the user needs
        any call                                +cluster
        writes                                  +session
        incr, decr, append or cas with ttl_s    +multi +exec +set
        cas with keep_ttl                       +multi +exec +set +pexpiretime
        locks                                   +set +gets +exists +delex
    """

    def __init__(
        self,
        nodes: Iterable[str] = DEFAULT_NODES,
        *,
        timeout_s: float = 10.0,
        database: int | None = None,
        login: Login | None = None,
    ) -> None:
        seeds, login = parse_endpoints(nodes, login or Login.from_environment())
        if database is not None:
            login = replace(login, database=database)
        if not seeds:
            raise ValueError("nodes must name at least one HOST:PORT")
        if not 0 < timeout_s < math.inf:
            raise ValueError("timeout_s must be a number of seconds, more than 0")
        self._timeout_s = timeout_s
        # How long to wait for a reply before a request that is safe to retry goes to another node.
        # With a third of the total timeout, there is time to try three nodes.
        self._idle_timeout_s = timeout_s / 3
        self._answered_by = threading.local()
        self._closed = False
        self._pool = ConnectionPool(NodeDirectory(seeds), login)

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *error: object) -> None:
        self.close()

    def close(self) -> None:
        """Close all connections. A call that runs in another thread still gets its answer."""
        pool = self._pool
        # Close the session only in the process that opened it. In a forked child, the pool's
        # session still belongs to the parent.
        if not self._closed and pool.process_id == os.getpid() and pool.session is not None:
            session, pool.session = pool.session, None
            self._run_with_caller_cleanup(lambda caller: self._close_session(caller, pool, session))
        self._closed = True
        pool.close_idle()

    def in_database(self, number: int, *, timeout_s: float | None = None) -> KVStoreClient:
        """Return a new client for another database of the same cluster.

        The caller must close the new client too. ``timeout_s`` defaults to this client's timeout.
        """
        return self._clone_with_login(replace(self._pool.login, database=number), timeout_s)

    def as_user(self, password: str, user: str = "") -> KVStoreClient:
        """Return a new client that logs in as another user. The caller must close it too."""
        return self._clone_with_login(replace(self._pool.login, user=user, password=password))

    def _clone_with_login(self, login: Login, timeout_s: float | None = None) -> KVStoreClient:
        timeout_s = self._timeout_s if timeout_s is None else timeout_s
        return KVStoreClient(self.nodes, timeout_s=timeout_s, login=login)

    @property
    def database(self) -> int:
        """The number of the database that this client uses."""
        return self._pool.login.database

    @property
    def nodes(self) -> list[str]:
        """All known addresses: those learned from the cluster and those given."""
        return [str(address) for address in self._pool.directory.nodes()]

    @property
    def last_node(self) -> str | None:
        """The node that answered this thread's last call, as ``host:port``; None if none did."""
        return cast("str | None", getattr(self._answered_by, "node", None))

    # ---- Values ----

    def set(
        self,
        key: str,
        value: JSONValue,
        *,
        nx: bool = False,
        xx: bool = False,
        ttl_s: float | None = None,
        keep_ttl: bool = False,
    ) -> bool:
        """Store ``value``, and return whether it was stored.

        With ``nx`` it is stored only if the key does not exist, and with ``xx`` only if it does.

        By default the key never expires, even if it had a time to live. With ``ttl_s`` it expires
        that many seconds after the write (``math.inf`` means never). With ``keep_ttl`` it keeps its
        current expiry.
        """
        argv: list[Argument] = ["SET", key, text_or_json_bytes(value)]
        if nx:
            argv.append("NX")
        if xx:
            argv.append("XX")
        argv += _expiry_options(ttl_s, keep_ttl)
        return self.execute(*argv) is not None

    def get(self, key: str, default: JSONValue = None) -> JSONValue:
        """The value, or ``default`` if there is no such key."""
        return _decode_value(self.execute("GET", key), default)

    def gets(self, key: str) -> Versioned | None:
        """The value with its version for ``cas``, or None if there is no such key."""
        reply = self.execute("GETS", key)
        if reply is None:
            return None
        value, version = expect_type(list, reply)
        if not isinstance(value, bytes):
            raise BadRequestError(f"{key!r} holds a collection: use hash_at, list_at or set_at")
        return Versioned(_decode_value(value, None), expect_type(int, version))

    def cas(
        self,
        key: str,
        value: JSONValue,
        version: int,
        *,
        ttl_s: float | None = None,
        keep_ttl: bool = False,
    ) -> int:
        """Store ``value`` if the key still has ``version``, and return the new version.

        Version 0 means that the key must not exist. If the version differs, this raises
        ``MismatchError`` with the current version. By default the key never expires, even if it had
        a time to live. ``ttl_s`` and ``keep_ttl`` work as in ``set``.
        """
        data, expiry = text_or_json_bytes(value), _expiry_options(ttl_s, keep_ttl)
        if keep_ttl:
            # It is safe to read the expiry in a separate request. If another client changes the
            # expiry in between, the key's version changes too, and the CAS below fails.
            at_ms = expect_type(int, self.execute("PEXPIRETIME", key))
            expiry = ["PXAT", at_ms] if at_ms > 0 else []
        if not expiry:
            return expect_type(int, self.execute("CAS", key, version, data))
        # The command CAS can't set an expiry, so combine it with SET in one transaction. CAS checks
        # the version and stores a random marker. SET ... IFEQ then stores the real value and its
        # expiry, but only if it finds the marker, which proves that CAS succeeded.
        mark = secrets.token_bytes(16)
        set_value = ("SET", key, data, "IFEQ", mark, *expiry)
        return expect_type(
            int, self._execute_in_transaction(("CAS", key, version, mark), after=set_value)
        )

    def delete(self, *keys: str) -> int:
        """Delete the keys; returns how many of them existed."""
        return expect_type(int, self.execute("DEL", *keys)) if keys else 0

    def exists(self, *keys: str) -> int:
        """How many of the keys exist."""
        return expect_type(int, self.execute("EXISTS", *keys)) if keys else 0

    def keys(self, pattern: str = "*") -> list[str]:
        """The keys that match a glob pattern (``*``, ``?``, ``[a-c]``), in no order."""
        reply = expect_type(list, self.execute("KEYS", pattern))
        return [expect_type(bytes, key).decode("utf-8", "surrogateescape") for key in reply]

    def mget(self, keys: Sequence[str]) -> list[JSONValue]:
        """The values in the order of ``keys``, read atomically; None for a key that does not exist."""
        if isinstance(keys, str | bytes):
            raise TypeError(f"mget takes a list of keys: write mget([{keys!r:.80}])")
        reply = self.execute("MGET", *keys) if keys else []
        return [_decode_value(value, None) for value in expect_type(list, reply)]

    def mset(self, values: Mapping[str, JSONValue]) -> None:
        """Store all values in one write. The keys never expire, even if they had a time to live."""
        argv: list[Argument] = ["MSET"]
        for key, value in values.items():
            argv += [key, text_or_json_bytes(value)]
        if values:
            self.execute(*argv)

    def incr(self, key: str, by: int = 1, *, ttl_s: float | None = None) -> int:
        """Add ``by`` to the integer at ``key``, and return the sum. A missing key counts as 0.

        An existing key keeps its time to live. A key that this call creates expires after ``ttl_s``
        seconds, or never by default. For example, ``incr(f"logins:{user}", ttl_s=60)`` counts the
        logins within one minute.
        """
        return expect_type(int, self._execute_with_initial_ttl(["INCRBY", key, by], "0", ttl_s))

    def decr(self, key: str, by: int = 1, *, ttl_s: float | None = None) -> int:
        """As ``incr``, but subtract."""
        return expect_type(int, self._execute_with_initial_ttl(["DECRBY", key, by], "0", ttl_s))

    def append(self, key: str, text: str, *, ttl_s: float | None = None) -> int:
        """Append to the stored text, and return its new length in bytes.

        ``ttl_s`` applies only if the key is created, as in ``incr``.
        """
        return expect_type(int, self._execute_with_initial_ttl(["APPEND", key, text], "", ttl_s))

    def _execute_with_initial_ttl(
        self, argv: Sequence[Argument], initial: str, ttl_s: float | None
    ) -> Reply:
        """Execute a write. With ``ttl_s``, give the key that TTL if it does not exist yet.

        To that end, ``SET key initial NX PX ...`` runs first, in the same transaction.
        """
        if expiry := _expiry_options(ttl_s):
            return self._execute_in_transaction(
                argv, before=("SET", argv[1], initial, "NX", *expiry)
            )
        return self.execute(*argv)

    # ---- Collections ----

    def hash_at(self, key: str) -> StoredHash:
        """The fields of a key as a dict: ``kv.hash_at("user:17")["name"] = "Ann"``."""
        return StoredHash(self.execute, key)

    def list_at(self, key: str) -> StoredList:
        """The elements of a key as a list: ``kv.list_at("jobs").append({"id": 1})``."""
        return StoredList(self.execute, key)

    def set_at(self, key: str) -> StoredSet:
        """The members of a key as a set: ``"new" in kv.set_at("tags")``."""
        return StoredSet(self.execute, key)

    # ---- Expiry ----

    def expire(self, key: str, ttl_s: float) -> bool:
        """Let the key expire in ``ttl_s`` seconds; False if there is no such key."""
        return self.execute("PEXPIRE", key, _milliseconds(ttl_s)) == 1

    def ttl(self, key: str) -> float | None:
        """Seconds until the key expires, ``math.inf`` if never, None if there is no such key."""
        left_ms = expect_type(int, self.execute("PTTL", key))
        # -1 and -2 are Redis' codes for "no expiry" and "no key".
        return {-1: math.inf, -2: None}.get(left_ms, left_ms / 1000)

    def persist(self, key: str) -> bool:
        """Remove the key's expiry; False if it had none."""
        return self.execute("PERSIST", key) == 1

    # ---- Changes ----

    def watch(self, *patterns: str, since: int | None = None) -> Changes:
        """Return a blocking iterator over the changes of all keys that match a glob pattern.

            with kv.watch("config:*") as changes:
                for change in changes:
                    print(change.key, change.value)

        By default the iterator begins after all writes that were acknowledged before this call. To
        resume an earlier run, pass its ``changes.revision`` as ``since``. That raises
        ``ChangesGoneError`` if the cluster no longer has the changes after that revision. With
        ``since=0``, the iterator first yields the current value of every matching key.
        """
        if not patterns:
            raise BadRequestError('watch needs a key or a pattern: watch("*") has all changes')
        for pattern in patterns:
            # The caller may have passed a revision or a list of patterns by mistake.
            if not isinstance(pattern, str | bytes):
                raise TypeError(
                    f"a pattern is text, not {pattern!r:.80}: watch(*patterns, since=revision)"
                )
        # Catch a likely mistake: a revision that was read from a file, but not converted to int.
        if not isinstance(since, int | None):
            raise TypeError(f"since is a number, such as changes.revision, not {since!r}")
        self.ping()  # finds out which node is the primary
        return Changes(
            lambda: self._pool_for_this_process().directory.watch_candidate_order(),
            self._connect_watcher,
            [_to_bytes(pattern) for pattern in patterns],
            since,
            self._timeout_s,
        )

    def _connect_watcher(self, address: Address, deadline: float) -> NodeConnection:
        pool, caller = self._pool_for_this_process(), object()
        try:
            _, primary = self._connect(caller, pool, address, deadline)
            if primary is not None:
                pool.directory.on_redirect(primary)
            return pool.detach(caller)
        finally:
            pool.release_caller_resources(caller)

    # ---- Locks ----

    def lock(
        self, name: str, *, ttl_s: float = 30.0, wait_s: float = math.inf
    ) -> AbstractContextManager[Lock]:
        """Hold a lock: ``with kv.lock("report") as lock``. Only one client in the cluster has it.

        The lock is renewed in the background, and expires ``ttl_s`` seconds after its holder dies.
        If it is not free within ``wait_s``, ``LockTimeoutError`` is raised. ``lock.is_held()``
        returns False once the lock is lost, and the end of the block then raises ``LockLostError``.
        ``lock.fence`` is a fencing token, which is higher for each new holder. Send it along with
        your writes to other systems, as ``docs/LOCKS.md`` shows.
        """
        return hold_lock(self.execute, name, _milliseconds(ttl_s), wait_s)

    # ---- The whole store and its nodes ----

    def dbsize(self) -> int:
        """The number of keys in this client's database."""
        return expect_type(int, self.execute("DBSIZE"))

    def flushall(self) -> None:
        """Delete every key of every database."""
        self.execute("FLUSHALL")

    def ping(self) -> bool:
        """True if any node answers, primary or not."""
        return self.execute("PING") == "PONG"

    def status(self, node: str | None = None) -> dict[str, JSONValue]:
        """Return the STATUS of ``node``, or by default of the node that this client uses.

        Raises OSError if ``node`` does not answer.
        """
        if node is None:
            return parse_json_reply(self.execute("STATUS"))
        return parse_json_reply(self.ask(node, "STATUS"))

    def statuses(self) -> dict[str, dict[str, JSONValue] | None]:
        """STATUS of every known node by address; None for a node that does not answer."""
        pool = self._pool_for_this_process()
        # Refresh the list of nodes. ``update_view`` raises ConnectionError if the reply comes from
        # a different cluster; keep the old list in that case.
        with suppress(ConnectionError):
            pool.directory.update_view(ClusterView.parse(self.execute("CLUSTER")))
        found: dict[str, dict[str, JSONValue] | None] = {}
        for address in self._pool.directory.nodes():
            try:
                found[str(address)] = self.status(str(address))
            except OSError:
                found[str(address)] = None
        return found

    # ---- Any request ----

    def ask(self, node: str, *argv: Argument) -> Reply:
        """Send one request to one node, whatever its role. Errors are returned as replies.

        Raises OSError if the node does not answer.
        """
        (address,), login = parse_endpoints([node], self._pool.login)
        deadline = time.monotonic() + self._idle_timeout_s
        connect_s = min(CONNECT_S_MIN, self._idle_timeout_s)
        with closing(NodeConnection(address, connect_s, login)) as connection:
            return connection.ask([_to_bytes(arg) for arg in argv], deadline)

    def open_connection(self, address: Address | None = None) -> NodeConnection:
        """Open a connection outside the pool, by default to the primary.

        The caller must close it. Requests on it are not retried.
        """
        if address is None:
            self.ping()  # finds out which node is the primary
            address = self._pool.directory.pick_node(())
        try:
            return self._connect_watcher(address, time.monotonic() + self._timeout_s)
        except OSError as error:
            raise NoPrimaryError(f"{address}: {_describe_os_error(error)}") from error

    def execute(self, *argv: Argument) -> Reply:
        """Execute one Redis command, as in ``execute("SET", "k", "v")``, and return its reply.

        ``UNSUITABLE_COMMANDS``, such as MULTI and SUBSCRIBE, need ``open_connection`` instead.
        """
        reply = self.execute_many([argv])[0]
        if isinstance(reply, KVError):
            raise reply
        return reply

    def execute_many(self, requests: Iterable[Sequence[Argument]]) -> list[Reply]:
        """Pipeline many requests, and return their replies. Errors are returned, not raised.

        During a failover, a request may be retried after later ones were executed. If the order of
        writes matters, make separate calls. A read is not retried if it could then see a later
        write of the same pipeline. Its reply is an OutcomeUnknownError instead.
        """
        return self._execute_calls([self._make_call(argv) for argv in requests])

    def _execute_calls(self, calls: Sequence[Call]) -> list[Reply]:
        self._answered_by.node = None
        deadline = time.monotonic() + self._timeout_s + sum(call.wait_s for call in calls)
        try:
            self._run_with_caller_cleanup(
                lambda caller: self._run_with_retries(caller, calls, deadline)
            )
        except KVError as error:  # a node refused the client itself, for example its login
            if not any(call.may_have_taken_effect for call in calls):
                raise
            message = f"An earlier attempt may have been done. Then no other was possible: {error}"
            raise OutcomeUnknownError(message) from error
        return [call.reply for call in calls]

    def _execute_in_transaction(
        self,
        argv: Sequence[Argument],
        *,
        before: Sequence[Argument] = (),
        after: Sequence[Argument] = (),
    ) -> Reply:
        """Execute ``argv`` and a second write in one transaction, and return the reply to ``argv``.

        Give exactly one of ``before`` and ``after``. That command runs before or after ``argv``.
        """
        requests = [[_to_bytes(arg) for arg in args] for args in (argv, before, after)]
        for request in filter(None, requests):
            # Reject invalid arguments before sending anything. EXEC does not roll back, so if one
            # command failed on the server, the other would still take effect.
            validate(request)
        call = Call(*requests)
        (reply,) = self._execute_calls([call])
        if isinstance(reply, KVError):
            raise reply
        return reply

    def _run_with_caller_cleanup(self, work: Callable[[object], None]) -> None:
        """Run ``work``, and afterwards release any connection and retry state that it has left.

        ``work`` gets a unique token, ``caller``, under which the connection pool tracks both.
        """
        caller = object()
        try:
            try:
                work(caller)
            finally:
                self._pool.release_caller_resources(caller)
        finally:
            # Release a second time, in case a KeyboardInterrupt aborted the first release.
            self._pool.release_caller_resources(caller)

    def _make_call(self, argv: Sequence[Argument]) -> Call:
        if isinstance(argv, str | bytes):
            raise TypeError(f'a request is a list of arguments, as ["GET", "k"], not {argv!r:.80}')
        if not argv:
            raise BadRequestError("A request needs at least a command.")
        args = [_to_bytes(argument) for argument in argv]
        _check_suitable(args)
        return Call(args)

    def _pool_for_this_process(self) -> ConnectionPool:
        """Return the connection pool. After a fork, replace the parent's pool with a new one."""
        if self._closed:
            raise RuntimeError("the client is closed")
        pool = self._pool
        if pool.process_id != os.getpid():
            pool.close_after_fork()
            self._replace_pool(pool, ConnectionPool(pool.directory, pool.login))
        return self._pool

    def _replace_pool(self, old: ConnectionPool, new: ConnectionPool) -> None:
        if self._pool is old:  # otherwise another thread has already replaced it
            self._pool = new

    def _run_with_retries(self, caller: object, calls: Sequence[Call], deadline: float) -> None:
        """Retry until every call is answered or the deadline has passed."""
        backoff = _backoff_delays()
        # The nodes that have failed, each with the reason. Before such a node is tried again, the
        # loop sleeps. Otherwise it would spin while nodes redirect to each other or to a dead node.
        failures: dict[Address, str] = {}
        # The minimum timeout for the next attempt at each node. It doubles each time that the node
        # does not answer.
        wait_s_min: dict[Address, float] = {}
        waiting = deque(calls)
        while waiting:
            pool = self._pool_for_this_process()
            session = pool.session
            if session is None and _needs_session(waiting):
                try:
                    self._open_session(caller, pool, deadline)
                except KVError as error:
                    for call in waiting:
                        call.on_session_refused(error)
                    waiting = deque(call for call in waiting if call.open)
                continue
            address = pool.directory.pick_node(failures)
            if address in failures:
                time.sleep(min(next(backoff), max(0.0, deadline - time.monotonic())))
            # Do not send anything after the deadline. With no time left to read the reply, a write
            # that has definitely failed would become one with an unknown outcome.
            if time.monotonic() >= deadline:
                why = _timeout_message(
                    len(calls) - len(waiting), len(calls), self._timeout_s, failures
                )
                for call in waiting:
                    call.on_timeout(why)
                return
            chunk = _next_pipeline_batch(waiting, session, caller)
            if not chunk:
                continue
            failure = self._attempt(
                caller,
                pool,
                address,
                chunk,
                deadline,
                wait_s_min.get(address, 0.0),
                may_redirect=not failures,
            )
            if failure is None:  # all calls in this chunk are done, and none needs a retry
                backoff = _backoff_delays()
                failures.clear()
                continue
            is_silent = pool.directory.is_unreachable(address)
            wait_s_min[address] = 2 * (wait_s_min.get(address) or PROBE_S_MAX) if is_silent else 0.0
            fail_overtaken_reads(chunk)
            waiting.extendleft(call for call in reversed(chunk) if call.open)
            # If the deadline cut this attempt short, keep the node's earlier failure, which makes a
            # more useful error message.
            if address not in failures or time.monotonic() < deadline:
                failures[address] = _describe_failure(failure, pool.directory)
            if isinstance(failure, NoSessionError | SerialReusedError) and pool.session is session:
                pool.session = None

    def _attempt(
        self,
        caller: object,
        pool: ConnectionPool,
        address: Address,
        calls: Sequence[Call],
        deadline: float,
        wait_s_min: float,
        *,
        may_redirect: bool,
    ) -> KVError | None:
        """Send the calls to one node, and record each reply in its ``Call``.

        Return the error that makes a retry necessary, or None if all calls are done.

        With ``may_redirect``, if the node turns out to be a secondary while connecting, send
        nothing and return a NotPrimaryError. The retry then goes to the primary, which answers
        faster.
        """
        answered = 0
        sent = 0  # the number of calls that the node may have received in full
        must_wait = not all(call.repeatable for call in calls)
        try:
            connection, primary = self._connect(caller, pool, address, deadline, wait_s_min)
            if may_redirect and primary and not pool.directory.is_unreachable(primary):
                self._release_connection(caller, pool)
                pool.directory.on_redirect(primary)
                return NotPrimaryError("", *primary)
            if calls[0].more_replies:  # the call is a transaction, which is never pipelined
                hung_at = time.monotonic() + self._idle_timeout_s
                connection.begin_transaction(min(deadline, hung_at))
            # If the send fails, at least the last request is incomplete. Assume that the node has
            # received all the others.
            sent = len(calls) - 1
            try:
                connection.send(b"".join(call.data for call in calls), deadline)
            except ConnectionError:
                # A node that rejects an oversized request sends an error before it closes the
                # connection. Read that error.
                final_replies = _final_replies(calls, connection.drain_replies())
                for call, reply in zip(calls, final_replies, strict=False):
                    call.on_reply(reply)
                    answered += 1
                raise
            sent = len(calls)
            idle_timeout_s = (
                math.inf if must_wait else self._idle_timeout_s + max(c.wait_s for c in calls)
            )
            count = len(calls) + calls[0].more_replies
            replies = connection.replies(count, idle_timeout_s, deadline)
            for reply in _final_replies(calls, replies):
                calls[answered].on_reply(reply)
                answered += 1
        except OSError as error:
            pool.discard(caller)
            pool.directory.on_failure(address)
            for call in calls[answered:sent]:
                call.on_reply_lost(f"{address}: {_describe_os_error(error)}")
            return NoPrimaryError(_describe_os_error(error))
        self._release_connection(caller, pool)
        self._answered_by.node = str(address)
        refusal = next((call.reply for call in calls if call.open), None)
        match refusal:
            case None:
                pool.directory.on_served(address)
            case NotPrimaryError():
                pool.directory.on_redirect(_redirect_address(refusal))
            case BusyError() | NoSessionError() | SerialReusedError():
                pass
            case _:
                pool.directory.on_failure(address)
        return refusal if isinstance(refusal, KVError) else None

    # ---- The session ----

    def _open_session(self, caller: object, pool: ConnectionPool, deadline: float) -> None:
        """Open a client session and store it in the pool. Raises KVError if that fails."""
        call = Call(OPEN_SESSION)
        self._run_with_retries(caller, [call], deadline)
        if isinstance(call.reply, KVError):
            # The caller's write was never sent, so the error must say that nothing was done. If
            # SESSION OPEN failed with "outcome unknown", raise NoPrimaryError instead.
            raise call.reply if call.reply.definite else NoPrimaryError(str(call.reply))
        session = SessionHandle(expect_type(int, call.reply))
        if self._pool is not pool:
            # Meanwhile this client has switched to a new cluster at our addresses, as after a
            # restore. The session may belong to the old cluster, so don't use it. It will expire.
            return
        if pool.session is None:
            pool.session = session
        else:
            # Another thread opened a session first, so close ours. ``_close_session`` is not enough
            # here, because it gives up if no connection is idle, and the other thread may be using
            # the only one.
            close = Call([b"SESSION", b"CLOSE", b"%d" % session.id])
            self._run_with_retries(caller, [close], time.monotonic() + CLOSE_S_MAX)

    def _close_session(self, caller: object, pool: ConnectionPool, session: SessionHandle) -> None:
        """Try to close the session, to free its memory in the cluster.

        This is best effort, because a session also expires by itself. So it does nothing if the
        pool has no idle connection to use.
        """
        connection = pool.take_idle(caller, pool.directory.pick_node(()))
        if connection is None:
            return
        argv = [b"SESSION", b"CLOSE", b"%d" % session.id]
        try:
            connection.ask(argv, time.monotonic() + CLOSE_S_MAX)
        except OSError:
            pool.discard(caller)
        else:
            self._release_connection(caller, pool)

    # ---- Connections ----

    def _connect(
        self,
        caller: object,
        pool: ConnectionPool,
        address: Address,
        deadline: float,
        wait_s_min: float = 0.0,
    ) -> tuple[NodeConnection, Address | None]:
        """Get a connection to ``address``, and check that the node is alive and in our cluster.

        Returns (connection, primary). ``primary`` is None unless the check has found that another
        node is the primary. Raises OSError.

        The check sends CLUSTER. Every new connection needs it, because the kernel accepts
        connections even for a hung process. A pooled connection is checked only if our member list
        is stale. ``wait_s_min`` is a minimum for the timeouts of connecting and checking.
        """
        directory = pool.directory
        connection = pool.take_idle(caller, address)
        if connection is not None and not directory.is_stale:
            return connection, None
        begun_s = time.monotonic()
        wait_s_min = min(max(wait_s_min, 2 * directory.answer_s(address)), self._idle_timeout_s)
        connect_s = max(directory.connect_timeout_s(address), wait_s_min)
        try:
            connection = connection or pool.open(
                caller, address, min(connect_s, seconds_until(deadline))
            )
            hung_at = time.monotonic() + min(self._idle_timeout_s, max(PROBE_S_MAX, wait_s_min))
            view = ClusterView.parse(connection.ask([b"CLUSTER"], min(deadline, hung_at)))
            if directory.is_replaced_by(view):
                self._change_cluster(pool, view)
            directory.update_view(view)
        except OSError:
            directory.mark_unreachable(address, time.monotonic() - begun_s)
            raise
        directory.mark_reachable(address, time.monotonic() - begun_s)
        return connection, view.primary if view.primary != address else None

    def _change_cluster(self, pool: ConnectionPool, view: ClusterView) -> None:
        """Switch to a new cluster that has replaced the old one, for example after a restore."""
        directory = NodeDirectory(pool.directory.seeds)
        directory.update_view(view)
        self._replace_pool(pool, ConnectionPool(directory, pool.login))
        pool.close_idle()

    def _release_connection(self, caller: object, pool: ConnectionPool) -> None:
        """Return the caller's connection to the pool."""
        pool.release(caller)
        # Another thread may have closed the client or replaced the pool. Nobody else would then
        # close the connection that we have just returned. This check must come after
        # ``pool.release``, or that thread could act between the two.
        if self._closed or self._pool is not pool:
            pool.close_idle()


# ---- Requests and replies ------------------------------------------------------------------------


def _needs_session(waiting: Iterable[Call]) -> bool:
    """Whether the next pipeline to be sent has a write that needs a session for safe retries."""
    return any(call.in_session for call in itertools.islice(waiting, CHUNK_REQUESTS_MAX))


def _final_replies(calls: Sequence[Call], replies: Iterable[Reply]) -> Iterable[Reply]:
    """Reduce the node's replies to one for each call.

    A transaction gets several replies. Its call gets the first error among them, or else the reply
    to EXEC.
    """
    more = calls[0].more_replies
    if not more:
        return replies
    results: list[Reply] = []
    refusals: list[Reply] = []
    try:
        for reply in replies:
            (refusals if isinstance(reply, KVError) else results).append(reply)
    except ConnectionError:
        # If the node sent an error before it closed the connection, report that error instead.
        if not refusals:
            raise
    return refusals[:1] or results[more:]


def _next_pipeline_batch(
    waiting: deque[Call], session: SessionHandle | None, caller: object
) -> list[Call]:
    """Take as many calls from ``waiting`` as fit into one pipelined send, and encode them.

    A write can't be retried safely if its session has ended. Such a write gets an error, and is not
    in the result, so the result may be empty.
    """
    chunk: list[Call] = []
    size = 0
    first_unanswered = 0
    while waiting and len(chunk) < CHUNK_REQUESTS_MAX:
        call = waiting[0]
        if call.in_session:
            assert session is not None
            call.bind_session(session)
            if not call.open:
                waiting.popleft()
                continue
            # Each write carries the serial number of the oldest unanswered write, so that the
            # cluster knows which cached replies it must keep. ``waiting`` is in sending order, so
            # its first write is this pipeline's oldest.
            first_unanswered = first_unanswered or session.begin(caller, call.serial)
            call.prepare(first_unanswered)
        size += len(call.data)
        if chunk and size > CHUNK_BYTES_MAX:
            break
        chunk.append(waiting.popleft())
    return chunk


def _redirect_address(redirect: NotPrimaryError) -> Address:
    return Address(redirect.host, redirect.port)


def _describe_failure(failure: KVError, directory: NodeDirectory) -> str:
    if isinstance(failure, NotPrimaryError):
        primary = _redirect_address(failure)
        but = ", which does not answer this client" if directory.is_unreachable(primary) else ""
        return f"says that {primary} is the primary{but}"
    return str(failure)


def _timeout_message(
    answered: int, count: int, timeout_s: float, failures: Mapping[Address, str]
) -> str:
    details = "; ".join(f"{node}: {reason}" for node, reason in failures.items())
    if answered:
        why = f" ({details})" if details else ""
        return f"Only {answered:,} of {count:,} requests were answered within {timeout_s:g} s{why}."
    return f"No primary answered within {timeout_s:g} s ({details or 'a session was opened just then'})."


def _describe_os_error(error: OSError) -> str:
    if isinstance(error, TimeoutError):
        return "no answer"
    if isinstance(error, ssl.SSLCertVerificationError):
        return f"{error.verify_message} (see KV_TLS_CA)"
    return error.strerror or str(error)


def _milliseconds(ttl_s: float) -> int:
    """Convert a time to live to milliseconds. Round up, because 0 would delete the key."""
    if not math.isfinite(ttl_s):
        raise BadRequestError("A time to live is a number of seconds; persist() takes it away.")
    return math.ceil(ttl_s * 1000)


def _expiry_options(ttl_s: float | None, keep_ttl: bool = False) -> list[Argument]:
    """The options of SET for this expiry."""
    if keep_ttl:
        if ttl_s is not None:
            raise BadRequestError("A key can't have a new time to live and keep the old one.")
        return ["KEEPTTL"]
    return [] if ttl_s is None or ttl_s == math.inf else ["PX", _milliseconds(ttl_s)]


def _decode_value(reply: Reply, default: JSONValue) -> JSONValue:
    return default if reply is None else cast("JSONValue", json_or_text(expect_type(bytes, reply)))
