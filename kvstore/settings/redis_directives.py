"""Translates Redis' directives into settings.

``TABLE`` has the handler for each directive. The list in the user manual is generated from it.

Rule 1: a directive is either honored, or refused with an error that names its line and says what to
do. It is ignored as "not needed" only if nothing outside the process could notice. Some
directives that can't be honored get only a warning, because a node works well without them.

Rule 2: as in Redis, the last of repeated directives wins, except for those that accumulate, such as
``save``.

Rule 3: no error shows a password.

Rule 4: each release of Redis adds directives, so an unknown one in a file gets only a warning. It is
refused if it may matter: if it resembles a setting that has an effect here, or has a word about
access or data.
"""

import difflib
import os
import re
from collections.abc import Callable, Iterable, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any, Final, NamedTuple

from kvstore.settings.address import LOOPBACK_HOST
from kvstore.settings.config import (
    BY_REDIS_NAME,
    REQUEST_BYTES_RANGE,
    SETTINGS,
    ConfigError,
    Mistake,
    RawValue,
    RedisOptions,
)
from kvstore.settings.noop_redis_settings import (
    DIRECTIVE_ALIASES,
    FIXED,
    NOT_HONORED,
    SETTABLE,
    UNLISTED,
)
from kvstore.settings.redis_conf import Directive, leading_directives
from kvstore.settings.redis_data_files import RedisDataFiles
from kvstore.settings.redis_values import YES_OR_NO, enum_parser, parse_bytes, parse_number

ERRORS_SHOWN_MAX: Final = 10
# The directives that may have several values. All others must have exactly one, which catches two
# lines that were joined by mistake.
_WITH_MANY_VALUES: Final = {
    *("bind", "user", "save", "client-output-buffer-limit", "oom-score-adj-values"),
    *("latency-tracking-info-percentiles", "shutdown-on-sigint", "shutdown-on-sigterm"),
    *("ignore-warnings", "replicaof", "loadmodule", "rename-command", "sentinel"),
}
_DIRECTIVE_NAME: Final = re.compile(r"[a-z][a-z0-9_.-]+")
# The parts of names that concern who may connect, or whether data is kept.
_WORDS_THAT_MATTER: Final = re.compile(
    r"pass|auth|secret|protect|encrypt|cert|cipher|tls|ssl|rename|persist"
    r"|pwd|requir|^bind|command$|-of$|aof-enable"
    r"|(?<![a-z])(acl|users?|bind|listen|port|allow|deny|join|dir)(?![a-z])"
)
_TYPO_RATIO_MIN: Final = 0.8
_ADDING_UP: Final = ("user", "save", "client-output-buffer-limit", "rename-command")


@dataclass
class Translation:
    """Collects the settings and options that a list of directives translates to."""

    last: Mapping[str, Directive]  # the last directive of each name
    directory: Path  # the base for relative paths
    settings: dict[str, RawValue] = field(default_factory=dict)  # keyed by KV Store's flag names
    password: str = field(default="", repr=False)
    is_protected: bool = True
    users: list[tuple[str, tuple[str, ...]]] = field(default_factory=list, repr=False)
    has_port: bool = True
    more_hosts: tuple[str, ...] = ()
    disabled_commands: list[str] = field(default_factory=list)
    ignored: dict[str, str] = field(default_factory=dict)
    unneeded: list[str] = field(default_factory=list)
    warnings: list[str] = field(default_factory=list)
    # Keyword arguments for ``RedisDataFiles``, such as ``dbfilename``.
    data_files: dict[str, Any] = field(default_factory=dict)

    def value(self, name: str, default: str) -> str:
        return " ".join(self.last[name].values) if name in self.last else default

    def set(self, setting: str, text: object, directive: Directive) -> None:
        self.settings[setting] = RawValue(str(text), directive.origin)

    def warn(self, directive: Directive, instead: object) -> None:
        self.warnings.append(str(directive.error(f"this is not honored: {instead}")))

    def options(self, files: RedisDataFiles) -> RedisOptions:
        """Return the parsed directives that match none of our flags, such as ``requirepass``."""
        return RedisOptions(
            password=self.password,
            is_protected=self.is_protected,
            users=tuple(self.users),
            data_files=files,
            more_hosts=self.more_hosts,
            socket_group=self.value("unixsocketgroup", ""),
            disabled_commands=tuple(self.disabled_commands),
            ignored=self.ignored,
            unneeded=tuple(self.unneeded),
            warnings=tuple(self.warnings),
        )


