"""Faults of disks and memory: slow, broken, damaged, lost and full."""

import shutil
import time
from contextlib import suppress
from itertools import count

from tests.simulated.whole_system.connections import Error
from tests.simulated.whole_system.faults.base import BRIEF_S, fault, has_peers
from tests.simulated.whole_system.faults.strike import Strike
from tests.simulated.whole_system.history import history
from tests.simulated.whole_system.limits import (
    Harm,
    Limit,
)

FLOOD_PREFIX = "flood:"  # The operator may delete keys with this prefix.
# Match the messages as well as the codes: if a retry is refused after a lost reply, the error has
# the code UNKNOWN and only the refusal's message.
_FULL_ERRORS = "NOSPACE|NoSpace|until space is freed|OOM|OutOfMemory|used memory > 'maxmemory'"


@fault(1.5, needs=lambda setup: not setup.has("--fsync"))
def slow_disk(strike: Strike):
    node, sync_s = strike.pick_victim(), strike.rng.choice((0.3, 2.0, 0, 0))
    strike.tell(f"a sync at {node} takes {f'{sync_s:g} s' if sync_s else 'for ever'}")
    strike.excuse_bad_disk(node)
    node.disk.sync_s, node.disk.is_stuck = sync_s or node.disk.sync_s, not sync_s
    yield
    node.disk.sync_s, node.disk.is_stuck = strike.site.setup.sync_s, False


@fault(0.7, lasts_s=(3.0,), needs=lambda setup: not setup.has("--fsync"))
def failed_sync(strike: Strike):
    node = strike.pick_victim()
    strike.tell(f"the next sync at {node} fails")
    strike.excuse_exit(node)
    strike.site.damaged_nodes.add(node)
    node.disk.failing_sync_count = 1
    yield
    node.disk.failing_sync_count = 0


@fault(1.5, lasts_s=BRIEF_S, needs=has_peers, comes_alone=True)
def lost_files(strike: Strike):
    node, how = strike.pick_victim(), strike.rng.choice(("a flipped bit", "a new disk", "rm -r"))
    strike.tell(f"{node} loses data, by {how}")
    strike.excuse_exit(node)
    strike.site.damaged_nodes.add(node)
    if how != "rm -r":
        node.kill()
    if how == "a flipped bit":  # The flipped bit is in the first record of the newest log segment.
        with max(node.data_dir.glob("log-*.seg")).open("r+b") as file:
            byte = file.read(100)[-1]
            file.seek(99)
            file.write(bytes([byte ^ 1]))
    else:
        shutil.rmtree(node.data_dir)
    yield
    if how == "rm -r" and node.program.wait(10) is None:
        history.fail("status", f"{node} runs on without its files")


@fault(2, needs=lambda setup: setup.has_small_disk)
def other_files_fill_a_disk(strike: Strike):
    nodes = strike.pick_all() if strike.rng.random() < 0.3 else [strike.pick_victim()]
    left_bytes = strike.rng.choice((0, 1 << 20, 3 << 20))
    strike.tell(f"other files leave {left_bytes >> 20} MiB on the disks of {nodes}")
    strike.excuse(Limit.FULL, harms=Harm.ERROR, errors=_FULL_ERRORS)
    for node in nodes:
        strike.excuse_bad_disk(node)
        strike.site.damaged_nodes.add(node)  # The node may fail to start while its disk is full.
        with suppress(OSError):
            (node.disk.path / "other").write_bytes(bytes(max(0, node.disk.free_bytes - left_bytes)))
    yield
    for node in nodes:
        (node.disk.path / "other").unlink(missing_ok=True)


@fault(
    4,
    lasts_s=BRIEF_S,
    needs=lambda s: s.has_small_disk or s.memory_bytes_max,
    comes_alone=True,
)
def flood_of_data(strike: Strike):
    """Write large values until they are refused. Then perhaps send a command for each key."""
    strike.tell("an application fills the cluster with large values")
    strike.excuse(Limit.FULL, harms=Harm.ERROR, errors=_FULL_ERRORS)
    if strike.site.setup.has_small_disk:  # A primary whose disk is full transfers its leadership.
        strike.excuse_transfer()
    setup, keys, refusal_count = strike.site.setup, [], 0
    expiry = ("EX", 86400) if setup.has("--max-memory-policy=vol") else ()
    with suppress(OSError), strike.site.cluster.primary().connect() as connection:
        for number in count():
            keys += [f"{FLOOD_PREFIX}{number}:{each}" for each in range(10)]
            replies = connection.pipeline(
                [("SET", k, strike.rng.randbytes(30_000), *expiry) for k in keys[-10:]]
            )
            refusal_count = refusal_count + 1 if isinstance(replies[-1], Error) else 0
            if refusal_count == 1:
                strike.excuse_refused_crowd()
            if refusal_count > 5 or len(keys) * 30_000 > 1.2 * (
                setup.memory_bytes_max or setup.disk_bytes
            ):
                break
            time.sleep(0.5 if refusal_count else 0.1)
        if command := strike.rng.choice(
            ((), ("EXPIRE", 86400), ("EXPIRE", 86400), ("PERSIST",), ("TOUCH",))
        ):
            strike.tell(f"somebody sends {command[0]} for each of them")
            connection.pipeline([(command[0], key, *command[1:]) for key in keys])
    yield


@fault(1, lasts_s=BRIEF_S, needs=lambda setup: not setup.has_small_disk)
def spike_of_sizes(strike: Strike):
    """Write many small keys that soon expire, and then a value that is replicated in chunks."""
    node = strike.rng.choice(strike.site.cluster.data_nodes)
    strike.tell(f"a spike of small keys at {node}, and then a large value")
    excuse = strike.excuse(Limit.LONG_WRITE, wait_s=0.1 * strike.site.setup.slowdown)
    with excuse, suppress(OSError), node.connect() as connection:
        connection.pipeline([("SET", f"spike:{n}", n, "PX", 3000) for n in range(1000)])
        connection.pipeline(
            [("SET", "spike", strike.rng.randbytes(2 << 20), "EX", 5), ("GET", "spike")]
        )
    yield
