"""The flags of ``kv-client``: its own, and the everyday ones of ``redis-cli``.

Rule 1: flags stand before the command. Whatever follows the command's name is data.
Rule 2: a flag overrides the environment. Flags that contradict each other or a URL are refused.
Rule 3: no message repeats a password.
"""

import argparse
import os
import re
from collections.abc import Callable, Iterable, Sequence
from dataclasses import replace
from pathlib import Path
from typing import Final

from kvstore.client.client import DEFAULT_NODES
from kvstore.client.login import (
    Login,
    parse_endpoints,
)
from kvstore.client.single_command import NEED_PROMPT, SCAN_COUNT_DEFAULT
from kvstore.client.terminal_output import ArgumentParser, print_error
from kvstore.settings.address import Address, parse_host, parse_port
from kvstore.settings.endpoints import DEFAULT_PORT, ENDPOINTS_VARIABLE
from kvstore.text.manual_links import MANUAL, HelpFormatter, cluster_command
from kvstore.version import VERSION

DEFAULT_HOST: Final = "127.0.0.1"
# Empty connection options, for ``parse_endpoints`` to fill in from a URL. The database is -1, so
# that a URL without a database can be told from one with database 0.
_NOTHING_NAMED: Final = Login(database=-1)
# Only these may be abbreviated, so that a new flag never makes an abbreviation ambiguous.
_ABBREVIATED_FLAGS: Final = ("--help", "--version", "--demo", "--load", "--key-field", "--nodes")
_MISPLACED_FLAGS: Final = ("--nodes", "--node", "--endpoints", "--endpoint", "--help")
_SWITCHES: Final = (
    *("--help", "--version", "-x", "--scan", "--tls", "--raw", "--no-raw"),
    *("--no-auth-warning", "-c", "-e"),
)
# The flags whose values may begin with a dash.
_FREE_TEXT_FLAGS: Final = ("-a", "--pass", "--pattern")
_PASSWORD_WARNING: Final = (
    "Warning: other users of this machine can see a password on the command line. "
    "Set KV_PASSWORD_FILE instead."
)

_DESCRIPTION: Final = """\
Talks to a KV Store cluster. No cluster yet? Start one: kv-cluster start

Open a prompt (HELP lists the commands), or run the lines of a file:
  kv-client
  kv-client < commands.txt
Run one command. Flags stand before it. As with redis-cli, a pipe gets the
stored bytes and a newline, for a value or for each element of a list:
  kv-client GET user:1
  kv-client -n 3 -x SET photo < photo.jpg
  kv-client -h 10.0.0.2 INFO memory
  kv-client --scan --pattern 'user:*'
"""

_EPILOG: Final = f"""\
Demonstrations of the Python client (each removes its keys afterwards):
  basic        store, read, count, compare and set, expire, delete
  collections  a session, a queue, a set, a leaderboard and a log
  json         JSON values keep their types
  concurrent   many threads share one client and lose no update
  replication  all nodes hold the same data
  failover     start three nodes of its own, kill the primary, lose no write

Exit status:
  0    done
  1    failed: no node answers, COMMAND or a line of a file got an error,
       or a demonstration went wrong
  2    an argument is wrong
  3    the reply to COMMAND is nil: no such key, or SET NX did not set it
  4    COMMAND got no reply, and may have been done
  130  interrupted by Ctrl-C

{MANUAL}
"""


def parse_command_line(
    arguments: Sequence[str], demos: Iterable[str]
) -> tuple[argparse.Namespace, Sequence[str]]:
    """Return the parsed flags as a namespace, and the command that follows them.

    Exits with status 2 if the arguments are invalid. The namespace also has these attributes:

        nodes               the addresses to connect to at first
        login               the credentials, TLS files and database
        node                the address given with -h, -p or -u, or None
        names_nodes         true if a flag names a node
        has_default_nodes   true if neither a flag nor the environment names a node
    """
    parser = _build_parser(demos)
    flags, command = _split_flags(arguments)
    options, unknown = parser.parse_known_args(flags)
    try:
        if unknown:
            raise ValueError(_explain_unknown_flag(unknown[0]))
        command = _checked_command(command)
        _check_action(options, command)
        named = options.endpoints, options.nodes, options.url, options.host, options.port
        options.names_nodes = any(named)
        options.has_default_nodes = not (any(named) or os.environ.get(ENDPOINTS_VARIABLE))
        options.node, options.nodes, in_url = _choose_nodes(options)
        options.login = _choose_login(options, in_url)
    except ValueError as error:
        parser.error(str(error))
    url_parts = (in_url.user, in_url.password) if options.url else ()
    is_visible = options.login.password in filter(None, (options.password, *url_parts))
    if is_visible and not options.no_auth_warning:
        print_error(_PASSWORD_WARNING)
    return options, command


