"""``kv-client``: a prompt, single commands, a bulk loader, and demonstrations of ``KVStoreClient``.

    python example_client.py
    python example_client.py GET user:1
    python example_client.py --load users.jsonl
    python example_client.py --demo basic

A demonstration checks what it claims: if a claim does not hold, the program exits with status 1. It
uses its own keys and removes them. Only the failover demonstration kills a node, and for that it
starts its own cluster.

The flags are in ``kvstore/client/command_line.py``, the prompt in ``kvstore/client/repl.py``, the
loader in ``kvstore/client/loader.py``, the client library in ``kvstore/client/client.py``.
"""

from __future__ import annotations

import argparse
import io
import json
import os
import secrets
import ssl
import sys
import tempfile
import time
from collections.abc import Callable, Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from functools import partial
from pathlib import Path
from typing import Final

# With PYTHONSAFEPATH set, Python does not put this script's directory on ``sys.path``.
sys.path.append(str(Path(__file__).resolve().parent))

# These are slow to import and seldom needed, and all the rest runs without psutil. This list stands
# in for the keyword ``lazy``, which an old Python could not parse.
__lazy_modules__ = ["kvstore.manager.local_node_registry", "kvstore.manager.manager"]

from kvstore.client import JSONValue, KVStoreClient
from kvstore.client.command_line import parse_command_line
from kvstore.client.loader import LoadError, load
from kvstore.client.login import name_cluster_at
from kvstore.client.prompt_help import help_text
from kvstore.client.repl import interact, lines_from_file
from kvstore.client.single_command import run_command, scan_keys
from kvstore.client.terminal_output import escape_unencodable_output, print_error, print_text
from kvstore.errors import AccessError, KVError, MismatchError, NoPrimaryError, NotPrimaryError
from kvstore.manager.local_node_registry import LocalNodes
from kvstore.manager.manager import ClusterManager
from kvstore.settings.config import ConfigError
from kvstore.settings.container import OWN_PASSWORD_VARIABLES
from kvstore.startup import explain_import_error
from kvstore.system.process_arguments import hide_all
from kvstore.text.manual_links import NamedCluster, cluster_command, commands_for
from kvstore.text.progress_reports import ManagerError

__all__ = ["KVStoreClient", "main"]

CALL_TIMEOUT_S: Final = 10.0
LOAD_TIMEOUT_S: Final = 30.0  # enough for a failover by time-out (5-8 s) in the middle of a batch
SETTLE_TIMEOUT_S: Final = 30.0  # for the secondaries to catch up, or to elect a primary
EXIT_INTERRUPTED: Final = 130  # the shell's usual exit status after Ctrl-C
CONTINUE_HINT: Final = "To continue, run the same command again."
NODES_HINT: Final = "If a cluster runs elsewhere, name some of its nodes: --endpoints HOST:PORT,..."
# The list of local nodes, which kv-cluster writes here unless it is given --data-dir.
LOCAL_RECORD: Final = Path("data", "cluster.json")


class ClaimError(Exception):
    """A demonstration claimed something that is not true."""


def say(text: str) -> None:
    print_text(text)


def claim(text: str, holds: bool) -> None:
    """Check one claim of a demo: print ``text`` if it ``holds``, or else raise ClaimError."""
    if not holds:
        raise ClaimError(text)
    say(f"  ok: {text}")


def wait_until(holds: Callable[[], bool], timeout_s: float) -> bool:
    """Whether the condition came true in time."""
    deadline = time.monotonic() + timeout_s
    while not holds():
        if time.monotonic() > deadline:
            return False
        time.sleep(0.05)
    return True


@contextmanager
def temporary_key_prefix(client: KVStoreClient) -> Iterator[str]:
    """A unique key prefix. Its keys are deleted afterwards."""
    prefix = f"demo:{secrets.token_hex(4)}:"
    try:
        yield prefix
    finally:
        left = client.keys(f"{prefix}*")
        if left:
            client.delete(*left)


# ---- Demonstrations on a running cluster ---------------------------------------------------------


