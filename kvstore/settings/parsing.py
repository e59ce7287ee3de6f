"""Parses the settings from flags, environment variables, and a TOML file or a redis.conf.

Rule 1: later sources win: defaults, then the file (``--config``), then the environment
(``KV_<NAME>``), then the flags.

Rule 2: an error names the source, the wrong value and what would be right. It is raised before the
server opens any port or changes any data. The program prints the ``ConfigError`` and exits with 2.

Rule 3: a server that is configured with Redis' directives runs as a single node, unless other
settings name a cluster.

The server calls this once, on thread ``main``. ``kv_store_server.py`` then starts a node from the
``Settings``.
"""

import argparse
import difflib
import os
import re
import shlex
import socket
import sys
import tomllib
from collections.abc import Container, Iterable, Mapping, Sequence
from contextlib import suppress
from dataclasses import replace
from ipaddress import ip_address
from pathlib import Path
from types import SimpleNamespace
from typing import Any, Final, NoReturn

from kvstore.settings import bitnami, container, redis_conf
from kvstore.settings.address import PORT_MAX, Address
from kvstore.settings.config import (
    BY_REDIS_NAME,
    EVERY_INTERFACE,
    GROUPS,
    LOCAL_PORTS,
    LOG_BYTES,
    MEMORY_DIR,
    PEER_PORT_OFFSET,
    ROWS,
    SETTINGS,
    WITNESS_LOG_BYTES,
    ConfigError,
    Mistake,
    OwnAddressUnknownError,
    RawValue,
    Settings,
)
from kvstore.settings.redis_conf import Directive
from kvstore.settings.redis_data_files import RedisDataFiles, saves_in_data_dir
from kvstore.settings.redis_directives import Translation, is_directive, is_redis_conf, translate
from kvstore.settings.rows import Setting
from kvstore.settings.validation import check_setting_conflicts, is_local_address
from kvstore.settings.value_types import COMMAND
from kvstore.text.manual_links import MANUAL, HelpFormatter
from kvstore.version import VERSION
from raft.util.text_file import read_text

_DESCRIPTION = """\
Runs one node of KV Store, a Redis-compatible database that keeps every acknowledged write when a
machine dies. A cluster has three nodes or more.

Three nodes on this machine, all started by the manager:
  kv-cluster start

A cluster of one node on port 6379, and a second node that joins it:
  kv-store-server --primary
  kv-store-server --node-id node2 --port 6380

A single node with the settings of a Redis:
  kv-store-server redis.conf --maxmemory 1gb
"""

_EPILOG = f"""\
Every setting can also come from the environment (--max-memory is KV_MAX_MEMORY) or from the file that
--config names. The command line wins over the environment, and the environment over the file. What CONFIG SET
has set for all nodes wins over them all, until CONFIG SET NAME default.

Examples:
  Create a cluster on three machines, with the same command on each:
    kv-store-server --host 0.0.0.0 --bootstrap-expect 3 \\
        --join 10.0.0.1:6379,10.0.0.2:6379,10.0.0.3:6379 \\
        --cluster-secret-file cluster-secret --password-file password
  Connect a client:
    redis-cli -p 6379
  Ask a node for its status:
    printf 'STATUS\\n' | nc 127.0.0.1 6379

Exit status:
  0   stopped by a signal
  1   failed, or a port or directory is in use. Starting it again may help
  2   a setting is wrong
  78  the data, the node's name or the cluster is wrong. Starting it again does not help
  79  the node was removed from its cluster

{MANUAL}
"""


