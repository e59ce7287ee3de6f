"""The checks and warnings at a node's start, and their dry run for ``--check-config``.

Rule 1: nothing here changes a file, loads keys, or contacts another member. So the dry run is
quick, and is safe while the node is running. It may ask that running node for the member list.

Rule 2: the dry run calls the same functions as a real start. Put a new check in ``check_settings``,
which both run, unless it needs the data directory or a port.

Rule 3: the dry run is stricter than a start. It also fails for a wrong setting that a node would
only report, such as an unwritable ``logfile``. It merely prints warnings about settings that can
work, such as ``--fsync no``, and about this process's user and resource limits.

Runs on thread ``main``, for ``kv_store_server.py``.
"""

import logging
import os
import socket
import time
from collections.abc import Iterable, Iterator, Mapping
from contextlib import suppress
from pathlib import Path

from kvstore.health.node_checks import explain_ignored_preference
from kvstore.node.access import open_clusters
from kvstore.node.access.access_control import (
    is_loopback,
    open_users_warning,
    unknown_command_warning,
)
from kvstore.node.access.acl_file import AclFileError, read_first_users, read_user_lines
from kvstore.node.access.users import User
from kvstore.node.bootstrap.admin_client import AdminClient
from kvstore.node.bootstrap.joining import (
    check_address_unchanged,
    check_first_start,
    check_restore,
    joining_member,
    read_identity,
)
from kvstore.node.bootstrap.unused_data_dirs import is_locked
from kvstore.node.daemon.default_memory_check import explain_exceeded_default
from kvstore.node.in_place_of_redis.redis_data import (
    check_redis_files,
    with_default_save_points,
)
from kvstore.node.peers.cluster_secret import (
    COPY_FILE,
    SecretFile,
    check_secret_file,
    default_paths,
    parse_secrets,
)
from kvstore.settings.config import ConfigError, Mistake, Settings
from kvstore.settings.passwords import PasswordFileError, read_passwords
from kvstore.settings.validation import (
    check_backup_settings,
    check_data_dir_is_writable,
    check_files,
    is_local_address,
)
from kvstore.store.state.memory_budget import memory_warnings
from kvstore.system.host_checks import (
    clamp_settings_to_host,
    logout_data_loss_warning,
    root_warning,
)
from kvstore.system.memory_pools import compute_share_bytes, read_pools
from kvstore.text.manual_links import cluster_command
from raft.core.membership import Identity, new_id
from raft.transport.peer_auth import PeerAuth
from raft.transport.tls import Certificates

log = logging.getLogger(__name__)


def warn_of_unsafe_settings(settings: Settings) -> None:
    for text in (*settings.redis.warnings, *_password_warnings(settings)):
        log.warning("%s", text)
    _warn_of_risks(settings)


def _warn_of_risks(settings: Settings) -> None:
    if not (settings.redis.is_protected or settings.has_password):
        log.warning(
            "protected-mode no, or ALLOW_EMPTY_PASSWORD: a user without a password is open to every host"
        )
    if settings.fsync == "no":
        log.warning("--fsync no: a power failure can lose writes that were answered OK")
    if settings.replication == "async":
        log.warning(
            "--replication async: if the primary dies, writes that were answered OK can be lost"
        )
    if settings.read_mode == "lease":
        log.warning(
            "--read-mode lease: reads rely on clocks that run at nearly the same speed. Set it on "
            "every node"
        )
    if settings.memory_policy != "noeviction" and not (
        settings.memory_bytes_max or settings.witness
    ):
        log.warning(
            "--max-memory-policy %s evicts nothing without --max-memory: set that, unless "
            "CONFIG SET maxmemory has set a limit",
            settings.memory_policy,
        )
    if settings.in_memory and (warning := logout_data_loss_warning(os.getuid())):
        log.warning("%s", warning)
    if warning := root_warning(settings.data_dir):
        log.warning("%s", warning)


def _password_warnings(settings: Settings) -> Iterator[str]:
    """Yield a warning for each password that is unsafe, or is probably not what was meant."""
    passwords = [settings.redis.password] if settings.redis.password else []
    if settings.password_file is not None:
        with suppress(PasswordFileError):  # ``check_files`` reports that.
            passwords = [*read_passwords(settings.password_file)]
            if any(each != each.strip() for each in passwords):
                yield (
                    f"a line of {settings.password_file} begins or ends with a space, which is "
                    "part of the password. Remove it, unless the clients send it too"
                )
    encoded = {each.strip().encode(errors="surrogateescape") for each in passwords}
    if encoded and encoded.intersection(_read_cluster_secrets(settings)):
        yield (
            "the clients' password is the cluster secret, so every client can pose as a node. Give "
            "--password-file and --cluster-secret-file different contents"
        )


def _read_cluster_secrets(settings: Settings) -> Iterator[bytes]:
    """Yield the secrets in the files from which this node may take its cluster secret."""
    given = settings.cluster_secret_file
    for path in [given] if given else [settings.data_dir / COPY_FILE, *default_paths()]:
        with suppress(OSError, ValueError):  # ``check_secret_file`` reports that.
            yield from parse_secrets(path.read_bytes())