# A handler adds one directive to the translation. It raises ValueError for a wrong value.
Handler = Callable[[Translation, Directive], None]


def translate(directives: Sequence[Directive], directory: Path) -> Translation:
    """Translate Redis directives into this server's settings. Raises ConfigError.

    Any ``include`` must already have been expanded, by ``redis_conf.resolve``.
    """
    unknown = [*filter(_may_be_ignored, directives)]
    directives = [each for each in directives if each not in unknown]
    if errors := [*filter(None, map(_form_error, directives))]:
        raise ConfigError("\n".join(errors[:ERRORS_SHOWN_MAX]))
    last = {each.name: each for each in directives}
    result = Translation(last, Path(last["dir"].values[0]) if "dir" in last else directory)
    for each in unknown:
        result.warn(each, "this node does not know it. If Redis has it, it can stay")
    for each in directives:
        if each is last[each.name] or each.name in _ADDING_UP:
            try:
                _HANDLERS[each.name](result, each)
            except ValueError as error:
                raise each.error(error) from None
    return result


def is_directive(name: str) -> bool:
    return name in _HANDLERS or name in DIRECTIVE_ALIASES or name == "include"


def is_redis_conf(path: Path) -> bool:
    """Whether the file looks like a redis.conf, because it begins with a known directive.

    ``user`` lines are skipped, so that an ACL file is not taken for one.
    """
    return is_directive(next((name for name in leading_directives(path) if name != "user"), ""))


def _may_be_ignored(directive: Directive) -> bool:
    """Whether this is an unknown directive that a newer Redis may have (rule 4)."""
    name = directive.name
    is_in_file = not directive.origin.endswith(f"--{name}")
    if name in _HANDLERS or not (
        is_in_file and directive.values and _DIRECTIVE_NAME.fullmatch(name)
    ):
        return False
    effective = [each for each, handler in _HANDLERS.items() if handler is not _not_needed]
    effective += ("include", *(setting.name for setting in SETTINGS))
    return not (_WORDS_THAT_MATTER.search(name) or _find_similar(name, effective))


def _find_similar(name: str, known: Sequence[str]) -> str:
    """Return the known name of which ``name`` may be a typo, or ""."""
    # One wrong or swapped letter is a large part of a short name.
    ratio_min = _TYPO_RATIO_MIN if len(name) > 4 else 0.65
    return next(iter(difflib.get_close_matches(name, known, n=1, cutoff=ratio_min)), "")


def _form_error(directive: Directive) -> str:
    """Return an error message if the directive is unknown or has the wrong number of values.

    Return "" if it is well-formed.
    """
    name, values = directive.name, directive.values
    if name not in _HANDLERS:
        # Quote the unknown name only if it looks like a directive. A single word on a line, or one
        # with unusual characters, may be a password.
        shown = f" {name!r}" if values and re.fullmatch(r"[a-z_-]+", name) else ""
        first = re.split(r"[=:\s]", name)[0]
        near = _find_similar(first, (*_HANDLERS, "include"))
        hint = (
            f"; did you mean {near!r}?"
            if near
            else ". It may concern safety, so it is not ignored: remove it"
        )
        if is_directive(first):
            hint = f": type a plain space after {first}"
        return f"{directive.origin}: unknown directive{shown}{hint}"
    if len(values) != 1 and name not in _WITH_MANY_VALUES:
        why = "A value with spaces needs plain quotes, and a comment a line of its own"
        return str(directive.error(f"expected one value, not {len(values)}. {why}"))
    return ""


def _bytes(directive: Directive) -> bytes:
    return os.fsencode(" ".join(directive.values))


# ---- Handlers ------------------------------------------------------------------------------------


def _setting(result: Translation, directive: Directive) -> None:
    """Handle a directive that maps directly to the field of ``Settings`` with this Redis name."""
    row = BY_REDIS_NAME[directive.name]
    text = str(row.type.from_redis(_bytes(directive)))
    if text or row.default:
        row.parse(text)
        result.set(row.name, result.directory / text if row.type.is_path else text, directive)


def _unless_empty(handler: Handler, empty: str = "") -> Handler:
    return lambda result, each: None if each.values == (empty,) else handler(result, each)


def _not_needed(result: Translation, directive: Directive) -> None:
    result.unneeded.append(directive.name)
    if directive.name in SETTABLE:
        parse, _ = SETTABLE[directive.name]
        with suppress(ValueError):
            result.ignored[directive.name] = parse(_bytes(directive))


