"""Scripts that a secondary forwards to the primary by message, tested without threads or I/O.

``tests/simulated/whole_system/workloads/orders.py`` adds Raft and random faults.
"""

from types import SimpleNamespace
from unittest.mock import Mock

import pytest

from kvstore.errors import KVError, NoSpaceError
from kvstore.node.access.users import default_user
from kvstore.node.scripts import forwarded
from kvstore.node.scripts.forward_encoding import (
    HAS_PUBLISHED,
    MESSAGE_BYTES_MAX,
    WAIT_S_MAX,
    result_commands,
)
from kvstore.node.scripts.forwarded import ScriptForwarder
from kvstore.node.scripts.script_cache import ScriptCache, sha_of
from kvstore.node.scripts.script_request import ScriptRequest
from kvstore.protocol.replies import EncodedReply
from kvstore.store.state.entry_payload import (
    NO_ENVELOPE,
    decode_argvs,
    decode_payload,
)
from kvstore.store.state.forwarded_script_entries import encode_script_reply
from kvstore.store.state.local.apply_observers import AppliedChanges
from kvstore.store.state.store import KeyValueStore
from kvstore.store.state.transactions import encode_exec
from kvstore.version import PROGRAM
from raft.core import errors
from raft.requests.tracker import WritableLeader
from tests.raft.support.clock import ManualLoop
from tests.support.in_process.prompt_node import agree_on, client_of, forward_scripts_to_itself
from tests.support.states import write

CODE = b"return redis.call('INCR', KEYS[1]) -- " + b"x" * 1000
EVAL = [b"EVAL", CODE, b"1", b"n"]
EVALSHA = [b"EVALSHA", sha_of(CODE), b"1", b"n"]
INCR = [(NO_ENVELOPE, [b"INCR", b"n"])]
ONE = [EncodedReply(b":1\r\n")]
OUTAGE_S = 16


class Side:
    """One node's script forwarder, which records its messages and started scripts in lists."""

    def __init__(self, name):
        self.now_s, self.applied_term = 0.0, 1
        self.leader = WritableLeader("primary", 1)
        self.messages, self.started, self.logged, self.outcomes = [], [], [], []
        self.store = KeyValueStore()
        agree_on(self.store, PROGRAM.level)
        self.node = Mock(boot_id=f"boot-{name}", term=1, is_leader=name == "primary")
        self.node.identity.member_id = name
        self.node.clock.now_s = lambda: self.now_s
        self.node.loop = ManualLoop(self.node.clock)
        self.node.cluster_clock.now_ms = lambda: round(1000 * self.now_s)
        self.node.internal.request_deadline_s = lambda: self.now_s + OUTAGE_S
        self.node.internal.writable_leader = lambda: self.leader
        self.node.peers.has_backlog.return_value = False
        self.node.call_soon = lambda call: call()
        self.node.peers.send = lambda _, data: self.messages.append(data)
        machine = SimpleNamespace(store=self.store, local=self.store.local, add_observer=Mock())
        self.cache = ScriptCache(machine)
        self.forwarder = ScriptForwarder(
            self.node,
            machine,
            self.cache,
            propose=lambda writes, _: self.logged.extend(writes),
            submit=self.started.extend,
            kill=Mock(),
            script_s_max=lambda: 5.0,
            find_user=lambda _: default_user(),
            observer=Mock(wants_argv=False),
        )
        self.store.local.observers = [self.forwarder]

    def forward(self, *argvs):
        commands = [(NO_ENVELOPE, argv) for argv in argvs]
        who = default_user(), 2, {}, lambda outcome, _: self.outcomes.append(outcome), "", b""
        self.forwarder.forward([ScriptRequest(commands, *who, began_s=0.0)])

    def receive(self, message):
        _, [(kind, *args)] = decode_argvs(message)
        self.forwarder.message_handlers[kind](*args)

    def apply(self, commands=(), term=1):
        write(self.store, *encode_exec(commands))
        changes = self.store.local.take_changes()
        changes.term, changes.is_new_term = term, term > self.applied_term
        self.applied_term = term
        self.store.local.notify_applied(changes)

    def wait(self, seconds):
        self.now_s += seconds
        self.node.loop.iterate()
        if self.forwarder.needs_cron:
            self.forwarder.cron()


@pytest.fixture
def primary():
    return Side("primary")


