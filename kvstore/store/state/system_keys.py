"""System keys: the cluster's own metadata, in a keyspace that clients can't select.

    SYSTEM name version text     compare-and-set a system key by its version; "" deletes it

System keys are replicated, hashed and saved like any key. Most of their names are defined here. A
few are defined in the module that encodes their value, such as ``kvstore/store/state/pause.py``. The
caller holds the store lock, except where noted.
"""

from collections.abc import Iterable
from typing import Final

from kvstore.store.data.engine.blocks import Blocks
from kvstore.store.data.engine.databases import SYSTEM_TABLE, Databases
from kvstore.store.data.engine.dirty_rows import KeyRow
from kvstore.store.data.engine.execution_context import ExecutionContext, ExpiryTime
from kvstore.store.data.engine.keyspace import Keyspace
from kvstore.store.data.engine.popped_keys import PoppedKeys
from kvstore.store.data.engine.value_types import Value

# The prefix of a user's ACL rules (``kvstore/node/access/users.py``).
USER: Final = b"user "
# The key "file user <name>" holds the user's line from the ACL file, as last imported. Comparing it
# with the file shows whether the line was edited since (``kvstore/node/access/file_users.py``).
FILE_USER: Final = b"file user "
# The key "imported user <name>" names the ACL files that the user was imported from
# (``kvstore/node/access/imported_users.py``). It exists from USER_SOURCES_LEVEL on.
IMPORTED_USER: Final = b"imported user "
# The versions of the nodes' ACL file (``kvstore/node/access/file_history.py``).
ACL_FILE_HISTORY: Final = b"acl file history"
# The ACL rules that the user ``default`` had when the cluster was raised to level 11. A password in
# these rules may be an unwanted copy of a node's configured password
# (``kvstore/node/access/copied_passwords.py``). The key is absent if the cluster had no ACL changes
# before the upgrade.
OLD_DEFAULT_USER: Final = b"old default user"
# This key is rewritten whenever an ACL user changes, so the key's own version tells when the ACL
# last changed. Its value does not matter. It exists from ACL_REVISION_LEVEL on.
ACL_REVISION: Final = b"acl revision"
# Set once members must prove to each other that they know the cluster's shared secret
# (``raft/transport/peer_auth.py``).
PEER_AUTH_REQUIRED: Final = b"proofs needed"
# These are set while the cluster requires a password, or client certificates, in the settings of
# each node (``kvstore/node/access/protections.py``). A restore reads them in the backup.
HAS_NODE_PASSWORD: Final = b"has node password"
NEEDS_CERTIFICATE: Final = b"needs client certificate"
# This is set while the cluster requires the stored password of the user ``default``, so that
# ``--access-optional`` does not suspend it.
NEEDS_LOGIN: Final = b"needs login"
# All function libraries (``kvstore/store/state/function_libraries.py``).
LIBRARIES: Final = b"libraries"
# The prefix of a loaded script, followed by its SHA-1 (``kvstore/node/scripts/script_cache.py``).
SCRIPT: Final = b"script "
# Each SCRIPT FLUSH sets this key to a new random value. A node that sees a new value clears its own
# script cache (``kvstore/node/scripts/script_cache.py``).
SCRIPTS_FLUSHED: Final = b"scripts flushed"
# Set once any client has used FOLLOW, which streams the changes of keys. From then on, all nodes
# keep a history of recent changes, so that a FOLLOW client can reconnect to any node and resume.
CHANGES_KEPT: Final = b"changes kept"
# The number of databases, if more than DATABASES. It never decreases.
DATABASE_COUNT: Final = b"databases"
# Maps each member to a small number. Client ids include that number, which makes them unique across
# the cluster (``kvstore/store/state/node_numbers.py``).
NODE_NUMBERS: Final = b"client places"
# The settings that CONFIG SET has changed for all nodes
# (``kvstore/node/server_commands/replicated_config.py``).
SETTINGS: Final = b"settings"
# Each key with this prefix holds a script call that a secondary has forwarded, until the primary
# has run it (``forwarded_script_entries.py``).
SCRIPT_REQUEST: Final = b"job "
# Each key with this prefix says how to put back an element that BLPOP or a similar command has
# popped. The key is deleted once the client confirms receipt (``kvstore/store/state/unacked_pops.py``).
DELIVERY: Final = b"delivery "
# Each key with this prefix says what has happened to a key since such a pop, for example that it
# was deleted or renamed (``kvstore/store/state/undo_records.py``).
POPPED_KEY: Final = b"popped key "
# The keys with these prefixes are the rows of the table of pub/sub subscriptions
# (``kvstore/store/state/subscriptions.py``).
SUBSCRIBER: Final = b"subscriber "
SUBSCRIPTION: Final = b"subscription "


