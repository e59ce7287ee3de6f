"""The commands that a witness answers. It redirects all other commands to the primary.

A witness is a voter without data (see ``raft/apply/witness.py``). It has no ACL either, so it can't
check permissions. It answers only commands about the topology, and those that client libraries send
on connect.
"""

from typing import Final

from kvstore.errors import (
    NO_DATA_AT_WITNESS,
    BadRequestError,
    KVError,
    NoPrimaryError,
    WitnessError,
)
from kvstore.health.node_checks import raft_problems, trouble_text
from kvstore.node.access.access_control import REDIS_PY_PROBE_COMMAND, SENTINEL_CLIENT_USER
from kvstore.node.access.users import with_rules
from kvstore.node.client_state.client import Client
from kvstore.node.server_commands.advertised_master import advertised_status
from kvstore.protocol.command_spec import CommandSpec
from kvstore.protocol.replies import Argv

_WITNESS_PERMISSIONS: Final = with_rules(
    SENTINEL_CLIENT_USER,
    b"""
    +status +info +role +help +command +echo +select +readonly +readwrite
    +cluster -cluster|countkeysinslot -cluster|getkeysinslot +client|id +client|getname +client|info
    &[-+]*
    """.split(),
)
# A witness carries only Sentinel's channels, and refuses subscriptions to others. The exception is
# PSUBSCRIBE *, which some Sentinel clients send.
_MATCH_ALL: Final = [b"*"]


def rejection(client: Client, spec: CommandSpec, argv: Argv) -> KVError | None:
    """Return the redirect or error for a command that a witness can't answer, or None."""
    denial = _WITNESS_PERMISSIONS.denial(spec, argv)
    if denial is None or denial.object == REDIS_PY_PROBE_COMMAND:
        return None
    if spec.name == "PSUBSCRIBE" and [*argv[1:]] == _MATCH_ALL:
        return None
    if [arg.upper() for arg in argv[:3]] == [b"ONCE", b"PROBE", b"STATE"]:
        return None
    service = client.service
    follows_redirects = _follows_redirects(client) or spec.name == "ONCE"
    # Choose where to redirect the client. A client of the plain-text protocol (not RESP) goes to
    # the Raft leader, the only node that serves it. A Redis client goes to the node that SENTINEL
    # and INFO name as the master. That node may be a Raft follower.
    status = (
        service.node.status() if client.wire_protocol == "lines" else advertised_status(service)
    )
    if (primary := status.leader) is None:
        why = trouble_text(raft_problems(status)) or "no primary is known"
        reason = f"{NO_DATA_AT_WITNESS}, and {why}"
        return NoPrimaryError(reason) if follows_redirects else BadRequestError(reason)
    error = WitnessError(primary.node_id, primary.host, primary.port)
    return error if follows_redirects else BadRequestError(str(error))


def _follows_redirects(client: Client) -> bool:
    """Whether the client understands the errors MOVED and CLUSTERDOWN.

    A client that does not is sent an ordinary error with an explanation instead.
    """
    return client.wire_protocol == "lines" or client.is_cluster_aware
