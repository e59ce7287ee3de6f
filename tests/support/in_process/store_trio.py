"""Nodes in one process, as in ``tests/raft/support/trio.py``, with the store as their state machine."""

from pathlib import Path

from kvstore.node.persistence.state_db import StateDb
from kvstore.node.persistence.state_machine import StoreMachine
from kvstore.protocol.replies import Reply
from kvstore.store.state.entry_payload import encode_payload
from tests.raft.support.trio import BaseServer, BaseTrio
from tests.support.states import read_one


def command(*argv: str) -> bytes:
    return encode_payload(1, [arg.encode() for arg in argv])


class StoreServer(BaseServer):
    """The store and its Raft node, wired as in ``kv_store_server.Server`` but without clients."""

    def load_machine(self, directory: Path) -> StoreMachine:
        self.state = StateDb(directory)
        self.machine = StoreMachine(self.state)
        return self.machine

    def stop(self) -> None:
        if self.is_up:
            super().stop()
            self.state.close()

    def set(self, key: str, value: str) -> int:
        """Write through this node, and return the log index of the write."""
        done = self.node.propose([command("SET", key, value)])
        assert [reply for results in done.results for reply, _ in results] == ["OK"]
        return done.last_index

    def holds(self, key: str) -> Reply:
        """Read ``key`` from this node's store, without a read barrier."""
        with self.machine.lock:
            return read_one(self.machine.store, [b"GET", key.encode()], 1)


class StoreTrio(BaseTrio[StoreServer]):
    server_type = StoreServer
