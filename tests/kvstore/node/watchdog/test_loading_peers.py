"""A member that is loading its data is not taken for dead, unless the load stalls."""

from types import SimpleNamespace
from unittest.mock import Mock

from kvstore.node.watchdog import loading_peers
from kvstore.node.watchdog.loading_peers import STALLED_S, LoadingPeers


def test_loading_member_counts_as_down_once_its_progress_stalls(monkeypatch):
    service = Mock()
    peers, member = LoadingPeers(service), SimpleNamespace(node_id="node3", member_id="m")
    monkeypatch.setattr(loading_peers, "share_in_reply", lambda reply, _: reply["share"])

    def is_loading(now_s, share):
        service.clock.now_s.return_value = now_s
        service.query_member.return_value = {"share": share}
        peers._ask([member])
        return "node3" in service.health.loading_members

    assert is_loading(0, 0.1)
    assert is_loading(STALLED_S, 0.5)
    assert is_loading(1.5 * STALLED_S, 0.1)
    assert not is_loading(2 * STALLED_S, 0.5)
    assert is_loading(3 * STALLED_S, 0.6)
