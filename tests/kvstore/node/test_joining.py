"""Which node bootstraps a cluster, and what a node answers before it belongs to one."""

from __future__ import annotations

import itertools
import json
import math
import random
import socket
import threading
from collections.abc import Mapping
from contextlib import closing
from dataclasses import replace
from pathlib import Path
from unittest.mock import Mock

import pytest

from kvstore.errors import AccessError
from kvstore.handlers.admin_commands import update_member_address
from kvstore.node import joining
from kvstore.node.joining import (
    AdminClient,
    JoinError,
    UnjoinedNode,
    UnjoinedNodeListener,
    check_no_running_cluster,
    join_cluster,
    load_or_create_identity,
    reason_not_to_bootstrap,
)
from kvstore.settings.address import Address
from kvstore.settings.config import Settings
from kvstore.settings.parsing import parse_settings
from raft.core.membership import Identity, Member, Membership, new_id
from raft.storage.wal import ReplicationLog
from raft.transport.admin_requests import HANDSHAKE_TIMEOUT_S
from raft.transport.frames import Refused, encode_handshake
from raft.transport.handshake import receive_handshake
from raft.transport.peer_auth import PeerAuth
from raft.util.clock import REAL_CLOCK
from tests.raft.support.clock import SteppedClock

HERE, THERE, ELSEWHERE = (Address(f"10.0.0.{number}", 6379) for number in (1, 2, 3))
ME = UnjoinedNode("node1", "b1", may_found=True)
OTHER = UnjoinedNode("node2", "b2", may_found=True, heard=("b1",))
THIRD = UnjoinedNode("node3", "b3", may_found=True, heard=("b1",))


# ---- Who it is ---------------------------------------------------------------------------------


def test_identity_when_a_learner_is_named_by_its_address_then_a_new_one_renames_it(
    tmp_path: Path,
) -> None:
    """Any other name is a mistake: the directory is another node's."""
    with closing(ReplicationLog(tmp_path)) as disk:
        before = load_or_create_identity(disk, "10.0.0.8-6379")
        with pytest.raises(JoinError, match="belongs to 10"):
            load_or_create_identity(disk, "10.0.0.9-6379")
        assert disk.identity == before

        after = load_or_create_identity(disk, "10.0.0.9-6379", may_be_renamed=True)

        assert after == disk.identity == before._replace(node_id="10.0.0.9-6379")


def test_members_when_a_learner_gets_the_address_of_another_then_each_has_a_name_of_its_own() -> (
    None
):
    """``MEMBER REMOVE`` must never hit the wrong one."""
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


# ---- The rule ------------------------------------------------------------------------------------


@pytest.mark.parametrize(
    ("answers", "expected", "objection"),
    [
        ({}, 0, ""),
        ({THERE: OTHER, ELSEWHERE: THIRD}, 3, ""),
        ({THERE: OTHER, ELSEWHERE: None}, 0, "waiting for 10.0.0.3:6379: the cluster is created"),
        (
            {THERE: OTHER},
            3,
            "waiting for 3 nodes with --bootstrap-expect: so far there is only node1",
        ),
        ({THERE: replace(OTHER, may_found=False)}, 2, "there is only this one"),
        ({THERE: replace(OTHER, node_id="node0")}, 2, "waiting for node0 to create"),
        ({THERE: replace(OTHER, node_id="node0", may_found=False)}, 0, ""),
        ({THERE: replace(OTHER, node_id="node1")}, 2, "2 nodes are called node1"),
        ({THERE: replace(OTHER, heard=())}, 2, "until node2 can reach this node"),
        ({HERE: ME, THERE: OTHER}, 2, ""),
        ({THERE: replace(OTHER, restores=True)}, 2, "waiting for node2 to create"),
    ],
    ids=[
        *("alone", "all are there", "one is silent", "too few", "no founder"),
        *("not the first", "first, but joins only", "namesakes", "one-way", "itself", "backup"),
    ],
)
def test_bootstrap_when_another_might_do_it_too_then_waits_and_says_for_whom(
    answers, expected, objection
):
    """Each node decides by the same rule, from the answers of all others."""
    output = reason_not_to_bootstrap(ME, answers, expected)

    assert output.startswith(objection) if objection.startswith("waiting") else objection in output
    assert bool(output) == bool(objection)


