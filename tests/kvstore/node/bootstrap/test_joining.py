"""The I/O of a node that has yet to join a cluster. ``test_bootstrap.py`` tests its decisions."""

import hashlib
import os
import socket
import threading
from contextlib import closing
from pathlib import Path
from unittest.mock import Mock

import pytest

from kvstore.node.bootstrap import admin_client, joining
from kvstore.node.bootstrap.admin_client import AdminClient, request_as_client
from kvstore.node.bootstrap.bootstrap import Disk, Found, Restore
from kvstore.node.bootstrap.bootstrap_answers import Silence
from kvstore.node.bootstrap.joining import JoinError, await_decision, load_or_create_identity
from kvstore.node.bootstrap.unjoined_listener import UnjoinedNodeListener
from kvstore.node.server_commands.admin_commands import update_member_address
from kvstore.settings.address import Address
from kvstore.settings.parsing import parse_settings
from raft.core.membership import Identity, Member, Membership, new_id
from raft.storage.wal import ReplicationLog
from raft.transport.admin_requests import HANDSHAKE_TIMEOUT_S
from raft.transport.frames import Refused, encode_handshake
from raft.transport.handshake import receive_handshake
from raft.transport.peer_auth import PeerAuth
from raft.util.clock import REAL_CLOCK

THERE = Address("10.0.0.2", 6379)
MEMBER = {"status": "OK", "cluster_id": "c" * 16, "role": "CANDIDATE"}
LOCKED = {"status": "ERROR", "code": "AUTH", "message": "log in"}


class Killed(BaseException):
    """This node's process was killed."""


# ---- Who it is ---------------------------------------------------------------------------------


def test_node_refuses_a_data_directory_that_belongs_to_another_node(
    tmp_path: Path,
) -> None:
    with closing(ReplicationLog(tmp_path)) as disk:
        before = load_or_create_identity(disk, "10.0.0.8-6379")
        with pytest.raises(JoinError, match="belongs to 10"):
            load_or_create_identity(disk, "10.0.0.9-6379")
        assert disk.identity == before

        after = load_or_create_identity(disk, "10.0.0.9-6379", may_be_renamed=True)

        assert after == disk.identity == before._replace(node_id="10.0.0.9-6379")


def test_member_names_stay_unique_when_a_learner_takes_the_address_of_another_learner() -> None:
    """With duplicate names, ``MEMBER REMOVE`` could remove the wrong member."""
    voter = Member("a", "node1", "10.0.0.1", 6379, 16379, voter=True)
    here, there = (
        Member(name, f"{host}-6379", host, 6379, 16379, voter=False, stays_learner=True)
        for name, host in (("b", "10.0.0.8"), ("c", "10.0.0.9"))
    )
    node = Mock()
    node.settled_membership.return_value = Membership((voter, here, there))

    update_member_address(node, there._replace(node_id=here.node_id, host=here.host))

    _, changed = node.change_members.call_args.args
    names = {member.member_id: member.node_id for member in changed.members}
    assert names == {"a": "node1", "b": "10.0.0.9-6379", "c": "10.0.0.8-6379"}


def test_emptied_member_on_another_port_founds_no_second_cluster(tmp_path: Path) -> None:
    settings = parse_settings(["--primary", "--port=7000", f"--data-dir={tmp_path}/node1"], {})
    me = joining.joining_member(Identity("", "m1", "node1"), settings)
    listener, admin = Mock(me=me, settings=settings), Mock(boot_id="b1")

    admin.request.return_value = {"members": [{"node_id": "node1", "port": 6379}]}
    assert await_decision(listener, admin, Disk.EMPTY, Mock()) == Found()

    admin.request.return_value = {"members": [{"node_id": "node1", "port": 7000}]}
    with pytest.raises(JoinError, match=r"To return to that cluster, add --join 127\.0\.0\.1:6379"):
        await_decision(listener, admin, Disk.EMPTY, Mock())


# ---- Admin requests ------------------------------------------------------------------------------


def test_deeply_nested_json_reply_from_a_peer_is_ignored() -> None:
    """Any program may be listening at a peer's address, and its reply must not crash the thread."""
    with socket.create_server(("127.0.0.1", 0)) as there:

        def answer() -> None:
            sock, _ = there.accept()
            with sock:
                sock.recv(100)
                sock.sendall(b"[" * 50_000 + b"\n")

        thread = threading.Thread(target=answer)
        thread.start()
        caller = AdminClient(Identity("", "m", "node1"), "boot", PeerAuth())
        assert caller.request(there.getsockname(), "STATUS") is None
        thread.join()


def test_joining_node_that_meets_a_node_of_protocol_1_names_the_upgrade_step() -> None:
    """If the refusal were taken for silence, this node might bootstrap a second cluster."""
    here = "127.0.0.1", 0
    with socket.create_server(here) as clients, socket.create_server(here) as peers:

        def answer() -> None:
            sock, _ = clients.accept()
            with sock:
                sock.recv(100)
                sock.sendall(b'{"status": "OK", "peer_port": %d}\n' % peers.getsockname()[1])
            sock, _ = peers.accept()
            with sock:
                hello = receive_handshake(sock, HANDSHAKE_TIMEOUT_S)
                ids = ("0c" * 8, "0b" * 8, hello.sender, "0d" * 8)
                sock.sendall(encode_handshake(Refused(*ids, "not of that cluster")))
                sock.recv(100)  # waits for the joining node to hang up

        thread = threading.Thread(target=answer)
        thread.start()
        trust = PeerAuth(lambda: [b"secret"], is_required=lambda: True)
        caller = AdminClient(Identity("", "0a" * 8, "node1"), "0e" * 8, trust)
        output = caller.request(Address(*clients.getsockname()), "MEMBER JOIN")
        thread.join()

    assert output is not None
    assert "stop all nodes" in str(output["message"])


