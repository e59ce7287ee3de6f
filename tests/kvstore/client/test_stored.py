"""The wrappers for stored hashes, lists and sets behave like Python's dict, list and set."""

from collections.abc import Iterator

import pytest

from kvstore.client import KVStoreClient
from kvstore.errors import BadRequestError
from kvstore.node.connections.listener import TCPServer


@pytest.fixture
def client(server: TCPServer) -> Iterator[KVStoreClient]:
    host, port = server.socket.getsockname()
    with KVStoreClient([f"{host}:{port}"]) as connected:
        yield connected


def test_python_client_lets_a_hash_be_used_like_a_dict(client: KVStoreClient) -> None:
    fields, expected = client.hash_at("user"), dict[str, object]()
    for each in (fields, expected):
        each["name"] = "Ann"
        each.update({"age": 5, "tags": ["a", "b"]}, city="Paris")
        each.setdefault("age", 7)
        each.setdefault("new", None)
        del each["city"]

        assert each.pop("tags") == ["a", "b"]
        assert ("name" in each, "city" in each) == (True, False)
        assert each.get("city", "none") == "none"
        with pytest.raises(KeyError):
            each["city"]
        with pytest.raises(KeyError):
            del each["city"]

    assert fields.copy() == dict(fields) == expected
    assert (len(fields), [*fields], [*fields.values()]) == (3, [*expected], [*expected.values()])
    assert fields.increment("age", 2) == 7
    with pytest.raises(BadRequestError, match="'user' holds a collection"):
        client.gets("user")
    fields.clear()
    assert not client.exists("user")


def test_wrapper_for_a_stored_list_behaves_like_a_python_list(client: KVStoreClient) -> None:
    values = client.list_at("jobs")
    values.extend([{"id": number} for number in range(10)])
    values.append("last")
    values.appendleft("first")
    values[1] = 1.5
    values.remove("last")
    expected = ["first", 1.5, *({"id": number} for number in range(1, 10))]

    assert [*values] == values[:] == expected
    assert len(values) == len(expected)
    assert expected[3] in values
    for part in (slice(2, 5), slice(-3, None), slice(None, -2), slice(0, 0), slice(None, None, -1)):
        assert values[part] == expected[part], part
    assert (values[-1], values.popleft(), values.pop()) == (expected[-1], "first", expected[-1])
    with pytest.raises(ValueError, match="not in the list"):
        values.remove("last")
    values.clear()
    for operation in (
        values.pop,
        values.popleft,
        lambda: values[0],
        lambda: values.__setitem__(0, "first"),
    ):
        with pytest.raises(IndexError):
            operation()


def test_wrapper_for_a_stored_set_behaves_like_a_python_set(client: KVStoreClient) -> None:
    members = client.set_at("tags")
    members.update(["a", "b", 3])
    members |= {"c"}
    members.add("a")
    members.discard("b")
    members.discard("never there")

    assert set(members) == {"a", "c", 3}
    assert ("a" in members, "b" in members, len(members)) == (True, False, 3)
    with pytest.raises(TypeError, match="a member is text"):
        members.add({"no": "member"})  # type: ignore[arg-type]
    assert members & {"a", "x"} == {"a"}
    assert members - {"a"} == {"c", 3}
    members.clear()
    assert not client.exists("tags")
