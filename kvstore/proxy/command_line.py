"""The command line of ``kv-proxy``."""

import argparse
import asyncio
import logging
import math
import os
import signal
import socket
import sys
from collections.abc import Callable, Sequence
from contextlib import ExitStack, closing
from dataclasses import replace
from functools import partial
from importlib import import_module
from pathlib import Path
from typing import Final, NoReturn

from kvstore.failover.clock import now_s
from kvstore.failover.delays import SILENCE_S_MIN
from kvstore.failover.discovery import DiscoveringCluster
from kvstore.failover.link import FailoverOptions
from kvstore.failover.nodes import shared_node
from kvstore.protocol.timeouts import FAILOVER_TIMEOUT_S
from kvstore.proxy.health import HealthServer
from kvstore.proxy.node_socket import Connector, TlsFiles
from kvstore.proxy.server import ListenError, Proxy, inherited_sockets
from kvstore.proxy.shared import Shared
from kvstore.proxy.signals import OTHER_SIGNALS
from kvstore.settings.address import Address
from kvstore.settings.endpoints import DEFAULT_PORT, ENDPOINTS_VARIABLE, read_endpoints, tls_paths
from kvstore.system.journal import JournalFormatter, is_stderr_the_journal, print_fatal_error
from kvstore.system.log_limit import INTERVAL_S, LogLimit
from kvstore.system.process_arguments import hide_secrets
from kvstore.system.sd_notify import notify

log = logging.getLogger(__name__)

SILENCE_TIMEOUT_S: Final = 0.5
_DESCRIPTION: Final = """\
Run this beside an application, which then connects to it as to one Redis server. When a node dies,
hangs or restarts, the proxy moves to another: the connection stays, and each write takes effect once.
"""
_EPILOG: Final = """\
examples:
  kv-proxy --endpoints a:6379,b:6379,c:6379      the application uses redis://127.0.0.1
  kv-proxy --endpoints 127.0.0.1 --port 7379     beside a cluster on this machine
  kv-proxy --endpoints a,b,c --tls-ca ca.pem --port 0 --unix-socket /run/kv/proxy.sock

The proxy has no password: the application logs in as it would at a node.
SIGTERM or Ctrl-C stops it after the requests in flight, and a second one at once.
SIGHUP has no effect: changed TLS files are loaded within a second anyway.
With systemd's socket activation, it serves the sockets that it is passed, and does not open the
default port. A passed socket stands in for the --port, --unix-socket or --http-port that names it.
Exit status: 0 after a signal, 1 if an address or a file can't be used, 2 for a wrong argument.
"""


def _find_version() -> str:
    """Return the version of this program, which may be installed without the server."""
    try:
        return str(import_module("kvstore.version").VERSION)
    except ModuleNotFoundError:
        # Imported here, because it is slow to import and seldom needed.
        from importlib import metadata

        return metadata.version("kv-store-redis")


class _Parser(argparse.ArgumentParser):
    """Reports wrong arguments to the journal as one error, without the usage."""

    def error(self, message: str) -> NoReturn:
        if is_stderr_the_journal():
            print_fatal_error(f"{self.prog}: error: {message}")
            self.exit(2)
        super().error(message)