# ---- The parser ----------------------------------------------------------------------------------


def _build_parser(demos: Iterable[str]) -> argparse.ArgumentParser:
    parser = ArgumentParser(
        usage="%(prog)s [FLAGS] [COMMAND [ARGUMENT ...]]",
        description=_DESCRIPTION,
        epilog=_EPILOG,
        formatter_class=HelpFormatter,
        allow_abbrev=False,
        add_help=False,
    )
    parser.add_argument("--help", action="help", help="Show this help.")
    parser.add_argument("--version", action="version", version=f"%(prog)s {VERSION}")
    _add_action_flags(parser, demos)
    _add_node_flags(parser)
    _add_login_flags(parser)
    # Accept and ignore two flags that scripts for redis-cli use: -c (follow redirects) and -e (exit
    # with 1 after an error). kv-client always does both.
    parser.add_argument("-c", "-e", action="store_true", help=argparse.SUPPRESS)
    return parser


def _add_action_flags(parser: argparse.ArgumentParser, demos: Iterable[str]) -> None:
    add, add_action = parser.add_argument, parser.add_mutually_exclusive_group().add_argument
    add("-x", action="store_true", help="Read the last argument of COMMAND from standard input.")
    add(
        "--raw",
        action=argparse.BooleanOptionalAction,
        help="Print the reply to COMMAND as for a pipe, or as for a terminal.",
    )
    add_action("--scan", action="store_true", help="List the keys, without blocking the cluster.")
    add("--pattern", metavar="GLOB", help="With --scan: only the keys that match.")
    add(
        "--count",
        type=_argument_type(lambda text: _parse_number(text, lowest=1)),
        metavar="N",
        help=f"With --scan: keys to examine in each step. (default: {SCAN_COUNT_DEFAULT})",
    )
    add_action(
        "--demo",
        choices=[*demos, "all", "interactive"],
        metavar="NAME",
        help="Run one of the demonstrations below, or all. interactive opens the prompt.",
    )
    add_action(
        "--load",
        type=Path,
        metavar="FILE.jsonl",
        help='Store the lines {"key": ..., "value": ...} of a file. If it is interrupted, run the same'
        " command again to continue. To load from the beginning, delete FILE.jsonl.progress first.",
    )
    add(
        "--key-field",
        metavar="NAME",
        help="With --load: lines can be any JSON objects. Store each under the value of this field.",
    )
    add("--force", action="store_true", help="With --load: replace keys that exist already.")


def _add_node_flags(parser: argparse.ArgumentParser) -> None:
    add = parser.add_argument_group(
        "the cluster",
        "One node is enough: the client finds the others. Commands about one node,\n"
        "such as INFO, go to the node that -h, -p or -u name, or else to the primary.",
    ).add_argument
    endpoints = _argument_type(lambda text: parse_endpoints(text, _NOTHING_NAMED))
    add(
        "--endpoints",
        type=endpoints,
        metavar="HOST[:PORT],...",
        help=f"Some nodes. (default: ${ENDPOINTS_VARIABLE}, or {','.join(DEFAULT_NODES)}, "
        "or if no node is there, the cluster in ./data)",
    )
    add("--nodes", type=endpoints, metavar="HOST[:PORT],...", help="The same as --endpoints.")
    add(
        "-h",
        dest="host",
        type=_argument_type(_parse_host),
        help=f"A node's host. (default: {DEFAULT_HOST}) Without a command, -h shows this help: for a "
        "prompt, add -p.",
    )
    add(
        "-p",
        dest="port",
        type=_argument_type(parse_port),
        help=f"Its port. (default: {DEFAULT_PORT})",
    )
    add(
        "-u",
        dest="url",
        type=_argument_type(_parse_url),
        help="A node as redis://[[USER:]PASSWORD@]HOST[:PORT][/DATABASE], or rediss:// for TLS.",
    )
    add(
        "-n",
        dest="database",
        type=_argument_type(lambda text: _parse_number(text, lowest=0)),
        help="The number of the database. (default: 0)",
    )


