"""What Redis' directives mean here. ``TABLE`` drives the translation, and the table in FROM_REDIS.

Rule 1: each directive is honored, named as not needed, or refused with its line. None is dropped.
Rule 2: of repeated directives the last one counts, as in Redis. ``user`` and
``client-output-buffer-limit`` add up.
Rule 3: no error shows a password.
"""

from __future__ import annotations

import difflib
import os
import re
from collections.abc import Callable, Iterable, Mapping, Sequence
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any, Final, NamedTuple

from kvstore.settings.config import (
    BY_REDIS_NAME,
    REQUEST_BYTES_RANGE,
    ConfigError,
    RawValue,
    RedisOptions,
)
from kvstore.settings.noop_redis_settings import ALIASES, FIXED, SETTABLE
from kvstore.settings.redis_conf import Directive, leading_directives
from kvstore.settings.redis_data_files import RedisDataFiles
from kvstore.settings.redis_values import YES_OR_NO, enum_parser, parse_bytes, parse_number

_LOOPBACK: Final = re.compile(r"127\.[\d.]+|::1|localhost")
# All others take one value. So a line that has swallowed the next one is noticed.
_WITH_MANY_VALUES: Final = {
    *("bind", "user", "save", "client-output-buffer-limit", "oom-score-adj-values"),
    *("latency-tracking-info-percentiles", "shutdown-on-sigint", "shutdown-on-sigterm"),
    *("ignore-warnings", "replicaof", "loadmodule", "rename-command", "sentinel"),
}


@dataclass
class Translation:
    """The settings that directives stand for."""

    last: Mapping[str, Directive]  # by name
    directory: Path  # of relative paths
    settings: dict[str, RawValue] = field(default_factory=dict)  # by our names
    password: str = field(default="", repr=False)
    is_protected: bool = True
    users: list[tuple[str, tuple[str, ...]]] = field(default_factory=list, repr=False)
    unneeded: list[str] = field(default_factory=list)
    warnings: list[str] = field(default_factory=list)
    data_files: dict[str, Any] = field(default_factory=dict)  # fields of ``RedisDataFiles``

    def value(self, name: str, default: str) -> str:
        return " ".join(self.last[name].values) if name in self.last else default

    def set(self, setting: str, text: object, directive: Directive) -> None:
        self.settings[setting] = RawValue(str(text), directive.origin)

    def options(self, files: RedisDataFiles) -> RedisOptions:
        """What no setting holds."""
        return RedisOptions(
            password=self.password,
            is_protected=self.is_protected,
            users=tuple(self.users),
            data_files=files,
            unneeded=tuple(self.unneeded),
            warnings=tuple(self.warnings),
        )


# Takes a directive into the translation. Raises ValueError.
Handler = Callable[[Translation, Directive], None]


def translate(directives: Sequence[Directive], directory: Path) -> Translation:
    """Translate directives whose includes are resolved. Raises ConfigError."""
    for each in directives:
        _check_form(each)
    last = {each.name: each for each in directives}
    result = Translation(last, Path(last["dir"].values[0]) if "dir" in last else directory)
    for each in directives:
        if each is last[each.name] or _HANDLERS[each.name] in (_user, _buffer_limit):
            try:
                _HANDLERS[each.name](result, each)
            except ValueError as error:
                raise each.error(error) from None
    return result


def is_directive(name: str) -> bool:
    return name in _HANDLERS or name in ALIASES or name == "include"


def is_redis_conf(path: Path) -> bool:
    """Whether a file begins with Redis' directives, other than those of an ACL file."""
    return is_directive(next((name for name in leading_directives(path) if name != "user"), ""))


def _check_form(directive: Directive) -> None:
    name, values = directive.name, directive.values
    if name not in _HANDLERS:
        # A word that is alone, or has other characters, may be a password.
        shown = f" {name!r}" if values and re.fullmatch(r"[a-z_-]+", name) else ""
        first = re.split(r"[=:\s]", name)[0]
        near = difflib.get_close_matches(first, (*_HANDLERS, "include"), n=1, cutoff=0.8)
        hint = f"; did you mean {near[0]!r}?" if near else ". Remove it"
        if is_directive(first):
            hint = f": type a plain space after {first}"
        raise ConfigError(f"{directive.origin}: unknown directive{shown}{hint}")
    if len(values) != 1 and name not in _WITH_MANY_VALUES:
        raise directive.error(
            f"expected one value, not {len(values)}. A value with spaces needs plain quotes, and a "
            "comment a line of its own"
        )


def _bytes(directive: Directive) -> bytes:
    return os.fsencode(" ".join(directive.values))


# ---- Handlers ------------------------------------------------------------------------------------


def _setting(result: Translation, directive: Directive) -> None:
    """Give the value to the row of ``Settings`` that has this Redis name."""
    row = BY_REDIS_NAME[directive.name]
    text = str(row.type.from_redis(_bytes(directive)))
    if text or row.default:
        row.parse(text)
        result.set(row.name, result.directory / text if row.type.is_path else text, directive)


def _unless_empty(handler: Handler, empty: str = "") -> Handler:
    return lambda result, each: None if each.values == (empty,) else handler(result, each)


def _not_needed(result: Translation, directive: Directive) -> None:
    result.unneeded.append(directive.name)


def _refused(why: str, unless: str | None = None) -> Handler:
    """Refuse a directive, except with a value that matches ``unless``."""

    def handle(result: Translation, directive: Directive) -> None:
        if unless is None or not re.fullmatch(unless, " ".join(directive.values), re.IGNORECASE):
            raise ValueError(why)
        _not_needed(result, directive)

    return handle