def demo_basic(client: KVStoreClient) -> None:
    """Demonstrate the basic operations: set, get, count, compare-and-set, expire and delete."""
    with temporary_key_prefix(client) as prefix:
        name, visits, session = prefix + "name", prefix + "visits", prefix + "session"

        say("SET, GET, EXISTS")
        client.set(name, "Ada")
        claim("what was set is read back", client.get(name) == "Ada")
        claim("a key that is not there gives the default", client.get(prefix + "x", "-") == "-")
        claim("one of two keys exists", client.exists(name, prefix + "x") == 1)
        claim("set with nx leaves a key that exists", not client.set(name, "Bob", nx=True))

        say("INCR, MSET, MGET, KEYS")
        claim("a counter starts at 0", client.incr(visits) == 1)
        claim("and adds", client.incr(visits, 9) == 10)
        client.mset({prefix + "a": 1, prefix + "b": 2})
        values = client.mget([prefix + "a", prefix + "b", prefix + "c"])
        claim("several keys are written and read at once", values == [1, 2, None])
        claim(
            "a pattern finds them",
            sorted(client.keys(prefix + "[ab]")) == [prefix + "a", prefix + "b"],
        )

        say("GETS, CAS: change a value without losing the change of another client")
        found = client.gets(name)
        claim("a value comes with its version", found is not None and found.value == "Ada")
        version = found.version if found else 0
        newer = client.cas(name, "Ada Lovelace", version)
        claim("a write under the right version succeeds and gives a higher one", newer > version)
        try:
            client.cas(name, "Eve", version)
            claim("a write under an old version is refused", False)
        except MismatchError as error:
            claim("a write under an old version is refused", error.version == newer)

        say("EXPIRE, TTL, DELETE")
        client.set(session, "token", ttl_s=0.2)
        left_s = client.ttl(session)
        claim("a key can have a time to live", left_s is not None and left_s <= 0.2)
        claim("and is gone after it", wait_until(lambda: client.get(session) is None, 5))
        claim("delete tells how many there were", client.delete(name, session) == 1)


def demo_collections(client: KVStoreClient) -> None:
    """Demonstrate the collection types: a hash, a list, a set, a sorted set and a stream."""
    with temporary_key_prefix(client) as prefix:
        say("A hash is a dict: here a session, which ends after half an hour")
        session = client.hash_at(prefix + "session")
        session.update(user="Ada", cart=["tea"])
        client.expire(prefix + "session", 30 * 60)
        claim("it counts visits by itself", session.increment("visits") == 1)
        claim("one field is read alone", session["user"] == "Ada")

        say("A list is a queue")
        jobs = client.list_at(prefix + "jobs")
        jobs.extend([{"id": 1}, {"id": 2}])
        claim("the first job comes first", jobs.popleft() == {"id": 1})
        claim("and is no longer there", [*jobs] == [{"id": 2}])

        say("A set has each member once")
        online = client.set_at(prefix + "online")
        online.update(["Ada", "Bob", "Ada"])
        claim("two are online", set(online) == {"Ada", "Bob"})

        say("ZADD, ZINCRBY, ZREVRANGE: a sorted set is a leaderboard")
        board = prefix + "board"
        client.execute("ZADD", board, 10, "Ada", 12, "Bob")
        client.execute("ZINCRBY", board, 5, "Ada")
        claim("Ada leads", client.execute("ZREVRANGE", board, 0, 0) == [b"Ada"])

        say("XADD, XRANGE: a stream is a log, and gives each entry an id that grows")
        log = prefix + "log"
        first, last = (client.execute("XADD", log, "*", "event", e) for e in ("login", "logout"))
        entries = [[first, [b"event", b"login"]], [last, [b"event", b"logout"]]]
        claim("its entries are in order", client.execute("XRANGE", log, "-", "+") == entries)