def test_status_of_a_joining_node_reports_its_unusable_certificate() -> None:
    """Otherwise the operator would only see that the other nodes do not answer."""
    trust = PeerAuth(certificates=Mock(alarm=lambda now_s: "its certificate is for servers only"))
    settings = parse_settings(["--join", "127.0.0.1:1"], {})
    me = Member("m", "node1", "127.0.0.1", 6379, 1, voter=False)
    listener = UnjoinedNodeListener(me, settings, REAL_CLOCK)
    caller = AdminClient(Identity("", "m", "node1"), "boot", trust)

    with pytest.raises(Killed):
        await_decision(listener, caller, Disk.EMPTY, Mock(side_effect=Killed))

    assert listener.waits_for.startswith("its certificate is for servers only; waiting for ")


# ---- A node that asks ----------------------------------------------------------------------------


def test_node_without_tls_is_told_that_the_cluster_uses_tls(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    reported = {**LOCKED, "message": "this port speaks TLS: use rediss://", "peer_port": 16379}
    monkeypatch.setattr(admin_client, "request_as_client", lambda *_: reported)
    monkeypatch.setattr(admin_client, "send_admin_request", Mock(side_effect=ConnectionResetError))
    caller = AdminClient(Identity("", new_id(), "n"), new_id(), PeerAuth(is_required=lambda: True))

    answer = caller.request(THERE, "STATUS")

    assert answer is not None
    assert "10.0.0.2:6379 speaks TLS, and this node does not" in str(answer["message"])


def test_joining_node_can_tell_a_closed_port_from_a_hung_process(monkeypatch):
    monkeypatch.setattr(admin_client, "JOIN_TIMEOUT_S", 0.05)
    with socket.socket() as there:
        there.bind(("127.0.0.1", 0))
        assert request_as_client(there.getsockname(), "STATUS") is Silence.REFUSED
        there.listen()
        assert request_as_client(there.getsockname(), "STATUS") is Silence.HUNG


# ---- A restore -----------------------------------------------------------------------------------


@pytest.fixture
def restore(tmp_path, monkeypatch):
    """Return a function that runs a restoring node's bootstrap against fake replies by port."""

    def decide(public, *flags, pause=None):
        monkeypatch.setattr(
            joining, "request_as_client", lambda at, _: public.get(at.port, Silence.REFUSED)
        )
        flags = "--primary", f"--restore-from={tmp_path / 'b.kv'}", "--port=7000", *flags
        me = Member("m", "node1", "127.0.0.1", 7000, 1, voter=False)
        listener = UnjoinedNodeListener(me, parse_settings(flags, {}), REAL_CLOCK)
        caller = AdminClient(Identity("", "m", "node1"), "boot", PeerAuth(is_required=lambda: True))
        return await_decision(listener, caller, Disk.EMPTY, pause)

    (tmp_path / "b.kv").write_bytes(b"monday")
    return decide


@pytest.mark.parametrize("answer", [MEMBER, LOCKED], ids=["open", "with passwords"])
def test_restore_is_refused_if_another_cluster_is_running_on_the_same_machine(restore, answer):
    with pytest.raises(JoinError, match=r"6380 already belongs to one.*--join 127\.0\.0\.1:7000"):
        restore({6380: answer})

    assert isinstance(restore({6380: answer}, "--join=127.0.0.1:7000"), Restore)


def test_restore_is_refused_while_a_node_of_the_previous_cluster_is_running(restore, tmp_path):
    (tmp_path / "cluster.json").write_text('{"nodes": {"node1": {"port": 7500}, "node2": 5}}')

    with pytest.raises(JoinError, match="7500 already belongs to one"):
        restore({7500: MEMBER}, f"--data-dir={tmp_path / 'node9'}")


def test_restore_does_not_mistake_an_unrelated_program_for_a_running_cluster(restore):
    assert restore({6380: {"hello": "world"}}) == Restore(hashlib.sha256(b"monday").hexdigest())


def test_backup_is_hashed_again_if_it_is_replaced_before_the_restore_begins(restore, tmp_path):
    public = {7001: Silence.HUNG}

    def pause():
        public.clear()
        (tmp_path / "b.kv").write_bytes(b"tuesday")

    decision = restore(public, "--join=127.0.0.1:7001", pause=pause)

    assert decision.backup == hashlib.sha256(b"tuesday").hexdigest()


def test_bootstrap_does_not_open_a_backup_that_is_a_named_pipe(restore, tmp_path):
    (tmp_path / "b.kv").unlink()
    os.mkfifo(tmp_path / "b.kv")  # opening it would block

    assert isinstance(restore({}), Restore)