def _only_with(other: str, handler: Handler) -> Handler:
    """For a directive that has no effect in Redis either, unless ``other`` is on."""

    def handle(result: Translation, directive: Directive) -> None:
        (_not_needed if result.value(other, "") in ("", "0") else handler)(result, directive)

    return handle


def _bind(result: Translation, directive: Directive) -> None:
    """A node listens on one address, or on all. Redis may skip an address that follows a dash."""
    words = " ".join(directive.values).split()
    hosts = [word.removeprefix("-") for word in words]
    needed = [word for word in words if not word.startswith("-")] or hosts[:1]
    if {"::", "::*"} & {*hosts}:
        host = "*"
    elif {"*", "0.0.0.0"} & {*hosts}:
        host = "0.0.0.0"
    elif len({*needed}) == 1 or (needed and all(map(_LOOPBACK.fullmatch, needed))):
        host = min(needed, key=lambda each: ":" in each)
        if any(each != host for each in needed):
            result.warnings.append(f"{directive.origin}: this node listens only on {host}")
    else:
        raise ValueError("a node listens on one address or on all: name one, or *")
    result.set("host", host, directive)


def _port(result: Translation, directive: Directive) -> None:
    if result.value("tls-port", "0") != "0":
        return
    if directive.values == ("0",):
        raise ValueError("a node needs a port. To keep other machines out, use bind 127.0.0.1")
    result.set("port", parse_number(_bytes(directive), 1, 65535), directive)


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
        raise ValueError(f"a request has at most {limit >> 20}mb here: lower or remove it")
    result.set("max-request-bytes", size, directive)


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


def _user(result: Translation, directive: Directive) -> None:
    if result.value("aclfile", ""):
        raise ValueError("users are either here or in the aclfile: move this one there")
    result.users.append((directive.origin, directive.values))


def _buffer_limit(result: Translation, directive: Directive) -> None:
    """The classes that a line does not name keep their limits."""
    row = BY_REDIS_NAME[directive.name]
    before = result.settings[row.name].text if row.name in result.settings else row.default
    row.parse(text := " ".join(directive.values))
    result.set(row.name, f"{before} {text}", directive)


# ---- The table -----------------------------------------------------------------------------------


class Row(NamedTuple):
    """A row of the manual's table."""

    meaning: str
    shown: Mapping[str, Handler]  # by directive
    others: Mapping[str, Handler] = {}  # which the row only alludes to


def _each(names: str | Iterable[str], handler: Handler) -> dict[str, Handler]:
    return dict.fromkeys(names.split() if isinstance(names, str) else names, handler)


# Besides those that CONFIG knows: of older and newer releases, of Valkey, and of replicas.
_MORE_NOT_NEEDED: Final = """
appendfsync min-replicas-to-write replica-read-only replica-serve-stale-data
client-query-buffer-limit tls-cluster tls-replication locale-collate hide-user-data-from-log
list-max-ziplist-entries list-max-ziplist-value gopher-enabled aof-load-corrupt-tail-max-size
primaryauth primaryuser rdb-version-check stream-idmp-duration stream-idmp-maxsize
cluster-compatibility-sample-ratio cluster-blacklist-ttl cluster-manual-failover-timeout
availability-zone log-timestamp-format
commandlog-request-larger-than commandlog-large-request-max-len commandlog-reply-larger-than
commandlog-large-reply-max-len commandlog-execution-slower-than commandlog-slow-execution-max-len
"""
_NO_TLS_OPTIONS: Final = _refused("a node has no such option for TLS: remove it", unless="")
_USE_JOIN: Final = "remove it. For several nodes, give each --bootstrap-expect and --join"

# A later row overrides the ``others`` of an earlier one.
TABLE: Final = (
    Row(
        "not needed",
        {
            "save": _refused("expected pairs of seconds and changes", unless=r'[\d ]*|""'),
        },
        _each((*SETTABLE, *FIXED, *_MORE_NOT_NEEDED.split()), _not_needed),
    ),
    Row(
        "as in Redis",
        {"requirepass": _password, "protected-mode": _protected_mode},
        {
            **_each(BY_REDIS_NAME.keys() - {"save"}, _setting),
            "bind": _bind,
            "port": _port,
            "proto-max-bulk-len": _request_bytes,
            "client-output-buffer-limit": _buffer_limit,
        },
    ),
    Row(
        "say which [data of Redis](#changing-the-image-keeps-the-data) the first start loads",
        {"dbfilename": _data_file_name, "appendonly": _data_file_switch},
        {
            **_each("appenddirname appendfilename", _data_file_name),
            "aof-load-truncated": _data_file_switch,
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
        "[`--unix-socket`](SECURITY.md#a-socket-file). With `kv-cluster`, `kv.sock` becomes "
        "`kv-node2.sock` for node2",
        {"unixsocket": _setting},
        {
            "unixsocketperm": _only_with(
                "unixsocket",
                _refused("the socket is for its user and group: write 770", "0?(660|770)|0"),
            ),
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
            "rename-command": _refused(
                "commands keep their names here. Forbid one instead, as in: user default on "
                ">PASSWORD ~* &* +@all -flushall"
            ),
            "acl-pubsub-default": _refused(
                "remove it, and give allchannels to each user", unless="resetchannels"
            ),
        },
    ),
)
_HANDLERS: Final = {
    name: handler for row in TABLE for name, handler in {**row.others, **row.shown}.items()
}
