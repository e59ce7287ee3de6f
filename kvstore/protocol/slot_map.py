"""After a migration to another store, such as a Redis Cluster: which node has which hash slots."""

from collections.abc import Sequence
from typing import Final, NamedTuple

from raft.util.json_input import parse_json

SLOTS: Final = 16384


class ShardNode(NamedTuple):
    """A node as CLUSTER SLOTS names it."""

    host: str
    port: int
    id: str = ""  # the node's id, if it belongs to a Redis Cluster

    def __str__(self) -> str:
        return f"{self.host}:{self.port}"


class Shard(NamedTuple):
    """One slot range of CLUSTER SLOTS, with its nodes."""

    first: int
    last: int
    nodes: Sequence[ShardNode]  # the master comes first

    @property
    def master(self) -> ShardNode:
        return self.nodes[0]


def parse_shards(text: bytes) -> list[Shard]:
    """Parse a slot map from JSON. Raises ValueError unless each slot has a master."""
    try:
        shards = sorted(
            Shard(int(first), int(last), [ShardNode(str(h), int(p), str(i)) for h, p, i in nodes])
            for first, last, nodes in parse_json(text)
        )
    except TypeError as error:
        raise ValueError("expected lists") from error
    following = 0
    for shard in shards:
        if shard.first != following or not shard.nodes:
            raise ValueError(f"slot {following} is not assigned")
        following = shard.last + 1
    if following != SLOTS:
        raise ValueError(f"slot {following} is not assigned")
    return shards