def check_settings(settings: Settings) -> None:
    """Run the checks that come before the data directory is opened.

    Raises ConfigError, JoinError or PermissionError.
    """
    check_files(settings)
    check_address_unchanged(settings)


def check_restore_and_users(settings: Settings, identity: Identity) -> list[User]:
    """Run the checks that need the node's identity, and return the users in its config files.

    Raises ConfigError or JoinError.
    """
    check_restore(settings, identity)
    _check_password_is_used(settings, identity)
    return _file_users(settings, identity)


def _check_password_is_used(settings: Settings, identity: Identity) -> None:
    """Raise ConfigError if a new node would be open despite a password. An old one only warns."""
    if identity.cluster_id:
        if name := open_clusters.find_unused_variable(settings, os.environ):
            log.warning("%s gives this node no password. To require one, add --password-file", name)
    elif settings.restore_from is not None:
        open_clusters.check_backup_file(settings, settings.restore_from, os.environ)
    else:
        open_clusters.check_variables(settings, os.environ)


def _file_users(settings: Settings, identity: Identity) -> list[User]:
    """Return the ACL users that --acl-file or a redis.conf defines.

    An invalid user raises ConfigError only if this start may apply the users. That is so if this
    node may create a new cluster, or runs as a standalone replacement for Redis. On other nodes, an
    invalid file just gives an empty list.
    """
    if settings.witness:
        return []
    may_found = not identity.cluster_id and settings.restore_from is None
    if may_found or settings.redis.is_single_node:
        return [line.user for line in read_first_users(settings)]
    with suppress(AclFileError):  # The node can start anyway. Its watchdog reports the bad file.
        return [line.user for line in read_user_lines(settings)]
    return []


# ---- The dry run, cheapest steps first -----------------------------------------------------------


def dry_run_settings(settings: Settings) -> Settings:
    """Check the settings and the small files that they name, without starting the node.

    Logs the warnings that a real start would log, and returns the settings that it would use on
    this host. Raises the error that would abort a real start.

    This check is stricter than a real start, which only logs some mistakes, such as an unwritable
    log file. Here those mistakes raise a ConfigError.
    """
    warnings = [
        *settings.redis.warnings,
        *_password_warnings(settings),
        *memory_warnings(settings.memory_bytes_max or 0, compute_share_bytes(read_pools())),
    ]
    for warning in warnings:
        if not isinstance(warning, Mistake):
            log.warning("%s", warning)
    _warn_of_risks(settings)
    settings = clamp_settings_to_host(settings)
    check_settings(settings)
    check_secret_file(settings.cluster_secret_file, settings.data_dir)
    check_data_dir_is_writable(settings.data_dir)
    mistakes = [each for each in warnings if isinstance(each, Mistake)]
    _refuse([*mistakes, *_find_mistakes(settings)])
    return settings


def dry_run_data_dir(settings: Settings) -> None:
    """Run the checks of ``--check-config`` that depend on the data directory.

    Raises the same kinds of errors as ``dry_run_settings``.
    """
    identity = read_identity(settings)
    has_cluster = bool(identity.cluster_id)
    users = check_restore_and_users(settings, identity)
    if warning := open_users_warning(settings, users):
        log.warning("%s", warning)
    _check_others_can_reach_node(settings, is_new=not has_cluster)
    if not has_cluster:
        check_first_start(settings)
        if settings.may_found and settings.restore_from is None:
            open_clusters.check_first_users(settings, users)
        _warn_of_short_join(settings)
    will_load = check_redis_files(settings, has_cluster=has_cluster, is_dry_run=True)
    settings = with_default_save_points(settings, will_load=will_load)
    _refuse(
        [
            _explain_failing_saves(settings),
            _explain_ignored_preference(settings, identity),
            explain_exceeded_default(settings, identity.member_id),
        ]
    )


def _check_others_can_reach_node(settings: Settings, *, is_new: bool) -> None:
    """Check that a node is not confined to loopback while --join names other machines.

    Raises ConfigError if a new node could never become a member. Otherwise it only warns.
    """
    if not (
        settings.join_is_given and _resolves_to_loopback(settings.host, settings.advertise_host)
    ):
        return
    outside = [each for each in settings.join if not _resolves_to_loopback(each.host)]
    # Nodes of this machine can reach a loopback address. But if --join has this node's own port at
    # another local address, it probably means this node, which does not listen there.
    apart = [
        each
        for each in outside
        if not is_local_address(each.host)
        or (each.port == settings.port and "host" not in settings.origins)
    ]
    if not apart:
        return
    text = (
        f"--join names {', '.join(map(str, apart))}, but other machines can't reach this node at a "
        f"loopback address: it has --host {settings.host} and --advertise-host "
        f"{settings.advertise_host}. Set --host 0.0.0.0, and let any --advertise-host be an address "
        "that they can reach"
    )
    # A node that creates a cluster needs an answer from each address, and one that joins from any.
    needs_all = (settings.primary or settings.bootstrap_expect) and settings.restore_from is None
    is_needed = needs_all or len(apart) == len(settings.join)
    # A tunnel may lead from the advertised address to this node. And a name that is not known yet
    # may turn out to be one of this machine.
    is_certain = _resolves_to_loopback(settings.advertise_host) and any(
        _resolve(each.host) for each in apart
    )
    if is_new and is_needed and is_certain:
        raise ConfigError(text)
    log.warning("%s", text)


