"""Records the commands that a store would send to Redis replicas as it applies log entries."""

from kvstore.node.feeds.psync.command_rewrite import CommandRewriter
from kvstore.protocol.fast_path import FastPathSets
from kvstore.protocol.replies import Argv, Reply
from kvstore.store.data.engine.dirty_rows import ModifiedKeys
from kvstore.store.state.local.apply_observers import ApplyObserver
from kvstore.store.state.store import KeyValueStore


class RecordedEffects(ApplyObserver):
    def __init__(self, store: KeyValueStore) -> None:
        self._database = 0  # the database that a replica would have selected
        self._heard: list[Argv] = []
        self.follow(store)

    def follow(self, store: KeyValueStore) -> None:
        """Observe ``store`` from now on. It must have the same state as the previous store."""
        self._effects = CommandRewriter(store)
        store.local.observers = [self]
        store.update_observers()

    def take(self) -> list[Argv]:
        """Return the commands recorded since the last call."""
        taken, self._heard = self._heard, []
        return taken

    def observes_writes(self) -> bool:
        return True

    def on_sets(self, index: int, sets: FastPathSets, revision: int) -> None:
        self._add(0, [*sets])

    def on_command(
        self, index: int, database: int, argv: Argv, reply: Reply, touched: ModifiedKeys
    ) -> None:
        self._add(database, self._effects.rewrite(database, argv, reply, touched))

    def _add(self, database: int, commands: list[Argv]) -> None:
        if commands and database != self._database:
            self._heard.append([b"SELECT", b"%d" % database])
            self._database = database
        self._heard += commands