@pytest.fixture
def secondary():
    return Side("secondary")


@pytest.fixture
def running(primary, secondary):
    """Forward one script, and return the request that the primary has started for it."""
    secondary.forward(EVAL)
    primary.receive(secondary.messages[0])
    return primary.started[0]


def types_of(outcomes):
    return [type(outcome) for outcome in outcomes]


def entry_of(request):
    return result_commands(request, ONE, INCR, (), has_other_effects=False)


def test_secondary_gets_the_reply_of_a_writing_script_from_the_raft_log(
    primary, secondary, running
):
    secondary.apply(entry_of(running))

    assert secondary.outcomes == [ONE]
    assert running.commands == [(NO_ENVELOPE, EVAL)]
    assert not (secondary.logged or primary.messages)


def test_secondary_ignores_the_flag_with_which_an_older_primary_reports_messages(
    secondary, running
):
    reply = encode_script_reply(running.name, [b":1\r\n", HAS_PUBLISHED], b"", has_written=False)

    secondary.apply([(NO_ENVELOPE, reply)])

    assert secondary.outcomes == [ONE]


def test_read_only_script_can_return_a_large_reply_on_a_full_disk(running):
    running.wants_argv = True
    long = [EncodedReply(b"+" + b"x" * MESSAGE_BYTES_MAX + b"\r\n")]
    calls = [(0, [b"GET", b"n"])]

    assert not result_commands(running, long, [], calls, has_other_effects=False, is_disk_full=True)
    assert result_commands(running, long, INCR, (), has_other_effects=False, is_disk_full=True)


def test_duplicate_forwarding_message_never_runs_a_script_twice(primary, secondary, running):
    primary.receive(secondary.messages[0])
    secondary.apply(entry_of(running))
    secondary.forward(EVAL)
    for message in reversed(secondary.messages):
        primary.receive(message)

    assert [each.name for each in primary.started] == [b"boot-secondary 1", b"boot-secondary 2"]
    assert not primary.messages


def test_primary_does_not_accumulate_records_of_finished_scripts(primary, secondary):
    for _ in range(50):
        secondary.forward(EVAL)
        primary.receive(secondary.messages.pop())
        secondary.apply(entry_of(primary.started.pop()))

    receiver = primary.forwarder.message_handlers[b"RUN"].__self__
    assert [sender.started for sender in receiver._senders.values()] == [{50}]


@pytest.mark.parametrize(
    "change",
    [{"term": 2}, {"is_leader": False}, {"membership.get": lambda _: None}],
    ids=["term", "role", "member"],
)
def test_script_forwarded_to_the_wrong_leader_or_by_a_non_member_is_ignored(
    primary, secondary, change
):
    secondary.forward(EVAL)
    primary.node.configure_mock(**change)

    primary.receive(secondary.messages[0])

    assert not (primary.started or primary.messages)


def test_lost_forwarded_script_is_resent_with_backoff(secondary):
    secondary.forward(EVAL)

    for _ in range(80):
        secondary.wait(0.125)

    assert len({*secondary.messages}) == 1
    assert len(secondary.messages) == 1 + len((0.25, 0.5, 1, 2, 4, 6, 8, 10))


def test_secondary_answers_a_forwarded_read_only_script_only_after_catching_up(
    primary, secondary, running
):
    assert result_commands(running, ONE, [], (), has_other_effects=False) == []
    primary.apply()
    running.on_done(ONE, 0)
    secondary.receive(*primary.messages)
    assert not secondary.outcomes

    secondary.apply()

    assert secondary.outcomes == [ONE]


def test_primary_does_not_rerun_a_forwarded_script_whose_reply_was_lost(
    primary, secondary, running
):
    """The first reply may still arrive, and a second run of the script might write."""
    running.on_done(ONE, 0)
    primary.receive(secondary.messages[0])

    secondary.receive(primary.messages[1])
    secondary.receive(primary.messages[0])

    assert primary.started == [running]
    assert types_of(secondary.outcomes) == [errors.AskAgainError]


@pytest.mark.parametrize(
    ("replies", "monitored", "has_other_effects"),
    [
        (ONE, (), True),
        (ONE, [(0, [b"GET", b"n"])], False),
        ([EncodedReply(b"+" + b"x" * MESSAGE_BYTES_MAX + b"\r\n")], (), False),
    ],
    ids=["published", "monitored", "long"],
)
def test_long_reply_of_a_forwarded_script_travels_through_the_raft_log(
    secondary, running, replies, monitored, has_other_effects
):
    running.wants_argv = True

    secondary.apply(
        result_commands(running, replies, [], monitored, has_other_effects=has_other_effects)
    )

    assert secondary.outcomes == [replies]


