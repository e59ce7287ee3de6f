"""The rules by which a new node creates, restores or joins a cluster, or waits, or refuses to."""

from dataclasses import replace

import pytest

from kvstore.node.bootstrap.bootstrap import (
    BACKUPS_DIFFER_S,
    RESTORE_WAIT_S,
    Bootstrap,
    Disk,
    Found,
    Join,
    LocalFiles,
    Refuse,
    RequestJoin,
    Restore,
    Wait,
    restored_cluster_id,
)
from kvstore.node.bootstrap.bootstrap_answers import (
    Admission,
    ClusterMember,
    Silence,
    UnidentifiedNode,
    UnjoinedNode,
)
from kvstore.settings.address import Address
from kvstore.settings.parsing import parse_settings
from raft.core.membership import new_id
from tests.support.first_starts import decide

HERE, THERE, ELSEWHERE = (Address(f"10.0.0.{number}", 6379) for number in (1, 2, 3))
ALIAS = Address("here.example", 6379)
ME = UnjoinedNode("node1", "m1", "b1", may_found=True)
OTHER = UnjoinedNode("node2", "m2", "b2", may_found=True, heard=("b1",))
THIRD = UnjoinedNode("node3", "m3", "b3", may_found=True, heard=("b1",))
RESTORER = replace(OTHER, restores=True, backup="monday")
MONDAY, NO_FILE = LocalFiles(backup="monday"), LocalFiles(backup_error="can't read b.kv")
OLD = ClusterMember("m2", "c" * 16)
RESTORED = ClusterMember("m2", restored_cluster_id("0123456789abcdef", "monday"))
EXPECT, ALONE = "--bootstrap-expect=2 --restore-from=b.kv", "--primary --restore-from=b.kv"


def node(flags, join=(THERE,), files=LocalFiles()):  # noqa: B008
    named = [f"--join={','.join(map(str, join))}"] if join else []
    settings = parse_settings(["--host=10.0.0.1", "--node-id=node1", *named, *flags.split()], {})
    return Bootstrap(settings, "m1", "b1", files)


def next_round(bootstrap, answers, files=MONDAY, elapsed_s=1000):
    bootstrap.begin_round(elapsed_s, files)
    return decide(bootstrap, answers)


@pytest.mark.parametrize("flags", ["--bootstrap-expect=2", ""])
@pytest.mark.parametrize(
    ("host", "there", "is_named"),
    [
        ("127.0.0.1", THERE, True),
        ("10.0.0.1", THERE, False),
        ("::1", Address("localhost", 1), False),
    ],
)
def test_waiting_node_says_if_other_machines_cannot_reach_it(flags, host, there, is_named):
    decision = decide(node(f"{flags} --host={host}", [there]), {there: Silence.REFUSED})

    assert ("set --host" in decision.reason) == is_named


# ---- Founding ------------------------------------------------------------------------------------


@pytest.mark.parametrize(
    ("answers", "expected", "objection"),
    [
        ({HERE: None}, 0, ""),
        ({THERE: OTHER, ELSEWHERE: THIRD}, 3, ""),
        ({THERE: OTHER, ELSEWHERE: Silence.REFUSED}, 0, "waiting for 10.0.0.3:6379: the cluster"),
        ({THERE: OTHER}, 3, "waiting for 3 nodes with --bootstrap-expect: so far there is only no"),
        ({THERE: replace(OTHER, may_found=False)}, 2, "there is only this one"),
        ({THERE: replace(OTHER, node_id="node0")}, 2, "waiting for node0 to create"),
        ({THERE: replace(OTHER, node_id="node0", may_found=False)}, 0, ""),
        ({THERE: replace(OTHER, node_id="node1")}, 2, "2 nodes are called node1"),
        ({THERE: replace(OTHER, heard=())}, 2, "until node2 can reach this node"),
        ({ALIAS: ME, THERE: OTHER}, 2, ""),
        ({THERE: OTHER, ELSEWHERE: OTHER}, 3, "so far there is only node1, node2"),
        ({THERE: RESTORER}, 2, "waiting for node2 to create"),
        ({THERE: replace(OTHER, known=(ELSEWHERE,))}, 2, "waiting for 10.0.0.3:6379, where"),
        ({THERE: UnidentifiedNode("another secret")}, 0, "10.0.0.2:6379 says: another secret"),
    ],
    ids=[
        *("alone", "all are there", "one is silent", "too few", "no founder", "not the first"),
        *("first, but joins only", "namesakes", "one-way", "itself", "one node at two addresses"),
        *("backup", "named by another", "unidentified"),
    ],
)
def test_node_waits_and_says_why_while_another_node_might_bootstrap(answers, expected, objection):
    action = decide(
        node(f"--bootstrap-expect={expected}" if expected else "--primary", answers), answers
    )

    assert objection in action.reason if objection else action == Found()
    assert isinstance(action, Wait) == bool(objection)