def _resolves_to_loopback(*hosts: str) -> bool:
    """Return whether any of these hosts has addresses, and only loopback ones."""
    return any(found and all(map(is_loopback, found)) for found in map(_resolve, hosts))


def _resolve(host: str) -> list[str]:
    """Return the IP addresses of a host; none if its name is not known."""
    try:
        return [str(each[4][0]) for each in socket.getaddrinfo(host, None)]
    except OSError:
        return []


def _warn_of_short_join(settings: Settings) -> None:
    """Warn if a new node knows of too few nodes. That is no error, because others may call it."""
    # The default addresses are those of this machine, which says nothing about other machines.
    has_addresses = settings.join_is_given or _resolves_to_loopback(settings.advertise_host)
    known = 1 + len(settings.join) * has_addresses
    if known < settings.bootstrap_expect and not settings.learner:
        log.warning(
            "--bootstrap-expect is %d, but with --join this node knows of only %d, itself included. "
            "It waits until the others find it: name all nodes in --join",
            settings.bootstrap_expect,
            known,
        )


def _refuse(mistakes: Iterable[str]) -> None:
    """Raise a ConfigError that lists the non-empty messages, one per line, if there are any."""
    if text := "\n".join(filter(None, mistakes)):
        raise ConfigError(text)


def _find_mistakes(settings: Settings) -> Iterator[str]:
    """Yield a message for each mistake in the settings that does not stop a node from starting.

    The caller must skip empty strings, which mean that a check has passed.
    """
    for name, path in ("logfile", settings.log_file), ("pidfile", settings.pid_file):
        if path is not None and not _is_writable(path):
            yield (
                f"can't write the {name} {path}. Name a path where user {os.getuid()} may write, or "
                "remove it"
            )
    yield from map(unknown_command_warning, settings.redis.disabled_commands)
    if settings.tls is not None:
        yield Certificates(settings.tls, hint=f" ({cluster_command('certs')})").alarm(time.time())
    try:
        check_backup_settings(settings)
    except ConfigError as error:
        yield str(error)
    try:
        # A missing ACL file is no mistake, because an existing cluster already has its users.
        if settings.acl_file is None or settings.acl_file.exists():
            read_user_lines(settings)
    except AclFileError as error:
        yield str(error)


def _is_writable(path: Path) -> bool:
    """Return whether the file seems writable, without writing to it as a real start would."""
    if path.parts[:2] in (("/", "dev"), ("/", "proc")) and not path.is_relative_to("/dev/shm"):
        return True  # This is a standard stream such as /dev/stdout, which is already open.
    if os.path.exists(path):
        return not path.is_dir() and os.access(path, os.W_OK)
    return path.parent.is_dir() and os.access(path.parent, os.W_OK | os.X_OK)


def _explain_failing_saves(settings: Settings) -> str:
    """Return why automatic RDB saves would fail (the problem RDB_SAVE_FAILS), or else ""."""
    dump = settings.redis_files.saved_dump
    is_created = settings.data_dir.absolute().is_relative_to(dump.parent.absolute())
    if not settings.save_points or (is_created and not dump.parent.exists()):
        return ""
    if os.access(dump.parent, os.W_OK | os.X_OK) and not dump.is_dir():
        return ""
    return (
        f"save: can't write {dump}. Let user {os.getuid()} write there, or change dir or dbfilename"
    )


def _explain_ignored_preference(settings: Settings, identity: Identity) -> str:
    """Return why --preferred-primary would be ignored, or "" if it works or that is not known."""
    if (name := settings.preferred_primary) is None:
        return ""
    if name == identity.node_id:
        return explain_ignored_preference(
            name, is_witness=settings.witness, is_learner=settings.learner
        )
    members = _query_members(settings, identity)
    if (found := members.get(name)) is None:
        return explain_ignored_preference(name, is_member=False) if members else ""
    return explain_ignored_preference(
        name, is_witness=bool(found.get("witness")), is_learner=bool(found.get("stays_learner"))
    )


def _query_members(settings: Settings, identity: Identity) -> dict[str, Mapping[str, object]]:
    """Ask the node that is running in the data directory for the cluster's members, by name.

    Returns {} if no such node is running, or if it does not answer.
    """
    if not (identity.cluster_id and is_locked(settings.data_dir)):
        return {}
    secret = SecretFile(settings.cluster_secret_file, settings.data_dir)
    certificates = None if settings.tls is None else Certificates(settings.tls)
    auth = PeerAuth(secret.secrets, lambda: True, certificates)
    client = AdminClient(Identity("", new_id(), settings.node_id), new_id(), auth)
    reply = client.request_member(joining_member(identity, settings), "CLUSTER") or {}
    members = reply.get("members")
    if reply.get("member_id") != identity.member_id or not isinstance(members, list):
        return {}
    return {each["node_id"]: each for each in members}