def demo_json(client: KVStoreClient) -> None:
    """Demonstrate that any JSON value is read back unchanged, including its type."""
    samples: dict[str, JSONValue] = {
        "text": "plain text",
        "text of digits": "42",
        "number": 42,
        "fraction": 0.1,
        "large number": 2**80,
        "truth": True,
        "nothing": None,
        "unicode": "Grüße, 世界 \N{ROCKET}",
        "list": [1, "1", 1.5, [], None],
        "document": {"user": {"name": "Ada", "tags": ["math", "engine"]}, "active": True},
    }
    with temporary_key_prefix(client) as prefix:
        for name, value in samples.items():
            client.set(prefix + name, value)
            back = client.get(prefix + name, "missing")
            claim(
                f"{name}: {json.dumps(value, ensure_ascii=False)}",
                back == value and type(back) is type(value),
            )

        say("To change a document, read it with its version and write it back under that version")
        found = client.gets(prefix + "document")
        claim("the document is there", found is not None)
        if found is not None and isinstance(found.value, dict):
            client.cas(prefix + "document", found.value | {"active": False}, found.version)
        changed = client.get(prefix + "document")
        claim("only one field changed", changed == {**samples["document"], "active": False})  # type: ignore[dict-item]


def demo_concurrent(client: KVStoreClient) -> None:
    """Many threads share one client and lose no update."""
    threads, rounds = 8, 25
    with temporary_key_prefix(client) as prefix, ThreadPoolExecutor(threads) as pool:
        counter, account = prefix + "counter", prefix + "account"

        say(f"{threads} threads count to {rounds} each on one counter")
        started = time.monotonic()
        list(pool.map(lambda _: client.incr(counter), range(threads * rounds)))
        rate = threads * rounds / (time.monotonic() - started)
        claim(
            f"the counter stands at exactly {threads * rounds} ({rate:,.0f} increments/s)",
            client.get(counter) == threads * rounds,
        )

        say(
            f"{threads} threads add to one document with CAS, and read again when another was first"
        )
        client.set(account, {"balance": 0})
        clashes = sum(pool.map(lambda _: _deposit(client, account), range(threads * rounds)))
        claim(
            f"no deposit is lost ({clashes} times another thread was first)",
            client.get(account) == {"balance": threads * rounds},
        )


def _deposit(client: KVStoreClient, account: str) -> int:
    """Add 1 to the balance; returns how often CAS lost against another thread."""
    clashes = 0
    while True:
        found = client.gets(account)
        if found is None or not isinstance(found.value, dict):
            raise ClaimError(f"{account} holds a document")
        try:
            client.cas(account, {"balance": found.value["balance"] + 1}, found.version)
            return clashes
        except MismatchError:
            clashes += 1


def demo_replication(client: KVStoreClient) -> None:
    """All nodes hold the same data, and each of them serves clients."""
    with temporary_key_prefix(client) as prefix:
        say("100 keys are written through the primary")
        for number in range(100):
            client.set(f"{prefix}{number}", {"number": number})

        say("Every node is asked how far it is and for the hash of all its data")
        claim(
            "every node that answers has applied the same entries and holds the same data",
            wait_until(lambda: _nodes_converged(client), SETTLE_TIMEOUT_S),
        )
        _print_nodes(client)

        secondaries = [
            node
            for node, status in client.statuses().items()
            if status and status["role"] == "SECONDARY"
        ]
        for node in secondaries:
            reply = client.ask(node, "SET", f"{prefix}0", node)
            if isinstance(reply, NotPrimaryError):
                say(f"  {node} sends its clients to the primary: see --secondaries")
            else:
                written = client.get(f"{prefix}0")
                claim(f"what is written through {node} is there for all", written == node)
        if not secondaries:
            say("  This cluster has one node: there is no secondary to ask.")


def _nodes_converged(client: KVStoreClient) -> bool:
    answers = [status for status in client.statuses().values() if status]
    return bool(answers) and len({(a["applied_index"], a["state_hash"]) for a in answers}) == 1


def _print_nodes(client: KVStoreClient) -> None:
    say(f"  {'node':<12} {'address':<22} {'role':<10} {'term':>5} {'applied':>9}  state hash")
    for node, status in client.statuses().items():
        if status is None:
            say(f"  {'?':<12} {node:<22} gives no answer")
        else:
            say(
                f"  {status['node_id']!s:<12} {node:<22} {status['role']!s:<10} {status['term']!s:>5}"
                f" {status['applied_index']!s:>9}  {status['state_hash']}"
            )


# ---- Failover, on a cluster of its own -----------------------------------------------------------


