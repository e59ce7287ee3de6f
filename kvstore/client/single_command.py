"""``kv-client GET a`` and ``kv-client --scan``: one command, with output and an exit status for scripts.

The arguments are sent as they are. A terminal shows the reply as the prompt does. A pipe or a file
gets the stored bytes unescaped, and a line for each element, as from ``redis-cli``.
"""

import os
import sys
from collections.abc import Iterator
from typing import Final, cast

from kvstore.client.client import SUBSCRIBE_COMMANDS, KVStoreClient
from kvstore.client.node_commands import execute_at, is_node_command, monitor
from kvstore.client.prompt_transaction import TRANSACTION_COMMANDS
from kvstore.client.repl import error_advice, format_key, format_push, format_reply, format_reply_to
from kvstore.client.subscription import subscribe
from kvstore.client.terminal_output import print_error, print_text
from kvstore.errors import KVError, OutcomeUnknownError
from kvstore.protocol.replies import Argv, NullArray, Reply
from kvstore.settings.address import Address

EXIT_FAILED: Final = 1
EXIT_NIL: Final = 3
EXIT_OUTCOME_UNKNOWN: Final = 4
# The COUNT for --scan. With redis-cli's default of 10, round trips would take nearly all the time.
SCAN_COUNT_DEFAULT: Final = 1000
# ``kv-client COMMAND`` runs one command and exits, so these commands would have no effect there.
# Each maps to advice for the user.
NEED_PROMPT: Final = {
    **dict.fromkeys(TRANSACTION_COMMANDS, "type a transaction at the prompt, or pipe its lines in"),
    "AUTH": "set KV_PASSWORD_FILE, and KV_USER if needed",
    "SELECT": "name the database with -n, as in -n 3 GET a",
}


def run_command(client: KVStoreClient, argv: Argv, node: Address | None, *, is_raw: bool) -> int:
    """Send the command, print its reply, and return the exit status.

    A command about one node, such as INFO, goes to ``node``, or to the primary if it is None.
    """
    name = argv[0].decode(errors="replace").upper()
    try:
        if name in SUBSCRIBE_COMMANDS or name == "MONITOR":
            pushes = monitor(client, node, argv) if name == "MONITOR" else subscribe(client, argv)
            for push in pushes:
                if not _show(push, None if is_raw else format_push(push)):
                    break
            return 0
        if node and is_node_command(argv):
            reply = execute_at(client, node, argv)
        else:
            reply = client.execute(*argv)
    except KVError as error:
        advice = error_advice(argv, error, at_prompt=False)
        print_error("\n  ".join([format_reply(error), *advice]))
        return EXIT_OUTCOME_UNKNOWN if isinstance(error, OutcomeUnknownError) else EXIT_FAILED
    if name == "CLIENT" and isinstance(reply, bytes) and is_raw:
        # Print CLIENT LIST without a final blank line, so that `wc -l` counts the clients.
        _show([*reply.splitlines()], None)
    elif is_raw:
        _show(reply, None)
    else:
        _show(reply, format_reply_to(argv, reply, on_terminal=sys.stdout.isatty()))
    return EXIT_NIL if reply is None or isinstance(reply, NullArray) else 0


def scan_keys(
    client: KVStoreClient, pattern: str | None, count: int | None, *, is_raw: bool
) -> None:
    """Print the keys as SCAN finds them, until it ends or the pipe closes. Raises KVError."""
    match = () if pattern is None else ("MATCH", os.fsencode(pattern))
    cursor = b"0"
    while True:
        reply = client.execute("SCAN", cursor, *match, "COUNT", count or SCAN_COUNT_DEFAULT)
        cursor, keys = cast("tuple[bytes, list[bytes]]", reply)
        if keys and not _show(keys, None if is_raw else "\n".join(map(format_key, keys))):
            return
        if cursor == b"0":
            return


def _show(reply: Reply, formatted: str | None) -> bool:
    """Print ``formatted`` if it is given, and otherwise the raw bytes of ``reply``.

    Return False if standard output is a pipe whose reader has gone.
    """
    try:
        if formatted is not None:
            print_text(formatted)
        else:
            sys.stdout.buffer.writelines(line + b"\n" for line in _raw_lines(reply))
            sys.stdout.buffer.flush()
    except BrokenPipeError:
        # Redirect stdout to /dev/null, or Python would hit the broken pipe again when it flushes at
        # exit.
        os.dup2(os.open(os.devnull, os.O_WRONLY), sys.stdout.fileno())
        return False
    return True


def _raw_lines(reply: Reply) -> Iterator[bytes]:
    match reply:
        case None | NullArray():
            yield b""
        case bytes():
            yield reply
        case list():
            for element in reply:
                yield from _raw_lines(element)
        case _:
            yield format_reply(reply).encode("utf-8", "surrogateescape")
