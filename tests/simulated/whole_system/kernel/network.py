"""The simulated network between machines: addresses, delays, lost packets, and cut links."""

import math
from collections import Counter
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from dataclasses import dataclass

from tests.simulated.whole_system.kernel.scheduler import Machine, Process, kernel

Address = tuple[str, int]

LOOPBACK = "127.0.0.1"
LOCAL_DELAY_S = 10e-6


@dataclass
class _Hold:
    until_s: float
    passing_count: int


class Network:
    """Decides whether a packet arrives, and when."""

    def __init__(self) -> None:
        self.machines: dict[str, Machine] = {}
        # Load balancers: each address has a function that picks the target of a new connection.
        self.balancers: dict[Address, Callable[[], Address]] = {}
        self.delay_s = 200e-6  # The average one-way delay.
        self.buffer_bytes = 256 << 10  # The size of each socket's send and receive buffer.
        self.listen_queue_max = 4096
        self.extra_delay_s: Counter[Machine] = Counter()
        self.loss_chance: Counter[Machine] = Counter()
        # Called for each packet with data. If it returns True, a gateway resets the connection.
        self.drops_connection: Callable[[Machine, Machine], bool] | None = None
        # Called when a full listen queue drops a SYN, with the connecting process, the listener's
        # machine, and the time until the next SYN.
        self.on_dropped_syn: Callable[[Process, Machine, float], None] = lambda *_: None
        self.unassigned: set[Machine] = set()  # The machines that do not have their address yet.
        # Data that was sent to a closed socket because that socket's FIN was lost. The sender gets
        # only a reset, and can't tell whether the data was read.
        self.bounced: list[bytes] = []
        self._holds: dict[tuple[Machine, Machine], _Hold] = {}
        self._bytes_per_s: dict[Machine, float] = {}
        # None stands for all other machines.
        self._cuts: Counter[tuple[Machine, Machine | None]] = Counter()

    def add_machine(self, name: str, address: str, slowdown: float = 1.0) -> Machine:
        self.machines[address] = machine = Machine(name, address, slowdown)
        return machine

    @contextmanager
    def cut(self, *links: tuple[Machine, Machine | None]) -> Iterator[None]:
        """Drop the packets from the first machine of each pair to the second.

        If the second is None, drop all packets from and to the first machine.
        """
        self._cuts.update(links)
        try:
            yield
        finally:
            self._cuts -= Counter(links)

    def cut_briefly(self, machine: Machine, duration_s: float) -> None:
        """Cut a machine off from all others for ``duration_s``, and return at once."""
        self._cuts[machine, None] += 1
        kernel.call_later(duration_s, self._cuts.__isub__, Counter([(machine, None)]))

    def hold(self, source: Machine, target: Machine, duration_s: float, passing_count: int) -> None:
        """Let some packets pass on a link, and delay the others until ``duration_s`` has passed."""
        if (old := self._holds.get((source, target))) is None or old.until_s <= kernel.now_s:
            self._holds[source, target] = _Hold(kernel.now_s + duration_s, passing_count)

    def take_hold_s(self, source: Machine, target: Machine) -> float:
        """Count a packet, and return how long a hold delays it."""
        if (hold := self._holds.get((source, target))) is None or hold.until_s <= kernel.now_s:
            return 0.0
        hold.passing_count -= 1
        if hold.passing_count >= 0:
            return 0.0
        return hold.until_s - kernel.now_s + self.pick_delay_s(source, target)

    @contextmanager
    def throttle(self, machine: Machine, bytes_per_s: float) -> Iterator[None]:
        """Limit the speed of each connection of a machine, except for what the test sends."""
        self._bytes_per_s[machine] = bytes_per_s
        try:
            yield
        finally:
            self._bytes_per_s.pop(machine, None)

    @contextmanager
    def unassign(self, machine: Machine) -> Iterator[None]:
        """Take a machine's address away: no packet passes, and no program can listen on it."""
        self.unassigned.add(machine)
        with self.cut((machine, None)):
            yield
        self.unassigned.remove(machine)

    def delivers(self, source: Machine, target: Machine) -> bool:
        """Decide whether a packet that is sent now arrives."""
        if source is target:
            return True
        if (cuts := self._cuts) and any(
            link in cuts for link in ((source, target), (source, None), (target, None))
        ):
            return False
        chance = self.loss_chance and self.loss_chance[source] + self.loss_chance[target]
        return not chance or kernel.random.random() >= chance

    def transfer_s(self, source: Machine, target: Machine, size_bytes: int) -> float:
        """Return the extra time that this many bytes take if either machine is throttled."""
        if not (rates := self._bytes_per_s) or source is target or not source.slowdown:
            return 0.0
        return size_bytes / min(rates.get(source, math.inf), rates.get(target, math.inf))

    def pick_delay_s(self, source: Machine, target: Machine) -> float:
        if source is target:
            return LOCAL_DELAY_S
        delay_s = self.delay_s
        if extra_s := self.extra_delay_s:
            delay_s += extra_s[source] + extra_s[target]
        return delay_s * (0.5 + kernel.random.random())


network = Network()