def parse_settings(
    argv: Sequence[str], environ: Mapping[str, str], stdin: Path | None = None
) -> Settings:
    """Parse the settings of a server that was started with ``argv`` (without the program's name).

    If that server is another process, ``stdin`` is the path of its standard input. Raises
    ConfigError. ``--help`` prints its text and raises SystemExit(0).
    """
    image_flags, argv = container.split_command(argv)
    image = _from_command_line(image_flags) if image_flags else {}
    variables = _from_environment(environ)
    directory = Path(image["data-dir"].text if "data-dir" in image else "")
    if is_redis := _is_redis_command(argv, is_image=bool(image)):
        directives, flags = _from_redis_command(argv, directory, stdin)
    else:
        directives, flags = [], _from_command_line(argv)
    given = variables | flags
    path = Path(given["config"].text) if "config" in given else None
    if path is not None:
        is_redis = is_redis or (path.suffix != ".toml" and is_redis_conf(path))
    elif image and "host" not in flags and not {"advertise-host", *_OF_A_CLUSTER} & {*given}:
        # The container was given neither an address nor a cluster flag, so run as a standalone
        # Redis would. It could not run as a cluster node: the image listens on all interfaces, so
        # the node would not know which address to give its peers.
        is_redis = True
    if image and is_redis and path is not None and os.path.isdir(path):
        # Docker creates a directory if a mounted file is missing. Redis reads that as an empty
        # file, so do the same.
        flags.pop("config", None)
        warning = f"{path} is a directory, so it sets nothing. Is the file that you mount missing?"
        return _in_container(directives, None, image, flags, environ).with_warnings(
            Mistake(warning)
        )
    if is_redis and path is not None:
        directives = [*redis_conf.read_file(path), *directives]
    if image:
        return _in_container(directives if is_redis else None, path, image, flags, environ)
    if is_redis:
        return _from_redis(directives, directory.absolute(), {}, variables, flags)
    return _checked((_from_file(path) if path else {}) | variables | flags)


def _in_container(
    directives: Sequence[Directive] | None,
    path: Path | None,
    image: dict[str, RawValue],
    flags: Mapping[str, RawValue],
    environ: Mapping[str, str],
) -> Settings:
    """Build the settings when running in the container image.

    This also honors the environment variables of other Redis images, such as Bitnami's.
    ``directives`` is None if the node was started with KV Store's own flags rather than like
    ``redis-server``.
    """
    variables, more = _from_environment(environ), container.variable_directives(environ)
    directory = Path(image["data-dir"].text if "data-dir" in image else "")
    theirs = bitnami.translate(environ, directory, has_file=path is not None)
    if theirs.data_dir != directory:
        image = image | {"data-dir": RawValue(str(theirs.data_dir), "Bitnami's volume")}
    if directives is not None:
        directives = [*theirs.directives, *directives, *more]
        settings = _from_redis(directives, theirs.data_dir.absolute(), image, variables, flags)
    else:
        why = "this is for redis-server, not for a node with flags of its own"
        for each in (*more, *theirs.directives):
            if each in more or each.name in bitnami.PROTECTIVE_DIRECTIVES:
                raise each.error(why)
        settings = _checked({**(_from_file(path) if path else {}), **variables, **image, **flags})
        ignored = (each for each in theirs.directives if each.name != "appendonly")
        settings = settings.with_warnings(*(Mistake(each.error(why)) for each in ignored))
    settings = container.apply_variables(settings.with_warnings(*theirs.warnings), environ)
    if settings.redis.is_single_node:
        settings = container.check_reachable(settings)
    return container.keep_in_foreground(settings)


def _checked(given: Mapping[str, RawValue]) -> Settings:
    defaults = {setting.name: RawValue(setting.default, setting.flag) for setting in ROWS}
    settings = _build_settings({**defaults, **given})
    check_setting_conflicts(settings)
    origins = {name: raw.origin for name, raw in given.items()}
    return replace(settings, origins=origins, flags=_as_flags(given, Path()))


def flags_of_command(
    argv: Sequence[str], environ: Mapping[str, str], directory: Path = Path()
) -> tuple[str, ...]:
    """Return the flags that are equivalent to this command line plus these environment variables.

    The result has the form of ``Settings.flags``. Relative paths are resolved against
    ``directory``. No settings file is read. Raises ConfigError.
    """
    return _as_flags(_from_environment(environ) | _from_command_line(argv), directory)


def _as_flags(given: Mapping[str, RawValue], directory: Path) -> tuple[str, ...]:
    """Write the settings that came from flags or variables as flags, without any secret values."""
    return tuple(
        _setting_to_cli_flag(row, "" if row.type is COMMAND else raw.text, directory)
        for row in SETTINGS
        if (raw := given.get(row.name)) and raw.text and raw.origin in (row.flag, row.variable)
        # Omit a switch that is set to false, as in KV_PRIMARY=false, because a bare flag means
        # true.
        if row.metavar or _value(row, raw)
    )


