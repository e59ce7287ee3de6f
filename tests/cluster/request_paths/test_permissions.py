"""ACL permissions are enforced on each request path."""

import pytest

from kvstore.errors import KVError
from tests.cluster.request_paths.nodes import Nodes, fresh
from tests.cluster.request_paths.paths import OpenPath, Script

pytestmark = [pytest.mark.cluster, pytest.mark.proof]

SAMPLE_EVERY = 1  # CI runs these tests on every path: see conftest.py.


def test_user_cannot_read_or_write_a_key_outside_its_acl_patterns(
    nodes: Nodes, open_path: OpenPath
) -> None:
    request_path = open_path(user=nodes.new_user())
    written, read = fresh("other"), fresh("other")
    request_path.feed(written)
    request_path.fill(read)

    assert isinstance(request_path.execute(*request_path.writing(written)), KVError)
    assert isinstance(request_path.execute(*request_path.reading(read)), KVError)
    assert not nodes.exists(written)
    assert not isinstance(request_path.write(fresh()), KVError)


def test_user_with_read_only_access_to_a_key_cannot_pass_the_key_to_a_script(
    nodes: Nodes, open_path: OpenPath
) -> None:
    """As in Redis, passing a key to a script requires permission to write that key."""
    request_path = open_path(user=nodes.new_user("%R~shown:*"))
    key = fresh("shown")

    assert isinstance(request_path.read(key), KVError) == isinstance(request_path, Script)


def test_read_only_acl_pattern_forbids_writes(nodes: Nodes, open_path: OpenPath) -> None:
    request_path = open_path(user=nodes.new_user("%R~shown:*"))
    key = fresh("shown")
    request_path.feed(key)

    assert isinstance(request_path.execute(*request_path.writing(key)), KVError)
    assert not nodes.exists(key)


def test_command_forbidden_by_the_acl_is_not_executed(nodes: Nodes, open_path: OpenPath) -> None:
    kind = type(open_path())
    request_path, key = open_path(user=nodes.new_user(f"-{kind.writes}")), fresh()
    request_path.feed(key)

    assert isinstance(request_path.execute(*request_path.writing(key)), KVError)
    assert not nodes.exists(key)


def test_denied_write_appears_in_the_acl_log(nodes: Nodes, open_path: OpenPath) -> None:
    user = nodes.new_user()
    request_path, key = open_path(user=user), fresh("other")
    request_path.feed(key)
    request_path.execute(*request_path.writing(key))

    logs = [nodes.ask("ACL", "LOG", at=node_id) for node_id in nodes.node_ids]
    assert f"b'{user}'" in str(logs)


CHANGES = {
    "may no longer use the command": ("SETUSER", "-@all"),
    "may no longer use the key": ("SETUSER", "resetkeys"),
    "was deleted": ("DELUSER",),
}


@pytest.mark.parametrize("change", CHANGES.values(), ids=CHANGES)
def test_acl_revocation_applies_to_a_queued_or_blocked_request(
    nodes: Nodes, open_path: OpenPath, change: tuple[str, ...]
) -> None:
    what, *rules = change
    for is_write in (True, False):
        user, key = nodes.new_user(), fresh()
        request_path = open_path(user=user)
        give = request_path.feed if is_write else request_path.fill

        def change_user() -> None:
            nodes.ask("ACL", what, user, *rules)  # noqa: B023
            give(key)  # noqa: B023

        args = request_path.writing(key) if is_write else request_path.reading(key)
        assert isinstance(request_path.execute(*args, meanwhile=change_user), KVError)
        assert not (is_write and nodes.exists(key))


def test_lagging_secondary_refuses_a_read_after_an_acl_revocation(
    nodes: Nodes, open_path: OpenPath
) -> None:
    for _ in range(3):  # The read races with the secondary's catch-up, so try several times.
        user, key = nodes.new_user(), fresh()
        request_path = open_path(user=user)
        request_path.fill(key)
        request_path.begin(*request_path.reading(key))
        nodes.cluster.suspend(nodes.secondary)
        try:
            nodes.ask("ACL", "SETUSER", user, "resetkeys")
            request_path.fill(key, "secret")
            request_path.send_rest()
        finally:
            nodes.cluster.resume(nodes.secondary)

        assert isinstance(request_path.reply(), KVError)