def demo_failover(_: KVStoreClient) -> None:
    """The primary is killed between two writes: another node takes over, and no write is lost."""
    for name in OWN_PASSWORD_VARIABLES:
        os.environ.pop(name, None)  # That password is for the user's cluster, and not for this one.
    with tempfile.TemporaryDirectory(prefix="kvstore-demo-") as directory:
        say("Three nodes are started on free ports, with their data in a temporary directory")
        cluster = ClusterManager(nodes=3, base_port=None, data_dir=Path(directory))
        try:
            cluster.start(say)
            _fail_over(cluster)
        except ManagerError as error:
            raise ClaimError(f"three nodes run on this host: {error}") from error
        finally:
            cluster.stop(say)


def _fail_over(cluster: ClusterManager) -> None:
    names = {str(node.address): node.node_id for node in cluster.nodes}
    keys = [f"demo:write:{number}" for number in range(1, 11)]
    killed = ""
    with KVStoreClient(list(names), timeout_s=20) as client:
        for number, key in enumerate(keys, 1):
            started_s = time.monotonic()
            if number == 6:
                killed = client.last_node or ""
                cluster.kill_node(names[killed])
                say(f"  kill -9 of {names[killed]}, the primary")
            client.set(key, number)
            took_ms = (time.monotonic() - started_s) * 1000
            say(f"  write {number:>2} took {took_ms:5.1f} ms: {names[client.last_node or '']}")
        claim("another node is the primary", client.last_node != killed)
        claim("all writes are there", client.mget(keys) == [*range(1, 11)])

        say(f"{names[killed]} is started again")
        cluster.start_node(names[killed])
        claim(
            "it is a secondary with the same data as the others",
            wait_until(lambda: client.statuses().get(killed) is not None, SETTLE_TIMEOUT_S)
            and wait_until(lambda: _nodes_converged(client), SETTLE_TIMEOUT_S),
        )
        _print_nodes(client)


DEMOS: Final[dict[str, Callable[[KVStoreClient], None]]] = {
    "basic": demo_basic,
    "collections": demo_collections,
    "replication": demo_replication,
    "failover": demo_failover,
    "json": demo_json,
    "concurrent": demo_concurrent,
}


def run_demos(client: KVStoreClient, names: Sequence[str]) -> None:
    for name in names:
        demo = DEMOS[name]
        say(f"== {name}: {demo.__doc__}")
        demo(client)
    say("All claims held.")


# ---- Command line --------------------------------------------------------------------------------


def _require_reachable_node(client: KVStoreClient) -> None:
    """Raise KVError if no node answers, before the prompt fails on every command."""
    why = untrusted = ""
    for node in client.nodes:
        try:
            client.ask(node, "CLUSTER")  # a PING would wait for the end of a CLIENT PAUSE
            return
        except ssl.SSLCertVerificationError as error:
            untrusted = f"The TLS certificate of {node} is refused: {error.verify_message}"
        except OSError as error:
            why = error.strerror or str(error)
    if untrusted:
        raise AccessError(f"{untrusted}. KV_TLS_CA or --cacert names the CA certificate.")
    raise NoPrimaryError(f"No node answers at {', '.join(client.nodes)} ({why}).")


def _find_nodes(options: argparse.Namespace) -> Sequence[str]:
    """Return the nodes to connect to.

    If the user has named none and no node is at the default addresses, try those of a cluster that
    ``kv-cluster`` has started in this directory.
    """
    nodes: Sequence[str] = options.nodes
    if not (options.has_default_nodes and os.path.exists(LOCAL_RECORD)):
        return nodes
    with KVStoreClient(nodes, timeout_s=CALL_TIMEOUT_S, login=options.login) as client:
        if any(_may_be_node(client, node) for node in nodes):
            return nodes
        local = _local_nodes()
        return local if any(_may_be_node(client, node) for node in local) else nodes


def _may_be_node(client: KVStoreClient, address: str) -> bool:
    """Whether a node may be at this address, even one that hangs or refuses the login.

    Returns False only if the port is closed, or a Redis answers there.
    """
    try:
        reply = client.ask(address, "CLUSTER")
    except (KVError, OSError) as error:
        return not isinstance(error, ConnectionRefusedError)
    return not (isinstance(reply, KVError) and "wrong number of arguments" in str(reply))


