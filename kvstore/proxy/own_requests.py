"""Requests that the proxy sends by itself, such as putting a popped element back.

Each uses a new connection, because the client that it concerns has disconnected or does not answer.
"""

import asyncio
from typing import Final

from kvstore.failover.commands import pack
from kvstore.failover.session import Pop
from kvstore.proxy.shared import Shared
from kvstore.proxy.upstream import Upstream

_NO_OPERATION: Final = pack(b"ONCE", b"ID")


async def ask(shared: Shared, logins: list[bytes], request: bytes) -> bytes:
    """Send one of the proxy's own ``ONCE ...`` requests to a node, on a new connection.

    Returns the reply, which may be an error reply.
    """
    caller = _OneReply()
    upstream = Upstream(shared, caller)
    upstream.session.state.logins = logins
    try:
        upstream.send([(b"ONCE", request)])
        return await caller.reply
    finally:
        upstream.close()


async def fence(shared: Shared, logins: list[bytes]) -> None:
    """Cancel the unanswered writes of closed connections, so that they can't execute later.

    The command ONCE FENCE cancels them. While there are such writes, a ``Session`` sends that
    command by itself before any request that may use keys. A request named ONCE counts as one, so
    it is enough to send a no-op.
    """
    await ask(shared, logins, _NO_OPERATION)


class _OneReply:
    """Receives the reply on a connection that sends a single request."""

    def __init__(self) -> None:
        self.reply: asyncio.Future[bytes] = asyncio.get_running_loop().create_future()

    def must_wait(self) -> bool:
        return False

    def on_replies(self, data: bytes) -> None:
        if data and not self.reply.done():
            self.reply.set_result(data)

    def on_end(self, errors: bytes = b"", refusal: bytes = b"") -> None:
        self.on_replies(errors or b"-UNKNOWN the node has closed the connection\r\n")

    def on_pop(self, pop: Pop, end_bytes: int) -> None:
        raise AssertionError("it pops nothing")

    def on_messages_missed(self) -> None:
        raise AssertionError("it listens to nothing")
