"""The checks and warnings of a node's start, and their dry run for ``--check-config``.

Rule 1: nothing here changes a file, or asks another node. So it works beside the running node.
Rule 2: the dry run calls the functions that the start calls. A new check belongs in
``check_settings``, which both run, unless it needs the data directory or a port.

Runs on thread ``main``, for ``kv_store_server.py``.
"""

from __future__ import annotations

import logging
import os
from contextlib import suppress

from kvstore.access.access_control import disabling_rules, open_users_warning
from kvstore.access.acl_file import AclFileError, read_first_users, read_user_lines
from kvstore.access.users import User
from kvstore.bootstrap.joining import (
    check_address_unchanged,
    check_first_start,
    check_restore,
    read_identity,
)
from kvstore.in_place_of_redis.redis_data import (
    check_redis_files,
    read_redis_data,
    with_default_save_points,
)
from kvstore.peers.cluster_secret import check_secret_file
from kvstore.settings.config import Settings
from kvstore.settings.validation import (
    check_backup_settings,
    check_data_dir_is_writable,
    check_files,
)
from kvstore.state.memory_budget import memory_warnings, process_memory_limit_bytes
from kvstore.system.host_checks import (
    clamp_settings_to_host,
    logout_data_loss_warning,
    root_warning,
)
from raft.core.membership import Identity
from raft.util.clock import Clock

log = logging.getLogger(__name__)


def warn_of_unsafe_settings(settings: Settings) -> None:
    for text in settings.redis.warnings:
        log.warning("%s", text)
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
    if settings.in_memory and (warning := logout_data_loss_warning(os.getuid())):
        log.warning("%s", warning)
    if warning := root_warning(settings.data_dir):
        log.warning("%s", warning)


def check_settings(settings: Settings) -> None:
    """The checks before the data directory is opened.

    Raises ConfigError, JoinError or PermissionError.
    """
    check_files(settings)
    check_address_unchanged(settings)


def check_restore_and_users(settings: Settings, identity: Identity) -> list[User]:
    """The checks that depend on the node's identity. Returns the users of its files.

    Raises ConfigError or JoinError.
    """
    check_restore(settings, identity)
    return _file_users(settings, identity)


def _file_users(settings: Settings, identity: Identity) -> list[User]:
    """The users of --acl-file or of a redis.conf. Raises ConfigError if this start would apply bad ones."""
    if settings.witness:
        return []
    may_found = not identity.cluster_id and settings.restore_from is None
    if may_found or settings.redis.is_single_node:
        return [line.user for line in read_first_users(settings)]
    with suppress(AclFileError):  # the watchdog reports it
        return [line.user for line in read_user_lines(settings)]
    return []


def dry_run(settings: Settings, clock: Clock) -> None:
    """Log the warnings of a start with these settings, and raise the error that would end it.

    The caller, which opens the ports, checks those.
    """
    _warn_of_unwritable_outputs(settings)
    warn_of_unsafe_settings(settings)
    settings = clamp_settings_to_host(settings)
    check_settings(settings)
    check_secret_file(settings.cluster_secret_file, settings.data_dir)
    check_data_dir_is_writable(settings.data_dir)
    identity = read_identity(settings)
    has_cluster = bool(identity.cluster_id)
    has_redis_data = check_redis_files(settings, has_cluster=has_cluster, is_dry_run=True)
    users = check_restore_and_users(settings, identity)
    _check_what_becomes_a_problem(settings)
    if not has_cluster:
        check_first_start(settings)
    if has_redis_data:
        settings = with_default_save_points(settings, will_load=True)
        read_redis_data(settings, clock, on_progress=lambda text: None)
    disabling_rules(settings.redis.disabled_commands)
    warnings = memory_warnings(settings.memory_bytes_max, process_memory_limit_bytes())
    for warning in filter(None, (*warnings, open_users_warning(settings, users))):
        log.warning("%s", warning)


def _warn_of_unwritable_outputs(settings: Settings) -> None:
    """A start finds this out by writing, which a dry run must not do."""
    for name, path in ("logfile", settings.log_file), ("pidfile", settings.pid_file):
        if path is not None and not os.access(
            path if os.path.exists(path) else path.parent, os.W_OK
        ):
            log.warning(
                "can't write the %s %s. Name a path where user %d may write, or remove it",
                name,
                path,
                os.getuid(),
            )


def _check_what_becomes_a_problem(settings: Settings) -> None:
    """Raises ConfigError for the mistakes with which a node starts, and which it then reports."""
    check_backup_settings(settings)
    if settings.acl_file is None or settings.acl_file.exists():  # an existing cluster needs none
        read_user_lines(settings)