def _not_honored(result: Translation, directive: Directive) -> None:
    harmless, instead = NOT_HONORED[directive.name]
    if re.fullmatch(harmless, " ".join(directive.values), re.IGNORECASE):
        _not_needed(result, directive)
    else:
        result.warn(directive, instead)


def _or_warning(handler: Handler) -> Handler:
    """Wrap a handler so that an invalid value gives a warning instead of an error.

    A node works well without these directives, so they don't keep it from starting.
    """

    def handle(result: Translation, directive: Directive) -> None:
        try:
            handler(result, directive)
        except ValueError as error:
            result.warnings.append(Mistake(directive.error(f"this is not honored: {error}")))

    return handle


def _refused(why: str, unless: str | None = None) -> Handler:
    """Return a handler that rejects its directive with the message ``why``.

    If the value matches the regular expression ``unless``, the directive is ignored instead.
    """

    def handle(result: Translation, directive: Directive) -> None:
        if unless is None or not re.fullmatch(unless, " ".join(directive.values), re.IGNORECASE):
            raise ValueError(why)
        _not_needed(result, directive)

    return handle


def _only_with(other: str, handler: Handler) -> Handler:
    """Wrap a handler so that, as in Redis, its directive is ignored unless ``other`` is turned on."""

    def handle(result: Translation, directive: Directive) -> None:
        (_not_needed if result.value(other, "") in ("", "0") else handler)(result, directive)

    return handle


def _bind(result: Translation, directive: Directive) -> None:
    """Handle ``bind``, which may list several addresses.

    One becomes the node's ``host``, where it listens for peers and clients. On the others it
    listens only for clients. As in Redis, a leading dash marks an address that may be unavailable.
    """
    words = " ".join(directive.values).split()
    hosts = [word.removeprefix("-") for word in words]
    needed = [word for word in words if not word.startswith("-")] or hosts[:1]
    if not hosts:
        raise ValueError("name an address, or * for all")
    if {"::", "::*"} & {*hosts}:
        host, hosts = "*", []
    elif {"*", "0.0.0.0"} & {*hosts}:
        host, hosts = "0.0.0.0", [each for each in hosts if ":" in each]
    else:  # prefer a non-loopback address, which other nodes can reach, and then IPv4
        host = min(needed, key=lambda each: (bool(LOOPBACK_HOST.fullmatch(each)), ":" in each))
    result.set("host", host, directive)
    # ``host`` is the main address, and the other ``bind`` addresses go into ``more_hosts``. There,
    # a leading dash means that the node starts even if it can't listen on that address.
    #
    # Add a dash to each loopback address, and to all addresses if ``host`` is 0.0.0.0. The machine
    # may lack such an address (::1, for example). That should not keep the node from starting.
    result.more_hosts = tuple(
        each
        if each in needed and host != "0.0.0.0" and not LOOPBACK_HOST.fullmatch(each)
        else f"-{each}"
        for each in dict.fromkeys(hosts)
        if each != host
    )


def _port(result: Translation, directive: Directive) -> None:
    if result.value("tls-port", "0") != "0":
        return
    if directive.values != ("0",):
        _setting(result, directive)
    elif result.value("unixsocket", ""):
        result.has_port = False
    else:
        raise ValueError("no client could connect: name a port, or add unixsocket")


def _tls_port(result: Translation, directive: Directive) -> None:
    if result.value("port", "6379") != "0":
        raise ValueError("a node has one port for clients, with TLS or without: add port 0")
    files = ("tls-cert-file", "tls-key-file", "tls-ca-cert-file")
    if missing := [name for name in files if not result.value(name, "")]:
        raise ValueError(f"add {' and '.join(missing)}")
    result.set("port", parse_number(_bytes(directive), 1, 65535), directive)
    if "tls-auth-clients" not in result.last:
        result.set("tls-auth-clients", "yes", directive)  # Redis' default


def _tls_auth_clients(result: Translation, directive: Directive) -> None:
    is_required = enum_parser("no", "yes", "optional")(_bytes(directive)) == "yes"
    result.set("tls-auth-clients", is_required, directive)


def _request_bytes(result: Translation, directive: Directive) -> None:
    if (size := parse_bytes(_bytes(directive))) > (limit := REQUEST_BYTES_RANGE[1]):
        result.warn(directive, f"a request of more than {limit >> 20}mb is refused")
    result.set("max-request-bytes", min(size, limit), directive)


