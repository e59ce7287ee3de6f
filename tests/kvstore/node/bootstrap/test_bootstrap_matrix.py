"""Whatever their flags, start order and pauses, new nodes form one cluster with the right data."""

import itertools
from typing import NamedTuple

import pytest

from kvstore.node.bootstrap.bootstrap_answers import Silence
from tests.support.first_starts import MISSING, OLD_CLUSTER, World, settings_of
from tests.support.sampling import each_value

EXPECT, PRIMARY = "--bootstrap-expect=3", "--primary"
ROLES = {
    "joins": (),
    "joins+a": ("--restore-from=a",),
    "expects": (EXPECT,),
    "primary": (PRIMARY,),
    "expects+a": (EXPECT, "--restore-from=a"),
    "expects+b": (EXPECT, "--restore-from=b"),
    "expects+missing": (EXPECT, f"--restore-from={MISSING}"),
    "primary+a": (PRIMARY, "--restore-from=a"),
    "primary+b": (PRIMARY, "--restore-from=b"),
    "old": (),  # the node has the data of an earlier cluster
}
# (phase, how): the first node to reach the phase stops answering. REFUSED simulates a restart.
PAUSES = (
    None,
    *itertools.product(("asked", "creating", "created"), (Silence.HUNG, Silence.UNREACHABLE)),
    ("created", Silence.REFUSED),
)
PAUSE_S = 60  # longer than any node waits for a peer that it has never heard from


class Cell(NamedTuple):
    roles: tuple[str, ...]  # in the order of --join
    order: tuple[int, ...]  # the order in which the nodes start
    gap_s: int  # the time between two starts
    pause: tuple[str, Silence] | None


def cells(roles):
    orders = itertools.permutations(range(3))
    return [Cell(roles, *rest) for rest in itertools.product(orders, (0, 30, 60), PAUSES)]


def play(cell: Cell, world: World) -> None:
    """Simulate one cell. The seed picks the nodes' names, and whether --join uses host names."""
    names = world.rng.sample("xyz", 3)
    join = tuple(
        world.rng.choice((("10.0.0.{}",) * 3, ("host{}",) * 3))[n].format(n) for n in range(3)
    )
    starts = [(position * cell.gap_s, number) for position, number in enumerate(cell.order)]
    pause, paused, end_s = cell.pause, None, starts[-1][0] + PAUSE_S
    while world.now_s < end_s and (starts or world.waiting()):
        while starts and starts[0][0] <= world.now_s:
            role = cell.roles[number := starts.pop(0)[1]]
            settings = settings_of(f"10.0.0.{number}", names[number], join, ROLES[role])
            world.start(settings, cluster_id=OLD_CLUSTER if role == "old" else "")
        node = world.step()
        if node and pause and node.phase == pause[0]:
            node.silence, paused, pause = pause[1], node, None
            node.wakes_s = world.now_s + PAUSE_S
            end_s = max(end_s, node.wakes_s + PAUSE_S)
        if paused and paused.wakes_s <= world.now_s:
            paused.silence, paused = None, None


def must_form_one_cluster(cell: Cell, world: World) -> bool:
    roles = cell.roles
    backups = {role.partition("+")[2] for role in roles} - {""}
    if "old" in roles or len(backups - {MISSING}) > 1 or backups == {MISSING}:
        return False
    if any(role.startswith("primary+") for role in roles):
        # A --primary node may restore before the others have heard of it. A node without the backup
        # then can't identify the restored cluster, and the first node in --join refuses it.
        is_first_late = roles[0].startswith("primary+") and (cell.gap_s or cell.pause)
        is_alone = len(world.creators) > 1
        has_grace = not roles[0].startswith("primary+") or cell.order[0] == 0
        return MISSING not in backups and not is_alone and (has_grace or not is_first_late)
    if "joins+a" in roles:  # such a node creates no cluster and does not count as expected
        return False
    return "joins" not in roles or (
        not any("expects" in role for role in roles) and "primary" in roles
    )


