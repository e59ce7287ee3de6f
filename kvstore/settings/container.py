"""Behavior that is specific to the container image.

The image can run programs other than the server, and understands the environment variables of Redis
images. Its entry point is ``kv-store-server``, followed by some default flags and ``--container``.
Docker appends the container's command to that.

Rule 1: a variable from another Redis image is either honored, or gets an error or a warning that
says what to do. ``kvstore/settings/bitnami.py`` handles the variables that only Bitnami has.
Rule 2: a password is never copied into a command-line argument, a file or an error message.
"""

import os
import shlex
import signal
import sys
from collections.abc import Mapping, Sequence
from contextlib import suppress
from dataclasses import replace
from pathlib import Path
from typing import Final

from kvstore.settings.bitnami import PRODUCTS, is_yes
from kvstore.settings.config import ConfigError, Settings
from kvstore.settings.passwords import PasswordFileError, read_passwords
from kvstore.settings.redis_conf import Directive, read_arguments

MARKER: Final = "--container"
SERVER: Final = "kv-store-server"
# The commands that mean "start a Redis", including the start scripts of Bitnami's images.
REDIS_SERVERS: Final = (
    *("redis-server", "valkey-server", "/run.sh"),
    *(f"/opt/bitnami/scripts/{product.lower()}/run.sh" for product in PRODUCTS),
)
EXIT_NOT_FOUND: Final = 127  # a shell's exit status for "command not found"

IMAGE_PASSWORD_VARIABLES: Final = (
    *(f"{product}_PASSWORD{suffix}" for product in PRODUCTS for suffix in ("", "_FILE")),
    *("REDIS_PASS", "DFLY_requirepass", "DFLY_PASSWORD"),
)
OWN_PASSWORD_VARIABLES: Final = ("KV_PASSWORD_FILE", "KV_PASSWORD", "KV_REQUIREPASS")
PASSWORD_VARIABLES: Final = (*OWN_PASSWORD_VARIABLES, *IMAGE_PASSWORD_VARIABLES)
IMAGE_ARGUMENT_VARIABLES: Final = (
    "REDIS_ARGS",
    *(f"{product}_EXTRA_FLAGS" for product in PRODUCTS),
)
_USE_JOIN: Final = "for several nodes, give each --bootstrap-expect and --join"
# Bitnami's variables for setting up a replica, which this image can't honor.
_REFUSED: Final = tuple(
    f"{product}_{role}_{name}"
    for product in PRODUCTS
    for role in ("MASTER", "PRIMARY")
    for name in ("HOST", "PASSWORD", "PASSWORD_FILE")
)
NO_PASSWORD: Final = (
    "no password is set: set one with -e REDIS_PASSWORD=... or --requirepass, or let anybody who "
    "can reach the port connect with -e ALLOW_EMPTY_PASSWORD=yes"
)


def split_command(argv: Sequence[str]) -> tuple[Sequence[str] | None, Sequence[str]]:
    """Split ``argv`` at ``--container``, with which the Docker image's entry point ends.

    Return (the entry point's default flags, the command that the user gave the container). If
    ``--container`` is absent, return (None, ``argv``).
    """
    if MARKER not in argv:
        return None, argv
    at = argv.index(MARKER)
    command = argv[at + 1 :]
    return argv[:at], command[1:] if command and command[0] == SERVER else command


def exec_other_program(argv: Sequence[str]) -> None:
    """Exec the container's command if it is another program, such as ``kv-proxy`` or ``sh``.

    Returns if the command is meant to start a node.
    """
    defaults, command = split_command(argv)
    if defaults is None or not command:
        return
    program = command[0]
    is_redis = program in REDIS_SERVERS and (program != "/run.sh" or not os.path.exists(program))
    if program.startswith("-") or program.endswith(".conf") or is_redis:
        return
    # Python ignores these signals, and the new program would inherit that.
    for number in (signal.SIGPIPE, signal.SIGXFSZ):
        signal.signal(number, signal.SIG_DFL)
    with suppress(OSError, ValueError):
        os.execvp(program, [*command])
    # Show only the first word in the error. If a whole command line was passed as one argument, the
    # rest may contain a password.
    name, space, _ = program.partition(" ")
    hint = ": give each word as an argument of its own" if space else ""
    sys.stderr.write(f"{SERVER}: this image can't run {name + ' ...' * bool(space)!r}{hint}\n")
    raise SystemExit(EXIT_NOT_FOUND)


def variable_directives(environ: Mapping[str, str]) -> list[Directive]:
    """The directives in REDIS_ARGS and the like. Raises ConfigError."""
    found = []
    for name in IMAGE_ARGUMENT_VARIABLES:
        try:
            words = shlex.split(environ.get(name, ""))
        except ValueError:
            raise ConfigError(f"{name}: a quote is not closed") from None
        found += read_arguments(words, f"{name}: ")
    return found


def apply_variables(settings: Settings, environ: Mapping[str, str]) -> Settings:
    """Apply ALLOW_EMPTY_PASSWORD and the password variables of other Redis images.

    Raises ConfigError.
    """
    for name in _REFUSED:
        if environ.get(name, "").lower() not in ("", "no", "false"):
            raise ConfigError(f"this image can't honor {name}: unset it, and {_USE_JOIN}")
    password, source = settings.redis.password, "requirepass"
    for name in filter(environ.get, IMAGE_PASSWORD_VARIABLES):
        given = _read(name, Path(environ[name]))[0] if name.endswith("_FILE") else environ[name]
        if settings.password_file is not None:
            if given not in _read("--password-file", settings.password_file):
                raise ConfigError(f"{name} is not in {settings.password_file}: remove one of them")
        elif password not in ("", given):
            raise ConfigError(f"{name} and {source} give different passwords: remove one of them")
        else:
            password, source = given, name
    is_open = is_yes(environ.get("ALLOW_EMPTY_PASSWORD", ""))
    is_protected = settings.redis.is_protected and not is_open
    redis = replace(settings.redis, password=password, is_protected=is_protected)
    return replace(settings, redis=redis)


def _read(source: str, path: Path) -> tuple[str, ...]:
    try:
        return read_passwords(path)
    except PasswordFileError as error:
        raise ConfigError(f"{source}: {error}") from None


def check_reachable(settings: Settings) -> Settings:
    """Check that clients outside the container can use this standalone node.

    Raises ConfigError if the node has no password and would therefore refuse them all. Otherwise
    returns the settings, with a warning added if the node listens only on loopback. That is no
    error, because the node may be meant for its own pod or the host's network.
    """
    redis = settings.redis
    if not settings.port:
        return settings
    if settings.host.startswith("127.") or settings.host in ("::1", "localhost"):
        warning = (
            f"{settings.origins['host']}: no published port and no other container can reach "
            f"{settings.host}. If they should, write: bind * -::*"
        )
        return settings.with_warnings(warning)
    has_login = settings.has_password or settings.has_first_users
    is_open = settings.access_optional or not redis.is_protected
    if not (has_login or settings.tls_auth_clients or is_open):
        raise ConfigError(NO_PASSWORD)
    return settings


def keep_in_foreground(settings: Settings) -> Settings:
    """Turn ``daemonize`` off, with a warning, if detaching would end the container."""
    if not (settings.is_daemon and 1 in (os.getpid(), os.getppid())):
        return settings
    warning = "--daemonize: this is not honored: it would end the container. Remove it"
    return replace(settings, is_daemon=False).with_warnings(warning)
