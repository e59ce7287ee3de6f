"""Applies or reports changes in a node's ACL file, or in the ``user`` lines of its redis.conf.

Users are replicated, but each node has its own copy of these files. Each line of a file defines one
user. The replicated state remembers the line that was last applied for each user. A line has
*changed* if it differs from the remembered one.

Rule 1: a single node that runs from a redis.conf applies changed lines at its start, before it
admits any client.

Rule 2: a node of a cluster applies changed lines at its start only if its ACL file was edited, because
an outdated copy would undo a revocation (``kvstore/node/access/file_history.py``). It reports every
other change as a problem until the user matches its line, for example after ``ACL LOAD``.

Rule 3: a line may give a password to a user who had none. If its next start can't apply the line, the
node still demands a password for that user. The operator must still be able to log in
to run the import. So the node also accepts the passwords in some lines that are not imported yet,
called *early lines*. Protected mode still applies to such a login, as it does to a login without a
password. These lines are early lines:

- A line that gives a password to a user who had none.
- The lines of all new users, if ``default`` is getting its first password, or if no administrator
  could log in otherwise.
- The line of ``default``, if that user has no password left and no administrator can log in.

Rule 4: an upgrade never leaves a node without a password. Data from below level 11 has the lines as
they were at the first start, so an operator may have deleted the line of ``default`` as unneeded.
If applying that deletion would remove the last password, the deletion is only reported.

``kvstore/node/access/file_users.py`` finds the changes. ``check`` runs on the thread ``watchdog``, and
the work at the start on the thread ``main``.
"""

import logging
import os
from collections.abc import Sequence
from contextlib import suppress
from typing import Final

from kvstore.errors import KVError
from kvstore.health.codes import Code
from kvstore.node.access.access_control import open_users_warning
from kvstore.node.access.acl_file import (
    AclFileError,
    digest_users,
    has_administrator,
    is_default_without_password,
    read_user_lines,
)
from kvstore.node.access.file_history import FileHistory
from kvstore.node.access.file_users import HELD, LineChange, line_changes, recorded_names
from kvstore.node.access.users import User
from kvstore.node.service.service import Service
from kvstore.node.service.user_writer import UserWriter
from kvstore.protocol.arguments import decode_arg, encode_arg, printable
from kvstore.settings.passwords import DEFAULT_USER
from kvstore.store.state.system_keys import (
    ACL_FILE_HISTORY,
    FILE_USER,
    OLD_DEFAULT_USER,
    PEER_AUTH_REQUIRED,
    USER,
)
from kvstore.version import PASSWORD_SOURCES_LEVEL
from raft.core.errors import RaftError
from raft.status import AlarmKind
from raft.util.text_file import FILE_BYTES_MAX

log = logging.getLogger(__name__)

NAMES_SHOWN_MAX: Final = 5
_AWAITS_LOG: Final = "this node is waiting for the cluster's log, which has the users"