def test_join_request_when_the_answer_is_nested_without_end_then_it_is_none() -> None:
    """Anybody may have got the address of a node, and the thread that asks must not die of it."""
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


def test_join_request_when_a_member_runs_the_first_version_then_the_refusal_says_what_to_do() -> (
    None
):
    """A refusal is not silence, after which this node might bootstrap a cluster."""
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
                sock.recv(100)  # nothing: it would not understand the request

        thread = threading.Thread(target=answer)
        thread.start()
        trust = PeerAuth(lambda: [b"secret"], is_required=lambda: True)
        caller = AdminClient(Identity("", "0a" * 8, "node1"), "0e" * 8, trust)
        output = caller.request(Address(*clients.getsockname()), "MEMBER JOIN")
        thread.join()

    assert output is not None
    assert output["code"] == AccessError.code
    assert "--access-optional" in str(output["message"])


def test_waiting_when_others_refuse_the_certificate_then_status_says_so() -> None:
    """Else one only sees that they do not answer."""
    trust = PeerAuth(certificates=Mock(alarm=lambda now_s: "its certificate is for servers only"))
    settings = parse_settings(["--join", "127.0.0.1:1"], {})
    me = Member("m", "node1", "127.0.0.1", 6379, 1, voter=False)
    listener = UnjoinedNodeListener(
        me, AdminClient(Identity("", "m", "node1"), "boot", trust), settings, REAL_CLOCK
    )

    with pytest.raises(Killed):
        join_cluster(listener, Mock(side_effect=Killed))

    assert listener.waits_for.startswith("its certificate is for servers only; waiting for ")


@pytest.mark.parametrize(
    ("flag", "waits_for"),
    [
        ("--bootstrap-expect=1", "a learner does not count for --bootstrap-expect"),
        ("--primary", ""),
    ],
)
def test_learner_when_there_is_no_cluster_then_only_primary_creates_one(
    flag: str, waits_for: str, tmp_path: Path
) -> None:
    """Machines may share settings with ``bootstrap-expect`` or ``learner``, but --primary is explicit."""
    me = Member("m", "app", "127.0.0.1", 6379, 1, voter=False)
    caller = AdminClient(Identity("", "m", "app"), "boot", PeerAuth())
    settings = parse_settings(
        ["--learner", flag, "--join=127.0.0.1:1", f"--data-dir={tmp_path}"], {}
    )

    objection = UnjoinedNodeListener(me, caller, settings, REAL_CLOCK).bootstrap_blocker_from_peers(
        {}
    )

    assert waits_for in objection
    assert bool(objection) == bool(waits_for)


# ---- A node that asks ----------------------------------------------------------------------------


