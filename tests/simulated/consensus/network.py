"""Network partitions of many shapes. Each direction of a link is cut separately.

Partitions may overlap. Each ends after some time, or a few of them would stop all progress.
"""

from collections.abc import Callable, Iterable

from raft.core.membership import MemberId
from tests.simulated.consensus.world import CALM, World

Link = tuple[MemberId, MemberId]  # (sender, receiver)
SLOW_TICKS = 1.5  # The extra delay of each message from or to a slow server.


def both_ways(one: MemberId, others: Iterable[MemberId]) -> list[Link]:
    """Return the links in both directions between one server and the others."""
    return [link for other in others for link in ((one, other), (other, one))]


class Network:
    def __init__(self, world: World, on_restored: Callable[[MemberId], None]) -> None:
        """``on_restored`` is called for the servers at both ends of a link when its cut ends."""
        self._world = world
        self._on_mended = on_restored
        self._cuts: dict[Link, float] = {}  # When each cut ends.
        self._slow: dict[MemberId, float] = {}  # When each slow server recovers.

    def is_cut(self, sender: MemberId, to: MemberId) -> bool:
        return self._cuts.get((sender, to), 0) > self._world.now

    def added_ticks(self, sender: MemberId, to: MemberId) -> float:
        """Return a message's extra delay if its sender or its receiver is slow."""
        until = max(self._slow.get(sender, 0), self._slow.get(to, 0))
        return SLOW_TICKS if until > self._world.now and self._world.fault_rates is not CALM else 0

    def heal(self) -> None:
        self._world.add_trace("all links work")
        self._cuts.clear()

    def cut(self, links: Iterable[Link], ticks: float) -> None:
        links = list(links)
        until = self._world.now + ticks
        for link in links:
            self._cuts[link] = max(until, self._cuts.get(link, 0))
        self._world.at(ticks, self._end_cut, links)

    def _end_cut(self, links: list[Link]) -> None:
        """End a cut of these links. A link stays down if a longer cut overlaps this one."""
        mended = [link for link in links if not self.is_cut(*link) and self._cuts.pop(link, 0)]
        for name in dict.fromkeys(name for link in mended for name in link):
            self._on_mended(name)

    def isolate(self, name: MemberId, names: Iterable[MemberId], ticks: float) -> None:
        self._trace_cut("one alone", [name], ticks)
        self.cut(both_ways(name, names), ticks)

    def silence(
        self, name: MemberId, others: Iterable[MemberId], ticks: float, *, is_deaf: bool
    ) -> None:
        """Drop all messages to a server if ``is_deaf``, and otherwise all messages from it."""
        self._trace_cut("deaf" if is_deaf else "mute", [name], ticks)
        self.cut([(other, name) if is_deaf else (name, other) for other in others], ticks)

    def slow_down(self, name: MemberId, ticks: float) -> None:
        """Delay all messages from and to a server for a while."""
        self._world.add_trace(f"{name} is slow for {ticks:.1f}")
        self._slow[name] = self._world.now + ticks

    def cut_one_link(self, one: MemberId, other: MemberId, ticks: float) -> None:
        """Cut the link between two servers, and leave their other links alone."""
        self._trace_cut("one link", [one, other], ticks)
        self.cut(both_ways(one, [other]), ticks)

    def flap(self, name: MemberId, names: Iterable[MemberId], ticks: float) -> None:
        """Isolate one server three times, for ``ticks`` each, with shorter pauses in between."""
        self._trace_cut("flapping", [name], ticks)
        for time in range(3):
            self._world.at(1.7 * ticks * time, self._cut_later, both_ways(name, names), ticks)

    # ---- Shapes ----

    def break_somehow(self, names: list[MemberId], ticks: float) -> None:
        """Partition the servers in a randomly chosen pattern."""
        shapes: list[Callable[[list[MemberId], float], None]] = [
            *(
                self._one_way,
                self._deaf,
                self._split,
                self._split,
                self._chain,
                self._ring,
            ),
            *(self._bridge, self._swizzle),
        ]
        if len(names) > 1:
            self._world.rng.choice(shapes)(self._world.rng.sample(names, len(names)), ticks)

    def _trace_cut(self, shape: str, names: Iterable[MemberId], ticks: float) -> None:
        self._world.add_trace(f"cut: {shape} {' '.join(names)}, for {ticks:.1f}")
        self._world.counts[f"cut: {shape}"] += 1

    def _one_way(self, names: list[MemberId], ticks: float) -> None:
        self._trace_cut("one way", names[:2], ticks)
        self.cut([(names[0], names[1])], ticks)

    def _deaf(self, names: list[MemberId], ticks: float) -> None:
        first, *others = names
        self.silence(first, others, ticks, is_deaf=self._world.chance(0.5))

    def _split(self, names: list[MemberId], ticks: float) -> None:
        left, right = names[: len(names) // 2], names[len(names) // 2 :]
        self._trace_cut("split", left, ticks)
        for name in left:
            self.cut(both_ways(name, right), ticks)

    def _chain(self, names: list[MemberId], ticks: float) -> None:
        """Let each server reach only its two neighbors in ``names``."""
        self._trace_cut("chain", names, ticks)
        for index, name in enumerate(names):
            self.cut(both_ways(name, names[index + 2 :]), ticks)

    def _ring(self, names: list[MemberId], ticks: float) -> None:
        """Let each server reach only its two neighbors in a ring."""
        self._trace_cut("ring", names, ticks)
        for index, name in enumerate(names):
            far = names[index + 2 : len(names) - (index == 0)]
            self.cut(both_ways(name, far), ticks)

    def _bridge(self, names: list[MemberId], ticks: float) -> None:
        """Split the servers into two halves, except for the first server, which still reaches both."""
        self._trace_cut("bridge", names[:1], ticks)
        middle = len(names) // 2 + 1
        for name in names[1:middle]:
            self.cut(both_ways(name, names[middle:]), ticks)

    def _swizzle(self, names: list[MemberId], ticks: float) -> None:
        """Isolate several servers at random times, and reconnect them in another random order."""
        self._trace_cut("swizzle", names, ticks)
        world = self._world
        for name in names[: world.rng.randint(1, len(names))]:
            cut_after, mended_after = world.rng.uniform(0, ticks / 2), world.rng.uniform(0.5, 1)
            span = mended_after * ticks - cut_after
            world.at(cut_after, self._cut_later, both_ways(name, names), span)

    def _cut_later(self, links: list[Link], ticks: float) -> None:
        if self._world.fault_rates is not CALM:
            self.cut(links, ticks)
