"""Makes the container image a drop-in replacement for Bitnami's Redis and Valkey images.

It translates their environment variables and mounted files into Redis directives. It also chooses
between two places for the data: Bitnami's volume, and our image's own data directory.

Rule 1: as in Bitnami's images, the variables are ignored if a redis.conf is mounted, and the
command line overrides both.

Rule 2: a node that already has its data in our image's own directory keeps using it.

Rule 3: a node never starts empty in one of the two directories while the other has data.

``kvstore/settings/container.py`` handles the variables for passwords and extra flags, which other
images have too.
"""

import os
import re
from collections.abc import Iterator, Mapping
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path
from typing import Final

from kvstore.settings import redis_directives
from kvstore.settings.config import ConfigError, Mistake
from kvstore.settings.passwords import why_unreadable
from kvstore.settings.redis_conf import Directive, read_file
from raft.storage.wal_format import IDENTITY_NAME
from raft.util.text_file import NOT_UTF8

ROOT = Path("/")
PRODUCTS: Final = ("REDIS", "VALKEY", "KEYDB")
_REDIS_FILES: Final = ("*.rdb", "*.aof", "appendonlydir/*")
# The data files that Redis loads at startup, under their default names.
_LOADED_FILES: Final = ("dump.rdb", "appendonly.aof", "appendonlydir/*")
_STORES: Final = (IDENTITY_NAME, f"kv-stores/*/{IDENTITY_NAME}")
# The variables that map directly to a directive: REDIS_PORT_NUMBER=7000 becomes ``port 7000``.
_DIRECTIVES: Final = {
    "PORT_NUMBER": "port",
    "AOF_ENABLED": "appendonly",
    "ACLFILE": "aclfile",
    "IO_THREADS": "io-threads",
    "IO_THREADS_DO_READS": "io-threads-do-reads",
}
_TLS_DIRECTIVES: Final = {
    "TLS_CERT_FILE": "tls-cert-file",
    "TLS_KEY_FILE": "tls-key-file",
    "TLS_KEY_FILE_PASS": "tls-key-file-pass",
    "TLS_CA_FILE": "tls-ca-cert-file",
    "TLS_AUTH_CLIENTS": "tls-auth-clients",
}
# Bitnami settings that protect the node. A node that is configured with KV Store's own flags
# normally ignores Bitnami's settings. If one of these three is set, it refuses to start instead.
PROTECTIVE_DIRECTIVES: Final = ("aclfile", "rename-command", "tls-port")


def is_yes(text: str) -> bool:
    return text.lower() in ("yes", "true", "1")


def variable(environ: Mapping[str, str], suffix: str) -> tuple[str, str]:
    """Return the name and value of the variable ``REDIS_<suffix>``, or ("", "") if it is unset.

    The prefixes of the other PRODUCTS count too. A variable whose name ends in ``_FILE`` names a
    file with the value. Raises ConfigError if that file can't be read.
    """
    for name in (f"{product}_{suffix}" for product in PRODUCTS):
        if path := environ.get(f"{name}_FILE"):
            try:
                data = Path(path).read_bytes()
            except OSError as error:
                why = why_unreadable(Path(path), error)
                raise ConfigError(f"{name}_FILE: can't read {path}: {why}") from None
            if b"\0" in data:
                raise ConfigError(f"{name}_FILE: can't read {path}: {NOT_UTF8}")
            # As in Bitnami's image, the value is the file's bytes. So a byte order mark is a part
            # of the password that clients send.
            return name, os.fsdecode(data).strip()
        if value := environ.get(name):
            return name, value
    return "", ""


@dataclass(frozen=True, slots=True)
class BitnamiSettings:
    """The configuration that Bitnami's image would derive from this container's environment."""

    data_dir: Path  # the default; a ``dir`` directive or --data-dir overrides it
    directives: list[Directive]
    warnings: list[str]


def translate(environ: Mapping[str, str], own_dir: Path, *, has_file: bool) -> BitnamiSettings:
    """Translate Bitnami's variables, mounted files and volume into directives and a data directory.

    ``own_dir`` is our image's default data directory. ``has_file`` is true if the container's
    command names a configuration file, which then replaces Bitnami's. Raises ConfigError.
    """
    volume = Path(named) if (named := variable(environ, "DATA_DIR")[1]) else _find_volume()
    data_dir, warnings = _choose_directory(volume, own_dir)
    directives: list[Directive] = []
    variables = [*_variable_directives(environ), *_tls_directives(environ)]
    if not has_file and (conf := _mounted("mounted-etc/{}.conf") or _mounted("etc/{}.conf")):
        directives += read_file(conf)
        warnings += [
            Mistake(
                f"{name} has no effect beside {conf}, as in Bitnami's image: put it into that file"
            )
            for name in dict.fromkeys(each.origin for each in variables)
        ]
    else:
        if volume is not None and not has_file:
            # Bitnami's images have ``appendonly yes`` by default.
            directives.append(Directive("appendonly", ("yes",), str(volume)))
        directives += variables
        named = variable(environ, "OVERRIDES_FILE")[1]
        overrides = Path(named) if named else _mounted("mounted-etc/overrides.conf")
        if overrides is not None and os.path.isfile(overrides):
            directives += read_file(overrides)
    name, mode = variable(environ, "REPLICATION_MODE")
    if mode not in ("", "master", "primary"):
        warnings.append(
            Mistake(
                f"{name} has no effect: this node is no replica. For several nodes, give each "
                "--bootstrap-expect and --join"
            )
        )
    if os.path.exists(own_dir / IDENTITY_NAME):
        directives = [each for each in directives if _applies_after_upgrade(each, warnings)]
    return BitnamiSettings(data_dir, directives, warnings)