def _save(result: Translation, directive: Directive) -> None:
    """Handle ``save``. Several lines accumulate, and an empty one cancels the earlier ones."""
    result.data_files["has_save_directive"] = True
    text = " ".join(directive.values).replace('""', "").strip()
    result.data_files["has_empty_save"] = not text
    if not re.fullmatch(r"[\d ]*", text):
        raise ValueError("expected pairs of seconds and changes")
    if text and "save" in result.settings:
        text = f"{result.settings['save'].text} {text}"
    _or_warning(_setting)(result, Directive("save", (text,), directive.origin))
    if not text:
        result.settings.pop("save", None)


def _daemonize(result: Translation, directive: Directive) -> None:
    """Handle ``daemonize yes``. It is honored on the command line, but not in a file.

    A container or a service may use a redis.conf that has this line, and would break if the node
    went into the background.
    """
    if YES_OR_NO(_bytes(directive)) == "no":
        return
    if directive.origin.startswith("--"):
        _setting(result, directive)
    else:
        result.warn(
            directive,
            "in a file it leaves the node in the foreground. To detach, add --daemonize yes to the command",
        )


def _log_format(result: Translation, directive: Directive) -> None:
    """Handle Valkey's ``log-format``. It is like --log-format, but "legacy" also means "text"."""
    name = enum_parser("text", "json", "legacy")(_bytes(directive))
    result.set("log-format", name.replace("legacy", "text"), directive)


def _rename_command(result: Translation, directive: Directive) -> None:
    if directive.values[1:] != ("",):
        raise ValueError('commands keep their names here. To disable one, rename it to ""')
    if directive.values[0].upper() in ("AUTH", "HELLO", "QUIT", "RESET"):
        raise ValueError("a client may always log in and out, so this can't be disabled: remove it")
    result.disabled_commands.append(directive.values[0])


def _read_by_others(result: Translation, directive: Directive) -> None:
    """Accept the directive without doing anything. ``Translation.options`` reads it later."""


def _password(result: Translation, directive: Directive) -> None:
    (result.password,) = directive.values


def _protected_mode(result: Translation, directive: Directive) -> None:
    result.is_protected = YES_OR_NO(_bytes(directive)) == "yes"


def _data_file_name(result: Translation, directive: Directive) -> None:
    (name,) = directive.values
    if "/" in name or name in ("", ".", ".."):
        raise ValueError("expected a name without a directory: set that with dir")
    result.data_files[directive.name] = name


def _data_file_switch(result: Translation, directive: Directive) -> None:
    result.data_files[directive.name.replace("-", "_")] = YES_OR_NO(_bytes(directive)) == "yes"


def _appendonly(result: Translation, directive: Directive) -> None:
    result.data_files["may_want_aof"] = [each.lower() for each in directive.values] != ["no"]
    _data_file_switch(result, directive)


def _user(result: Translation, directive: Directive) -> None:
    if result.value("aclfile", ""):
        raise ValueError("users are either here or in the aclfile: move this one there")
    result.users.append((directive.origin, directive.values))


def _buffer_limit(result: Translation, directive: Directive) -> None:
    """Handle ``client-output-buffer-limit``. Classes that it does not name keep their limits."""
    row = BY_REDIS_NAME[directive.name]
    before = result.settings[row.name].text if row.name in result.settings else row.default
    row.parse(text := " ".join(directive.values))
    result.set(row.name, f"{before} {text}", directive)


# ---- The table -----------------------------------------------------------------------------------


class Row(NamedTuple):
    """A group of redis.conf directives with their handlers. The manual lists it as one row."""

    meaning: str
    shown: Mapping[str, Handler]  # the directives that the manual lists
    others: Mapping[str, Handler] = {}  # directives that the user documentation omits


def _each(names: str | Iterable[str], handler: Handler) -> dict[str, Handler]:
    return dict.fromkeys(names.split() if isinstance(names, str) else names, handler)


_NO_TLS_OPTIONS: Final = _refused("a node has no such option for TLS: remove it", unless="")
_USE_JOIN: Final = "remove it. For several nodes, give each --bootstrap-expect and --join"

