"""Finds the users that came from an ACL file, so that an import can delete those that it lacks.

Rule 1: a file is known by its absolute path. Each import adds that path to the *sources* of the
users that it lists. So the import of one file never deletes the users of another, or a user that
only ACL SETUSER has made.

Rule 2: the node's own ``--acl-file`` is a source of the users that have a record of their line
(``kvstore/access/file_users.py``). That covers a new cluster, and one from before level 12.

Rule 3: a file with the same users and rules as the node's ``--acl-file`` is a copy of it, and
counts as that file too.

This module does no I/O. ``ACL LOAD`` in ``kvstore/server_commands/acl_commands.py`` acts on it.
"""

from __future__ import annotations

import hashlib
import json
import os
from collections.abc import Iterable
from pathlib import Path
from typing import NamedTuple, Self
from urllib.parse import quote, unquote

from kvstore.access.file_users import HELD, first_text
from kvstore.access.users import User, parse_stored_user
from kvstore.protocol.arguments import decode_arg, encode_arg
from kvstore.protocol.replies import Argv
from kvstore.settings.passwords import DEFAULT_USER
from kvstore.state.store import KeyValueStore
from kvstore.state.system_keys import FILE_USER, IMPORTED_USER

# The paths of the files that a user came from. For the user ``default``, who can't be deleted, each
# path has the hashes of the passwords that its line gave.
Sources = dict[str, list[str]]


class ImportedFile(NamedTuple):
    """What a node must know about an imported ACL file: the arguments of ACL LOAD."""

    path: str
    digest: str  # of all users and their rules
    default_hashes: list[str]  # the passwords of the user ``default``
    names: list[str]

    @classmethod
    def summarize(cls, path: Path, users: Iterable[User]) -> Self:
        by_name = {user.name: user for user in users}
        text = "\n".join(f"{name} {by_name[name].text}" for name in sorted(by_name))
        hashes = [*by_name[DEFAULT_USER].passwords] if DEFAULT_USER in by_name else []
        digest = hashlib.sha256(encode_arg(text)).hexdigest()
        # Links are not resolved, because Kubernetes gives a mounted file a new target at each edit.
        return cls(os.path.abspath(path), digest, hashes, [*by_name])

    @classmethod
    def decode(cls, args: Argv) -> Self:
        path, digest, hashes, *names = (
            unquote(decode_arg(each), errors="surrogateescape") for each in args
        )
        return cls(path, digest, [] if hashes == "-" else hashes.split(","), names)

    def encode(self) -> list[str]:
        """Return arguments without spaces or quotes, as a plain-text request needs them."""
        words = self.path, self.digest, ",".join(self.default_hashes) or "-", *self.names
        return [quote(each, errors="surrogateescape") for each in words]


def read_sources(store: KeyValueStore, name: str, node_file: Path | None) -> Sources:
    """Return the files that a user came from. ``node_file`` is this node's ``--acl-file``."""
    key = encode_arg(name)
    sources = _decode_sources(store.system_value(IMPORTED_USER + key))
    record = store.system_value(FILE_USER + key) or first_text(store, key)
    if node_file is not None and record:
        hashes = sources.setdefault(os.path.abspath(node_file), [])
        if name == DEFAULT_USER and (rules := record.removeprefix(HELD)):
            hashes += parse_stored_user(name, decode_arg(rules)).passwords
    return sources


def add_source(file: ImportedFile, name: str, old: bytes) -> bytes | None:
    """Return a user's stored sources with this file, or None if they have it already."""
    hashes = file.default_hashes if name == DEFAULT_USER else []
    new = json.dumps(_decode_sources(old) | {file.path: hashes}, sort_keys=True).encode()
    return None if new == old else new


def _decode_sources(text: bytes | None) -> Sources:
    sources: Sources = json.loads(text or b"{}")
    return sources