def _applies_after_upgrade(directive: Directive, warnings: list[str]) -> bool:
    """Return whether to apply one of Bitnami's directives to a node that already has data.

    The data may come from a node that ignored Bitnami's files, so they may have lines that would
    keep this one from starting. An unsupported ``loadmodule``, ``replicaof``, ``cluster-enabled``
    or ``rename-command`` is therefore skipped with a warning. ``dir`` is skipped so that the node
    keeps its data. All other lines are applied.
    """
    if directive.name in ("loadmodule", "replicaof", "cluster-enabled", "rename-command"):
        try:
            redis_directives.translate([directive], ROOT)
        except ConfigError as error:
            warnings.append(Mistake(f"{error}. This line is skipped"))
            return False
    return directive.name != "dir"


def _choose_directory(volume: Path | None, own_dir: Path) -> tuple[Path, list[str]]:
    """Choose the data directory: Bitnami's ``volume``, or our image's ``own_dir``.

    Return the directory, and warnings about the one that is not used.
    """
    if volume is None or volume.absolute() == own_dir:
        return own_dir, []
    if os.path.exists(own_dir / IDENTITY_NAME):  # the node already has its data in ``own_dir``
        return own_dir, [
            f"this node keeps its data in {own_dir}, where it found it, and does not use {volume}. "
            f"Unless {own_dir} is a named volume, a new container loses that data. Stop the node, "
            f"and move all files from {own_dir} to {volume}"
        ]
    # Choose whichever of ``volume`` and ``own_dir`` has data, and default to ``volume``. Look for
    # KV Store's files before Redis' files, so that adding a dump.rdb later can't make the node
    # switch directories.
    places = (volume, _STORES), (own_dir, _STORES), (volume, _REDIS_FILES), (own_dir, _LOADED_FILES)
    chosen = next((place for place, patterns in places if _has_any(place, patterns)), volume)
    if chosen == own_dir:
        return own_dir, [
            f"{volume} (REDIS_DATA_DIR, or Bitnami's volume) is not used: the data is in {own_dir}"
        ]
    unused = f"this node uses {volume}, and does not load Redis' files in {own_dir}"
    return volume, [unused] * _has_any(own_dir, _REDIS_FILES)


def _find_volume() -> Path | None:
    """Return Bitnami's data directory if it is on a mounted volume, and None otherwise."""
    top = ROOT / "bitnami"
    directories = [top / product.lower() / "data" for product in PRODUCTS]
    mounted = [each for each in directories if any(map(_is_mount_point, (each, each.parent)))]
    if not mounted and _is_mount_point(top):
        # If all of /bitnami is mounted, the directories for Redis, Valkey and KeyDB all exist,
        # because Docker copies them from the image. Prefer the one that is not empty.
        mounted = sorted(directories, key=lambda each: not any(each.glob("*")))
    return next(iter(mounted), None)


def _is_mount_point(path: Path) -> bool:
    """Return whether ``path`` is a mount point, even a bind mount that ``os.path.ismount`` misses."""
    with suppress(OSError):
        # The fifth field of each line in mountinfo is a mount point: see proc_pid_mountinfo(5).
        pattern = rb"(?m)^(\S+ ){4}%s " % re.escape(os.fsencode(path))
        if re.search(pattern, Path("/proc/self/mountinfo").read_bytes()):
            return True
    return os.path.ismount(path)


def _has_any(directory: Path, patterns: tuple[str, ...]) -> bool:
    with suppress(OSError):
        return any(any(directory.glob(pattern)) for pattern in patterns)
    return False


def _mounted(pattern: str) -> Path | None:
    names = map(str.lower, PRODUCTS)
    paths = (ROOT / "opt/bitnami" / name / pattern.format(name) for name in names)
    return next(filter(os.path.isfile, paths), None)


def _plain_directives(
    environ: Mapping[str, str], directives: Mapping[str, str]
) -> Iterator[Directive]:
    """Yield a directive for each variable that is set, with the variable's value.

    ``directives`` maps the suffixes of the variables to the names of the directives.
    """
    for suffix, directive in directives.items():
        name, value = variable(environ, suffix)
        if value:
            is_switch = directive == "appendonly"
            yield Directive(directive, (_yes_or_no(value) if is_switch else value,), name)


def _yes_or_no(text: str) -> str:
    return "yes" if is_yes(text) else "no"


def _variable_directives(environ: Mapping[str, str]) -> Iterator[Directive]:
    yield from _plain_directives(environ, _DIRECTIVES)
    name, policy = variable(environ, "RDB_POLICY")
    if policy:
        yield Directive("save", tuple(policy.replace("#", " ").split()), name)
    name, commands = variable(environ, "DISABLE_COMMANDS")
    for command in commands.replace(",", " ").split():
        if command.lower() not in ("no", "false"):
            yield Directive("rename-command", (command, ""), name)
    name, allows_remote = variable(environ, "ALLOW_REMOTE_CONNECTIONS")
    if allows_remote and not is_yes(allows_remote):
        yield Directive("bind", ("127.0.0.1", "-::1"), name)


def _tls_directives(environ: Mapping[str, str]) -> Iterator[Directive]:
    name, is_enabled = variable(environ, "TLS_ENABLED")
    if is_enabled.lower() in ("", "no", "false", "0"):
        return
    if not is_yes(is_enabled):
        raise ConfigError(f"{name}: expected yes or no")
    port = variable(environ, "TLS_PORT_NUMBER")[1] or variable(environ, "TLS_PORT")[1] or "6379"
    if port == (variable(environ, "PORT_NUMBER")[1] or "6379"):
        yield Directive("port", ("0",), name)
    yield Directive("tls-port", (port,), name)
    yield from _plain_directives(environ, _TLS_DIRECTIVES)