# All redis.conf directives, in groups. If a directive is in several groups, the last one wins.
TABLE: Final = (
    Row(
        "not needed, because they tune Redis' own code, or concern only its replicas or Redis Cluster",
        _each("appendfsync hz io-threads hash-max-listpack-entries masterauth", _not_needed),
        _each((*SETTABLE, *FIXED, *UNLISTED.split()), _not_needed),
    ),
    Row(
        "a warning at each start, which says what happens instead",
        _each("min-replicas-to-write maxmemory-clients oom-score-adj", _not_honored),
        _each(NOT_HONORED, _not_honored),
    ),
    Row(
        "as in Redis",
        {
            **_each("dir maxmemory loglevel timeout", _setting),
            "bind": _bind,
            "port": _port,
            "requirepass": _password,
            "protected-mode": _protected_mode,
        },
        {
            **_each(BY_REDIS_NAME, _setting),
            **_each("slowlog-log-slower-than slowlog-max-len", _or_warning(_setting)),
            "client-output-buffer-limit": _buffer_limit,
            "log-format": _log_format,
        },
    ),
    Row(
        'renews the dump, by default only if Redis\' files were loaded. With `""` and `appendonly no`, a lone node forgets its writes at a restart',
        {"save": _save},
    ),
    Row(
        "[for start scripts and service managers](#start-scripts-and-systemd)",
        {
            "daemonize": _or_warning(_daemonize),
            **_each("pidfile logfile syslog-enabled", _or_warning(_setting)),
            "supervised": _not_honored,
        },
        _each("syslog-ident syslog-facility", _or_warning(_setting)),
    ),
    Row("at most 64mb: a higher value gets a warning", {"proto-max-bulk-len": _request_bytes}),
    Row(
        'with `""`, [disables the command](SECURITY.md#disable-a-command). A new name is refused',
        {"rename-command": _rename_command},
    ),
    Row(
        "say which [data of Redis](#replace-redis-and-keep-its-keys) the first start loads",
        {"dbfilename": _or_warning(_data_file_name), "appendonly": _or_warning(_appendonly)},
        {
            **_each("appenddirname appendfilename", _or_warning(_data_file_name)),
            "aof-load-truncated": _or_warning(_data_file_switch),
        },
    ),
    Row(
        "[a restart applies what has changed](SECURITY.md#users-in-a-redisconf)",
        {"aclfile": _setting, "user": _user},
    ),
    Row(
        "`--databases`. The cluster never lowers it, even at a restore",
        {"databases": _setting},
    ),
    Row(
        "[`--unix-socket`](SECURITY.md#connect-over-a-unix-socket). With `kv-cluster`, `kv.sock` becomes "
        "`kv-node2.sock` for node2",
        {
            "unixsocket": _setting,
            "unixsocketperm": _only_with("unixsocket", _unless_empty(_setting, "0")),
            "unixsocketgroup": _read_by_others,
        },
    ),
    Row(
        "`--tls-*`; needs `port 0`",
        {"tls-port": _unless_empty(_tls_port, "0")},
        {"tls-auth-clients": _tls_auth_clients}
        | {
            name: _only_with("tls-port", handler)
            for name, handler in {
                **_each("tls-cert-file tls-key-file tls-ca-cert-file", _setting),
                "tls-protocols": _refused(
                    'a node accepts "TLSv1.2 TLSv1.3": write that', r"|.*TLSv1\.2.*"
                ),
                **_each("tls-ciphers tls-ciphersuites tls-ca-cert-dir", _NO_TLS_OPTIONS),
                "tls-key-file-pass": _NO_TLS_OPTIONS,
            }.items()
        },
    ),
    Row(
        "refused",
        {
            "replicaof": _refused(
                f"a node can't follow a Redis, but kv-cluster import copies one: {_USE_JOIN}",
                unless="no one",
            ),
            "loadmodule": _refused("there are no modules here: remove it"),
        },
        {
            "cluster-enabled": _refused(f"there are no shards here: {_USE_JOIN}", unless="no"),
            "sentinel": _refused(f"the nodes need no Sentinel: {_USE_JOIN}"),
            "tls-auth-clients-user": _refused(
                "a certificate names no user here: remove it, and let clients send AUTH",
                unless="off",
            ),
            "import-mode": _refused("remove it: kv-cluster import needs no mode", unless="no"),
            "rdma-port": _refused("there is no RDMA here: remove it", unless="0"),
            "slowlog-entry-max-argc": _refused("it is 32 here: remove it", unless="32"),
            "slowlog-entry-max-string-len": _refused("it is 128 here: remove it", unless="128"),
            "acl-pubsub-default": _refused(
                "remove it, and give allchannels to each user", unless="resetchannels"
            ),
        },
    ),
)
_HANDLERS: Final = {
    name: handler for row in TABLE for name, handler in {**row.others, **row.shown}.items()
}
