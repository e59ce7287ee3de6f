"""Compares the users of an ACL file, or of a redis.conf, with the replicated users.

A user may differ from its line in the file because the line was edited, or because ``ACL SETUSER``
has changed the user. To tell which, the replicated state keeps a *record* of the line that was last
applied.

Rule 1: a line is applied only if it differs from its record, not whenever it differs from the user.
So if ``ACL SETUSER`` removes a password, the unedited line in the file does not add it back.

Rule 2: a user that was created at the cluster's bootstrap needs no record. Until that user first
changes, its line is compared with the user itself.

Rule 3: a user with neither a line nor a record is not managed by the file, and is left alone.

This module does no I/O. ``kvstore/node/watchdog/user_files.py`` acts on the changes.
"""

from collections.abc import Collection, Iterable
from dataclasses import replace
from typing import Final, NamedTuple

from kvstore.node.access.users import User, parse_stored_user, replicated_user
from kvstore.protocol.arguments import decode_arg, encode_arg
from kvstore.settings.passwords import DEFAULT_USER
from kvstore.store.state.store import KeyValueStore
from kvstore.store.state.system_keys import FILE_USER, USER

# The replicated state keeps a copy of each user's line in the ACL file, to detect edits. At an
# upgrade, an edit that may be unintended is only reported, and not applied. The copy of that line
# then gets this prefix. If the edit removed the line, the copy is just the prefix.
HELD: Final = b"? "


class LineChange(NamedTuple):
    """A pending change to one user in the ACL file: its line was added, edited or removed."""

    name: str
    line: User | None  # the user as the ACL file defines it now; None if its line was removed
    # The user as the cluster's copy of its line defines it; None if there is no such copy.
    record: User | None
    stored: User | None  # the user as the cluster has it now; None if it is not stored
    # True if an earlier start saw this same edit, but did not apply it because it may be
    # unintended. See ``HELD``.
    is_held: bool

    @property
    def _current(self) -> User | None:
        return self.stored or replicated_user(self.name, None)

    def has_effect(self, node_hashes: Collection[str]) -> bool:
        """Return whether this change is already in effect: the stored user matches the file.

        ``node_hashes`` are the hashes of this node's local passwords. They count as passwords of
        the ``default`` user, although they are not stored.
        """
        wanted, current = self.line or replicated_user(self.name, None), self._current
        if wanted is None or current is None:
            return wanted is current
        given = {*wanted.passwords} & {*node_hashes} if self.name == DEFAULT_USER else set()
        return _is_same(wanted, replace(current, passwords=(*current.passwords, *given)))

    @property
    def is_open(self) -> bool:
        """Whether the user, as the cluster has it now, can log in without a password."""
        return self._current is not None and self._current.is_open

    @property
    def is_new_user(self) -> bool:
        """Whether this change adds a user that the cluster does not have yet."""
        return self.record is None and self._current is None

    @property
    def is_harmless(self) -> bool:
        """Whether this change only deletes a user who is already disabled."""
        return self.line is None and self.stored is not None and not self.stored.is_on

    @property
    def locks(self) -> bool:
        """Whether the ACL file disables this user, or requires a password for it."""
        return self.line is not None and not self.line.is_open

    @property
    def may_undo_a_command(self) -> bool:
        """Whether applying this line of the ACL file might undo an ACL SETUSER.

        Data from below level 11 has no record of the applied lines. So a line that looks new
        may have been applied long ago, and ACL SETUSER may have changed the user since.
        """
        return self.line is not None and self.record is None and not self.is_open

    @property
    def result(self) -> User | None:
        """The user as it will be stored after this change, or None if it is to be deleted."""
        if self.line is not None or self.name != DEFAULT_USER:
            return self.line
        if self.stored is None or self.record is None or _is_same(self.stored, self.record):
            return None
        # The line for ``default`` was removed from the ACL file. Normally that resets the user to
        # ``nopass``. But ACL SETUSER has changed this user too, and a reset would drop any password
        # that it has set. So remove only the passwords that came from the file.
        kept = (each for each in self.stored.passwords if each not in self.record.passwords)
        return replace(self.stored, passwords=tuple(kept))


def line_changes(
    store: KeyValueStore, lines: Iterable[User], named: Iterable[str]
) -> list[LineChange]:
    """Return the edits to an ACL file that have not been applied to the replicated users yet.

    ``lines`` are the users that the file defines now. ``named`` has the names of the users that the
    file defined before (see ``recorded_names``), so that removed lines are found too.
    """
    by_name: dict[str, User | None] = dict.fromkeys(named)
    # Convert the lines to their stored form, so that two spellings of the same rules are equal.
    by_name |= {each.name: parse_stored_user(each.name, each.stored_text) for each in lines}
    changes = []
    for name, line in by_name.items():
        key = encode_arg(name)
        text = store.system_value(FILE_USER + key) or first_text(store, key)
        record = _parse(name, text.removeprefix(HELD))
        is_same = line is not None and record is not None and _is_same(line, record)
        if not is_same or text.startswith(HELD):
            stored = _parse(name, store.system_value(USER + key))
            is_held = is_same or (line is None and text == HELD)
            changes.append(LineChange(name, line, record, stored, is_held))
    return changes


def recorded_names(store: KeyValueStore) -> list[str]:
    """Return the names of the users that the cluster has taken from an ACL file so far.

    A user that was created along with the cluster came from such a file too, and counts until that
    user is first changed. The caller holds the store lock.
    """
    first = filter(store.is_first_user, store.user_names())
    return sorted(map(decode_arg, {*first, *store.file_user_names()}))


def first_text(store: KeyValueStore, name: bytes) -> bytes:
    """Return the rules that a user was given when the cluster was created.

    Returns b"" if the user was added or changed later, because only the current rules are stored.
    """
    # ``is_first_user`` checks that the user has never been changed. Call it after reading the
    # rules, so that it also catches a change that another thread makes during the read.
    text = store.system_value(USER + name)
    return text if text and store.is_first_user(name) else b""


def _parse(name: str, text: bytes | None) -> User | None:
    return parse_stored_user(name, decode_arg(text)) if text else None


def _is_same(one: User, other: User) -> bool:
    has_same_passwords = {*one.passwords} == {*other.passwords}
    return has_same_passwords and replace(one, passwords=()) == replace(other, passwords=())
