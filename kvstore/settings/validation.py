"""Validates the settings against each other, and checks the files that they name."""

import os
import shutil
import socket
import sys
from contextlib import suppress
from pathlib import Path
from typing import Final

from kvstore.protocol.arguments import DATABASES_MAX
from kvstore.settings.address import PORT_MAX
from kvstore.settings.config import (
    EVERY_INTERFACE,
    HEARTBEATS_PER_ELECTION_TIMEOUT_MIN,
    LOG_BYTES_MIN,
    MEMORY_DIR,
    REQUEST_BYTES_RANGE,
    SETTINGS,
    ConfigError,
    OwnAddressUnknownError,
    Settings,
)
from kvstore.settings.passwords import PasswordFileError, read_passwords, why_unreadable
from kvstore.settings.value_types import FILE
from raft.transport.tls import CertificateError, Certificates

SOCKET_PATH_BYTES_MAX: Final = 103 if sys.platform == "darwin" else 107
DISCARD_PORT: Final = 9
_FIRST_START_FILES: Final = ("restore-from", "acl-file")

_IN_BYTES: Final = " bytes. A size may have a unit, as in 64mb"
_USEFUL_MEMORY_BYTES_MIN: Final = 100_000
# When --max-memory lacks a unit, a warning suggests one: "mb" from this number on, and "gb" below
# it.
_LIKELY_MIB_MIN: Final = 64


def tiny_memory_warning(memory_bytes_max: int) -> str:
    """A warning for a ``--max-memory`` that probably lacks its unit; "" for any other."""
    if not 0 < memory_bytes_max < _USEFUL_MEMORY_BYTES_MIN:
        return ""
    unit = "gb" if memory_bytes_max < _LIKELY_MIB_MIN else "mb"
    return (
        f"--max-memory is only {memory_bytes_max} bytes, so hardly any key fits. A number without "
        f"a unit is bytes: did you mean {memory_bytes_max}{unit}?"
    )


def check_setting_conflicts(settings: Settings) -> None:
    """Raises ConfigError if two settings contradict each other."""
    if settings.peer_port > PORT_MAX:
        raise ConfigError(
            f"--port {settings.port} is too high for the default peer port, {settings.peer_port}: "
            f"choose one up to {PORT_MAX} with --peer-port"
        )
    if settings.peer_port == settings.port:
        raise ConfigError(f"--peer-port and --port are both {settings.port}: use two ports")
    if settings.http_port in (settings.port, settings.peer_port):
        raise ConfigError(f"--http-port {settings.http_port} is another port of this node already")
    if settings.advertise_host in EVERY_INTERFACE:
        may_come = settings.join_is_given and not any(
            is_local_address(host) for host, _ in settings.join
        )
        hint = (
            ". A learner finds that address by itself if you leave --host out"
            if settings.learner
            else ""
        )
        if settings.join_is_given:
            hint += (
                f". Or correct --join: none of {', '.join(map(str, settings.join))} is an address of "
                f"this machine with the port {settings.advertise_port}"
            )
        raise (OwnAddressUnknownError if may_come else ConfigError)(
            f"--host {settings.host} listens on every interface, but clients can't connect to that "
            f"address: set --advertise-host to an address of this machine that they can reach{hint}"
        )
    shortest_s, longest_s = settings.election_timeout_min_s, settings.election_timeout_max_s
    if shortest_s > longest_s:
        raise ConfigError(f"--election-timeout: {shortest_s:g} is more than {longest_s:g}")
    needed_s = HEARTBEATS_PER_ELECTION_TIMEOUT_MIN * settings.heartbeat_interval_s
    if shortest_s < needed_s:
        raise ConfigError(
            f"--election-timeout: MIN is {shortest_s:g} s, but with --heartbeat-interval "
            f"{settings.heartbeat_interval_s:g} it has to be {needed_s:g} s or more"
        )
    if settings.unix_socket is not None:
        check_socket_path(settings.unix_socket)
    _check_tls(settings)
    if settings.in_memory and settings.data_dir.parent.parent != MEMORY_DIR:
        raise ConfigError("--in-memory keeps nothing on disk: use either it or --data-dir")
    # --restore-from with just --join is valid too. This node then restores nothing itself. It waits
    # until another node has restored the backup, and then joins that node's cluster.
    follows = settings.join_is_given and not settings.witness
    has_peers = (settings.bootstrap_expect or follows) and not settings.learner
    if settings.restore_from is not None and not (settings.primary or has_peers):
        raise ConfigError("--restore-from creates a cluster: add --primary or --bootstrap-expect")
    if settings.backup_command and not settings.backup_every_s:
        raise ConfigError("--backup-command runs after each scheduled backup: add --backup-every")
    _check_witness(settings)
    _check_backup_log(settings)
    _check_limits(settings)