def _add_login_flags(parser: argparse.ArgumentParser) -> None:
    add = parser.add_argument_group("password and TLS").add_argument
    add(
        "-a",
        "--pass",
        dest="password",
        help="The password. Other users of this machine can see it: set KV_PASSWORD_FILE instead.",
    )
    add("--no-auth-warning", action="store_true", help=argparse.SUPPRESS)
    add("--user", help="The user. (default: $KV_USER, or default)")
    add("--tls", action="store_true", help="Use TLS. --cacert and --cert imply it.")
    add("--cacert", type=Path, metavar="FILE", help="The CA certificate. (default: $KV_TLS_CA)")
    add("--cert", type=Path, metavar="FILE", help="A client certificate. (default: $KV_TLS_CERT)")
    add("--key", type=Path, metavar="FILE", help="With --cert: its key. (default: $KV_TLS_KEY)")


def _argument_type[T](parse: Callable[[str], T]) -> Callable[[str], T]:
    """Wrap ``parse`` so that argparse shows the message of its ValueError.

    By default argparse shows the rejected value instead, which may contain a password.
    """

    def parse_argument(text: str) -> T:
        try:
            return parse(text)
        except ValueError as error:
            raise argparse.ArgumentTypeError(str(error)) from None

    return parse_argument


def _parse_number(text: str, *, lowest: int) -> int:
    if not re.fullmatch(r"[0-9]{1,18}", text) or int(text) < lowest:
        raise ValueError(f"expected a whole number, {lowest} or more")
    return int(text)


def _parse_host(text: str) -> str:
    try:
        return parse_host(text.removeprefix("[").removesuffix("]"))
    except ValueError as error:
        raise ValueError(f"{error}. A port goes after -p, and a URL after -u") from None


def _parse_url(text: str) -> tuple[list[Address], Login]:
    if "://" not in text:
        raise ValueError("expected redis://HOST:PORT or rediss://HOST:PORT")
    parsed = parse_endpoints([text], _NOTHING_NAMED)
    # Other clients accept ?db=3. Silently ignoring it would send commands to the wrong database.
    if "?" in text:
        raise ValueError("expected no options after ?. A database is named as in redis://HOST/3")
    return parsed


# ---- Flags, and the command after them -----------------------------------------------------------


def _split_flags(arguments: Sequence[str]) -> tuple[list[str], list[str]]:
    """Split the arguments into the flags and the command. Abbreviated flags are expanded."""
    flags: list[str] = []
    rest = [*arguments]
    has_certificate = any(argument.partition("=")[0] == "--cert" for argument in arguments)
    while rest and rest[0].startswith("-") and rest[0] != "--":
        name, equals, value = rest.pop(0).partition("=")
        if name.startswith("--") and not (name == "--key" and has_certificate):
            name = next((flag for flag in _ABBREVIATED_FLAGS if flag.startswith(name)), name)
        # A short flag may be joined with its value, as in -p6380.
        is_joined = len(name) > 2 and not name.startswith("--")
        if name == "-help" or (name == "-h" and not equals and not rest):
            flags.append("--help")
        elif equals or is_joined or name in _SWITCHES or not rest:
            flags.append(name + equals + value)
        elif name in _FREE_TEXT_FLAGS and rest[0].startswith("-"):
            flags.append(f"{name}={rest.pop(0)}")
        else:
            flags += (name, rest.pop(0))
    names = {flag.partition("=")[0] for flag in flags if flag.startswith("-")}
    if "-h" in names and not rest and names <= {"-h", "--help", *_ABBREVIATED_FLAGS}:
        return ["--help"], []  # without a command, -h asks for help and does not name a host
    return flags, rest


def _explain_unknown_flag(argument: str) -> str:
    """Return the error message for an unknown flag, without its value (maybe a password)."""
    flag = argument.partition("=")[0] if argument.startswith("--") else argument[:2]
    if flag == "--password-file":
        return f"there is no {flag}. To log in, set KV_PASSWORD_FILE"
    if flag in ("--bigkeys", "--memkeys"):
        return f"there is no {flag}. To see what fills the memory: {cluster_command('memory')}"
    if flag in ("--hotkeys", "--stat", "--latency"):
        return f"there is no {flag}. To see what keeps the cluster busy: {cluster_command('top')}"
    return f"there is no {flag}. --help lists the flags; for others, redis-cli works here too"


