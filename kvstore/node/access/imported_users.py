"""Finds the users that came from an ACL file, so that an import can delete those that it lacks.

Rule 1: a file is known by its absolute path. Each import adds that path to the *sources* of the
users that it lists. So the import of one file never deletes the users of another, or a user that
only ACL SETUSER has made.

Rule 2: the node's own ``--acl-file`` is a source of the users that have a record of their line
(``kvstore/node/access/file_users.py``). That covers a new cluster, and one from before level 12.

Rule 3: a file with the same users and rules as the node's ``--acl-file`` is a copy of it, and
counts as that file too.

This module does no I/O. ``kvstore/node/server_commands/acl_file_commands.py`` acts on it.
"""

import json
import os
from pathlib import Path
from typing import cast

from kvstore.node.access.acl_file import ImportedFile
from kvstore.node.access.file_users import HELD, first_text
from kvstore.node.access.users import parse_stored_user
from kvstore.protocol.arguments import decode_arg, encode_arg
from kvstore.settings.passwords import DEFAULT_USER
from kvstore.store.state.store import KeyValueStore
from kvstore.store.state.system_keys import FILE_USER, IMPORTED_USER
from raft.util.json_input import parse_json

# The paths of the files that a user came from. For the user ``default``, who can't be deleted, each
# path has the hashes of the passwords that its line gave.
Sources = dict[str, list[str]]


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
    return cast(Sources, parse_json(text or b"{}"))