def faults_in(cell: Cell, world: World) -> list[str]:
    play(cell, world)
    nodes, found = [*world.nodes.values()], []
    for creator in world.creators:
        rivals = (n for n in nodes if n.cluster_id == OLD_CLUSTER or n in world.creators)
        if any(n is not creator and n.member_id in creator.met for n in rivals):
            found.append("two clusters, of nodes that have met")
    readable = {node.backup for node in nodes} - {None, MISSING}
    for node in nodes:
        wanted = readable if node.backup == MISSING else {node.backup}
        if node.backup and node.cluster_id and world.backups[node.cluster_id] not in wanted:
            found.append("a restore was skipped")
    ids = {node.cluster_id for node in nodes}
    if must_form_one_cluster(cell, world) and (len(ids) > 1 or "" in ids):
        found.append("no common cluster")
    if not all(node.cluster_id or node.reason for node in nodes):
        found.append("a node does not say why")
    return found


@pytest.mark.proof
@pytest.mark.parametrize("roles", each_value(itertools.product(ROLES, repeat=3)), ids=" ".join)
def test_three_nodes_with_any_mix_of_flags_never_form_two_clusters(roles):
    faults = {cell: found for cell in cells(roles) if (found := faults_in(cell, World(cell)))}

    assert faults == {}


@pytest.mark.slow
@pytest.mark.parametrize("role", ["expects", "primary", "expects+a", "primary+a"])
def test_three_nodes_with_the_same_flags_never_form_two_clusters(role):
    """The manual describes these setups, so every test run includes them."""
    test_three_nodes_with_any_mix_of_flags_never_form_two_clusters((role,) * 3)


def first_starts_at_random(world: World) -> list:
    """Return a random style of --join lists, and the settings of two to five nodes.

    The lists name "all" nodes, or only "one". With "half", one node of each pair names the other.
    """
    rng = world.rng
    hosts = [f"10.0.0.{number}" for number in rng.sample(range(1, 9), rng.randint(2, 5))]
    lists = rng.choice(("all", "one", "half"))
    named = {host: set(hosts if lists == "all" else hosts[:1]) for host in hosts}
    if lists == "half":
        named = {host: {host} for host in hosts}
        for pair in itertools.combinations(hosts, 2):
            one, other = rng.sample(pair, 2)
            named[one].add(other)
    is_primary = lists == "half" or (lists == "all" and rng.random() < 0.5)
    flags = (PRIMARY,) if is_primary else (f"--bootstrap-expect={len(hosts)}",)
    if not is_primary and rng.random() < 0.5:
        flags += ("--restore-from=a",)
    return lists, [settings_of(h, f"n-{h}", tuple(sorted(named[h])), flags) for h in hosts]


@pytest.mark.slow
@pytest.mark.parametrize(
    "seeds",
    [range(50), pytest.param(range(50, 1000), marks=pytest.mark.proof)],
    ids=["few", "many"],
)
def test_exactly_one_node_bootstraps_in_any_order_of_events(seeds):
    """Nodes start at any time, die while they wait, and lose requests and replies."""
    for seed in seeds:
        world = World(seed)
        lists, all_settings = first_starts_at_random(world)
        guest = settings_of("10.0.0.9", "guest", tuple(s.host for s in all_settings), ())
        late = [(settings, "") for settings in (guest, *all_settings)]
        world.rng.shuffle(late)
        world.losses = world.rng.choice((0.0, 0.3))
        for turn in itertools.count():
            assert turn < 10_000, f"seed={seed}: they wait for each other for ever"
            is_calm = turn > 400
            if late and (is_calm or world.rng.random() < 0.1):
                world.start(*late.pop())
            if is_calm:  # the faults end, and the guest node leaves for good
                world.losses = 0.0
                for node in world.waiting():
                    node.has_exited = node.settings is guest
            if not (late or world.waiting()):
                break
            let_members_call(world)
            node = world.step()
            # With "half" lists no node may die: it would forget peers missing from its own list.
            may_die = node and not node.cluster_id and not is_calm and lists != "half"
            if may_die and world.rng.random() < 0.03:
                node.has_exited = True
                late.append((node.settings, world.rng.choice((node.member_id, ""))))

        ids = {node.cluster_id for node in world.nodes.values() if node.settings is not guest}
        assert len(world.creators) == 1, f"seed={seed}"
        assert ids == {world.creators[0].cluster_id}, f"seed={seed}"


def let_members_call(world: World) -> None:
    """Let members contact the waiting nodes in their --join lists, which may not know of them."""
    for node, member in itertools.product(world.waiting(), world.nodes.values()):
        if member.cluster_id and node.address in member.settings.join:
            node.bootstrap.on_request(member.member_id, member.address)
