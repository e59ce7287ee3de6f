"""``PoppedKeys``: the keys to which an element of a blocking pop may still be put back.

Such an element logically remains in its key, even if the pop has emptied and so deleted the key.
A command that concerns the key as a whole therefore concerns the element too:

- The element expires with the key. EXPIRE and PERSIST change when.
- It follows the key through RENAME, MOVE and SWAPDB.
- It is *discarded* if the key is deleted, flushed, evicted or overwritten, and then never returns.

Commands on single elements, such as LPOP and LREM, don't affect it, even if they empty the key.

Nothing here advances the store's revision, because no command can see these elements.
``kvstore/store/state/undo_records.py`` adds and releases the keys, saves their changes, and puts the
elements back. The caller holds the store lock.
"""

from collections.abc import Callable
from dataclasses import dataclass

from kvstore.store.data.engine.execution_context import ExecutionContext, ExpiryTime
from kvstore.store.data.engine.expire_options import ExpireOptions


@dataclass(eq=False, slots=True)
class PoppedKey:
    """The current name and expiry of a key from which elements were popped."""

    id: bytes
    database: int
    key: bytes
    expires_at: ExpiryTime | None
    is_discarded: bool = False
    records_count: int = 0  # how many undo records refer to it

    def has_expired(self, context: ExecutionContext) -> bool:
        return self.expires_at is not None and context.has_passed(self.expires_at)


class PoppedKeys:
    """The ``PoppedKey`` objects of all databases, except the discarded ones."""

    def __init__(self) -> None:
        # By key, and then by database. Frequent commands test ``key in names`` before they call a
        # method, so that other keys cost them a single lookup.
        self.names: dict[bytes, dict[int, PoppedKey]] = {}
        self.on_change: Callable[[PoppedKey], None] = lambda _: None
        # The keys that have entered or left ``names`` since the script worker was last told. None
        # while there is no worker to tell.
        self.toggled_names: set[bytes] | None = None

    def find(self, database: int, key: bytes) -> PoppedKey | None:
        return self.names[key].get(database) if key in self.names else None

    def add(self, popped: PoppedKey) -> None:
        if popped.key not in self.names:
            self.names[popped.key] = {}
            self._toggle(popped.key)
        self.names[popped.key][popped.database] = popped

    def remove(self, popped: PoppedKey) -> None:
        del self.names[popped.key][popped.database]
        if not self.names[popped.key]:
            del self.names[popped.key]
            self._toggle(popped.key)

    def _toggle(self, key: bytes) -> None:
        if self.toggled_names is not None:
            self.toggled_names ^= {key}

    def _list(self) -> list[PoppedKey]:
        return [popped for by_database in self.names.values() for popped in by_database.values()]

    def _discard(self, popped: PoppedKey) -> None:
        self.remove(popped)
        popped.is_discarded = True
        self.on_change(popped)

    # ---- What commands do to a key ----

    def discard(self, database: int, key: bytes) -> None:
        """Discard the elements that were popped from a key."""
        if popped := self.find(database, key):
            self._discard(popped)

    def flush(self, database: int | None) -> None:
        """Discard the elements that were popped in a database, or with None in any database."""
        for popped in self._list():
            if database in (None, popped.database):
                self._discard(popped)

    def discard_expired(self, context: ExecutionContext) -> None:
        for popped in self._list():
            if popped.has_expired(context):
                self._discard(popped)

    def set_expiry(
        self,
        context: ExecutionContext,
        database: int,
        key: bytes,
        expires_at: ExpiryTime | None,
        options: ExpireOptions | None = None,
    ) -> None:
        """Change when a key's popped elements expire, if the conditions in ``options`` hold.

        Elements that have already expired are discarded instead.
        """
        popped = self.find(database, key)
        if popped is None:
            return
        if options is not None and expires_at is not None:
            present_ms = popped.expires_at and context.to_cluster_ms(popped.expires_at)
            if not options.allow(present_ms, context.to_cluster_ms(expires_at)):
                return
        if popped.has_expired(context) or (
            expires_at is not None and context.has_passed(expires_at)
        ):
            self._discard(popped)
        elif popped.expires_at != expires_at:
            popped.expires_at = expires_at
            self.on_change(popped)

    def move(self, database: int, key: bytes, new_database: int, new_key: bytes) -> None:
        """Let the popped elements follow their key to another name or database.

        They stay behind if elements were popped from the new key too, so that neither are lost.
        """
        popped = self.find(database, key)
        if popped and not self.find(new_database, new_key):
            self.remove(popped)
            popped.database, popped.key = new_database, new_key
            self.add(popped)
            self.on_change(popped)

    def swap(self, one: int, other: int) -> None:
        """Let the popped elements follow their keys through a SWAPDB."""
        swapped = [popped for popped in self._list() if popped.database in (one, other)]
        for popped in swapped:
            self.remove(popped)
        for popped in swapped:
            popped.database = other if popped.database == one else one
            self.add(popped)
            self.on_change(popped)
