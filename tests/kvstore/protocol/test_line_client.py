"""``LineClient`` on a fake socket that delivers its data in chosen pieces."""

from unittest.mock import Mock

import pytest

from kvstore.protocol.line_client import LineClient


def receiving(*pieces: bytes) -> Mock:
    return Mock(**{"gettimeout.return_value": 7.0, "recv.side_effect": [*pieces, b""]})


def test_client_reads_whole_lines_even_if_they_arrive_in_pieces():
    client = LineClient(receiving(b"o", b"ne\ntwo\nth", b"r"))

    assert client.ask("STATUS") == b"one\n"
    assert client.read_line() == b"two\n"
    assert client.read_line() == b"thr"


def test_line_client_applies_its_size_limit_to_each_reply_separately():
    client = LineClient(receiving(b"one\n", b"two\n", b"thr", b"ee\n"), reply_bytes_max=4)

    assert [client.ask("STATUS"), client.ask("STATUS")] == [b"one\n", b"two\n"]
    with pytest.raises(ValueError, match="too long"):
        client.ask("STATUS")


def test_logging_in_does_not_change_the_timeout_of_the_client_socket():
    sock = receiving(b"{}\n")

    LineClient(sock).log_in([b"AUTH", b"default", b"secret"])

    sock.settimeout.assert_called_with(7.0)