NEARBY, FURTHER = Address("10.0.0.1", 6380), Address("10.0.0.1", 6381)


@pytest.mark.parametrize("flags", ["--primary", "--bootstrap-expect=1"])
def test_founder_on_another_port_ignores_the_default_ports(flags):
    assert node(f"{flags} --port=7000", join=()).next_action() == Found()


@pytest.mark.parametrize("flags", ["--primary", "--bootstrap-expect=1", "--bootstrap-expect=3"])
def test_founder_without_join_returns_to_its_own_cluster_and_refuses_any_other(flags):
    own = ClusterMember("m3", "d" * 16, lists_us=True)

    refusal = decide(node(flags, join=()), {NEARBY: OLD, FURTHER: Silence.REFUSED})

    assert isinstance(refusal, Refuse)
    assert f"--join {NEARBY}" in refusal.reason
    assert f"--join {HERE}" in refusal.reason
    assert decide(node(flags, join=()), {NEARBY: OLD, FURTHER: own}) == RequestJoin(FURTHER, own)
    assert decide(node(flags, join=[NEARBY]), {NEARBY: OLD}) == RequestJoin(NEARBY, OLD)


@pytest.mark.parametrize(
    ("flags", "expected"), [("--bootstrap-expect=2", RequestJoin), ("--primary", Refuse)]
)
def test_founder_joins_a_node_that_started_with_it_only_if_it_expects_others(flags, expected):
    bootstrap, first = node(flags, join=()), replace(OTHER, node_id="node0")
    assert isinstance(decide(bootstrap, {NEARBY: first, FURTHER: Silence.REFUSED}), Wait)

    action = next_round(bootstrap, {NEARBY: OLD, FURTHER: Silence.REFUSED}, LocalFiles())

    assert isinstance(action, expected)


def test_restoring_node_without_join_refuses_an_earlier_restore_of_its_backup():
    bootstrap = node("--bootstrap-expect=1 --restore-from=b.kv", join=(), files=MONDAY)

    assert isinstance(decide(bootstrap, {NEARBY: RESTORED, FURTHER: Silence.REFUSED}), Refuse)


def test_learner_creates_a_cluster_only_if_it_is_explicitly_started_as_primary():
    """``bootstrap-expect`` may come from shared settings, but --primary is meant for one node."""
    waits = decide(node("--learner --bootstrap-expect=1", [HERE]), {})

    assert "a learner does not count for --bootstrap-expect" in waits.reason
    assert decide(node("--learner --primary", [HERE]), {}) == Found()


def test_bootstrap_waits_only_for_unreachable_peers_that_may_have_created_a_cluster():
    for may_found in (False, True):
        bootstrap = node("--primary", [HERE])
        bootstrap.on_request("m2", THERE)
        assert isinstance(
            decide(bootstrap, {THERE: replace(OTHER, may_found=may_found, heard=())}), Wait
        )

        assert isinstance(next_round(bootstrap, {}, LocalFiles()), Wait if may_found else Found)


def test_bootstrap_proceeds_when_a_peer_moves_to_a_new_address():
    bootstrap = node("--primary", [HERE])
    bootstrap.on_request("m2", THERE)
    decide(bootstrap, {THERE: replace(OTHER, heard=())})

    bootstrap.on_request("m2", ELSEWHERE)
    bootstrap.begin_round(1, LocalFiles())

    assert decide(bootstrap, {THERE: Silence.UNREACHABLE, ELSEWHERE: OTHER}) == Found()