def test_answer_when_only_the_cluster_speaks_tls_then_says_what_the_node_lacks(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    """Before, the node seemed to wait for a cluster that was not there."""
    reported = {**LOCKED, "message": "this port speaks TLS: use rediss://", "peer_port": 16379}
    monkeypatch.setattr(joining, "_request_as_client", lambda *_: reported)
    monkeypatch.setattr(joining, "send_admin_request", Mock(side_effect=ConnectionResetError))
    caller = AdminClient(Identity("", new_id(), "n"), new_id(), PeerAuth(is_required=lambda: True))

    answer = caller.request(THERE, "STATUS")

    assert answer is not None
    assert "10.0.0.2:6379 speaks TLS, and this node does not" in str(answer["message"])


# ---- A restore -----------------------------------------------------------------------------------

MEMBER = {"status": "OK", "cluster_id": "c" * 16, "role": "CANDIDATE"}
LOCKED = {"status": "ERROR", "code": "AUTH", "message": "log in"}
WAITS = {"status": "OK", "cluster_id": None}


def restoring(*flags: str) -> Settings:
    return parse_settings(["--primary", "--restore-from=b.kv", "--port=7000", *flags], {})


@pytest.mark.parametrize("answer", [MEMBER, LOCKED], ids=["open", "with passwords"])
def test_restore_when_a_cluster_answers_then_it_bootstraps_none_beside_it(
    monkeypatch: pytest.MonkeyPatch, answer: Mapping[str, object]
) -> None:
    """Also if the cluster has no primary now: its nodes may come back."""
    answers = {Address("127.0.0.1", 6380): answer}
    monkeypatch.setattr(joining, "_request_as_client", lambda address, line: answers.get(address))

    with pytest.raises(JoinError, match=r"6380 already belongs to one.*--join 127\.0\.0\.1:7000"):
        check_no_running_cluster(restoring())
    with pytest.raises(JoinError, match="6380 already belongs to one"):
        check_no_running_cluster(restoring("--join=127.0.0.1:6379,127.0.0.1:6380"))

    check_no_running_cluster(restoring("--join=127.0.0.1:7000"))


def test_restore_when_the_manager_has_a_cluster_beside_it_then_its_nodes_are_asked(
    monkeypatch: pytest.MonkeyPatch, tmp_path: Path
) -> None:
    (tmp_path / "cluster.json").write_text('{"nodes": {"node1": {"port": 7500}, "node2": 5}}')
    answers = {Address("127.0.0.1", 7500): MEMBER}
    monkeypatch.setattr(joining, "_request_as_client", lambda address, line: answers.get(address))

    with pytest.raises(JoinError, match="7500 already belongs to one"):
        check_no_running_cluster(restoring(f"--data-dir={tmp_path / 'node9'}"))


@pytest.mark.parametrize("answer", [None, WAITS], ids=["nobody is there", "others wait"])
def test_restore_when_no_cluster_answers_then_it_may_bootstrap_one(
    monkeypatch: pytest.MonkeyPatch, answer: Mapping[str, object] | None
) -> None:
    monkeypatch.setattr(joining, "_request_as_client", lambda address, line: answer)

    check_no_running_cluster(restoring())


@pytest.mark.parametrize(
    ("flags", "expected"),
    [
        ("--primary --join=10.0.0.2:6379,10.0.0.1:6379", 45),
        ("--primary --bootstrap-expect=2 --join=10.0.0.1:6379,10.0.0.2:6379", 0),
        ("--primary --bootstrap-expect=2 --join=10.0.0.2:6379", 0),
        ("--primary --bootstrap-expect=2 --join=10.0.0.2:6379,10.0.0.1:6379", 45),
        ("--bootstrap-expect=2 --join=10.0.0.1:6379,10.0.0.2:6379", math.inf),
    ],
)
def test_restore_waits_if_the_flags_may_be_those_of_all_nodes(flags, expected):
    settings = parse_settings(["--host=10.0.0.1", "--restore-from=b.kv", *flags.split()], {})

    assert joining.restore_wait_s(settings) == expected


def test_survivor_with_primary_restores_alone_once_it_has_waited():
    """The other machines may be lost."""
    settings = _settings("10.0.0.2", {"10.0.0.1"}, "--primary", "--restore-from=b.kv")
    me, clock = Member("m", "node2", *THERE, 1, voter=False), SteppedClock()
    silent = Mock(request_join=lambda *_: None, auth=PeerAuth())
    listener, began_s = UnjoinedNodeListener(me, silent, settings, clock), clock.now_s()

    assert join_cluster(listener, lambda: clock.skip(10), within_s=45) == ""
    assert round(clock.now_s() - began_s) == 50


def test_no_node_restores_while_another_does_however_long_that_takes(monkeypatch):
    def listener_of(host, name, admin_client):
        flags = "--primary", "--restore-from=b.kv", f"--node-id={name}"
        me = Member(name, name, host, 6379, 1, voter=False)
        settings = _settings(host, {"10.0.0.1", "10.0.0.2"}, *flags)
        return UnjoinedNodeListener(me, admin_client, settings, clock)

    def request_join(address, me):
        if clock.now_s() > began_s + 1000:
            return {"status": "OK", "cluster_id": "restored"}
        return json.loads(first.handle_admin_request(join_request(me, "b2")))

    clock = SteppedClock()
    first, began_s = listener_of("10.0.0.1", "z", Mock(boot_id="b1")), clock.now_s()
    first.waits_for = joining.RESTORING
    admin_client = Mock(boot_id="b2", request_join=request_join, auth=PeerAuth())
    second = listener_of("10.0.0.2", "a", admin_client)
    status = json.loads(first.handle_admin_request(b"STATUS"))
    monkeypatch.setattr(joining, "_request_as_client", lambda *_: status)

    assert join_cluster(second, lambda: clock.skip(10), within_s=45) == "restored"
    with pytest.raises(JoinError, match="is restoring one"):
        check_no_running_cluster(second.settings)


def test_node_with_a_backup_lets_no_node_without_one_bootstrap():
    """Not even one of 0.8.0, which only asks whether all others have heard it."""
    settings = _settings("10.0.0.2", {"10.0.0.1"}, "--bootstrap-expect=2", "--restore-from=b.kv")
    me = Member("m", "node2", *THERE, 1, voter=False)
    listener = UnjoinedNodeListener(me, Mock(boot_id="b2"), settings, REAL_CLOCK)

    assert listener.bootstrap_blocker_from_peers({HERE: replace(ME, heard=("b2",))}) == ""

    answer = json.loads(listener.handle_admin_request(join_request(me, "b1")))
    as_0_8_0_reads_it = replace(UnjoinedNode.from_reply(answer), restores=False)
    assert reason_not_to_bootstrap(ME, {THERE: as_0_8_0_reads_it}, 2)


# ---- Any order of events -------------------------------------------------------------------------


class Killed(BaseException):
    """This node's process was killed."""


def _settings(host: str, named: set[str], *bootstrap_flags: str) -> Settings:
    join = ",".join(f"{other}:6379" for other in sorted(named))
    return parse_settings(
        ["--host", host, "--join", join, "--node-id", f"n-{host}", *bootstrap_flags], {}
    )


def join_request(me: Member, boot_id: str) -> bytes:
    """The request of a node that wants to join."""
    text = f"MEMBER JOIN {me.node_id} {me.member_id} {me.host} {me.port} 1 {boot_id}"
    return text.encode()


class Node:
    """A node that joins or bootstraps a cluster. Its thread runs only while it is scheduled."""

    def __init__(self, stage: Simulation, settings: Settings) -> None:
        self.stage = stage
        self.settings = settings
        self.address = Address(settings.advertise_host, settings.port)
        self.boot_id = new_id()
        self.me = Member(new_id(), settings.node_id, *self.address, 1, voter=False)
        caller = AdminClient(
            Identity("", self.me.member_id, settings.node_id), self.boot_id, PeerAuth()
        )
        self.listener = UnjoinedNodeListener(self.me, caller, settings, REAL_CLOCK)
        self.cluster_id: str | None = None
        self.is_killed = False
        self.has_turn = threading.Semaphore(0)
        self.thread = threading.Thread(target=self._run, daemon=True)
        self.thread.start()

    def _run(self) -> None:
        self.has_turn.acquire()
        try:
            if self.is_killed:
                return
            found = join_cluster(self.listener, self.wait)
            self.cluster_id = found or self.stage.bootstrap(self)
        except Killed:
            pass
        except BaseException as error:
            self.stage.errors.append(error)
            raise
        finally:
            self.stage.turn_over.release()

    def wait(self) -> None:
        """Yield to the other nodes."""
        self.stage.turn_over.release()
        self.has_turn.acquire()
        if self.is_killed:
            raise Killed


class Simulation:
    """Nodes that ask, answer, decide and die in random order."""

    def __init__(self, seed: int, monkeypatch: pytest.MonkeyPatch) -> None:
        self.rng = random.Random(seed)
        self.turn_over = threading.Semaphore(0)
        self.founders: list[str] = []
        self.errors: list[BaseException] = []
        self.losses = self.rng.choice((0.0, 0.3))
        monkeypatch.setattr(
            joining.AdminClient,
            "request_join",
            lambda caller, address, me: self.ask(address, me, caller.boot_id),
        )
        monkeypatch.setattr(
            joining, "_refuses_connections", lambda address: address not in self.nodes
        )
        count = self.rng.randint(2, 5)
        hosts = [f"10.0.0.{number}" for number in self.rng.sample(range(1, 9), count)]
        # --join names all nodes; or one; or of each two nodes, only one names the other. In the
        # last case no node may die: if it forgot who had asked it, it could bootstrap a second
        # cluster.
        self.lists = self.rng.choice(("all", "one", "half"))
        named = {host: set(hosts if self.lists == "all" else hosts[:1]) for host in hosts}
        if self.lists == "half":
            named = {host: {host} for host in hosts}
            for pair in itertools.combinations(hosts, 2):
                one, other = self.rng.sample(pair, 2)
                named[one].add(other)
        founds = ["--bootstrap-expect", str(count)]
        if self.lists == "half" or (self.lists == "all" and self.rng.random() < 0.5):
            founds = ["--primary"]
        self.all_settings = [_settings(host, named[host], *founds) for host in hosts]
        self.guest = _settings("10.0.0.9", set(hosts))  # it asks, and never restarts
        self.nodes: dict[Address, Node] = {}

    def start(self, settings: Settings) -> None:
        node = Node(self, settings)
        self.nodes[node.address] = node

    def kill(self, node: Node) -> None:
        del self.nodes[node.address]
        node.is_killed = True
        self.schedule(node)

    def schedule(self, node: Node) -> None:
        node.has_turn.release()
        assert self.turn_over.acquire(timeout=60)
        assert not self.errors

    def bootstrap(self, node: Node) -> str:
        self.founders.append(node.settings.node_id)
        return f"cluster of {node.settings.node_id}"

    def ask(self, address: Address, me: Member, boot_id: str) -> dict[str, object] | None:
        """Replaces ``Caller.ask_to_join``. Other nodes run before and after the answer."""
        asker = next(n for n in self.nodes.values() if n.boot_id == boot_id)
        asker.wait()
        node = self.nodes.get(address)
        if node is None or self.rng.random() < self.losses:
            return None
        answer: dict[str, object] = {"status": "OK", "cluster_id": node.cluster_id}
        if not node.cluster_id:
            answer = json.loads(node.listener.handle_admin_request(join_request(me, boot_id)))
        asker.wait()
        return None if self.rng.random() < self.losses else answer

    def contact_from_members(self, node: Node) -> None:
        """Members ask a node that waits to join, if --join names it, because it may not know of them."""
        for other in self.nodes.values():
            if other.cluster_id and node.address in other.settings.join:
                node.listener.handle_admin_request(join_request(other.me, other.boot_id))

    def run(self) -> None:
        """Let nodes run and die for a while, then run without faults until all belong to a cluster."""
        late = [self.guest, *self.all_settings]
        self.rng.shuffle(late)
        for turn in range(4000):
            is_calm = turn > 300
            if is_calm:
                self.losses = 0.0
                for node in list(self.nodes.values()):
                    if node.settings is self.guest and not node.cluster_id:
                        self.kill(node)
            if late and (is_calm or self.rng.random() < 0.1):
                self.start(late.pop())
            waiting = [node for node in self.nodes.values() if not node.cluster_id]
            for node in waiting:
                self.contact_from_members(node)
            if not waiting and not late:
                return
            if waiting:
                node = self.rng.choice(waiting)
                if not is_calm and self.lists != "half" and self.rng.random() < 0.03:
                    self.kill(node)
                    late.append(node.settings)
                else:
                    self.schedule(node)
        raise AssertionError("they wait for each other for ever")


@pytest.mark.slow
@pytest.mark.parametrize(
    "seeds", [range(20), pytest.param(range(20, 500), marks=pytest.mark.proof)], ids=["few", "many"]
)
def test_bootstrap_in_any_order_of_events_then_one_bootstraps_and_all_others_join(
    seeds: range, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Nodes start at any time, die while they wait, and lose requests and replies."""
    for seed in seeds:
        stage = Simulation(seed, monkeypatch)

        stage.run()

        assert len(stage.founders) == 1, f"seed={seed}: {stage.founders}"
        assert len({node.cluster_id for node in stage.nodes.values()}) == 1, f"seed={seed}"