def flags_set_by_variables(environ: Mapping[str, str]) -> set[str]:
    """The names of the flags for which these variables have a value."""
    return {f"--{name}" for name in _from_environment(environ)}


def flags_set_by_file(path: Path) -> set[str]:
    """Return the names of the flags that this TOML file sets. An invalid file sets none."""
    try:
        return {f"--{name}" for name in _from_file(path)}
    except ConfigError:
        return set()


def merged_flags(held: Sequence[str], given: Sequence[str]) -> tuple[str, ...]:
    """Merge the server flags ``held`` and ``given``. If both have a flag, ``given`` wins.

    In the result, each flag and its value form a single string. An empty ``--name=`` in ``given``
    removes that flag. Paths are made absolute, so that they work from any directory. Raises
    ConfigError.
    """
    removals = {f"{setting.flag}=": setting.name for setting in SETTINGS}
    flags = _from_command_line(held)
    for arg in given:
        if arg in removals:
            flags.pop(removals[arg], None)
    flags |= _from_command_line([arg for arg in given if arg not in removals])
    return tuple(
        _setting_to_cli_flag(setting, flags[setting.name].text)
        for setting in SETTINGS
        if setting.name in flags
    )


def _setting_to_cli_flag(setting: Setting, text: str, directory: Path = Path()) -> str:
    if not setting.metavar:
        return setting.flag
    return f"{setting.flag}={(directory / text).absolute() if setting.type.is_path else text}"


# ---- Redis' command line and file ----------------------------------------------------------------

# The server's ``main`` handles this flag, and removes it before the settings are parsed.
CHECK_FLAG: Final = "--check-config"
# The origin that error messages show for the settings that ``_as_single_node`` adds.
SINGLE_NODE: Final = "redis.conf"
_OF_A_CLUSTER: Final = {"join", "bootstrap-expect", "learner", "witness"}
_OWN_NAMES: Final = {"help", "version", *(setting.name for setting in SETTINGS)}


def _is_redis_command(argv: Sequence[str], *, is_image: bool) -> bool:
    """Return whether the arguments are in the style of ``redis-server``.

    They are if the first argument is a Redis configuration file, or ``-`` for standard input. In
    the container image, a Redis flag such as ``--requirepass`` is enough too.
    """
    if argv and argv[0] == "-":
        return True
    if argv and not argv[0].startswith("-"):
        return is_image or argv[0].endswith(".conf") or is_redis_conf(Path(argv[0]))
    names = {re.split("[ =]", arg[2:])[0].lower() for arg in argv if arg.startswith("--")}
    return is_image and any(map(is_directive, names - _OWN_NAMES))


def _from_redis_command(
    argv: Sequence[str], directory: Path, stdin: Path | None
) -> tuple[list[Directive], dict[str, RawValue]]:
    """Split ``[redis-server] [FILE] [FLAG VALUE...]...`` into Redis' directives and our own flags."""
    args = [*argv[1:]] if argv[0] in container.REDIS_SERVERS else [*argv]
    if args in (["-v"], ["-h"]):
        args = ["--version" if args == ["-v"] else "--help"]
    own, directives = [], []
    if args[:1] == ["-"] or (args[-1:] == ["-"] and not args[-2].startswith("--")):
        args.pop(0 if args[0] == "-" else -1)
        # Reading another process's pipe would take the directives away from that process.
        if stdin and not stdin.is_file():
            raise ConfigError("the node has not read its standard input yet")
        directives = redis_conf.read_file(stdin or redis_conf.kept_stdin(), "standard input")
    if args and not args[0].startswith("-"):
        path = Path(args.pop(0))
        own.append(f"--config={path if os.path.exists(path) else directory / path}")
    for each in redis_conf.read_arguments(args):
        if is_directive(each.name) or each.name not in _OWN_NAMES:
            directives.append(each)
        elif len(each.values) > 1:
            raise each.error(f"expected one value, not {len(each.values)}")
        else:
            own.append("=".join((each.origin, *each.values)))
    return directives, _from_command_line(own)


