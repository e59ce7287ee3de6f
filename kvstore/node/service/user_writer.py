"""``UserWriter``: changes the replicated users, and the records of the files that they came from.

A change is not logged as a list of rules. The node computes the resulting user, and writes that to
the Raft log. So the log has no password in clear text, and nodes of different versions can't
interpret the rules differently.

Each user is changed by its own entry. All methods wait for the log, and raise KVError or a
RaftError. They are safe to repeat after that.
"""

from collections.abc import Callable, Collection, Iterable, Mapping, Sequence
from dataclasses import replace
from functools import partial

from kvstore.errors import BadRequestError, NotYetKnownError
from kvstore.node.access.acl_file import digest_users, has_administrator, may_change_users
from kvstore.node.access.file_history import FileHistory
from kvstore.node.access.file_users import first_text
from kvstore.node.access.users import User, replicated_user
from kvstore.node.service.service import Service
from kvstore.protocol.arguments import decode_arg, encode_arg
from kvstore.settings.passwords import DEFAULT_USER
from kvstore.store.state.system_keys import ACL_FILE_HISTORY, FILE_USER, IMPORTED_USER, USER

# The users whose lines were removed from a file. The user ``default`` can't be deleted, so it has
# the hashes of the passwords that it loses.
type Removals = Mapping[str, Collection[str]]


class UserWriter:
    """Writes users as they are stored: without this node's own passwords for ``default``."""

    def __init__(self, service: Service, *, forward_to_leader: bool | None = None) -> None:
        self._service = service
        self._update_key = partial(
            service.proposer.update_system_key, forward_to_leader=forward_to_leader
        )

    # ---- One user ----

    def find(self, name: str) -> User | None:
        return replicated_user(name, self._service.store.system_value(USER + encode_arg(name)))

    def update(self, name: str, change: Callable[[User | None], User | None]) -> bool:
        """Replace a user with ``change(user)``, or delete it if that is None. True if it changed."""

        def change_text(old: bytes) -> bytes | None:
            new = change(replicated_user(name, old))
            level = self._service.store.cluster_level.level
            if new is not None and level < new.level:
                raise NotYetKnownError.at(level, new.level)
            text = _encode_user(new)
            return None if text == old else text

        self._keep_first_line(name)
        return self._update_key(USER + encode_arg(name), change_text)

    def rewrite(self, name: str) -> None:
        """Store a user again as it is, so that every node checks its clients' writes again."""
        self._keep_first_line(name)
        self._update_key(
            USER + encode_arg(name), lambda old: old or _encode_user(replicated_user(name, None))
        )

    def delete(self, name: str) -> bool:
        """Delete a user, and return whether it existed. A later user of that name has no sources."""
        existed = self.update(name, lambda _: None)
        self._store(IMPORTED_USER, name, None)
        return existed

    def revoke(self, name: str, hashes: Collection[str]) -> None:
        """Delete a user whose line was removed. The user ``default`` only loses these passwords."""
        if name == DEFAULT_USER:
            # Redis resets this user to ``nopass``. That would open the cluster.
            self.update(name, partial(_drop_passwords, hashes))
            self._store(IMPORTED_USER, name, None)
        else:
            self.delete(name)

    def record_line(self, name: str, line: User | None) -> None:
        """Record a user's line in the nodes' ACL file as applied. None stands for no line."""
        self._store(FILE_USER, name, line)

    def _keep_first_line(self, name: str) -> None:
        """Before a user's first change, save the rules that it got from the ACL file.

        A later comparison with this copy shows whether the file was edited.
        """
        key = encode_arg(name)
        if line := first_text(self._service.store, key):
            self._update_key(FILE_USER + key, lambda old: None if old else line)

    def _store(self, prefix: bytes, name: str, user: User | None) -> None:
        key, text = prefix + encode_arg(name), _encode_user(user)
        if (self._service.store.system_value(key) or b"") != text:
            self._update_key(key, lambda old: None if old == text else text)

    # ---- A file ----

    def list_names(self) -> list[str]:
        with self._service.machine.metadata_lock():
            return sorted({DEFAULT_USER, *map(decode_arg, self._service.store.user_names())})

    def leaves_administrator(self, lines: Iterable[User], removals: Removals) -> bool:
        """Whether somebody could still log in at this node and change users after these changes."""
        users = {name: self.find(name) for name in self.list_names() if name not in removals}
        if DEFAULT_USER in removals:
            users[DEFAULT_USER] = _drop_passwords(removals[DEFAULT_USER], self.find(DEFAULT_USER))
        users |= {each.name: each for each in lines}
        default = users[DEFAULT_USER]
        assert default is not None
        has_own_login = bool(self._service.access.node_hashes) and may_change_users(default)
        return has_own_login or has_administrator(filter(None, users.values()))

    def apply_lines(self, lines: Sequence[User], removals: Removals) -> list[str]:
        """Apply lines of this node's ACL file, and return the names of the users that have changed."""
        if not self.leaves_administrator(lines, removals):
            raise BadRequestError(
                "no user was changed, because no administrator could log in afterwards. Add a line "
                "for a user with a password and +@all"
            )
        changed = []
        # Administrators come first and removals last, so that an interruption locks nobody out.
        for line in sorted(lines, key=lambda each: not may_change_users(each)):
            if self.update(line.name, partial(_replace_user, line)):
                changed.append(line.name)
            self.record_line(line.name, line)
        for name, hashes in removals.items():
            self.revoke(name, hashes)
            self.record_line(name, None)
        return [*changed, *removals]

    def read_history(self) -> FileHistory:
        return FileHistory.decode(self._service.store.system_value(ACL_FILE_HISTORY))

    def record_version(self, digest: str, lines: Sequence[User], *, is_own: bool) -> None:
        """Make a file the current version. ``is_own`` says that this node's copy is equal to it."""
        holders = [self._service.node.identity.member_id] if is_own else []
        self._update_history(lambda old: old.with_version(digest, lines, holders))

    def record_own_edit(self, lines: Sequence[User]) -> None:
        """Tell the other nodes what this node's copy of the ACL file has, if it was edited."""
        member_id = self._service.node.identity.member_id
        self._update_history(lambda old: old.with_edit(digest_users(lines), member_id))

    def _update_history(self, change: Callable[[FileHistory], FileHistory]) -> None:
        def change_text(text: bytes) -> bytes | None:
            new = change(old := FileHistory.decode(text))
            return None if new == old else new.encode()

        if change_text(self._service.store.system_value(ACL_FILE_HISTORY) or b""):
            self._update_key(ACL_FILE_HISTORY, change_text)

    def record_own_version(self, lines: Sequence[User]) -> None:
        """Make this node's copy of the ACL file the current version, as its lines are in effect."""
        self.record_version(digest_users(lines), lines, is_own=True)


def _encode_user(user: User | None) -> bytes:
    return b"" if user is None else encode_arg(user.stored_text)


def _replace_user(line: User, _: User | None) -> User:
    return line


def _drop_passwords(hashes: Collection[str], user: User | None) -> User:
    assert user is not None
    return replace(user, passwords=tuple(each for each in user.passwords if each not in hashes))