class UserFiles:
    """Applies this node's ACL file to the replicated users, or reports where the two differ."""

    def __init__(self, service: Service, lines: Sequence[User]) -> None:
        """Call before the node starts. ``lines`` are the users in the ACL file or redis.conf."""
        self._service = service
        settings, store = service.settings, service.store
        self._settings = settings
        self._lines = lines
        self._writer = UserWriter(service, forward_to_leader=True)
        # Whether this node applies all changes in its ACL file or redis.conf (rule 1). Once other
        # nodes have joined, rule 2 holds, even if it is still configured as standalone.
        self._applies = settings.redis.is_single_node and len(service.node.membership.members) <= 1
        # Whether the state is from below level 11, and so has no records of the applied lines.
        self._is_upgrade = store.cluster_level.level < PASSWORD_SOURCES_LEVEL
        # An empty state has only the user ``default``, who needs no password. A client that
        # connected now would be served, although the cluster may have users or require a password.
        # So if the state is empty, admit no client until the node has caught up with the log.
        is_empty = not store.system_value(PEER_AUTH_REQUIRED)
        if self._applies:
            self._must_wait = is_empty or self._is_upgrade or bool(lines or self._recorded_names())
        else:
            self._must_wait = (is_empty and not settings.witness) or self._is_edited()
        self._has_started = False
        self._has_applied_edits = False
        # The inputs of the last complete ``check``: the ACL file's content, the users and the
        # passwords. ``check`` does nothing while these are unchanged.
        self._checked: object = None

    # ---- Thread main ----

    def prepare(self) -> str:
        """Do the work on ACL users that must be finished before the node admits clients.

        Returns "" if clients may be admitted. Otherwise returns what the node is waiting for, and
        the caller must try again later.
        """
        service = self._service
        if self._must_wait and not service.has_caught_up:
            alarms = service.node.status().alarms
            outage = (each.text for each in alarms if each.kind is AlarmKind.NOT_SERVING)
            return "; ".join((_AWAITS_LOG, *outage))
        if self._must_wait and len(service.node.membership.members) > 1:
            self._applies = False  # Other nodes have joined this one.
        is_due = self._must_wait and self._applies
        if is_due and service.store.cluster_level.level < PASSWORD_SOURCES_LEVEL:
            return "this node can't apply the users of its files yet: it is raising its level"
        if self._must_wait:
            try:
                if is_due:
                    self._apply_changes()
                self._apply_edits()
            except (KVError, RaftError) as error:
                return f"this node can't apply the users of its files yet: {error}"
            # Save the state with its ACL users now. A node that restarts with an empty state admits
            # no client until it has caught up with the log. If the majority were lost by then,
            # nobody could ever connect to rescue the node's data.
            with suppress(OSError):  # a failed save raises the alarm SAVE_FAILS anyway
                service.node.save_state()
        changes = self._changes(self._lines)
        service.access.early_lines = self._early_lines(changes)
        service.access.locked_names = frozenset(each.name for each in changes if each.locks)
        if warning := self._report_open_users():
            log.warning("%s. %s", warning, Code.OPEN_USER.cure)
        self._has_started = True
        return ""

    def _apply_changes(self) -> None:
        """Apply the file's changed lines to the replicated users, and record them as applied.

        Raises KVError or a RaftError. It is safe to call this again after a failure at any point.
        """
        for each in self._changes(self._lines):
            if self._is_doubtful(each) and not each.has_effect(()):
                self._write(FILE_USER, each.name, HELD + _text(each.line))
                continue
            if self._write(USER, each.name, _text(each.result)):
                what = "its line was removed" if each.line is None else "its line has changed"
                log.warning("user changed user=%s: %s", _shown(each), what)
            self._write(FILE_USER, each.name, _text(each.line))

    def _is_doubtful(self, change: LineChange) -> bool:
        """Whether an edit of the ACL file may be unintended, and should be reported, not applied.

        Data from below level 11 has the file as it was at the first start, so the file may be long
        out of date at an upgrade. Once an edit has been held back, later starts hold it back too.
        """
        service = self._service
        if change.line is not None:
            has_lost_records = self._is_upgrade and service.store.system_value(OLD_DEFAULT_USER)
            return change.is_held or bool(has_lost_records and change.may_undo_a_command)
        # The user's line was removed from the ACL file. If the user is ``default``, applying the
        # removal may leave the node without any password. An upgrade from below level 11
        # must not do that, so such a removal is only reported.
        if change.name == DEFAULT_USER:
            would_open = change.result is None and not service.access.node_hashes
            return would_open and (self._is_upgrade or change.is_held)
        return change.is_held or (self._is_upgrade and not self._lines)

    # ---- Thread watchdog ----

    def check(self) -> None:
        """Raise an alarm if the ACL file has edits that the replicated users do not reflect.

        An edit stops being reported once the user matches it, for example after ACL SETUSER.
        """
        service, settings = self._service, self._settings
        has_files = settings.has_first_users or settings.redis.is_given
        if settings.witness or not (has_files and self._has_started and service.has_caught_up):
            return
        store, hashes = service.store, service.access.node_hashes
        history = store.system_version(ACL_FILE_HISTORY)
        inputs = self._file_content(), store.acl_revision, hashes, self._recorded_names(), history
        if inputs == self._checked:
            return
        with suppress(KVError, RaftError):  # the next check tries again
            # After a crash, only the log shows that the file was edited, so the start may miss it.
            self._apply_edits()
            service.health.set_alarm(Code.ACL_FILE, self._compare())
            self._checked = inputs
        self._report_open_users()

    def _compare(self) -> str:
        """Return an alarm text that lists the unapplied edits of the ACL file, or "" if none.

        If a user already matches its edited line, this method records the line as applied, in the
        replicated state. Raises KVError or a RaftError.
        """
        access, path = self._service.access, self._settings.acl_file
        # ``early_lines`` holds lines of the ACL file that this node honors before they are
        # imported. Drop those that are no longer needed. Do so before reading the file, because
        # this method returns early if the file is missing or invalid.
        if access.early_lines:
            self._drop_early_lines(self._changes(self._lines))
        if path is not None and not self._applies and not os.path.exists(path):
            return ""  # a missing ACL file is fine in a cluster, whose users are replicated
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
        # If the file has changed again, an edit from before the start is no longer wanted.
        self._has_applied_edits |= digest_users(lines) != digest_users(self._lines)
        self._record_copy(lines)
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
        """Drop the lines in ``access.early_lines`` that are no longer needed.

        *Early lines* are lines of the ACL file that this node honors before the cluster has
        imported them. ``unapplied`` lists the file's edits that still await the import. This method
        never adds a line; only a start of the node does.
        """
        access, still = self._service.access, self._early_lines(unapplied)
        access.early_lines = {
            name: line for name, line in access.early_lines.items() if still.get(name) == line
        }
        self._service.on_acl_change()

    def _file_content(self) -> bytes | int | None:
        """Return the ACL file's bytes, the errno if it can't be read, or None if there is none.

        Changes are detected by content, because a file's modification time is not reliable.
        """
        if self._settings.acl_file is None:
            return None
        try:
            with self._settings.acl_file.open("rb") as file:
                return file.read(FILE_BYTES_MAX + 1)
        except OSError as error:
            return error.errno

    # ---- Both ----

    def _is_edited(self) -> bool:
        """Whether the ACL file was up to date, and has been changed before this start.

        A file without users may just be missing, invalid or half written, so it never counts.
        """
        member_id = self._service.node.identity.member_id
        has_users = self._settings.acl_file is not None and bool(self._lines)
        history = self._writer.read_history()
        return has_users and history.is_edit(digest_users(self._lines), member_id)

    def _apply_edits(self) -> None:
        """Apply the edits that the ACL file had at this start, as rule 2 says, unless that is done.

        Raises KVError or a RaftError.
        """
        if self._has_applied_edits:
            return
        self._record_copy(self._lines)
        if self._is_edited() and not self._applies:
            history, digest = self._writer.read_history(), digest_users(self._lines)
            is_agreed = history.is_agreed(digest, self._service.node.membership.voters)
            if is_agreed or not history.is_old_version(digest):
                self._apply_edited_lines(history, only_deletes=not is_agreed)
            self._record_copy(self._lines)
            if not is_agreed:
                return  # The rest is applied when the edit has reached the other nodes.
        self._has_applied_edits = True

    def _apply_edited_lines(self, history: FileHistory, *, only_deletes: bool) -> None:
        """Apply the changed lines, except for revivals, unless no administrator would be left."""
        changes = self._changes(self._lines)
        lines = [
            each.line
            for each in changes
            if each.line and not (each.is_held or history.is_revival(each.line, each.stored))
        ]
        removed = (each.record for each in changes if not each.line)
        removals = {each.name: each.passwords for each in removed if each}
        due = [] if only_deletes else lines
        if all(self._writer.leaves_administrator(each, removals) for each in (lines, due)):
            for name in self._writer.apply_lines(due, removals):
                shown = printable(encode_arg(name))
                log.warning("user changed user=%s: its line was edited or removed", shown)

    def _record_copy(self, lines: Sequence[User]) -> None:
        """Record this node's ACL file as the current version, or as an edit of it."""
        if self._settings.acl_file is None or not lines:
            return
        if self._changes(lines):
            self._writer.record_own_edit(lines)
        else:
            self._writer.record_own_version(lines)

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
        """Return the users of the ACL file who may log in before the cluster has imported them.

        If the file gives a password to a user who had none, the node demands a password from its
        next start on. The cluster does not know that password yet, so the operator could not log in
        to run ``kv-cluster import``. See rule 3 in the module's docstring.
        """
        has_node_password = bool(self._service.access.node_hashes)
        if not unapplied:
            return {}
        closing = [
            each
            for each in unapplied
            if each.is_open and each.locks and not (each.name == DEFAULT_USER and has_node_password)
        ]
        users = map(self._writer.find, self._writer.list_names())
        # Check whether all administrators are locked out. That can happen if ``kv-cluster import``
        # is interrupted after restricting ``default``, but before adding the new administrator.
        is_stuck = not (has_node_password or has_administrator(filter(None, users)))
        if is_stuck or any(each.name == DEFAULT_USER for each in closing):
            closing += [each for each in unapplied if each.is_new_user]
        # An upgrade can leave ``default`` requiring a password but having none, so that nobody can
        # log in. In that case, accept the password that the ACL file gives for ``default``.
        if is_stuck:
            closing += [
                each
                for each in unapplied
                if each.stored and is_default_without_password(each.stored) and each.locks
            ]
        return {each.name: each.line for each in closing if each.line and each.line.is_on}

    def _changes(self, lines: Sequence[User]) -> list[LineChange]:
        return line_changes(self._service.store, lines, self._recorded_names())

    def _write(self, prefix: bytes, name: str, text: bytes) -> bool:
        """Store ``text`` for the user ``name`` in the replicated state. True if it changed.

        With the ``prefix`` USER, ``text`` is the user's ACL rules. With FILE_USER, it is a copy of
        the user's line in the ACL file, kept to detect later edits.
        """
        return self._service.proposer.update_system_key(
            prefix + encode_arg(name),
            lambda old: None if old == text else text,
            forward_to_leader=True,
        )


def _text(user: User | None) -> bytes:
    return b"" if user is None else encode_arg(user.stored_text)


def _shown(change: LineChange) -> str:
    return printable(encode_arg(change.name))


def _difference(change: LineChange) -> str:
    return "its line was removed" if change.line is None else "its line is not applied"