def _from_redis(
    directives: Sequence[Directive],
    directory: Path,
    image: Mapping[str, RawValue],
    variables: Mapping[str, RawValue],
    flags: Mapping[str, RawValue],
) -> Settings:
    """Build the settings from Redis' directives. Their relative paths start at ``directory``."""
    translation = translate(redis_conf.resolve(directives, directory), directory)
    typed = {name: raw for name, raw in translation.settings.items() if raw.origin.startswith("--")}
    if {"data-dir", "in-memory"} & {*variables, *flags}:
        _leave_files_to_redis(translation, typed)
    given = {"host": RawValue("*", "bind"), **image, **translation.settings}
    given |= {**variables, **typed, **flags}
    if is_single_node := not _OF_A_CLUSTER & {*given}:
        given = _as_single_node(given)
    if "tls-cert" not in given and "tls-auth-clients" in translation.settings:
        # Redis ignores this directive when TLS is off, whereas our flag would be an error.
        del given["tls-auth-clients"]
        translation.unneeded.append("tls-auth-clients")
    settings = _checked(given)
    if not translation.has_port and "port" not in given:
        settings = _without_port(settings, is_single_node=is_single_node)
    if settings.in_memory and settings.save_points:
        translation.warn(translation.last["save"], "with --in-memory, no dump is written")
        settings = replace(settings, save_points=())
    if "host" in {*variables, *flags} or not settings.port:
        translation.more_hosts = ()
    is_exact = settings.in_memory or "data-dir" in {*variables, *flags}
    if "data-dir" in given:
        redis_dir = save_dir = settings.data_dir
        if is_exact and "data-dir" in translation.settings:
            redis_dir = Path(translation.settings["data-dir"].text)
    else:
        is_alone = is_single_node and "node-id" not in given
        saves_as_redis = is_alone and not saves_in_data_dir(settings.data_dir)
        redis_dir, save_dir = directory, directory if saves_as_redis else settings.data_dir
    files = RedisDataFiles(redis_dir, save_dir, settings.data_dir, **translation.data_files)
    options = replace(translation.options(files), is_given=True, is_single_node=is_single_node)
    return replace(settings, data_dir=files.choose_store(may_be_shared=not is_exact), redis=options)


def _leave_files_to_redis(translation: Translation, typed: Container[str]) -> None:
    """Drop the ``pidfile`` and ``logfile`` of a redis.conf, whose Redis may still use them."""
    for name in "pidfile", "logfile":
        key = BY_REDIS_NAME[name].name
        if key in translation.settings and key not in typed:
            del translation.settings[key]
            advice = (
                f"this node has a directory of its own. If it may write there, add --{name} PATH"
            )
            translation.warn(translation.last[name], advice)


def _as_single_node(given: Mapping[str, RawValue]) -> dict[str, RawValue]:
    """Add the settings that make a node bootstrap a one-node cluster, like a standalone Redis."""
    # The value "," sets --join to an empty list. If --join were left unset, the node would look for
    # a cluster on the ports 6379 to 6381.
    given = {"primary": RawValue("true", SINGLE_NODE), **given, "join": RawValue(",", SINGLE_NODE)}
    if given["host"].text in ("*", *EVERY_INTERFACE):
        given.setdefault("advertise-host", RawValue(_address_of_hostname(), "the host's name"))
    port = given["port"].text if "port" in given else ""
    # Test tools choose ports so high that the default peer port would be out of range. Put the peer
    # port below the client port then.
    if port.isdecimal() and PORT_MAX - PEER_PORT_OFFSET < float(port) <= PORT_MAX:
        given.setdefault("peer-port", RawValue(str(int(port) - PEER_PORT_OFFSET), "--port"))
    return given