def test_bootstrap_keeps_waiting_for_a_peer_hidden_behind_a_load_balancer():
    balancer = Address("kv.example", 6379)
    bootstrap = node("--primary", [balancer])
    bootstrap.on_request("m2", THERE)
    decide(bootstrap, {balancer: replace(OTHER, heard=())})

    assert "10.0.0.2:6379" in next_round(bootstrap, {balancer: THIRD}, LocalFiles()).reason


# ---- Joining -------------------------------------------------------------------------------------


@pytest.mark.parametrize(
    ("admission", "expected"),
    [
        (Admission.GRANTED, Join(THERE, OLD.cluster_id)),
        (Admission.DEFERRED, Wait("waiting to join: 10.0.0.2:6379 says: why")),
        (Admission.DENIED, Refuse("10.0.0.2:6379 refuses this node: why")),
    ],
)
def test_new_node_sends_its_join_request_to_the_first_member_that_it_finds(admission, expected):
    bootstrap = node("--primary", [THERE, ELSEWHERE])
    assert decide(bootstrap, {THERE: OLD}) == RequestJoin(THERE, OLD)

    bootstrap.on_answer(THERE, replace(OLD, admission=admission, message="why"))

    assert decide(bootstrap, {}) == expected


# ---- Restoring -----------------------------------------------------------------------------------


def test_two_restores_of_one_backup_get_different_valid_cluster_ids():
    first, second = (restored_cluster_id(new_id(), "monday") for _ in range(2))

    assert first != second
    assert len(bytes.fromhex(first)) == len(bytes.fromhex(new_id()))
    assert restored_cluster_id(first, "monday") == first != restored_cluster_id(first, "tuesday")


@pytest.mark.parametrize(
    "answer", [OLD, RESTORED, UnidentifiedNode("", True)], ids=["old", "restored before", "locked"]
)
def test_restore_is_refused_if_a_peer_already_belongs_to_a_cluster(answer):
    """This holds even if that cluster has no primary now, because its nodes may come back."""
    for join in ([THERE], [HERE, THERE], []):
        there = THERE if join else Address(HERE.host, 6380)

        action = decide(node(ALONE, join, MONDAY), {there: answer})

        assert isinstance(action, Refuse)
        assert f"{there} already belongs to one" in action.reason
        assert action.reason.endswith("--join 10.0.0.1:6379")
    assert decide(node(ALONE, [HERE], MONDAY), {THERE: answer}) == Restore("monday")


@pytest.mark.parametrize(
    ("flags", "join"), [(EXPECT, [THERE]), (ALONE, [THERE, HERE]), (ALONE, [THERE, ALIAS])]
)
def test_node_with_a_backup_joins_only_a_cluster_restored_from_the_same_backup(flags, join):
    def beside(member):
        return decide(node(flags, join, MONDAY), {THERE: member, ALIAS: ME})

    assert beside(RESTORED) == RequestJoin(THERE, RESTORED)
    assert isinstance(beside(OLD), Wait if flags == EXPECT else Refuse)


def test_node_that_is_restoring_a_backup_does_not_join_an_unrelated_cluster():
    bootstrap = node(EXPECT, files=MONDAY)
    decide(bootstrap, {THERE: RESTORED})

    bootstrap.on_answer(THERE, replace(OLD, admission=Admission.GRANTED))

    assert "Nothing is restored while that node has" in decide(bootstrap, {}).reason


@pytest.mark.parametrize(
    ("join", "waits"),
    [
        ([THERE, HERE], True),
        ([THERE, ALIAS], True),
        ([HERE, THERE], False),
        ([ALIAS, THERE], False),
        ([THERE], False),
    ],
)
def test_node_waits_a_while_for_a_missing_peer_before_restoring_a_backup(join, waits):
    """The wait is limited, because the other machines may be lost for good."""
    bootstrap, restore = node(ALONE, join, MONDAY), Restore("monday", (THERE,))

    assert (next_round(bootstrap, {ALIAS: ME}, elapsed_s=RESTORE_WAIT_S) != restore) == waits
    assert next_round(bootstrap, {ALIAS: ME}, elapsed_s=RESTORE_WAIT_S + 1) == restore


