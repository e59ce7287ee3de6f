"""Conditional writes (SET, DELEX, DELIFEQ) and DIGEST.

``tests/compatibility/redis_replies/newer.py`` has Redis' replies to these commands.
"""

import pytest

from benchmarks.blocks import new_store
from kvstore.node.access.command_rules import categories_of
from kvstore.protocol.replies import OK, LazyReply
from kvstore.store.commands.dispatch import can_ack_before_apply
from kvstore.store.commands.registry import COMMANDS
from kvstore.store.data.engine.value_types import WrongTypeError
from kvstore.store.state.store import KeyValueStore
from tests.support.states import NOW, read_one, write, write_lines


def test_conditional_set_command_is_not_acknowledged_before_it_is_applied() -> None:
    assert not can_ack_before_apply(b"SET k v IFNE old".split())


def test_delifeq_deletes_only_an_equal_string() -> None:
    """Source: Valkey 9.1."""
    store = new_store()
    write_lines(store, "SET k 1", "RPUSH list 1")

    assert [write(store, b"DELIFEQ", b"k", value) for value in (b"2", b"1", b"1")] == [0, 1, 0]
    assert isinstance(write(store, b"DELIFEQ", b"list", b"1"), WrongTypeError)


@pytest.mark.parametrize(("level", "code"), [(8, "WRONGTYPE"), (9, "ERR")])
def test_delex_keeps_its_old_error_code_in_a_log_below_level_9(level: int, code: str) -> None:
    store = KeyValueStore()
    write_lines(store, f"LEVEL {level} test", "RPUSH list 1")

    assert write(store, b"DELEX", b"list", b"IFEQ", b"1").resp_code == code


def test_computing_the_digest_of_a_long_string_does_not_block_writes() -> None:
    store = new_store()
    write(store, b"SET", b"k", bytes(200_000))

    reply = read_one(store, [b"DIGEST", b"k"], NOW)

    assert isinstance(reply, LazyReply)
    digest = reply.make()
    assert isinstance(digest, bytes)
    assert write(store, b"SET", b"k", b"short", b"IFDEQ", digest) == OK


@pytest.mark.parametrize("name", ["DELEX", "DELIFEQ"])
def test_delex_and_delifeq_are_in_the_string_acl_category(name: str) -> None:
    """Source: ACL CAT of Redis 8.8 and Valkey 9.1."""
    assert categories_of(COMMANDS[name]) == {"string", "write", "fast"}