def _without_port(settings: Settings, *, is_single_node: bool) -> Settings:
    """Adapt the settings to ``port 0``, which means that clients use only the Unix socket.

    Only a node without peers may do that. Its unused peer port becomes any free port on loopback.
    With --http-port the configured host is kept, because the HTTP server listens on the same host.
    """
    if not is_single_node:
        raise ConfigError("port 0: the nodes of a cluster find each other by that port. Name one")
    host = "127.0.0.1" if settings.http_port is None else settings.host
    return replace(
        settings, host=host, port=0, peer_port=0, advertise_port=0, advertise_peer_port=0
    )


def _address_of_hostname() -> str:
    """Return the address that a single node advertises to Sentinel and Cluster clients.

    That is the IP address that the hostname resolves to, provided that it belongs to this machine,
    as it does in a container. Otherwise it is 127.0.0.1.
    """
    with suppress(OSError, UnicodeError):
        if is_local_address(address := socket.gethostbyname(socket.gethostname())):
            return address
    return "127.0.0.1"


# ---- Sources: each returns its unparsed values by setting name ------------------------------------


class _Parser(argparse.ArgumentParser):
    """An ArgumentParser that raises ConfigError instead of exiting."""

    def error(self, message: str) -> NoReturn:
        raise ConfigError(message)


def _parser() -> argparse.ArgumentParser:
    # --help shows the program as kv-store-server if it was started by that name, which pip
    # installs. Otherwise --help shows the script's file name.
    installed = "kv-store-server"
    parser = _Parser(
        prog=installed if Path(sys.argv[0]).name == installed else "kv_store_server.py",
        usage="%(prog)s [--primary] [--node-id NAME] [--port PORT] [--join HOST:PORT,...] ...",
        description=_DESCRIPTION,
        epilog=_EPILOG,
        formatter_class=HelpFormatter,
        allow_abbrev=False,  # an abbreviation in a script breaks when a flag is added
        argument_default=argparse.SUPPRESS,
    )
    parser.add_argument("--version", action="version", version=f"%(prog)s {VERSION}")
    parser.add_argument(
        CHECK_FLAG,
        action="store_true",
        help="exit with 2 if the settings or their files have a mistake, and start or change nothing",
    )
    for title, known_settings in GROUPS.items():
        group = parser.add_argument_group(title)
        for setting in known_settings:
            if not setting.metavar:
                group.add_argument(
                    setting.flag, action="store_const", const="true", help=setting.help
                )
            else:
                text = f"{setting.help} (default: {setting.default_text})"
                group.add_argument(setting.flag, metavar=setting.metavar, help=text)
    return parser


def _from_command_line(argv: Sequence[str]) -> dict[str, RawValue]:
    namespace, unknown = _parser().parse_known_args(argv)
    if unknown:
        name = unknown[0].partition("=")[0]
        raise ConfigError(
            f"unknown argument {name!r}{_did_you_mean(name, (setting.flag for setting in SETTINGS))}"
        )
    given: dict[str, str] = vars(namespace)
    return {
        setting.name: RawValue(given[key], setting.flag)
        for setting in SETTINGS
        if (key := setting.name.replace("-", "_")) in given
    }


# Matches values such as "tcp://10.0.0.1:6379", which Kubernetes and Docker links put into the
# environment for each service. For a service called ``kv`` the variable is KV_PORT, which must not
# be mistaken for our setting.
_SERVICE_LINK = re.compile(r"(tcp|udp|sctp)://\S+")


def kubernetes_service_variables(environ: Mapping[str, str]) -> list[str]:
    """Return the environment variables that look like our port settings, but are not.

    For each Service, Kubernetes sets a variable such as ``NAME_PORT=tcp://10.0.0.1:6379``, whose
    name can collide with ours.
    """
    names = (setting.variable for setting in SETTINGS if setting.name.endswith("port"))
    return [name for name in names if _SERVICE_LINK.fullmatch(environ.get(name, ""))]


def _from_environment(environ: Mapping[str, str]) -> dict[str, RawValue]:
    links = kubernetes_service_variables(environ)
    # Treat an empty variable as unset, because container tools often pass unset variables as empty.
    return {
        setting.name: RawValue(text, setting.variable)
        for setting in SETTINGS
        if (text := environ.get(setting.variable)) and setting.variable not in links
    }


