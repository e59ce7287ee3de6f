"""The console on which ``kv-cluster`` prints its tables."""

from __future__ import annotations

import io
import sys

from kvstore.cli.output import stdout_console


def test_console_escapes_characters_that_its_encoding_lacks(monkeypatch):
    stream = io.TextIOWrapper(io.BytesIO(), encoding="ascii")
    monkeypatch.setattr(sys, "stdout", stream)

    stdout_console().print("café…")

    assert stream.buffer.getvalue() == b"caf\\xe9\\u2026\n"
