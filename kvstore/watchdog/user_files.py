"""Applies or reports the changes in a node's ACL file, or in the ``user`` lines of its redis.conf.

Rule 1: a single node with a redis.conf applies them at its start, before it admits a client.
Rule 2: a cluster's nodes never do, because a node with an old file would undo a revocation. They report
each change as a problem, until the user is as its line says.
Rule 3: a user whose line has got a password never stays open: from the node's next start, it
admits nobody without one. So that somebody can still import the file, the node takes the line's password
from those whom the open user would have admitted. If that is ``default``, they may use new users too.
If no administrator could log in otherwise, they may use new users, and the line of a ``default`` that
has no password left.
Rule 4: an upgrade opens no node. Before 0.10.0 lines counted only at the first start, so they may have
been removed as needless.

``kvstore/access/file_users.py`` finds the changes. ``check`` runs on the thread ``watchdog``, the rest on
``main``.
"""

from __future__ import annotations

import logging
import os
from collections.abc import Sequence
from contextlib import suppress
from typing import Final

from kvstore.access.access_control import open_users_warning
from kvstore.access.acl_file import (
    ACL_FILE_BYTES_MAX,
    AclFileError,
    has_administrator,
    is_default_without_password,
    read_user_lines,
)
from kvstore.access.file_users import HELD, LineChange, line_changes, recorded_names
from kvstore.access.users import User, replicated_user
from kvstore.errors import KVError
from kvstore.health.codes import Code
from kvstore.protocol.arguments import decode_arg, encode_arg, printable
from kvstore.service.service import Service
from kvstore.settings.passwords import DEFAULT_USER
from kvstore.state.system_keys import FILE_USER, OLD_DEFAULT_USER, PEER_AUTH_REQUIRED, USER
from kvstore.version import PASSWORD_SOURCES_LEVEL, USERS_LEVEL
from raft.core.errors import RaftError
from raft.status import AlarmKind

log = logging.getLogger(__name__)

NAMES_SHOWN_MAX: Final = 5
_AWAITS_LOG: Final = "this node is waiting for the cluster's log, which has the users"


