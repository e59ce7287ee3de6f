"""RESTORE accepts KeyDB's dumps, whose extra metadata must be removed before they are logged."""

import pytest
import redis

from kvstore.store.data.dump import encode_dump, with_trailer
from tests.support.in_process.prompt_node import client_of

STAMP = b"\xfa\x0bmvcc-tstamp\x1418446744073709551615"
DUMP = with_trailer(b"\x00\x05hello" + STAMP)
CALL = "return redis.call(unpack(ARGV))"


@pytest.fixture
def r(server):
    with client_of(server) as client:
        yield client


@pytest.mark.parametrize("name", ["RESTORE", "restore-asking"])
@pytest.mark.parametrize("way", ["alone", "pipeline", "MULTI", "queued MULTI", "session", "script"])
def test_restore_accepts_a_keydb_dump(r, name, way):
    command = name, "k", 0, DUMP

    if way in ("pipeline", "MULTI"):
        r.pipeline(way == "MULTI").set("a", 1).execute_command(*command).execute()
    elif way == "queued MULTI":
        for each in ("MULTI",), (name, "bad", 0, with_trailer(STAMP)), command, ("EXEC",):
            r.execute_command(*each)
    elif way == "session":
        r.execute_command("SESSION", "DO", r.execute_command("SESSION", "OPEN"), 1, 1, *command)
    elif way == "script":
        pytest.importorskip("lupa")
        r.eval(CALL, 0, *command)
    else:
        r.execute_command(*command)

    assert r.get("k") == "hello"


def test_restored_string_is_not_truncated_if_it_looks_like_keydb_metadata(r):
    r.restore("k", 0, encode_dump(STAMP))

    assert r.strlen("k") == len(STAMP)


def test_script_cannot_restore_a_keydb_dump_with_a_bad_checksum(r):
    pytest.importorskip("lupa")
    with pytest.raises(redis.ResponseError, match="checksum"):
        r.eval(CALL, 0, "RESTORE", "k", 0, DUMP.replace(b"hello", b"jello"))