def _parser() -> argparse.ArgumentParser:
    parser = _Parser(
        prog="kv-proxy",
        description=_DESCRIPTION,
        epilog=_EPILOG,
        formatter_class=argparse.RawDescriptionHelpFormatter,
        allow_abbrev=False,
    )

    def add(flag: str, metavar: str, text: str, variable: str = "", **options: object) -> None:
        if variable:
            text += f" (or ${variable})"
        elif "default" in options:
            text += " (default: %(default)s)"
        group.add_argument(flag, metavar=metavar, help=text, **options)  # type: ignore[arg-type]

    parser.add_argument("--version", action="store_true", help="show the version and exit")
    group = parser.add_argument_group("the cluster")
    add("--endpoints", "HOST:PORT,...", "some of its nodes; the others are learned", "KV_ENDPOINTS")
    add("--tls-ca", "FILE", "use TLS, and trust this authority", "KV_TLS_CA", type=Path)
    add("--tls-cert", "FILE", "a client certificate for the nodes", "KV_TLS_CERT", type=Path)
    add("--tls-key", "FILE", "its key", "KV_TLS_KEY", type=Path)
    text = (
        "probe a node after this much silence, and leave it after as much again (default:"
        f" {SILENCE_S_MIN} to {SILENCE_TIMEOUT_S}, by the node's measured delays)"
    )
    add("--silence-timeout", "SECONDS", text, type=_seconds)
    text = "how long a request waits for a node before it gets an error"
    add("--failover-timeout", "SECONDS", text, type=_seconds, default=FAILOVER_TIMEOUT_S)
    text = (
        "let all clients share connections to the nodes. By default they do so only if there are"
        " many, or if they come and go quickly"
    )
    group.add_argument("--pool", action="store_true", help=text)
    group = parser.add_argument_group("the application")
    text = "the address to listen on; clients on other hosts always need a password"
    add("--host", "ADDRESS", text, default="127.0.0.1")
    add("--port", "PORT", f"0 for only the socket file (default: {DEFAULT_PORT})", type=_port)
    add("--unix-socket", "PATH", "also listen on a socket file", type=Path)
    group = parser.add_argument_group("monitoring")
    add("--http-port", "PORT", "serve /livez, /readyz and /metrics", type=_port)
    add("--http-host", "ADDRESS", "the address for that, if it is not --host")
    return parser


def _seconds(text: str) -> float:
    try:
        if 0 < float(text) < math.inf:
            return float(text)
    except ValueError:
        pass
    raise argparse.ArgumentTypeError(f"expected a positive number of seconds, not {text!r}")


def _port(text: str) -> int:
    if not (text.isascii() and text.isdigit() and int(text) < 2**16):
        raise argparse.ArgumentTypeError(f"expected a port from 0 to 65535, not {text!r}")
    return int(text)


def _read_cluster(args: argparse.Namespace) -> tuple[DiscoveringCluster, TlsFiles | None]:
    """Return the cluster and its TLS files, if any. Flags override environment variables.

    The proxy does not use a user, password or database in the nodes' URLs. In ``--endpoints`` they
    are an error. In KV_ENDPOINTS, which other tools read too, they only cause a warning. Raises
    ValueError.
    """
    is_flag = args.endpoints is not None
    name = "--endpoints" if is_flag else ENDPOINTS_VARIABLE
    try:
        text = args.endpoints if is_flag else os.environ.get(name, "")
        endpoints = read_endpoints(text, is_lenient=True)
    except ValueError as error:
        raise ValueError(f"{name}: {error}") from None
    if not endpoints:
        raise ValueError("name the cluster's nodes, as in --endpoints a:6379,b:6379,c:6379")
    if any(each.user or each.password or each.database for each in endpoints):
        advice = f"the login and the database in {name}: the application sends its own"
        if is_flag:
            raise ValueError(f"leave out {advice}")
        log.warning("ignored %s", advice)
    authority, certificate, key = tls_paths(os.environ)
    files = TlsFiles(args.tls_ca or authority, args.tls_cert or certificate, args.tls_key or key)
    if args.tls_key and not files.certificate:
        raise ValueError("--tls-key needs --tls-cert")
    has_tls = files.authority or args.tls_cert or "rediss://" in text.lower()
    nodes = dict.fromkeys(shared_node(each.address) for each in endpoints)
    # If there is a client certificate, return the TLS files even with TLS off. The proxy then turns
    # TLS on if a node demands it. So KV_TLS_CERT alone is enough to get TLS.
    files = replace(files, is_on=bool(has_tls))
    return DiscoveringCluster([*nodes]), files if has_tls or certificate else None