@pytest.mark.parametrize("silence", Silence)
@pytest.mark.parametrize(
    "first", [replace(RESTORER, heard=(), is_creating=True), UnidentifiedNode("another secret")]
)
def test_backup_is_not_restored_while_a_known_peer_has_stopped_answering(first, silence):
    bootstrap = node(ALONE, [THERE, HERE], MONDAY)
    assert isinstance(decide(bootstrap, {THERE: first}), Wait)

    assert "may have created the cluster" in next_round(bootstrap, {THERE: silence}).reason


def test_node_postpones_restoring_a_backup_while_a_peer_is_unresponsive():
    assert isinstance(next_round(node(ALONE, files=MONDAY), {THERE: Silence.HUNG}), Wait)


def test_restore_is_refused_if_the_nodes_do_not_agree_on_the_backup_file():
    bootstrap, answers = node(EXPECT, files=MONDAY), {THERE: replace(RESTORER, backup="tuesday")}
    assert isinstance(decide(bootstrap, answers), Wait)

    action = next_round(bootstrap, answers, elapsed_s=BACKUPS_DIFFER_S)

    assert isinstance(action, Refuse)
    assert "a different backup" in action.reason


def test_restore_proceeds_if_the_nodes_disagree_on_the_backup_only_briefly():
    bootstrap = node(EXPECT, files=MONDAY)
    decide(bootstrap, {THERE: replace(RESTORER, backup="sunday")})

    assert next_round(bootstrap, {THERE: RESTORER}) == Restore("monday")


def test_node_that_cannot_read_the_backup_joins_the_peer_that_restored_it():
    bootstrap = node(EXPECT, files=NO_FILE)
    assert "can't read b.kv" in decide(bootstrap, {THERE: RESTORED}).reason
    assert "waiting for node2 to create" in next_round(bootstrap, {THERE: RESTORER}, NO_FILE).reason

    assert next_round(bootstrap, {THERE: RESTORED}, NO_FILE) == RequestJoin(THERE, RESTORED)


def test_node_reports_a_configuration_error_if_no_node_has_the_backup_to_restore():
    action = decide(node(EXPECT, files=NO_FILE), {THERE: replace(RESTORER, backup="")})

    assert action == Refuse("can't read b.kv. No other node has the backup either", True)


def test_node_with_a_backup_stops_its_peers_from_creating_an_empty_cluster():
    """A 0.8.0 peer bootstraps once all others report hearing it, so this node reports nobody."""
    bootstrap = node(EXPECT, files=MONDAY)

    assert decide(bootstrap, {THERE: replace(OTHER, node_id="node0")}) == Restore("monday")
    assert bootstrap.on_request("m2", THERE).heard == ()


def test_old_data_on_one_node_does_not_block_a_restore_on_another():
    bootstrap = node("", files=LocalFiles(unused_data_error="data/old"))

    assert isinstance(decide(bootstrap, {THERE: RESTORER}), Wait)
    assert bootstrap.on_request("m2", THERE).heard == ("b2",)


# ---- After a crash -------------------------------------------------------------------------------


@pytest.mark.parametrize(
    ("disk", "flags", "files", "answer", "expected"),
    [
        (Disk.HALF_FOUNDED, "", LocalFiles(), OTHER, Found),
        (Disk.HALF_RESTORED, "--primary", LocalFiles(), OTHER, Refuse),
        (Disk.HALF_RESTORED, EXPECT, MONDAY, RESTORER, Restore),
        (Disk.HALF_RESTORED, EXPECT, MONDAY, RESTORED, Refuse),
        (Disk.HALF_RESTORED, EXPECT, NO_FILE, RESTORER, Refuse),
    ],
)
def test_node_that_crashed_while_creating_a_cluster_never_joins_another_cluster(
    disk, flags, files, answer, expected
):
    assert isinstance(
        decide(node(flags, files=replace(files, disk=disk)), {THERE: answer}), expected
    )
