"""A command that names a level is refused until the cluster has reached that level."""

import pytest
import redis

from kvstore.store.commands import registry
from kvstore.version import OLDEST_PEER, PROGRAM
from tests.support.in_process.prompt_node import agree_on, client_of


@pytest.mark.parametrize("level", [OLDEST_PEER.level])
@pytest.mark.parametrize(
    ("field", "value"), [("level", PROGRAM.level), ("level_of", lambda _: PROGRAM.level)]
)
def test_new_write_is_refused_until_every_member_supports_it(
    server, node, monkeypatch, field, value
):
    """No command is newer than the level before, so the test declares GETDEL to be."""
    monkeypatch.setattr(registry.COMMANDS["GETDEL"], field, value)
    monkeypatch.setattr(registry, "COMMANDS_LEVEL", PROGRAM.level)
    with client_of(server) as client:
        assert client.set("k", "v")
        with pytest.raises(redis.ResponseError, match="not all members know"):
            client.getdel("k")

        agree_on(node.store, PROGRAM.level)

        assert client.getdel("k") == "v"