_TYPE_NAMES: Final[Mapping[type, str]] = {
    str: "a string",
    int: "an integer",
    float: "a number",
    bool: "true or false",
    list: "a list of strings",
}


def _from_file(path: Path) -> dict[str, RawValue]:
    try:
        document: Mapping[str, object] = tomllib.loads(read_text(path))
    except OSError as error:
        raise ConfigError(f"--config: cannot read {path}: {error.strerror}") from error
    except (ValueError, RecursionError) as error:  # bad syntax, not UTF-8, or nested too deeply
        raise ConfigError(f"--config: {path} is not a TOML file: {error}") from error
    known_settings = {setting.name: setting for setting in SETTINGS if setting.name != "config"}
    found: dict[str, RawValue] = {}
    for key, value in document.items():
        name = key.replace("_", "-")
        if name not in known_settings:
            raise ConfigError(
                f"{path}: unknown setting {key!r}{_did_you_mean(name, known_settings)}"
            )
        if name in found:
            raise ConfigError(f"{path}: {name!r} stands there twice, with a dash and an underscore")
        found[name] = RawValue(
            _toml_text(known_settings[name], value, f"{path}: {key}"), f"{path}: {key}"
        )
    return found


def _toml_text(setting: Setting, value: object, origin: str) -> str:
    """Convert a value from the TOML file to the text that would follow its flag."""
    try:
        shown = repr(value)
    # A huge hexadecimal number can be parsed, but has more decimal digits than Python will print.
    except ValueError as error:
        raise ConfigError(f"{origin}: the number is too large") from error
    types = setting.type.toml_types
    # Compare the exact type, because ``isinstance`` would accept True as an integer.
    fits = type(value) in types
    if fits and isinstance(value, list):
        fits = all(isinstance(item, str) for item in value)
    if not fits:
        wanted = " or ".join(_TYPE_NAMES[kind] for kind in types)
        raise ConfigError(f"{origin} must be {wanted}, not {shown}")
    if isinstance(value, list):
        return shlex.join(value) if setting.type is COMMAND else ",".join(value)
    return str(value).lower() if isinstance(value, bool) else str(value)


def _did_you_mean(wrong: str, names: Iterable[str]) -> str:
    near = difflib.get_close_matches(wrong.replace("requirepass", "password-file"), names, n=1)
    return f"; did you mean {near[0]!r}?" if near else ""


# ---- Values --------------------------------------------------------------------------------------


def _value(setting: Setting, raw: RawValue) -> Any:
    try:
        return setting.parse(raw.text)
    except ValueError as error:
        # a command may hold secrets
        shown = "" if setting.type is COMMAND else f", not {raw.text!r}"
        raise ConfigError(f"{raw.origin}: {error}{shown}") from error


def _build_settings(raw: Mapping[str, RawValue]) -> Settings:
    """Parse the text of every setting, and fill in the defaults that depend on other settings."""
    values = SimpleNamespace(**{row.field: _value(row, raw[row.name]) for row in ROWS})
    values.peer_port = values.peer_port or values.port + PEER_PORT_OFFSET
    values.advertise_port = values.advertise_port or values.port
    values.advertise_peer_port = values.advertise_peer_port or values.peer_port
    # By default, wait longer before replacing a silent primary if replication is async, because a
    # needless failover can then lose acknowledged writes.
    if values.silence_timeout_min_s is None:
        values.silence_timeout_min_s = 1.0 if values.replication == "async" else 0.3
    values.join_is_given = values.join is not None
    finds_address = _choose_hosts(values)
    here = Address(values.advertise_host, values.advertise_port)
    join = values.join if values.join_is_given else _default_join(values, here)
    values.follows_in_join = values.join_is_given and here in join and here != join[0]
    values.join = tuple(address for address in join if address != here)
    home = MEMORY_DIR / f"kv-store-{values.port}" if values.in_memory else Path("data")
    values.may_be_renamed = finds_address and values.node_id is None
    # The data directory is normally named after the node. This learner is named after its IP
    # address, which may change. Name the directory after the port instead, so that its path stays
    # the same.
    if values.may_be_renamed:
        values.data_dir = values.data_dir or home / f"learner-{values.port}"
    # Two kinds of nodes may be started with the same command line on many machines: nodes with
    # --bootstrap-expect, and learners that detect their own address. Name such nodes after their
    # addresses, so that the names are unique.
    is_named_by_address = values.bootstrap_expect or finds_address
    usual_name = "witness" if values.witness else "node1"
    values.node_id = values.node_id or (
        node_name_from_address(here) if is_named_by_address else usual_name
    )
    values.data_dir = values.data_dir or home / values.node_id
    if values.log_bytes_max is None:
        values.log_bytes_max = (
            WITNESS_LOG_BYTES if values.witness and not values.in_memory else LOG_BYTES
        )
    # A witness has no data to back up. Ignore its backup settings instead of refusing them, so that
    # all nodes can share one configuration.
    if values.witness:
        values.backup_every_s = values.backup_log_s = 0.0
        values.backup_command = ()
    values.backup_to = values.backup_to or values.data_dir.parent / "backups"
    if values.in_memory or not values.backup_every_s:
        values.backup_log_s = values.backup_log_s or 0.0
    return Settings(**vars(values))


