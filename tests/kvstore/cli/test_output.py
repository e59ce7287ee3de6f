"""The console on which ``kv-cluster`` prints its tables."""

import io
import sys

from kvstore.cli.output import stdout_console
from kvstore.client.terminal_output import escape_unencodable_output, print_text


def test_console_escapes_characters_that_its_encoding_lacks(monkeypatch):
    stream = io.TextIOWrapper(io.BytesIO(), encoding="ascii")
    monkeypatch.setattr(sys, "stdout", stream)

    escape_unencodable_output()
    stdout_console().print("café…")
    print_text("é\x1b")

    assert stream.buffer.getvalue() == b"caf\\xe9\\u2026\n\\xe9\\u001b\n"
