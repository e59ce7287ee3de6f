"""The protocol between the server and the script worker.

The two sides alternate: one sends a message and waits for the reply. A message is a list of
commands in the log's format (``kvstore/store/state/entry_payload.py``), whose decoder checks all lengths
and runs no code. A *step* is one script, command or transaction. A *row* is a unit of data, such as
a key with its value (the forms are listed below). The server starts a batch of scripts with this
message:

    TURN rejection forgets_rows numbers     the header: see ``ScriptBatchHeader``
      sha code                              each script that the worker lacks
      row                                   each row that has changed or is a declared key
      protocol steps permissions touches blocked
        command*                            each request, followed by its commands

The fields of a request are:

    protocol       the client's RESP version
    steps          the number of commands in each step
    permissions    the ACL rules of the client's user
    touches        whether the request updates the LRU/LFU data of keys
    blocked        whether the client's node has clients in BLPOP or the like

While the batch runs, the worker may send these queries:

    ROWS database count key*
        Fetches keys. The first ``count`` keys are needed, and the rest are prefetched up to a size
        limit. The answer is MISSING key*, and the rows of the keys that exist.
    EXISTS now database count key*
        Asks which keys exist unexpired. The answer is ALIVE key*, which lists them. It is
        followed by a ROWS answer for the keys that are not in that list.
    DIRECTORY pointer
        Fetches the index of a collection's blocks. The answer is rows.
    BLOCKS key*
        Fetches blocks. The answer is rows.
    SIZE pointer key*
        Asks for the size of a value without the listed blocks. The answer is SIZE bytes.
    NAMES now database cost [question]
        Fetches all key names. The answer is NAMES key*, and DUE key* for the keys that may have
        expired. But if the database has more than ``cost`` keys, sending all names would take too
        long. The server then answers ``question``, the one thing that the running command needs to
        know. These are the questions and their answers:
            COUNT key*            COUNT number, which leaves out the listed keys (for DBSIZE)
            PAGE position count   PAGE position key* (for SCAN)
            RANDOM seed           RANDOM [key] (for RANDOMKEY)
    USES IDLETIME|FREQ database key number*
        Asks for a key's LRU or LFU data. The answer is USES number [error].
    PROGRESS NAMES|DELETIONS
        NAMES reports that a command such as KEYS has finished. DELETIONS reports that a script has
        deleted more keys. The answer is PROGRESS.
    TIME
        Asks for a unique timestamp. The answer is TIME microseconds.
    CALL command
        Has the server execute INFO or PUBSUB. The answer is CALL reply, in RESP.
    SUBSCRIBERS kind channel
        Asks for the reply to PUBLISH or SPUBLISH. The answer is SUBSCRIBERS count.
    ROOM
        Asks for the largest writes of a step that the node has memory for. The answer is ROOM bytes.
    ADMIT command
        Has the server check a script's call. The answer is ADMIT and an error or a null, in RESP.

The worker ends the batch with one of these messages:

    DONE [time writes allow-oom ...]*
        The batch has ended, perhaps before its last requests ran. The message has three parts:
        1. DONE itself, with one argument per request that ran. The argument has three numbers for
           each finished step: the step's microseconds, its number of writes, and whether it is
           exempt from the memory ceiling.
        2. For each of those requests, its RESP replies and then its writes.
        3. The report of the scripts' calls (``kvstore/node/scripts/call_observer.py``).
    TORN
        The store has changed during the batch. No request has finished.
    REFUSED step error
        This step has exceeded a limit. No request has finished.

Rows have these forms. If the bracketed fields are absent, the row does not exist:

    database key [record [string]]          see kvstore/store/data/table/records.py
    DIRECTORY pointer keys counts boundary* the index of a collection's blocks
    BLOCK key [block]
    LIBRARIES text                          see kvstore/store/state/function_libraries.py
    DATABASES count database*               the number of databases, and the non-empty ones
    POPPED key*                             the keys that have entered or left ``PoppedKeys.names``

The server answers any row query, and a report of deletions, with TORN if the store has changed
since the batch began. That ends the batch.
"""

import select
import socket
import struct
from collections.abc import Callable, Iterable, Sequence
from itertools import chain
from typing import Final, NamedTuple

from kvstore.protocol.replies import Argv
from kvstore.store.state.entry_payload import (
    decode_argvs,
    encode_argvs,
    encode_argvs_in_pieces,
    encoded_argvs_bytes,
)
from raft.transport.sockets import SocketReader, send_nonblocking

_LENGTH: Final = struct.Struct(">Q")
_PIECE_BYTES: Final = 256 * 1024  # how much of a long message is sent or received at once
_STALL_S: Final = 0.1