def _default_join(values: SimpleNamespace, here: Address) -> list[Address]:
    """Return the addresses at which a node without --join looks for its cluster.

    A node that founds a cluster alone on another port has nothing to do with the default ports. If
    it asked there, the nodes that wait there for their own cluster would join it.
    """
    is_alone = values.bootstrap_expect == 1 or (values.primary and not values.bootstrap_expect)
    if is_alone and values.restore_from is None and here.port not in LOCAL_PORTS:
        return []
    return [Address(here.host, port) for port in LOCAL_PORTS]


def _choose_hosts(values: SimpleNamespace) -> bool:
    """Fill in the defaults of ``host`` and ``advertise_host``.

    A learner without --host detects its own address: it is the local address from which this
    machine reaches the nodes in --join. Return True if the address was detected that way.

    Such a learner listens on every interface, because both local applications and the other nodes
    must reach it. That is safe even for the client port: remote clients need the password, and are
    refused if none is set.
    """
    own = ""
    if values.learner and values.host is None and values.advertise_host is None:
        own = _source_address_for(values.join or ())
    values.host = values.host or (_wildcard_bind_host(own) if own else "127.0.0.1")
    if values.advertise_host is None and values.host in EVERY_INTERFACE:
        values.advertise_host = own or _own_host(values.join or (), values.advertise_port)
    values.advertise_host = values.advertise_host or values.host
    return bool(own)


def _wildcard_bind_host(host: str) -> str:
    """Return the "all interfaces" address of the same IP version as ``host``."""
    return "::" if ":" in host else "0.0.0.0"


def _source_address_for(addresses: Iterable[Address]) -> str:
    """Return the local IP address that is used to reach the first remote host in ``addresses``.

    Return "" if all of ``addresses`` are on this machine.

    Raises OwnAddressUnknownError if there is no route yet, as while a machine boots. The node's
    name and data directory depend on the result, so the node must not start without it.
    """
    error_text = ""
    for address in addresses:
        try:
            family, kind, _, _, there = socket.getaddrinfo(*address, type=socket.SOCK_DGRAM)[0]
            with socket.socket(family, kind) as probe:
                probe.connect(there)  # sends nothing: the system only chooses the route
                own = str(probe.getsockname()[0])
        except OSError as error:
            error_text = (
                f"--join: there is no route to {address} yet: {error.strerror}. If it is gone permanently, "
                "remove it from --join"
            )
            continue
        if own != there[0] and not ip_address(own).is_loopback:
            return own
    if error_text:
        raise OwnAddressUnknownError(error_text)
    return ""


def _own_host(addresses: Iterable[Address], port: int) -> str:
    """Return the host of the only local address with this port; "" if there is not exactly one."""
    own = [host for host, its_port in addresses if its_port == port and is_local_address(host)]
    return own[0] if len(own) == 1 else ""


def node_name_from_address(address: Address) -> str:
    """Derive a node's name from its address, such as ``10.0.0.1-6379``."""
    return f"{address.host.replace(':', '-').strip('-')[:58]}-{address.port}"