def main(argv: Sequence[str] | None = None) -> int:
    """Run the proxy until a signal, and return the exit status."""
    hide_secrets(sys.argv[1:] if argv is None else argv)
    parser = _parser()
    args = parser.parse_args(argv)
    if args.version:
        sys.stdout.write(f"{parser.prog} {_find_version()}\n")
        return 0
    handler, limit = logging.StreamHandler(), LogLimit(now_s)
    handler.addFilter(limit)
    if is_stderr_the_journal():
        handler.setFormatter(JournalFormatter(logging.Formatter("%(levelname)s %(message)s")))
    text = "%(asctime)s %(levelname)s %(message)s"
    logging.basicConfig(level=logging.INFO, format=text, handlers=[handler])
    try:
        cluster, files = _read_cluster(args)
        inherited = inherited_sockets()
    except ValueError as error:
        parser.error(str(error))
    except ListenError as error:
        return _fail(error)
    is_activated = any(_place(sock) != args.http_port for sock in inherited)
    if args.port is None and not is_activated:
        args.port = DEFAULT_PORT
    if not (args.port or args.unix_socket or is_activated):
        parser.error("--port 0 needs --unix-socket")
    if args.http_host and not args.http_port:
        parser.error("--http-host needs --http-port")
    try:
        connector = Connector(files)
    except ValueError as error:
        return _fail(error)
    options = FailoverOptions(
        args.silence_timeout or SILENCE_TIMEOUT_S,
        args.failover_timeout,
        is_adaptive=args.silence_timeout is None,
    )
    try:
        shared = Shared(cluster, options, connector)
        asyncio.run(_run(shared, args, inherited, partial(limit.flush, handler)))
    except ListenError as error:
        return _fail(error)
    return 0


def _fail(error: Exception) -> int:
    print_fatal_error(f"kv-proxy: {error}")
    return 1


def _place(sock: socket.socket) -> int | Path:
    """A listening socket's port, or the path of its file."""
    name = sock.getsockname()
    return name[1] if isinstance(name, tuple) else Path(os.fsdecode(name).replace("\0", "@"))


async def _run(
    shared: Shared,
    args: argparse.Namespace,
    inherited: list[socket.socket],
    flush_log: Callable[[], None],
) -> None:
    proxy = Proxy(shared, always_lends=args.pool)
    stop, loop = asyncio.Event(), asyncio.get_running_loop()

    def flush_periodically() -> None:
        flush_log()
        loop.call_later(INTERVAL_S, flush_periodically)

    def on_signal() -> None:
        if stop.is_set():
            proxy.hand_out_elements()
            os._exit(0)
        stop.set()
        notify("STOPPING=1")

    flush_periodically()
    for number in (signal.SIGTERM, signal.SIGINT):
        loop.add_signal_handler(number, on_signal)
    for number in OTHER_SIGNALS:
        text = "%s has no effect: the proxy loads changed TLS files by itself (SIGTERM stops it)"
        loop.add_signal_handler(number, log.info, text, number.name)
    with ExitStack() as stack:
        # Unblock the signals now that they have handlers, and block them again on exit. Closing the
        # loop removes the handlers, and an unblocked signal would then kill the process.
        mask = signal.pthread_sigmask(signal.SIG_UNBLOCK, OTHER_SIGNALS)
        stack.callback(signal.pthread_sigmask, signal.SIG_SETMASK, mask)
        stack.callback(proxy.close_listeners)
        await _listen(proxy, args, inherited, stack)
        if not stop.is_set():
            notify("READY=1")
        await proxy.serve(stop)


async def _listen(
    proxy: Proxy, args: argparse.Namespace, inherited: list[socket.socket], stack: ExitStack
) -> None:
    """Listen on the configured addresses, and on systemd's sockets. Raises ListenError."""
    health, places = HealthServer(proxy), [*map(_place, inherited)]
    files = [each.resolve() for each in places if isinstance(each, Path)]
    if args.port and args.port not in places:
        await proxy.listen(args.host, args.port)
        log.info("listening host=%s port=%d", args.host, args.port)
    if args.unix_socket and args.unix_socket.resolve() not in files:
        await proxy.listen_at(args.unix_socket)
        log.info("listening socket=%s", args.unix_socket)
    if args.http_port and args.http_port not in places:
        server = await health.listen(args.http_host or args.host, args.http_port)
        stack.enter_context(closing(server))
    # Start accepting on systemd's sockets last. If startup fails before this point, the clients
    # stay in the sockets' listen queues, and the restarted proxy serves them.
    for sock, place in zip(inherited, places, strict=True):
        if place == args.http_port:
            stack.enter_context(closing(await health.adopt(sock)))
        else:
            await proxy.adopt(sock)
        name = place if isinstance(place, Path) else Address(*sock.getsockname()[:2])
        log.info("listening inherited=%s", name)
