"""Each change of a node's role is logged in a plain sentence."""

import logging
from unittest.mock import Mock

import pytest

from kvstore.node.daemon.role_log import RoleLog, describe_role
from raft.core.membership import Identity, Member
from raft.core.ready import Role
from raft.status import NodeStatus

NODE1, NODE2 = (Member(name, name, "host", 1, 2, voter=True) for name in ("node1", "node2"))
WITNESS = Member("node3", "node3", "host", 1, 2, voter=True, witness=True)


def status_of_node2(**fields) -> NodeStatus:
    usual = {"is_voter": True, "members": (Mock(member=NODE1), Mock(member=NODE2))}
    return NodeStatus(Identity("cluster", "node2", "node2"), **usual | fields)


@pytest.mark.parametrize(
    ("fields", "line"),
    [
        ({"role": Role.LEADER, "leader": NODE2}, "node2 is now the primary"),
        ({"leader": NODE1}, "node2 is now a secondary, and node1 is the primary"),
        ({}, "node2 is now a secondary, and no primary is known"),
        ({"leader": WITNESS}, "node2 is now a secondary, and no primary is known"),
        ({"leader": NODE1, "is_voter": False}, "node2 is now a learner, and node1 is the primary"),
        ({"leader": NODE1, "is_witness": True}, "node2 is now a witness, and node1 is the primary"),
        ({"members": ()}, ""),
    ],
)
def test_node_logs_its_new_role_and_the_name_of_the_primary(fields, line):
    assert describe_role(status_of_node2(**fields)) == line


def test_repeated_election_attempts_are_logged_once(caplog):
    roles = [Role.PRE_CANDIDATE, Role.CANDIDATE, Role.PRE_CANDIDATE, Role.LEADER]
    role_log = RoleLog(Mock(status=Mock(side_effect=[status_of_node2(role=r) for r in roles])))

    with caplog.at_level(logging.INFO):
        for _ in roles:
            role_log.log_change()

    assert caplog.messages == [
        "node2 is now a candidate, and asks for votes to become the primary",
        "node2 is now the primary",
    ]
