"""Tells an edit of a node's ACL file from an outdated copy of it.

Each node has its own copy of the file. A restart or ``ACL LOAD`` applies that copy to all nodes, so
an outdated one would undo a revocation. The replicated state therefore keeps the file's history.

Rule 1: the *current version* is the last one whose lines were all in effect. Its *holders* are the
members whose copies have been seen with it. If a holder's copy differs now, it was *edited*.

Rule 2: an old image of a holder's machine looks like an edit too. So a restart applies an edit only
once most voters have it. Until then it only deletes users, and only if the copy is no old version.

Rule 3: a *login* is a user's name with one of its passwords, or with ``nopass``. A line *revives* a
login if an earlier version had that login, and the user has lost it since. A restart never
applies such a line.

This module does no I/O. ``kvstore/node/service/user_writer.py`` stores the history.
"""

import hashlib
import json
from collections.abc import Collection, Iterable
from dataclasses import asdict, dataclass, field, replace
from functools import cached_property
from typing import Any, Final, Self, cast

from kvstore.node.access.users import User
from kvstore.protocol.arguments import encode_arg
from raft.core.membership import MemberId
from raft.util.json_input import parse_json

# How many fingerprints the history keeps beside those of the current version.
OLD_FINGERPRINTS_MAX: Final = 2000


@dataclass(frozen=True)
class FileHistory:
    """The current version of the nodes' ACL file, and what earlier versions had."""

    digest: str = ""  # of the current version, from ``digest_users``
    holders: list[MemberId] = field(default_factory=list)
    # Short hashes of all versions, their holders and their logins, with the newest last.
    fingerprints: list[str] = field(default_factory=list)
    edits: dict[MemberId, str] = field(default_factory=dict)  # the digest of each edited copy

    @classmethod
    def decode(cls, text: bytes | None) -> Self:
        return cls(**cast(dict[str, Any], parse_json(text or b"{}")))

    def encode(self) -> bytes:
        return json.dumps(asdict(self), separators=(",", ":")).encode()

    @cached_property
    def _known(self) -> frozenset[str]:
        return frozenset(self.fingerprints)

    def with_version(
        self, digest: str, lines: Iterable[User], holders: Collection[MemberId]
    ) -> FileHistory:
        """Return the history with this version as the current one, and with these holders too."""
        is_same = digest == self.digest
        edits = {key: each for key, each in self.edits.items() if is_same and key not in holders}
        holders = sorted({*holders, *(self.holders if is_same else ())})
        logins = {each for line in lines for each in _fingerprint_logins(line)}
        new = {*map(_fingerprint, (digest, *holders)), *logins}
        old = [each for each in self.fingerprints if each not in new]
        return FileHistory(digest, holders, [*old[-OLD_FINGERPRINTS_MAX:], *sorted(new)], edits)

    def is_edit(self, digest: str, member_id: MemberId) -> bool:
        """Whether this member's copy was the current version, and has changed since."""
        return member_id in self.holders and digest != self.digest

    def with_edit(self, digest: str, member_id: MemberId) -> FileHistory:
        """Return the history with this member's copy among the edits, if it is one."""
        is_edit = self.is_edit(digest, member_id)
        return replace(self, edits=self.edits | {member_id: digest}) if is_edit else self

    def is_agreed(self, digest: str, voters: Collection[MemberId]) -> bool:
        """Whether this edit has reached most of the ``voters`` that had the current version."""
        holders = [each for each in self.holders if each in voters]
        return 2 * sum(self.edits.get(each) == digest for each in holders) > len(holders)

    def is_old_version(self, digest: str) -> bool:
        return _fingerprint(digest) in self._known

    def is_revival(self, line: User, stored: User | None) -> bool:
        """Whether this line would give the stored user a login that was taken from it."""
        return not self._known.isdisjoint(_fingerprint_logins(line) - _fingerprint_logins(stored))

    def is_outdated(self, digest: str, member_id: MemberId, members: Collection[MemberId]) -> bool:
        """Whether the copy of a member that is no holder must be taken for an earlier version.

        That is also so if the member has never been a holder, while another one of ``members`` is.
        Its copy may be from before the history began.
        """
        is_unknown = _fingerprint(member_id) not in self._known
        return self.is_old_version(digest) or (
            is_unknown and any(each in members for each in self.holders)
        )


def _fingerprint_logins(user: User | None) -> set[str]:
    if user is None or not user.is_on:
        return set()
    passwords = user.passwords if user.needs_password else ("nopass",)
    return {_fingerprint(f"{user.name} {each}") for each in passwords}


def _fingerprint(text: str) -> str:
    return hashlib.sha256(encode_arg(text)).hexdigest()[:16]