def _check_witness(settings: Settings) -> None:
    if settings.witness and settings.learner:
        raise ConfigError("--witness votes, and --learner never does: use only one of them")
    if settings.witness and (settings.primary or settings.bootstrap_expect):
        flag = "--primary" if settings.primary else "--bootstrap-expect"
        raise ConfigError(
            f"a witness has no data, so it can't create a cluster: leave out {flag} here. Give "
            "--bootstrap-expect 2 to the two other nodes, and the witness joins them"
        )


def _check_limits(settings: Settings) -> None:
    if settings.log_bytes_max < LOG_BYTES_MIN:
        raise ConfigError(
            f"--max-log: {settings.log_bytes_max} is less than {LOG_BYTES_MIN}{_IN_BYTES}"
        )
    if settings.databases > DATABASES_MAX:
        raise ConfigError(f"--databases: {settings.databases} is more than {DATABASES_MAX}")
    low, high = REQUEST_BYTES_RANGE
    if not low <= settings.request_bytes_max <= high:
        raise ConfigError(
            f"--max-request-bytes: {settings.request_bytes_max} is not from {low} to {high}{_IN_BYTES}"
        )


def _check_backup_log(settings: Settings) -> None:
    if not settings.backup_log_s:
        return
    if settings.in_memory:
        raise ConfigError("--in-memory keeps nothing on disk: use either it or --backup-log")
    if not settings.backup_every_s:
        raise ConfigError("--backup-log keeps the log between backups: add --backup-every")
    reach_s = settings.backup_every_s * settings.backup_keep
    if settings.backup_log_s > reach_s:
        raise ConfigError(
            "--backup-log: a restore starts from a backup, but the oldest one is deleted after "
            f"{reach_s / 3600:g} h. Raise --backup-every or --backup-keep, or lower --backup-log"
        )


def check_socket_path(path: Path) -> None:
    """Raises ConfigError if no socket can have this path."""
    size = len(os.fsencode(path))
    if size > SOCKET_PATH_BYTES_MAX:
        raise ConfigError(
            f"--unix-socket: {path} has {size} bytes, and the system allows {SOCKET_PATH_BYTES_MAX}: "
            "use a shorter path"
        )


def _check_tls(settings: Settings) -> None:
    given = [path is not None for path in (settings.tls_cert, settings.tls_key, settings.tls_ca)]
    if any(given) and not all(given):
        raise ConfigError(
            "--tls-cert, --tls-key and --tls-ca belong together: set all three (KV_TLS_CA and the "
            "like in the environment count too)"
        )
    if settings.tls is None and settings.tls_auth_clients:
        raise ConfigError("--tls-auth-clients needs --tls-cert")


def is_local_address(host: str) -> bool:
    """Return whether this address belongs to this machine. No packet is sent.

    Just binding to the address is no test, because with ``ip_nonlocal_bind=1`` (common with
    keepalived) any address can be bound. So this connects a UDP socket to the address, and checks
    that the socket's source address is that same address. For IPv4 the socket is bound first, which
    makes the connect fail for a foreign address. For IPv6 the kernel picks the source by itself.
    """
    try:
        found = socket.getaddrinfo(host, DISCARD_PORT, type=socket.SOCK_DGRAM)
        is_ipv6 = all(family == socket.AF_INET6 for family, *_ in found)
        with socket.socket(
            socket.AF_INET6 if is_ipv6 else socket.AF_INET, socket.SOCK_DGRAM
        ) as probe:
            if not is_ipv6:
                probe.bind((host, 0))
            probe.connect((host, DISCARD_PORT))
            return bool(probe.getsockname()[0] == probe.getpeername()[0])
    except OSError:
        return False