@pytest.mark.parametrize(
    ("error", "expected"),
    [
        (errors.NoLeaderError(), [errors.AskAgainError]),
        (errors.OutdatedError(), [errors.OutdatedError]),
        (errors.OutcomeUnknownError("its entry may be committed"), []),
    ],
)
def test_primary_does_not_report_a_script_as_failed_if_it_may_have_committed(
    primary, secondary, running, error, expected
):
    running.on_done(error, 0)
    primary.receive(secondary.messages[0])

    for message in primary.messages:
        secondary.receive(message)

    assert types_of(secondary.outcomes) == expected


def test_error_of_a_forwarded_script_keeps_its_code_and_text(primary, secondary, running):
    running.on_done(errors.NoSpaceError("the disk is full"), 0)

    secondary.receive(*primary.messages)

    (error,) = secondary.outcomes
    assert isinstance(error, KVError)
    assert (error.resp_code, str(error)) == (NoSpaceError.resp_code, "the disk is full")


def test_script_is_retried_only_after_the_new_leader_has_committed_an_entry(secondary, running):
    secondary.leader, secondary.node.term = WritableLeader("other", 2), 2
    secondary.wait(1)
    secondary.apply(term=1)
    assert not secondary.outcomes
    assert len(secondary.messages) == 1

    secondary.apply(term=2)

    assert types_of(secondary.outcomes) == [errors.AskAgainError]


def test_forwarded_script_is_answered_even_if_the_next_leader_commits_it(secondary, running):
    secondary.apply(entry_of(running), term=2)

    assert secondary.outcomes == [ONE]


def test_snapshot_install_makes_the_outcome_of_a_forwarded_script_unknown(secondary, running):
    secondary.forwarder.on_applied(AppliedChanges(is_snapshot=True))

    assert types_of(secondary.outcomes) == [errors.OutcomeUnknownError]


@pytest.mark.parametrize(("has_leader", "wait_s"), [(False, OUTAGE_S), (True, WAIT_S_MAX + 10)])
def test_unanswered_forwarded_script_times_out_with_an_unknown_outcome(
    secondary, running, has_leader, wait_s
):
    secondary.leader = secondary.leader if has_leader else None
    secondary.wait(wait_s)
    assert not secondary.outcomes

    secondary.wait(0.1)

    assert types_of(secondary.outcomes) == [errors.OutcomeUnknownError]


def test_forwarded_script_that_arrives_after_its_deadline_does_not_start(primary, secondary):
    secondary.forward(EVAL)
    primary.now_s = WAIT_S_MAX + 1

    primary.receive(*secondary.messages)
    secondary.receive(*primary.messages)

    assert not primary.started
    assert secondary.outcomes[0].resp_code == "BUSY"


@pytest.mark.parametrize(
    ("leader", "expected"),
    [(WritableLeader("other", 2), errors.AskAgainError), (None, errors.NoLeaderError)],
)
def test_secondary_waits_for_a_primary_before_it_fails_a_script(secondary, leader, expected):
    secondary.leader = None
    secondary.forward(EVAL)
    secondary.wait(1)
    assert not secondary.outcomes

    secondary.leader = leader
    secondary.wait(OUTAGE_S)

    assert types_of(secondary.outcomes) == [expected]
    assert not secondary.messages


@pytest.mark.parametrize("argvs", [[EVAL], [EVALSHA], [EVALSHA, EVAL, EVALSHA]], ids=len)
def test_secondary_sends_a_script_body_to_the_primary_once_per_term(primary, secondary, argvs):
    secondary.cache.add_local(CODE)

    for term in (1, 1, 2, 2):
        secondary.leader, primary.node.term = WritableLeader("primary", term), term
        secondary.forward(*argvs)
        primary.receive(secondary.messages[-1])

    assert [message.count(CODE) for message in secondary.messages] == [1, 0, 1, 0]
    for request in primary.started:
        assert [argv for _, argv in request.commands] == argvs
        assert request.codes == {sha_of(CODE): CODE}