class SystemKeyspace(Keyspace):
    """The keyspace for the cluster's own metadata, such as ACL users.

    Its keys never expire and emit no keyspace events. Large values are not split into blocks.
    """

    def __init__(
        self, context: ExecutionContext, databases: Databases[Keyspace], blocks: Blocks
    ) -> None:
        super().__init__(context, SYSTEM_TABLE, databases, blocks)
        self.dirty.table_number = SYSTEM_TABLE
        # SYSTEM_TABLE is also the number of a database, whose popped keys are not ours.
        self.popped = PoppedKeys()
        # A copy of each key's version and value, for readers without the store lock. Reading a long
        # value from the keyspace takes two lookups, and a write could come between them.
        self._current: dict[bytes, tuple[int, Value | None]] = {}
        # The size of each loaded script, by its SHA-1, with the oldest script first.
        self.script_sizes: dict[bytes, int] = {}

    # ---- Any thread, without the store lock ------------------------------------------------------

    def text_of(self, name: bytes) -> bytes | None:
        """A key's value; None if it is not set."""
        _, text = self._current.get(name, (0, None))
        assert not isinstance(text, str), "none is so long that it has blocks"
        return text

    def version_of(self, name: bytes) -> int:
        """Return the store's revision at the last write of this key, or 0 if the key is absent."""
        return self._current.get(name, (0, None))[0]

    # ---- Caller holds the store lock -------------------------------------------------------------

    def suffixes(self, prefix: bytes) -> list[bytes]:
        """Return the names of the keys that start with ``prefix``, with the prefix removed."""
        return [name.removeprefix(prefix) for name in self if name.startswith(prefix)]

    def compare_and_set(self, name: bytes, version: int, text: bytes) -> bool:
        """Set a key and return True, if it has this version. An empty ``text`` deletes the key."""
        if self.version_of(name) != version:
            return False
        if text:
            self.put(name, text)
        elif version:
            self.delete(name)
        if name.startswith(SCRIPT):
            self._index_script(name.removeprefix(SCRIPT), text)
        return True

    def set_keeping_revision(self, name: bytes, text: bytes) -> None:
        """Set a key, or delete it if ``text`` is empty, without advancing the store's revision.

        A script has to run again if the revision advances before its writes are applied. Scripts
        can't read this keyspace, so a change here is no reason to rerun them.
        """
        revision = self.context.revision
        if text:
            self.put(name, text)
        else:
            self.delete(name)
        self.context.revision = revision

    def _index_script(self, sha: bytes, text: bytes) -> None:
        self.script_sizes.pop(sha, None)
        if text:
            self.script_sizes[sha] = len(text)

    def put(
        self,
        key: bytes,
        value: Value,
        expires_at: ExpiryTime | None = None,
        event: str = "set",
        keeps_blocks: bool = False,
        keeps_version: bool = False,
    ) -> None:
        assert expires_at is None and not keeps_version
        super().put(key, value)
        self._current[key] = self.context.next_revision, value

    def delete(
        self,
        key: bytes,
        event: str = "del",
        *,
        keeps_blocks: bool = False,
        keeps_popped: bool = False,
    ) -> None:
        super().delete(key)
        del self._current[key]

    def load(self, rows: Iterable[KeyRow]) -> None:
        super().load(rows)
        self._current = {key: (version, value) for key, version, _, value in self._table.rows()}
        for sha in sorted(self.suffixes(SCRIPT), key=lambda sha: self.version_of(SCRIPT + sha)):
            self._index_script(sha, self.text_of(SCRIPT + sha) or b"")

    def notify(self, event: str, key: bytes) -> None:
        """Do nothing, because system keys emit no keyspace events."""
