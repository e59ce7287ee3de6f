"""Decodes, on the primary, a script request that a secondary has forwarded."""

from collections.abc import Callable, Mapping

from kvstore.errors import KVError
from kvstore.node.access.users import User
from kvstore.node.scripts.forward_encoding import (
    ASK_AGAIN,
    decode_request,
    encode_outcome,
    kill_kind,
)
from kvstore.node.scripts.scheduler import internal_error
from kvstore.node.scripts.script_request import OnDone, ScriptRequest
from kvstore.protocol.replies import OK
from kvstore.protocol.resp import encode_reply
from raft.node import RaftNode


class RequestPreparer:
    """Decodes the script requests that secondaries forward. Any thread may use it.

    Invalid requests, SCRIPT KILL and FUNCTION KILL are answered right away.
    """

    def __init__(
        self,
        node: RaftNode,
        *,
        kill: Callable[[str], None],
        find_user: Callable[[str], User | None],
    ) -> None:
        """``kill`` is ``ScriptScheduler.kill``, which executes SCRIPT KILL and FUNCTION KILL."""
        self._node = node
        self._kill = kill
        self._find_user = find_user

    def prepare(
        self,
        name: bytes,
        text: bytes,
        on_done: OnDone,
        restore_codes: Callable[[ScriptRequest, Mapping[bytes, bytes | None]], bool] | None = None,
    ) -> ScriptRequest | list[bytes]:
        """Decode a forwarded script request, and return it ready to run.

        If there is nothing to run, return the encoded replies for the sender instead. That happens
        if the request is refused, or if it is SCRIPT KILL or FUNCTION KILL, which is executed right
        here.

        The sender may have left out a script's code, and sent just its SHA-1. ``restore_codes``
        fills in the code, and returns False if this node does not have it.
        """
        try:
            request, codes = decode_request(
                name,
                text,
                on_done,
                find_user=self._find_user,
                now_ms=self._node.cluster_clock.now_ms(),
                began_s=self._node.clock.now_s(),
            )
            if kind := kill_kind(request):
                self._kill(kind)
                return [encode_reply(OK)]
            if restore_codes is not None and not restore_codes(request, codes):
                return ASK_AGAIN
        except Exception as error:  # noqa: BLE001
            # Catch everything. A request that came through the log stays in the replicated state
            # until it is answered. So a request that crashed this primary would crash each new
            # primary in turn.
            return encode_outcome(error if isinstance(error, KVError) else internal_error(error))
        return request