class UserFiles:
    """Keeps the replicated users in step with this node's files, or says that they are not."""

    def __init__(self, service: Service, lines: Sequence[User]) -> None:
        """``lines`` are the users of the files at this start. The node has not started yet."""
        self._service = service
        settings, store = service.settings, service.store
        self._settings = settings
        self._lines = lines
        # Once others have joined, rule 2 holds, whatever the flags say.
        self._applies = settings.redis.is_single_node and len(service.node.membership.members) <= 1
        self._is_upgrade = store.cluster_level.level < PASSWORD_SOURCES_LEVEL
        # An empty state has only the user ``default``, who needs no password. A client that connected
        # before the node knew better would stay logged in.
        is_empty = not store.system_value(PEER_AUTH_REQUIRED)
        if self._applies:
            self._must_wait = is_empty or self._is_upgrade or bool(lines or self._recorded_names())
        else:
            may_have_users = settings.has_first_users or settings.redis.is_single_node
            self._must_wait = is_empty and may_have_users and not settings.witness
        self._has_started = False
        self._checked: object = None  # the inputs of the last complete check

    # ---- Thread main ----

    def prepare(self) -> str:
        """Make the users ready for clients. Returns what that still waits for; "" when it is done."""
        service = self._service
        if self._must_wait and not service.has_caught_up:
            alarms = service.node.status().alarms
            outage = (each.text for each in alarms if each.kind is AlarmKind.NOT_SERVING)
            return "; ".join((_AWAITS_LOG, *outage))
        if self._must_wait and len(service.node.membership.members) > 1:
            self._applies = False  # another node has joined during the wait
        is_due = self._must_wait and self._applies
        if is_due and service.store.cluster_level.level < PASSWORD_SOURCES_LEVEL:
            # A full disk can keep the level from rising. Without a change, reads need not wait.
            if not (rejection := service.write_rejection()) or self._changes(self._lines):
                why = rejection or "it is raising its level"
                return f"this node can't apply the users of its files yet: {why}"
        elif is_due:
            try:
                self._apply_changes()
            except (KVError, RaftError) as error:
                return f"this node can't apply the users of its files yet: {error}"
        if self._must_wait:
            # The next start decides by the saved state whether it has to wait. A survivor that waited
            # for a majority could not be asked for its data.
            with suppress(OSError):  # which is a problem of its own, SAVE_FAILS
                service.node.save_state()
        changes = self._changes(self._lines)
        service.access.early_lines = self._early_lines(changes)
        service.access.locked_names = frozenset(each.name for each in changes if each.locks)
        if warning := self._report_open_users():
            log.warning("%s. %s", warning, Code.OPEN_USER.cure)
        self._has_started = True
        return ""

    def _apply_changes(self) -> None:
        """Raises KVError or a RaftError. It can be repeated after any step."""
        for each in self._changes(self._lines):
            if self._is_doubtful(each) and not each.has_effect(()):
                self._write(FILE_USER, each.name, HELD + _text(each.line))
                continue
            level = each.result.level if each.result else USERS_LEVEL
            if self._write(USER, each.name, _text(each.result), level):
                what = "its line was removed" if each.line is None else "its line has changed"
                log.warning("user changed user=%s: %s", _shown(each), what)
            self._write(FILE_USER, each.name, _text(each.line))

    def _is_doubtful(self, change: LineChange) -> bool:
        """Whether a change from before the upgrade is only reported, because it may not be meant."""
        service = self._service
        if change.line is not None:
            has_lost_records = self._is_upgrade and service.store.system_value(OLD_DEFAULT_USER)
            return change.is_held or bool(has_lost_records and change.may_undo_a_command)
        if change.name == DEFAULT_USER:  # rule 4
            would_open = change.result is None and not service.access.node_hashes
            return would_open and (self._is_upgrade or change.is_held)
        return change.is_held or (self._is_upgrade and not self._lines)

    # ---- Thread watchdog ----

    def check(self) -> None:
        """Record the changes that an import or a command has applied, and report the others."""
        service, settings = self._service, self._settings
        has_files = settings.has_first_users or settings.redis.is_given
        if settings.witness or not (has_files and self._has_started and service.has_caught_up):
            return
        store, hashes = service.store, service.access.node_hashes
        inputs = self._file_content(), store.acl_revision, hashes, self._recorded_names()
        if inputs == self._checked:
            return
        with suppress(KVError, RaftError):  # the next check tries again
            service.health.set_alarm(Code.ACL_FILE, self._compare())
            self._checked = inputs
        self._report_open_users()

    def _compare(self) -> str:
        """The text of the alarm. Raises KVError or a RaftError."""
        access, path = self._service.access, self._settings.acl_file
        if access.early_lines:  # also if the file is gone or wrong
            self._drop_early_lines(self._changes(self._lines))
        if path is not None and not self._applies and not os.path.exists(path):
            return ""  # a cluster that exists does not need its file
        try:
            lines = [each.user for each in read_user_lines(self._settings)]
        except AclFileError as error:
            return " ".join(str(error).split())
        unapplied = []
        for each in self._changes(lines):
            if each.has_effect(access.node_hashes):
                self._write(FILE_USER, each.name, _text(each.line))
            elif not each.is_harmless:
                unapplied.append(each)
        access.locked_names &= {each.name for each in unapplied if each.locks}
        if access.early_lines:
            self._drop_early_lines(unapplied)
        if not unapplied:
            return ""
        shown = [f"{_shown(each)} ({_difference(each)})" for each in unapplied[:NAMES_SHOWN_MAX]]
        if more := len(unapplied) - len(shown):
            shown.append(f"and {more} more")
        return f"these users are not as {path or 'redis.conf'} says: {', '.join(shown)}"

    def _drop_early_lines(self, unapplied: Sequence[LineChange]) -> None:
        """Drop, for good, the early lines that these changes no longer call for."""
        access, still = self._service.access, self._early_lines(unapplied)
        access.early_lines = {
            name: line for name, line in access.early_lines.items() if still.get(name) == line
        }
        self._service.on_acl_change()

    def _file_content(self) -> bytes | int | None:
        """The bytes of the ACL file, or the number of the error. A file's time can't be trusted."""
        if self._settings.acl_file is None:
            return None
        try:
            with self._settings.acl_file.open("rb") as file:
                return file.read(ACL_FILE_BYTES_MAX + 1)
        except OSError as error:
            return error.errno

    # ---- Both ----

    def _report_open_users(self) -> str:
        """Set or clear the alarm about users that need no password, and return its text."""
        if not self._settings.redis.is_given:
            return ""
        service = self._service
        with service.machine.metadata_lock():
            names = [*map(decode_arg, service.store.user_names())]
        text = open_users_warning(
            self._settings, filter(None, map(service.access.find_user, names))
        )
        service.health.set_alarm(Code.OPEN_USER, text)
        return text

    def _recorded_names(self) -> list[str]:
        with self._service.machine.metadata_lock():
            return recorded_names(self._service.store)

    def _early_lines(self, unapplied: Sequence[LineChange]) -> dict[str, User]:
        """The lines that count before their import: rule 3."""
        store, has_node_password = self._service.store, bool(self._service.access.node_hashes)
        if not unapplied:
            return {}
        closing = [
            each
            for each in unapplied
            if each.is_open and each.locks and not (each.name == DEFAULT_USER and has_node_password)
        ]
        with self._service.machine.metadata_lock():
            names = {DEFAULT_USER, *map(decode_arg, store.user_names())}
        users = (
            replicated_user(name, store.system_value(USER + encode_arg(name))) for name in names
        )
        # An import may have closed ``default``, and have yet to add the administrator.
        is_stuck = not (has_node_password or has_administrator(filter(None, users)))
        if is_stuck or any(each.name == DEFAULT_USER for each in closing):
            closing += [each for each in unapplied if each.is_new_user]
        if is_stuck:  # as when an upgrade has removed the copy of a node's password
            closing += [
                each
                for each in unapplied
                if each.stored and is_default_without_password(each.stored) and each.locks
            ]
        return {each.name: each.line for each in closing if each.line and each.line.is_on}

    def _changes(self, lines: Sequence[User]) -> list[LineChange]:
        return line_changes(self._service.store, lines, self._recorded_names())

    def _write(self, prefix: bytes, name: str, text: bytes, level: int = USERS_LEVEL) -> bool:
        """Set a user or its record; returns whether that has changed it."""
        return self._service.proposer.update_system_key(
            prefix + encode_arg(name),
            level,
            lambda old: None if old == text else text,
            forward_to_leader=True,
        )


def _text(user: User | None) -> bytes:
    return b"" if user is None else encode_arg(user.stored_text)


def _shown(change: LineChange) -> str:
    return printable(encode_arg(change.name))


def _difference(change: LineChange) -> str:
    return "its line was removed" if change.line is None else "its line is not applied"
