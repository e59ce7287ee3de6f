"""``KVStoreClient``: uses a cluster as one store, across failovers.

The client is a driver of ``kvstore/failover/``, whose docstring explains how a write takes effect
once however often it is sent, and how a hung node is told from a slow request. This module has the
methods for applications. ``pool.py`` gives each call a connection, ``cluster_connection.py`` makes
the call, and ``known_nodes.py`` keeps the list of nodes.

Any number of threads and forked processes may share a client. It starts a thread only to probe a
silent node, and one for each distributed lock that it holds (``lock.py``).
"""

import math
import secrets
import time
from collections.abc import Generator, Iterable, Mapping, Sequence
from contextlib import AbstractContextManager, ExitStack, closing, suppress
from dataclasses import replace
from numbers import Number
from typing import Final, NamedTuple, Self, cast

from kvstore.client.failover_io import describe_os_error, explain_refusal, failure_of
from kvstore.client.known_nodes import address_of
from kvstore.client.lock import Lock, hold_lock
from kvstore.client.login import Login, parse_endpoints
from kvstore.client.node_connection import (
    JSONValue,
    NodeConnection,
    expect_type,
    parse_json_reply,
    seconds_until,
)
from kvstore.client.pool import ConnectionPool
from kvstore.client.stored import StoredHash, StoredList, StoredSet
from kvstore.client.watch import Changes
from kvstore.errors import (
    BadRequestError,
    KVError,
    MovedAwayError,
    NoPrimaryError,
)
from kvstore.failover.commands import Request, pack
from kvstore.failover.errors import LinkError, ReplyError
from kvstore.failover.nodes import shared_node
from kvstore.protocol.arguments import CAS_MARKER_PREFIX
from kvstore.protocol.json_values import json_or_text, text_or_json_bytes
from kvstore.protocol.replies import Reply
from kvstore.settings.address import Address
from kvstore.store.commands.dispatch import validate
from kvstore.store.commands.registry import COMMANDS, TABLE
from kvstore.text.manual_links import cluster_command

# One argument of a request, as a caller may write it; text becomes UTF-8.
Argument = str | bytes | int