def check_files(settings: Settings) -> None:
    """Raises ConfigError if a file that a server needs at each start can't be used."""
    if settings.in_memory and not MEMORY_DIR.exists():
        raise ConfigError(f"--in-memory needs {MEMORY_DIR}, which only Linux has")
    _check_data_dir(settings.data_dir)
    for setting in SETTINGS:
        path = getattr(settings, setting.field)
        if setting.type is FILE and path is not None and setting.name not in _FIRST_START_FILES:
            check_file(setting.flag, path)
    try:
        if settings.password_file is not None:
            read_passwords(settings.password_file)
        if settings.tls is not None:
            Certificates(settings.tls)
    except (PasswordFileError, CertificateError) as error:
        raise ConfigError(str(error)) from None


def check_backup_settings(settings: Settings) -> None:
    """Raise ConfigError if backups would fail. A node still starts then, but reports a problem."""
    if not settings.backup_every_s or settings.learner or settings.witness:
        return
    if settings.backup_command and (why := explain_unusable_program(settings.backup_command[0])):
        raise ConfigError(f"--backup-command: its program {why}")
    if why := explain_unwritable_backup_dir(settings):
        raise ConfigError(why)


def explain_unwritable_backup_dir(settings: Settings) -> str:
    """Return why this node could not write a backup if its turn came, or "" if it could."""
    if settings.learner or settings.witness:
        return ""
    there = _find_existing_ancestor(settings.backup_to)
    if there.is_dir() and os.access(there, os.W_OK):
        return ""
    return f"--backup-to: {there} is no directory that this user can write to"


def explain_unusable_program(name: str) -> str:
    """Return why a program can't be started, as in "is missing, ...", or "" if it seems fine."""
    if (path := shutil.which(name)) is None:
        return "is missing or not executable"
    # A script, such as one that pip has installed, outlives the interpreter that it names.
    words: list[bytes] = []
    with suppress(OSError), open(path, "rb") as file:
        words = file.readline(256).split() if file.read(2) == b"#!" else []
    is_looked_up = len(words) == 2 and words[0].endswith(b"/env") and words[1][:1] != b"-"
    for interpreter in map(os.fsdecode, words[: 1 + is_looked_up]):
        if shutil.which(interpreter) is None:
            return f"is a script for {interpreter}, which is missing"
    return ""


def check_data_dir_is_writable(path: Path) -> None:
    """Raises ConfigError if a node could not create its files there."""
    there = _find_existing_ancestor(path)
    if not (there.is_dir() and os.access(there, os.W_OK | os.X_OK)):
        raise ConfigError(f"--data-dir: {there} is no directory that this user can write to")


def _find_existing_ancestor(path: Path) -> Path:
    """The path if it exists, or else the nearest of its parents that does."""
    return next(each for each in (path, *path.absolute().parents) if os.path.exists(each))


def _check_data_dir(path: Path) -> None:
    """Raise PermissionError if the directory belongs to another user and is not writable.

    That is typical of a volume that a Redis has used, or of a new mount.
    """
    there = _find_existing_ancestor(path)
    owner, me = there.stat().st_uid, os.getuid()
    if owner != me and there.is_dir() and not os.access(there, os.W_OK | os.X_OK):
        cure = f"chown -R {me} {path}" if there == path else f"install -d -o {me} {path}"
        raise PermissionError(
            f"user {me} can't write to the data directory: {there} belongs to user {owner}. As "
            f"root, run {cure}. For a container, do that on the volume, or set fsGroup"
        )


def check_file(flag: str, path: Path) -> None:
    """Raises ConfigError if the file can't be read."""
    try:
        path.open("rb").close()
    except OSError as error:
        raise ConfigError(f"{flag}: can't read {path}: {why_unreadable(path, error)}") from None
