"""What server and script process say to each other.

They take turns: the server sends a message and awaits the answer. Each message is a list of
commands, in the format of the log (``kvstore/state/entry_payload.py``), which checks all lengths and runs no
code. The server sends

    TURN revision clock-offset level shortage forget-scripts rows-before scripts rows time digit keys words
                                                              the state that the scripts see, whether
                                                              all earlier scripts go, and which rows:
                                                              ALL, those that scripts CHANGED, or NONE;
                                                              for TIME: see kvstore/data/engine/unique_times.py;
                                                              what to say of the calls of scripts
      sha code                                                each script that the process lacks
      row                                                     each row that has changed, or is named
      protocol steps rights touches blocked [database key version]*
        command*                                              each job: how many commands each step has, what
                                                              its user may do, whether keys are in use by it,
                                                              whether clients of its node are blocked,
                                                              and the keys that it has watched

and the process answers either with a question, or with what the jobs came to:

    ROWS database count key*                                  answered by MISSING key*, and by the rows of the
                                                              others; beyond so many only while they are short
    DIRECTORY pointer                                         the same
    BLOCKS key*                                               the same
    NAMES database                                            answered by NAMES [key deadline]*
    USES IDLETIME|FREQ database key number*                   answered by USES number [error]
    TIME                                                      answered by TIME microseconds
    DONE revision last-id [writes times]*                     what the state has come to, and for each
      reply*  write*                                          job: how many writes follow its replies,
                                                              which are in RESP, and the microseconds of
                                                              each step that was done; "" for null.
                                                              The last jobs may be missing
      call*                                                   see kvstore/scripts/call_observer.py
    TORN                                                      no job has ended: see below

These are the rows. Without what stands in brackets there is none:

    database key [version deadline string]
    database key version deadline value ""                    another value than a string
    DIRECTORY pointer keys counts boundary*                   where the blocks of a collection are
    BLOCK key [block]
    LIBRARIES text                                            see kvstore/state/function_libraries.py
    DATABASES count database*                                 how many there may be, and which have keys

TORN is also the answer to any question about rows if the state has changed since the turn began. Then the
turn is over.
"""

from __future__ import annotations

import math
import socket
import struct
import time
from collections.abc import Sequence
from typing import Final

from kvstore.protocol.replies import Argv
from kvstore.state.entry_payload import decode_words, encode_words

_LENGTH: Final = struct.Struct(">Q")
_RECEIVE_BYTES: Final = 256 * 1024


class PipeError(Exception):
    """The other side has ended, or says what makes no sense."""


class Pipe:
    """One end of the connection."""

    def __init__(self, sock: socket.socket, message_bytes_max: int) -> None:
        self._sock = sock
        self._message_bytes_max = message_bytes_max  # that this end takes
        self._received = bytearray()

    def send(self, now_ms: int, message: Sequence[Argv], timeout_s: float | None = None) -> None:
        """Raises PipeError, also if the other side has not read it in this time."""
        data = encode_words(now_ms, message)
        self._sock.settimeout(timeout_s)
        try:
            self._sock.sendall(_LENGTH.pack(len(data)) + data)
        except OSError as error:
            raise PipeError(str(error)) from None

    def receive(self, timeout_s: float | None = None) -> tuple[int, Sequence[Argv]]:
        """The next message and its time. Raises PipeError, or TimeoutError: then go on later."""
        received = self._received
        self._sock.settimeout(timeout_s)
        until_s = math.inf if timeout_s is None else time.monotonic() + timeout_s
        while True:
            if len(received) >= _LENGTH.size:
                (length,) = _LENGTH.unpack_from(received)
                end = _LENGTH.size + length
                if length > self._message_bytes_max:
                    raise PipeError(f"a message of {length} bytes")
                if len(received) >= end:
                    break
            try:
                data = self._sock.recv(_RECEIVE_BYTES)
            except TimeoutError:
                raise
            except OSError as error:
                raise PipeError(str(error)) from None
            if not data:
                raise PipeError("the other side has ended")
            received += data
            if time.monotonic() > until_s:  # it comes bit by bit
                raise TimeoutError
        message = bytes(memoryview(received)[_LENGTH.size : end])
        received.clear()
        try:
            return decode_words(message)
        except ValueError as error:
            raise PipeError(str(error)) from None

    def close(self) -> None:
        self._sock.close()
