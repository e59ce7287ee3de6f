"""Measures failovers in simulated time, on links with seeded random delays.

``python -m tests.raft.support.failover_times [SEEDS]`` prints a table. Run it before and after a
change to the elections: the same seeds give the same delays.
"""

import statistics
import sys
from collections.abc import Callable, Iterable
from itertools import product
from random import Random
from typing import NamedTuple

from raft.core.membership import MemberId
from raft.core.messages import Message, Ping, VoteReply, VoteRequest
from tests.raft.support.timed_cluster import TimedCluster

JITTER_MS = 8
SUCCESSOR_STALL_S = 0.25


class Failover(NamedTuple):
    """The outcome of one simulated failover."""

    seconds: float
    leader: MemberId | None


class FailingCluster(TimedCluster):
    """A cluster that can inject a second fault (``mishap``) into the election after a failure."""

    def __init__(self, voters: str, seed: int) -> None:
        self._chance = Random(seed)
        self.mishap = ""
        self._dead = ""
        self._candidate = ""
        self._stalled_until_ms = 0.0
        super().__init__(voters, clients=voters, seed=seed)
        self.run(self._chance.randint(0, 5) / 10)

    def kill(self, name: MemberId) -> None:
        """Kill a server, and tell the others, as if its port had refused their connections."""
        self._dead += name
        self.frozen += name
        self.cut(name)
        for other, core in self.cores.items():
            if other not in self._dead:
                core.on_leader_died(name)

    def hang(self, name: MemberId) -> None:
        self.frozen += name

    def hand_over(self, name: MemberId) -> None:
        self[name].transfer_leadership_to("b")
        self.flush(self[name])

    def hand_over_after_a_pause(self, name: MemberId) -> None:
        """Freeze the leader until its followers suspect it, let it recover, and then hand over."""
        followers = [core for other, core in self.cores.items() if other != name]
        for core in followers:
            core.may_campaign = False
        self.freeze(name, 1.5)
        self.run(1)
        for core in followers:
            core.may_campaign = True
        self.hand_over(name)

    def _step(self) -> None:
        if self._stalled_until_ms and self.now_ms >= self._stalled_until_ms:
            self.frozen, self._stalled_until_ms = self.frozen.replace(self._candidate, ""), 0
        super()._step()

    def _send(self, messages: Iterable[Message]) -> None:
        for message in messages:
            self._delay_ms = self._chance.randint(1, JITTER_MS)
            super()._send([message])

    def _deliver(self, message: Message) -> None:
        is_vote = isinstance(message, VoteRequest | VoteReply) and not message.pre_vote
        if is_vote and isinstance(message, VoteRequest):
            if self.mishap and not self._candidate:
                self._candidate = message.sender
                self._strike_candidate()
            if message.transfer and message.to != "a" and self["a"].term == message.term:
                # Force the worst order: the old leader's ping arrives before the successor's vote
                # request.
                super()._deliver(Ping("a", message.to, message.term, self.now_ms))
        elif is_vote and self.mishap == "votes are lost" and message.term == 2:
            return
        super()._deliver(message)

    def _strike_candidate(self) -> None:
        if self.mishap == "candidate dies":
            self.kill(self._candidate)
        elif self.mishap == "candidate stalls":
            self.frozen += self._candidate
            self._stalled_until_ms = self.now_ms + 1000 * SUCCESSOR_STALL_S


FAULTS: dict[str, Callable[[FailingCluster, MemberId], None]] = {
    "kill": FailingCluster.kill,
    "hang": FailingCluster.hang,
    "cut": FailingCluster.cut,
    "planned": FailingCluster.hand_over,
    "planned after a pause": FailingCluster.hand_over_after_a_pause,
}
MISHAPS = ("none", "candidate stalls", "votes are lost", "candidate dies")


def fail_over(voters: str, fault: str, mishap: str, seed: int) -> Failover:
    """Inject the fault into leader a, and run until a majority follows a new leader."""
    cluster = FailingCluster(voters, seed)
    cluster.mishap = mishap
    FAULTS[fault](cluster, "a")

    def is_over() -> bool:
        leader = cluster.leader
        if leader is None or leader in cluster.frozen:
            return False
        return cluster.term > 1 and cluster[leader].committed_in_own_term

    return Failover(cluster.seconds_until(is_over), cluster.leader)


def main(seeds_count: int) -> None:
    print("voters | fault | mishap | median s | mean s | longest s | planned, but not at b")
    for voters, fault, mishap in product(("abc", "abcde"), FAULTS, MISHAPS):
        is_planned = fault.startswith("planned")
        if voters == "abc" and mishap == "candidate dies" and not is_planned:
            continue  # No majority would be left.
        ends = [fail_over(voters, fault, mishap, seed) for seed in range(seeds_count)]
        times = [end.seconds for end in ends]
        figures = (f"{each(times):.2f}" for each in (statistics.median, statistics.mean, max))
        elsewhere = sum(end.leader != "b" for end in ends) if is_planned else "-"
        print(len(voters), fault, mishap, *figures, elsewhere, sep=" | ")


if __name__ == "__main__":
    main(int(sys.argv[1]) if sys.argv[1:] else 100)