DEFAULT_NODES: Final = ("127.0.0.1:6379", "127.0.0.1:6380", "127.0.0.1:6381")
# The timeouts for a connection to one certain node. The first is enough for a round trip to
# anywhere on earth. The second is for the first reply, and passes if the node hangs.
CONNECT_TIMEOUT_S: Final = 0.5
GREETING_TIMEOUT_S: Final = 1.0
SUBSCRIBE_COMMANDS: Final = frozenset(("SUBSCRIBE", "PSUBSCRIBE", "SSUBSCRIBE"))
_CONNECTION_SCOPED_REASON: Final = (
    "it depends on one connection, and this client pools several. Use redis-cli or a Redis library"
)
# The commands that this client refuses to send, each with the reason for the error message.
UNSUITABLE_COMMANDS: Final[Mapping[bytes, str]] = {
    **{
        row.name.encode(): _CONNECTION_SCOPED_REASON
        for row in TABLE
        if (
            row.group in ("connection", "transactions")
            and not {"in_batch", "no_effect"} <= row.flags
        )
        or "subscribes" in row.flags
        if row.name != "CLIENT"
    },
    **{name.encode(): "open_subscription() gives the messages" for name in SUBSCRIBE_COMMANDS},
    b"MULTI": "execute_transaction() sends a whole transaction",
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
        hint = (
            "; to pass all that is in it, write delete(*keys), exists(*keys), mget(keys), "
            "execute(*arguments) or execute_transaction(*requests)"
        )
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


def _make_request(argv: Sequence[Argument]) -> Request:
    if isinstance(argv, str | bytes):
        raise TypeError(f'a request is a list of arguments, as ["GET", "k"], not {argv!r:.80}')
    if not argv:
        raise BadRequestError("A request needs at least a command.")
    args = [_to_bytes(argument) for argument in argv]
    _check_suitable(args)
    return args[0].upper(), pack(*args)


# ---- The client ----------------------------------------------------------------------------------


class KVStoreClient:
    """A client of a cluster: JSON values under text keys.

    ``nodes`` are addresses of the cluster: ``"host:port"``, or
    ``"rediss://user:password@host:port/3"``. ``DEFAULT_NODES`` has the ports 6379 to 6381 of this
    host. At least one of these nodes has to be alive at the first call, and the client learns the
    other addresses from it. Behind NAT, give an address for each node. Unless a URL or ``login``
    gives them, the password and the TLS files are taken from the environment: see
    ``LOGIN_VARIABLES`` in ``kvstore/client/login.py``.

    ``timeout_s`` covers a whole call with all its attempts. Every method may raise
    ``NoPrimaryError``, which means that the time ran out and nothing was executed, or another error
    of ``kvstore.errors``. A write raises ``OutcomeUnknownError`` if it was sent but no answer came
    in time. A write, a script or a blocking pop that is sent again takes effect once. An
    administrative command is not sent again after its connection was lost.

    A value is a ``JSONValue``, and comes back as it was stored. What other clients have stored is
    read as JSON if it is JSON, and otherwise as text. A number such as ``1.10`` is returned as a
    subclass of ``float``. To serialize it with orjson, pass ``default=float``.

    The client sends some extra commands. If a user's ACL lists individual commands, add these:

        to use                                  the user needs
        any call                                +cluster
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
        self._pool = ConnectionPool(seeds, login, timeout_s)

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *error: object) -> None:
        self.close()

    def close(self) -> None:
        """Close all connections. A call that runs in another thread still gets its answer."""
        self._pool.close()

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
        return [str(address) for address in self._pool.directory.addresses]

    @property
    def last_node(self) -> str | None:
        """The node that answered this thread's last call, as ``host:port``; None if none did."""
        return self._pool.last_node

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
        mark = CAS_MARKER_PREFIX + secrets.token_bytes(16)
        set_value = ("SET", key, data, "IFEQ", mark, *expiry)
        new_version, _ = self.execute_transaction(("CAS", key, version, mark), set_value)
        return expect_type(int, new_version)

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
            return self.execute_transaction(("SET", argv[1], initial, "NX", *expiry), argv)[1]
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
            self._pool.directory.order_for_watch,
            self._connect_to,
            [_to_bytes(pattern) for pattern in patterns],
            since,
            self._timeout_s,
        )

    def _connect_to(self, address: Address, deadline: float) -> NodeConnection:
        """Connect to one node, and check that it is of our cluster. Raises OSError or KVError."""
        pool = self._pool
        pool.check_open()
        try:
            with ExitStack() as on_error:
                timeout_s = min(GREETING_TIMEOUT_S, seconds_until(deadline))
                connection = NodeConnection(address, timeout_s, pool.login)
                on_error.callback(connection.close)
                reply = connection.ask([b"CLUSTER"], time.monotonic() + timeout_s)
                if isinstance(reply, KVError):
                    raise reply
                pool.directory.learn(reply)
                on_error.pop_all()
        except (OSError, LinkError, KVError) as error:
            pool.directory.on_failure(shared_node(address))
            if isinstance(error, OSError | MovedAwayError):
                raise
            if isinstance(error, KVError) and isinstance(failure_of(error), ReplyError):
                raise explain_refusal(error) from None
            raise ConnectionError(str(error)) from error
        return connection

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
        # Refresh the list of nodes. Keep the old one if the reply comes from another cluster.
        with suppress(LinkError):
            self._pool.directory.learn(self.execute("CLUSTER"))
        found: dict[str, dict[str, JSONValue] | None] = {}
        for address in self._pool.directory.addresses:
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
        # With a third of the timeout for each node, ``statuses`` has time for three silent ones.
        timeout_s = self._timeout_s / 3
        deadline, connect_s = time.monotonic() + timeout_s, min(CONNECT_TIMEOUT_S, timeout_s)
        with closing(NodeConnection(address, connect_s, login)) as connection:
            return connection.ask([_to_bytes(arg) for arg in argv], deadline)

    def open_connection(self, address: Address | None = None) -> NodeConnection:
        """Open a connection outside the pool, by default to the primary.

        The caller must close it. Requests on it are not retried.
        """
        if address is None:
            self.ping()  # finds out which node is the primary
            address = address_of(self._pool.directory.node_in_use)
        try:
            return self._connect_to(address, time.monotonic() + self._timeout_s)
        except OSError as error:
            raise NoPrimaryError(f"{address}: {describe_os_error(error)}") from error

    def open_subscription(self, *argv: Argument) -> Generator[Reply]:
        """Send SUBSCRIBE, PSUBSCRIBE or SSUBSCRIBE, and yield the confirmations and the messages.

        It continues at another node after a failure, without a gap or a duplicate. If no node can
        do that, it raises ``ChangesGoneError``. Close the generator to unsubscribe.
        """
        args = [_to_bytes(argument) for argument in argv]
        if not args or args[0].upper().decode(errors="replace") not in SUBSCRIBE_COMMANDS:
            raise BadRequestError('Give the command too: open_subscription("SUBSCRIBE", "news").')
        return self._pool.subscribe((args[0].upper(), pack(*args)))

    def execute(self, *argv: Argument) -> Reply:
        """Execute one Redis command, as in ``execute("SET", "k", "v")``, and return its reply.

        ``UNSUITABLE_COMMANDS``, such as MULTI, need ``open_connection`` or ``open_subscription``.
        """
        reply = self.execute_many([argv])[0]
        if isinstance(reply, KVError):
            raise reply
        return reply

    def execute_many(self, requests: Iterable[Sequence[Argument]]) -> list[Reply]:
        """Pipeline many requests, and return their replies. Errors are returned, not raised.

        The requests take effect once and in order, also through a failover.
        """
        packed = [_make_request(argv) for argv in requests]
        return self._pool.run(lambda connection: connection.execute(packed)) if packed else []

    def execute_transaction(self, *requests: Sequence[Argument]) -> list[Reply]:
        """Execute the commands in one transaction, and return their replies. Raises KVError."""
        for argv in requests:
            # Reject invalid arguments before sending anything. EXEC does not roll back, so if one
            # command failed on the server, the other would still take effect.
            validate([_to_bytes(argument) for argument in argv])
        packed = [_make_request(argv) for argv in requests]
        return self._pool.run(lambda connection: connection.execute_transaction(packed))


# ---- Requests and replies ------------------------------------------------------------------------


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