class ScriptBatchHeader(NamedTuple):
    """The first command of a script batch: the state that its scripts see, and their limits."""

    # If the node is out of memory or disk space, the error for writes that add data. Otherwise "".
    rejection: str
    # What the worker must drop from its cached data: everything (b"ALL"), or just the keys and
    # blocks that earlier scripts have changed (b"CHANGED").
    forgets_rows: bytes
    # The remaining fields are sent as numbers in one argument, so a flag arrives as 0 or 1.
    revision: int
    clock_offset_ms: int
    level: int  # the cluster level: the feature version that all members support
    forgets_scripts: bool  # whether the worker drops all cached scripts
    scripts_count: int  # the number of scripts that follow the header
    rows_count: int  # the number of data items (keys, blocks, ...) sent after the scripts
    # These two fields are for the TIME command. ``unix_us`` is the current time. The microseconds
    # that TIME returns must end in ``time_digit``. Other sources of timestamps use other last
    # digits, so the timestamps are unique in the cluster
    # (``kvstore/store/data/engine/unique_timestamps.py``).
    unix_us: int
    time_digit: int
    wants_argv: bool  # whether to report the arguments of the scripts' calls, for MONITOR
    growth_bytes_max: int  # the most data that the batch may create; 0 means no limit
    needs_admission: bool = False  # whether the worker must send ADMIT before each call
    log_timestamp_ms: int = 0  # the timestamp of the last log entry

    def encode(self) -> Argv:
        numbers = self[2:]
        return b"TURN", self.rejection.encode(), self.forgets_rows, b"%d " * len(numbers) % numbers

    @classmethod
    def decode(cls, argv: Argv) -> ScriptBatchHeader:
        """The inverse of ``encode``."""
        _, rejection, forgets_rows, numbers = argv
        return cls._make((rejection.decode(), forgets_rows, *map(int, numbers.split())))


class PipeError(Exception):
    """The other side closed the connection or sent a malformed message."""


class WorkerPipe:
    """One end of the message connection between the server and the script worker."""

    def __init__(self, sock: socket.socket, message_bytes_max: int) -> None:
        self._sock = sock
        self._message_bytes_max = message_bytes_max  # the largest message that this end accepts
        self._received = bytearray()
        self._reader = SocketReader(_PIECE_BYTES)
        # Wait with poll instead of a blocking ``recv``, which Linux would wake needlessly whenever
        # the other end reads a message.
        self._readable = select.poll()
        self._readable.register(sock, select.POLLIN)

    def fileno(self) -> int:
        return self._sock.fileno()

    # ---- Without blocking ----

    def start_send(self, now_ms: int, message: Sequence[Argv]) -> Iterable[bytes]:
        """Send as much of a message as is quick. Raises PipeError.

        Return the rest for ``finish_send``, or () if there is none. A long message is encoded only
        while it is sent. It may refer to all values of the store, and a copy of them would take the
        node over its memory limit.
        """
        size_bytes = encoded_argvs_bytes(message)
        length = _LENGTH.pack(size_bytes)
        if size_bytes > _PIECE_BYTES:
            return chain((length,), encode_argvs_in_pieces(now_ms, message, _PIECE_BYTES))
        data = length + encode_argvs(now_ms, message)
        try:
            sent = send_nonblocking(self._sock, data)
        except BlockingIOError:
            sent = 0
        except OSError as error:
            raise PipeError(str(error)) from None
        return (data[sent:],) if sent < len(data) else ()

    def read(self) -> int:
        """Read what has arrived. Return how many bytes of the next message are here.

        Raises PipeError.
        """
        try:
            data = self._reader.receive(self._sock)
        except BlockingIOError:
            return len(self._received)
        except OSError as error:
            raise PipeError(str(error)) from None
        if not data:
            raise PipeError("the other side closed the connection")
        self._received += data
        return len(self._received)

    def take_message(self) -> tuple[int, Sequence[Argv]]:
        """Return the timestamp and the commands of the message that was read. Raises PipeError.

        There are no commands if the message is not complete yet.
        """
        received = self._received
        if len(received) < _LENGTH.size:
            return 0, ()
        (length,) = _LENGTH.unpack_from(received)
        if length > self._message_bytes_max:
            raise PipeError(f"a message of {length} bytes")
        if len(received) < (end := _LENGTH.size + length):
            return 0, ()
        message = bytes(memoryview(received)[_LENGTH.size : end])
        received.clear()
        try:
            return decode_argvs(message)
        except ValueError as error:
            raise PipeError(str(error)) from None

    # ---- Blocking ----

    def finish_send(
        self, rest: Iterable[bytes], on_stall: Callable[[], None] = lambda: None
    ) -> None:
        """Send what ``start_send`` has left. Raises PipeError.

        ``on_stall`` is called regularly while the other side reads nothing.
        """
        try:
            self._sock.settimeout(_STALL_S)
            for piece in rest:
                sent = 0
                while sent < len(piece):
                    try:
                        sent += self._sock.send(memoryview(piece)[sent:])
                    except TimeoutError:
                        on_stall()
            self._sock.settimeout(None)  # Otherwise ``read`` could wait.
        except OSError as error:
            raise PipeError(str(error)) from None

    def send(self, now_ms: int, message: Sequence[Argv]) -> None:
        """Send a whole message. Raises PipeError."""
        if rest := self.start_send(now_ms, message):
            self.finish_send(rest)

    def receive(self) -> tuple[int, Sequence[Argv]]:
        """Wait for the next message, and return its timestamp and commands. Raises PipeError."""
        while True:
            self._readable.poll()
            self.read()
            now_ms, message = self.take_message()
            if message:
                return now_ms, message

    def close(self) -> None:
        self._sock.close()