def _local_nodes() -> list[str]:
    """The addresses in ``LOCAL_RECORD``; none if it can't be used."""
    try:
        nodes = LocalNodes(None, None, LOCAL_RECORD.parent, None).nodes
    except (ConfigError, ManagerError, ImportError, OSError):
        return []
    return [str(node.local_address) for node in nodes]


def _parse_args(arguments: Sequence[str]) -> tuple[argparse.Namespace, Sequence[str]]:
    return parse_command_line(arguments, DEMOS)


def _run(client: KVStoreClient, options: argparse.Namespace, command: Sequence[str]) -> int:
    """Do what the arguments ask for; returns the exit status."""
    if options.load:
        return 0 if load(client, options.load, options.key_field, say, force=options.force) else 1
    if options.demo not in (None, "interactive"):
        run_demos(client, list(DEMOS) if options.demo == "all" else [options.demo])
    elif command and command[0].upper() == "HELP":
        say(help_text(command[1].upper() if command[1:] else None, on_terminal=sys.stdout.isatty()))
    else:
        _require_reachable_node(client)
        is_raw = not sys.stdout.isatty() if options.raw is None else options.raw
        if options.scan:
            scan_keys(client, options.pattern, options.count, is_raw=is_raw)
        elif command:
            argv = [os.fsencode(argument) for argument in command]
            argv += [sys.stdin.buffer.read()] if options.x else []
            return run_command(client, argv, options.node, is_raw=is_raw)
        else:
            lines = None if sys.stdin.isatty() else lines_from_file(sys.stdin)
            # Don't use ``say`` here: it would escape the color codes in the output. ``interact``
            # escapes the replies itself, before it colors them.
            output = partial(print, flush=True)
            has_succeeded = interact(client, lines, output, node=options.node)
            # A person at the prompt has seen the errors, but a script may see only the status.
            if not (has_succeeded or lines is None):
                return 1
    return 0


def main(arguments: Sequence[str] | None = None) -> int:
    arguments = sys.argv[1:] if arguments is None else arguments
    hide_all(arguments)
    options, command = _parse_args(arguments)
    _configure_stream_encodings()
    with commands_for(_name_cluster(options)):
        return _connect_and_run(options, command)


def _name_cluster(options: argparse.Namespace) -> NamedCluster:
    """Describe how the options select a cluster, for the commands that messages suggest."""
    if options.has_default_nodes:
        cluster = NamedCluster.in_directory(LOCAL_RECORD.parent)
        return cluster._replace(variables=options.login.format_variables())
    return name_cluster_at(options.nodes, options.login, by_variable=not options.names_nodes)


def _connect_and_run(options: argparse.Namespace, command: Sequence[str]) -> int:
    """Like ``_run``, but also find the nodes, and explain any failure."""
    timeout_s = LOAD_TIMEOUT_S if options.load else CALL_TIMEOUT_S
    try:
        nodes = _find_nodes(options)
        with KVStoreClient(nodes, timeout_s=timeout_s, login=options.login) as client:
            return _run(client, options, command)
    except ClaimError as error:
        return _fail(f"This is not true here: {error}")
    except NoPrimaryError as error:
        advice = "Start a cluster first"
        if not options.has_default_nodes:
            advice = "If its nodes are stopped, start them on their machine, with their directory"
        return _fail(f"{error}\n{advice}: {cluster_command('start')}\n{NODES_HINT}")
    except (KVError, LoadError, OSError) as error:
        goes_on = options.load and isinstance(error, KVError)
        return _fail(f"{error}\n{CONTINUE_HINT}" if goes_on else str(error))
    except ImportError as error:
        return _fail(explain_import_error(error))
    except KeyboardInterrupt:
        _fail(f"Interrupted. {CONTINUE_HINT if options.load else ''}".rstrip())
        return EXIT_INTERRUPTED


def _configure_stream_encodings() -> None:
    escape_unencodable_output()
    if isinstance(sys.stdin, io.TextIOWrapper) and not sys.stdin.isatty():
        # ``parse_line`` refuses a line that is not UTF-8, and the other lines still run.
        sys.stdin.reconfigure(encoding="utf-8-sig", errors="surrogateescape")


def _fail(why: str) -> int:
    print_error(why)
    return 1


if __name__ == "__main__":
    sys.exit(main())
