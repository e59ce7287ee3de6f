"""Makes the calls that standard input asks for. Each library in Python supplies two functions.

The line ``send 7`` runs ``send(7)``. That has the worker note 7 in the ledger, and does not wait
for it. The line ``call 7`` runs ``call(7)``, which waits until the worker has doubled 7, and prints
``result 14``. The programs in Node.js and Ruby read the same lines.
"""

import asyncio
import sys
from collections.abc import Awaitable, Callable


def make_calls(send: Callable[[int], object], call: Callable[[int], object]) -> None:
    for line in sys.stdin:
        match line.split():
            case "send", number:
                send(int(number))
            case "call", number:
                _report(call(int(number)))


async def make_async_calls(
    send: Callable[[int], Awaitable[object]], call: Callable[[int], Awaitable[object]]
) -> None:
    while line := await asyncio.to_thread(sys.stdin.readline):
        match line.split():
            case "send", number:
                await send(int(number))
            case "call", number:
                _report(await call(int(number)))


def _report(result: object) -> None:
    sys.stdout.write(f"result {result}\n")
    sys.stdout.flush()