def _checked_command(command: list[str]) -> list[str]:
    """Check the command that follows the flags, and return it without a leading ``--``.

    Raises ValueError if it begins with a URL, or contains a flag such as --nodes, which belongs
    before the command.
    """
    if command and command[0] == "--":
        command = command[1:]
    elif late := [arg for arg in command if arg.partition("=")[0] in _MISPLACED_FLAGS]:
        # Refuse a flag that comes after the command. Otherwise `DEL a --nodes other:6379` would go
        # to the default cluster, and delete the keys "a", "--nodes" and "other:6379".
        flag = late[0].partition("=")[0]
        raise ValueError(
            f"flags stand before the command. If {flag} is data, put -- before the command"
        )
    if command and "://" in command[0]:
        raise ValueError("a URL is no command: put -u before it")
    return command


def _check_action(options: argparse.Namespace, command: Sequence[str]) -> None:
    """Raise ValueError if the flags do not fit each other or the command."""
    if command and (options.demo or options.load):
        raise ValueError(f"a command does not go with --demo or --load: {command[0]}")
    if command and options.scan:
        raise ValueError("a command does not go with --scan. To choose keys: --pattern 'user:*'")
    if command and (instead := NEED_PROMPT.get(command[0].upper())):
        raise ValueError(f"{command[0]} has no effect as a single command: {instead}")
    if options.x and not command:
        raise ValueError("-x needs a command, as in: -x SET photo < photo.jpg")
    if options.raw and not (command or options.scan):
        raise ValueError("--raw needs a command or --scan")
    if options.key_field and not options.load:
        raise ValueError("--key-field belongs to --load, and --key to --cert")
    if options.force and not options.load:
        raise ValueError("--force belongs to --load")
    if (options.pattern is not None or options.count) and not options.scan:
        raise ValueError("--pattern and --count belong to --scan")


# ---- The nodes and the login ---------------------------------------------------------------------


def _choose_nodes(options: argparse.Namespace) -> tuple[Address | None, list[str], Login]:
    """Work out from the flags and the environment where to connect. Raises ValueError.

    Return three values: the node named with -h, -p or -u (or None), all addresses to connect to at
    first, and the login that was given in URLs.
    """
    address = Address(options.host or DEFAULT_HOST, options.port or DEFAULT_PORT)
    by_flag = {
        "--endpoints": options.endpoints,
        "--nodes": options.nodes,
        "-u": options.url,
        "-h" if options.host else "-p": (options.host or options.port)
        and ([address], _NOTHING_NAMED),
    }
    given = [flag for flag, value in by_flag.items() if value]
    if len(given) > 1:
        raise ValueError(f"{given[0]} and {given[1]} both say where the cluster is: give only one")
    addresses, in_url = by_flag[given[0]] if given else _endpoints_in_environment()
    names_one = options.url or options.host or options.port
    if given:
        _check_agrees_with_url(options, in_url, given[0])
    return addresses[0] if names_one else None, [*map(str, addresses)], in_url


def _endpoints_in_environment() -> tuple[list[Address], Login]:
    text = os.environ.get(ENDPOINTS_VARIABLE) or ",".join(DEFAULT_NODES)
    try:
        return parse_endpoints(text, _NOTHING_NAMED)
    except ValueError as error:
        raise ValueError(f"{ENDPOINTS_VARIABLE}: {error}") from None


def _check_agrees_with_url(options: argparse.Namespace, in_url: Login, url_flag: str) -> None:
    for flag, name in (("-n", "database"), ("--user", "user"), ("-a", "password")):
        flagged, named = getattr(options, name), getattr(in_url, name)
        if named != getattr(_NOTHING_NAMED, name) and flagged not in (None, named):
            raise ValueError(f"{flag} and the URL after {url_flag} differ in the {name}: give one")


def _choose_login(options: argparse.Namespace, in_url: Login) -> Login:
    """The login from the flags, else from URLs, else from the environment. Raises ValueError."""
    login = Login.from_environment()
    login = replace(
        login,
        # A URL with a password but no user name means the default user, not $KV_USER.
        user=options.user or in_url.user or ("" if in_url.password else login.user),
        password=options.password or in_url.password or login.password,
        database=max(0, in_url.database) if options.database is None else options.database,
        speaks_tls=any(
            (options.tls, options.cacert, options.cert, in_url.speaks_tls, login.speaks_tls)
        ),
        authority=options.cacert or login.authority,
        certificate=options.cert or login.certificate,
        key=options.key or login.key,
    )
    if login.password or login.password_file:
        return login
    if options.user:
        raise ValueError("--user needs a password: set KV_PASSWORD_FILE, or give -a")
    if options.url and in_url.user:
        # In redis://WORD@HOST, the word is a password, as it is for redis-cli.
        return replace(login, user="", password=in_url.user)
    return login
