"""REPLCONF rdb-filter-only, by which redis-cli --functions-rdb asks for a file without keys."""

import pytest

from kvstore.node.connections.listener import TCPServer
from kvstore.protocol.resp import encode_request
from tests.support.in_process.prompt_node import RawClient, client_of

LIBRARY = "#!lua name=mine\nredis.register_function('one', function() return 1 end)"


@pytest.mark.slow
@pytest.mark.parametrize("wanted", ["functions", ""])
def test_replica_can_request_an_rdb_file_without_keys(server: TCPServer, wanted: str) -> None:
    with client_of(server) as client:
        client.set("a-key", "v")
        client.function_load(LIBRARY)
    raw = RawClient(server)
    raw.sock.sendall(encode_request([b"REPLCONF", b"rdb-filter-only", wanted.encode()]))
    raw.send_lines("SYNC")

    raw.expect("+OK")
    head = raw.file.readline()
    assert head.startswith(b"$")
    data = raw.file.read()
    assert len(data) == int(head[1:])
    assert data.startswith(b"REDIS")
    assert b"a-key" not in data
    assert (LIBRARY.encode() in data) is bool(wanted)


def test_replconf_refuses_an_unknown_rdb_filter(server: TCPServer) -> None:
    client = RawClient(server)
    client.send_lines("REPLCONF rdb-filter-only keys")
    assert client.file.readline() == b"-ERR Unrecognized rdb-filter-only option: keys\r\n"
