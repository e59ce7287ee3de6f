"""``kv-client GET a``: one command, with output and an exit status for scripts.

The arguments are sent as they are. A terminal shows the reply as the prompt does. A pipe or a file
gets the stored bytes unescaped, and a line for each element, as from ``redis-cli``.
"""

from __future__ import annotations

import os
import sys
from collections.abc import Iterator
from typing import Final

from kvstore.client.client import KVStoreClient
from kvstore.client.prompt_transaction import TRANSACTION_COMMANDS
from kvstore.client.repl import error_advice, format_push, format_reply, format_reply_to
from kvstore.client.subscription import SUBSCRIBE_COMMANDS, subscribe
from kvstore.client.terminal_output import print_error, print_text
from kvstore.errors import KVError, OutcomeUnknownError
from kvstore.protocol.replies import Argv, NullArray, Reply

EXIT_FAILED: Final = 1
EXIT_NIL: Final = 3
EXIT_OUTCOME_UNKNOWN: Final = 4
# Commands that have no effect alone, and what to do instead.
NEED_PROMPT: Final = {
    **dict.fromkeys(TRANSACTION_COMMANDS, "type a transaction at the prompt, or pipe its lines in"),
    "AUTH": "set KV_PASSWORD_FILE, and KV_USER if needed",
    "SELECT": "name the database in a URL, as in --nodes redis://127.0.0.1:6379/3",
}


def run_command(client: KVStoreClient, argv: Argv) -> int:
    """Send the command and print its reply; returns the exit status."""
    is_terminal = sys.stdout.isatty()
    try:
        if argv[0].decode(errors="replace").upper() in SUBSCRIBE_COMMANDS:
            for push in subscribe(client, argv):
                if not _show(push, format_push(push) if is_terminal else None):
                    break
            return 0
        reply = client.execute(*argv)
    except KVError as error:
        advice = error_advice(argv, error, at_prompt=False)
        print_error("\n  ".join([format_reply(error), *advice]))
        return EXIT_OUTCOME_UNKNOWN if isinstance(error, OutcomeUnknownError) else EXIT_FAILED
    _show(reply, format_reply_to(argv, reply) if is_terminal else None)
    return EXIT_NIL if reply is None or isinstance(reply, NullArray) else 0


def _show(reply: Reply, formatted: str | None) -> bool:
    """Print the formatted reply, or else its raw lines. False if nobody reads them any more."""
    try:
        if formatted is not None:
            print_text(formatted)
        else:
            sys.stdout.buffer.writelines(line + b"\n" for line in _raw_lines(reply))
            sys.stdout.buffer.flush()
    except BrokenPipeError:
        # Otherwise Python would report the same error at exit.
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