def test_secondary_resends_a_script_body_that_the_primary_has_evicted(primary, secondary, running):
    primary.cache._clear()
    secondary.forward([b"INCR", b"n"], EVALSHA)
    primary.receive(secondary.messages[-1])
    secondary.receive(*primary.messages)
    assert primary.started == [running]
    assert types_of(secondary.outcomes) == [errors.AskAgainError]

    secondary.forward([b"INCR", b"n"], EVALSHA)
    primary.receive(secondary.messages[-1])

    assert primary.started[1].codes == {sha_of(CODE): CODE}


@pytest.mark.parametrize("long_part", ["argument", "code"])
def test_large_script_is_sent_to_the_primary_as_a_raft_log_entry(secondary, long_part):
    long = b"x" * MESSAGE_BYTES_MAX
    by_sha = [b"EVALSHA", secondary.cache.add_local(long), b"0"]

    secondary.forward([*EVAL, long] if long_part == "argument" else by_sha)

    assert [argv[0] for _, argv in secondary.logged] == [b"JOB"]
    assert not secondary.messages


def test_secondary_forwards_scripts_through_the_raft_log_when_its_send_queue_is_full(secondary):
    """Forwarded scripts must not fill the send queue, which PUBLISH uses too."""
    argv = [*EVAL, b"x" * (MESSAGE_BYTES_MAX - 10_000)]
    for _ in range(5):
        secondary.forward(argv)
    assert (len(secondary.messages), len(secondary.logged)) == (3, 2)

    secondary.leader = WritableLeader("other", 2)
    secondary.apply(term=2)
    secondary.forward(argv)

    assert (len(secondary.messages), len(secondary.logged)) == (4, 2)


def test_forwarded_script_is_not_resent_while_the_peer_link_has_a_backlog(secondary, running):
    secondary.node.peers.has_backlog.return_value = True

    secondary.wait(1)

    assert len(secondary.messages) == 1


def test_script_is_not_bounced_back_while_the_new_primary_is_not_yet_ready(primary, running):
    running.on_done(errors.NoLeaderError("the last leader's lease has not run out"), 0)

    assert not primary.messages


def test_result_of_a_long_script_reaches_the_secondary_despite_a_short_outage(
    primary, secondary, running
):
    """If the result were dropped, a script that an operator has killed would start again."""
    leader = secondary.leader
    for secondary.leader, seconds in (leader, OUTAGE_S + 1), (None, 1), (leader, OUTAGE_S + 1):
        secondary.wait(seconds)
    secondary.now_s += OUTAGE_S + 1
    primary.apply()
    running.on_done(KVError("Script killed"), 0)

    secondary.receive(*primary.messages)
    secondary.apply()

    assert [str(each) for each in secondary.outcomes] == ["Script killed"]


def test_forwarded_scripts_are_resent_in_messages_of_bounded_size(primary, secondary, monkeypatch):
    monkeypatch.setattr(forwarded, "MESSAGE_BYTES_MAX", 5000)
    for _ in range(7):
        secondary.forward([*EVAL, b"x" * 2000])
    secondary.messages.clear()

    secondary.wait(1)
    for message in secondary.messages:
        primary.receive(message)

    assert (len(secondary.messages), len(primary.started)) == (3, 7)


@pytest.mark.slow
def test_only_the_writes_of_a_forwarded_script_enter_the_raft_log(server, node, monkeypatch):
    forward_scripts_to_itself(server, monkeypatch)

    with client_of(server) as client:
        assert client.eval(CODE, 1, "n") == 1
        assert client.pipeline().evalsha(sha_of(CODE), 1, "n").incr("n").execute() == [2, 3]
        assert client.eval("return redis.call('GET', KEYS[1])", 1, "n") == "3"

    assert [len(decode_payload(entry)[1]) for entry in node.entries] == [1, 1]
    assert not any(CODE in entry for entry in node.entries)


@pytest.mark.slow
def test_forwarded_script_can_write_only_in_the_term_in_which_it_ran(server, node, monkeypatch):
    monkeypatch.setattr(node, "propose_later", propose := Mock(wraps=node.propose_later))

    with client_of(server) as client:
        client.eval(CODE, 1, "n")
        forward_scripts_to_itself(server, monkeypatch)
        client.eval(CODE, 1, "n")

    assert [call.kwargs["only_in_term"] for call in propose.call_args_list] == [0, 1]
