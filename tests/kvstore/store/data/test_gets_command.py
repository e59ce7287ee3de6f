"""The plain-text protocol shows a value of any type as JSON."""

import json

import pytest

from benchmarks.blocks import new_store, write
from kvstore.store.commands.text_protocol import encode_reply
from tests.support.states import NOW, read_one


@pytest.mark.parametrize(
    ("request_line", "shown"),
    [
        ('HSET k name Ann age 5 tags ["a"]', {"name": "Ann", "age": 5, "tags": ["a"]}),
        ('RPUSH k {"id":1} b', [{"id": 1}, "b"]),
        ("SADD k 3 1 2", [1, 2, 3]),
        ("ZADD k 2.5 b 1 a", {"a": 1, "b": 2.5}),
        ("XADD k 5-1 from a", [["5-1", ["from", "a"]]]),
        ("SET k text", "text"),
    ],
)
def test_value_of_any_type_can_be_read_as_json(request_line: str, shown: object) -> None:
    store = new_store()
    write(store, *request_line.encode().split())

    asked = (b"GETS", b"k")
    fields = json.loads(encode_reply(asked, read_one(store, asked, NOW)))

    assert (fields["status"], fields["key"], fields["value"]) == ("OK", "k", shown)
    assert fields["version"] == store.keys.version(b"k")
