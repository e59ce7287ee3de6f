"""What a witness answers, and how it tells a client where to go.

It has no data, and so no users either: it can't know what a client may do. So it answers only questions about
the nodes, and what libraries send around them. ``raft/apply/witness.py`` has its part in the cluster.
"""

from __future__ import annotations

from typing import Final

from kvstore.access.access_control import ASKED_IN_VAIN, ASKER
from kvstore.access.users import with_rules
from kvstore.errors import (
    NO_DATA_AT_WITNESS,
    BadRequestError,
    KVError,
    NoPrimaryError,
    WitnessError,
)
from kvstore.handlers.admin_commands import raft_trouble
from kvstore.handlers.advertised_master import told_status
from kvstore.protocol.command_spec import Command
from kvstore.protocol.replies import Argv
from kvstore.service.client import Client

_ANSWERED: Final = with_rules(
    ASKER,
    b"""
    +status +info +role +help +command +echo +select +readonly +readwrite
    +cluster -cluster|countkeysinslot -cluster|getkeysinslot +client|id +client|getname +client|info
    &[-+]*
    """.split(),
)
# Some clients of Sentinels listen to everything. Other channels are refused, as no message would come here.
_LISTENS_TO_ALL: Final = [b"*"]


def refusal(client: Client, command: Command, argv: Argv) -> KVError | None:
    """Why this witness does not answer a request, and who does; None if it answers."""
    denial = _ANSWERED.denial(command, argv)
    if denial is None or denial.object == ASKED_IN_VAIN:
        return None
    if command.name == "PSUBSCRIBE" and [*argv[1:]] == _LISTENS_TO_ALL:
        return None
    service = client.service
    # In lines only the primary answers.
    status = service.node.status() if client.language == "lines" else told_status(service)
    if (primary := status.leader) is None:
        why = f"{NO_DATA_AT_WITNESS}, and {raft_trouble(status) or 'no primary is known'}"
        return NoPrimaryError(why) if _follows_hints(client) else BadRequestError(why)
    error = WitnessError(primary.node_id, primary.host, primary.port)
    return error if _follows_hints(client) else BadRequestError(str(error))


def _follows_hints(client: Client) -> bool:
    """Whether it knows what to do after MOVED or CLUSTERDOWN. Other clients get an error for people."""
    return client.language == "lines" or client.knows_map
