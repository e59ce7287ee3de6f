"""Simulated nodes at their first start. Each runs the real ``Bootstrap``, one action at a time."""

import random
from dataclasses import replace
from functools import cache

from kvstore.node.bootstrap.bootstrap import (
    Ask,
    Bootstrap,
    Found,
    Join,
    LocalFiles,
    Refuse,
    RequestJoin,
    Restore,
    Wait,
    restored_cluster_id,
)
from kvstore.node.bootstrap.bootstrap_answers import Admission, ClusterMember, Silence
from kvstore.settings.address import Address
from kvstore.settings.parsing import parse_settings

MISSING = "missing"  # the name of a backup that can't be read
OLD_CLUSTER = "0" * 16
ROUND_S = 10.0  # the pause between bootstrap rounds; longer than on real nodes, to save steps


@cache
def settings_of(host: str, name: str, join: tuple[str, ...], flags: tuple[str, ...]):
    addresses = ",".join(f"{each}:6379" for each in join)
    return parse_settings(["--host", host, "--node-id", name, "--join", addresses, *flags], {})


class Node:
    """A simulated server process. A backup's file name stands in for its digest."""

    def __init__(self, world: World, settings, member_id: str = "") -> None:
        self.world, self.settings = world, settings
        self.address = Address(settings.advertise_host, settings.port)
        self.member_id, self.boot_id = member_id or world.new_id(), world.new_id()
        self.backup = settings.restore_from and settings.restore_from.name
        self.cluster_id = ""
        self.reason = ""  # why the node waits, or why it exited
        self.has_exited = False
        self.silence: Silence | None = None  # set while the node is paused or cut off
        self.wakes_s = self.began_s = world.now_s
        self.met: set[str] = set()  # the member ids of the nodes it has talked to
        self.phase = "started"  # then "asked", and for a new cluster "creating" and "created"
        self.steps = self.run()

    def run(self):
        """Run the bootstrap as a generator that yields wherever another node may run."""
        is_missing = self.backup == MISSING
        files = LocalFiles(
            backup="" if is_missing else self.backup or "", backup_error="no file" * is_missing
        )
        self.bootstrap = bootstrap = Bootstrap(self.settings, self.member_id, self.boot_id, files)
        yield
        while True:
            match bootstrap.next_action():
                case Ask(address) | RequestJoin(address) as action:
                    yield
                    answer = self.answer_from(address, isinstance(action, RequestJoin))
                    yield
                    bootstrap.on_answer(address, answer)
                case Wait(reason):
                    self.reason = reason
                    self.sleep()
                    yield
                    bootstrap.begin_round(self.world.now_s - self.began_s, files)
                case Refuse(reason):
                    self.reason, self.has_exited = reason, True
                    return
                case Join(_, cluster_id):
                    self.cluster_id = cluster_id
                    return
                case Restore(backup):
                    yield from self.create(restored_cluster_id(self.world.new_id(), backup), backup)
                    return
                case Found():
                    yield from self.create(self.world.new_id(), None)
                    return

    def sleep(self) -> None:
        self.phase, self.wakes_s = "asked", self.world.now_s + ROUND_S

    def create(self, cluster_id: str, backup: str | None):
        self.phase = "creating"
        yield
        self.world.backups[cluster_id] = backup
        self.world.creators.append(self)
        self.cluster_id, self.phase = cluster_id, "created"
        yield

    def answer_from(self, address: Address, asks_to_join: bool):
        other = self.world.reach(self, address)
        if isinstance(other, Silence):
            return other
        if other.cluster_id:
            answer = ClusterMember(other.member_id, other.cluster_id)
            if asks_to_join:
                admits = self.world.has_primary(other.cluster_id)
                answer = replace(
                    answer, admission=Admission.GRANTED if admits else Admission.DEFERRED
                )
        else:
            answer = other.bootstrap.on_request(self.member_id, self.address)
        return self.world.deliver(self, other, answer)


class World:
    """A simulated network of hosts 10.0.0.N (alias hostN). A seed decides which node runs next."""

    node_class = Node

    def __init__(self, seed: object) -> None:
        self.rng = random.Random(str(seed))
        self.now_s = 0.0
        self.nodes: dict[Address, Node] = {}
        self.creators: list[Node] = []
        # the backup that each cluster was restored from
        self.backups: dict[str, str | None] = {OLD_CLUSTER: None}
        self.losses = 0.0  # the share of requests, and of replies, that get lost

    def new_id(self) -> str:
        return f"{self.rng.getrandbits(64):016x}"

    def start(self, settings, member_id: str = "", cluster_id: str = "") -> Node:
        node = self.node_class(self, settings, member_id)
        self.nodes[node.address], node.cluster_id = node, cluster_id
        if not cluster_id:
            next(node.steps)
        return node

    def reach(self, asker: Node, address: Address) -> Node | Silence:
        node = self.nodes.get(address._replace(host=address.host.replace("host", "10.0.0.")))
        if node is None or node.has_exited:
            return Silence.REFUSED
        if node.silence or self.rng.random() < self.losses:
            return node.silence or Silence.UNREACHABLE
        if not node.cluster_id:
            node.met.add(asker.member_id)
        return node

    def deliver(self, asker: Node, other: Node, answer):
        if self.rng.random() < self.losses:
            return Silence.UNREACHABLE
        asker.met.add(other.member_id)
        return answer

    def has_primary(self, cluster_id: str) -> bool:
        """Return whether the cluster has a quorum. The old one needs two of its three voters."""
        members = [node for node in self.nodes.values() if node.cluster_id == cluster_id]
        return cluster_id != OLD_CLUSTER or len(members) >= 2

    def waiting(self) -> list[Node]:
        return [node for node in self.nodes.values() if not (node.cluster_id or node.has_exited)]

    def step(self) -> Node | None:
        """Run one step of a random node and return the node. If all sleep, advance one second."""
        awake = [n for n in self.waiting() if n.wakes_s <= self.now_s and not n.silence]
        if not awake:
            self.now_s += 1
            return None
        node = self.rng.choice(awake)
        next(node.steps, None)
        return node


def decide(bootstrap: Bootstrap, answers):
    """Answer the queries of a bootstrap round, and return the action that follows them.

    An address that is not in ``answers`` refuses the connection.
    """
    while isinstance(action := bootstrap.next_action(), Ask):
        bootstrap.on_answer(action.address, answers.get(action.address, Silence.REFUSED))
    return action
