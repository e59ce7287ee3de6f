"""Cuts the proxy's link to a node, and the application's link to the proxy, at every byte.

The real proxy runs on virtual time, before a real node's request path. ``cut_runs.py`` has the kinds
of cuts, and ``driven_node.py`` says what is modelled.

``make exhaustive`` makes every cut. ``make proofs`` makes those at both ends of each send, and a
fixed sample of the others.
"""

import logging
import random
from collections.abc import Iterator
from contextlib import contextmanager
from itertools import accumulate
from typing import Final

import pytest

from kvstore.node.scripts.script_cache import sha_of
from kvstore.proxy.client import STALL_S
from kvstore.proxy.reply_scanner import ReplyScanner
from kvstore.system.keepalive import PROMPT_S
from tests.kvstore.proxy.cut_runs import Call, Impatience, Outcome, Scenario, State, resp, run
from tests.kvstore.proxy.driven_node import PASSWORD, DrivenNode, driven_node
from tests.kvstore.proxy.virtual_network import Cut, virtual_system

pytestmark = pytest.mark.proof

WAIT_S_MAX: Final = {"reset": 0.5, "crash": 0.5, "silence": 2.0, "hang": 2.0}
CLIENT_KINDS: Final = ("fin", "half-close", "reset", "silence")
STEPS: Final = (
    pytest.param(13, id="sample"),
    pytest.param(1, id="all", marks=pytest.mark.exhaustive),
)

_APPEND: Final = Call("APPEND log a", ":1", "a")
_POP: Final = Call("BLPOP q 0", "*2 $1 q $1 x")
_TRANSACTION: Final = (
    Call("MULTI", "+OK"),
    Call("APPEND log a", "+QUEUED"),
    Call("APPEND log b", "+QUEUED"),
    Call("EXEC", "*2 :1 :2", "ab"),
)

READ: Final = Scenario("read", [[Call("LRANGE q 0 -1", "*2 $1 x $1 y")]], "x y")
WRITE: Final = Scenario("write", [[_APPEND]])
# If the first GET ran again, it would see the later APPEND. The replies overflow the send buffer.
PIPELINE: Final = Scenario(
    "pipeline",
    [[_APPEND, Call("GET log", "$1 a"), Call("APPEND log b", ":2", "b"), Call("GET log", "$2 ab")]],
    send_buffer_bytes=8,
)
TRANSACTION: Final = Scenario("transaction", [_TRANSACTION])
WATCHED: Final = Scenario(
    "watched-transaction", [[Call("WATCH log", "+OK")], _TRANSACTION[:2], _TRANSACTION[2:]]
)
_CODE: Final = "return(redis.call('APPEND','log',ARGV[1]))"
SCRIPT: Final = Scenario("script", [[Call(f"EVAL {_CODE} 0 a", ":1", "a")]])
# Like ioredis, this sends a script's text once per connection, and later only its SHA-1.
KNOWN_SCRIPT: Final = Scenario(
    "known-script",
    [
        *SCRIPT.pipelines,
        [
            Call("MULTI", "+OK"),
            Call(f"EVALSHA {sha_of(_CODE.encode()).decode()} 0 b", "+QUEUED"),
            Call("EXEC", "*1 :2", "b"),
        ],
    ],
)
POP: Final = Scenario("pop", [[_POP]], "x y")
BLOCKED_POP: Final = Scenario("blocked-pop", [[_POP]], feed="RPUSH q x y", send_buffer_bytes=8)
HANDSHAKE: Final = Scenario("handshake", [[_APPEND]], is_connected=False)
LOGIN: Final = Scenario("login", [[Call(f"AUTH {PASSWORD}", "+OK"), _APPEND]], is_connected=False)
SCENARIOS: Final = (
    READ,
    WRITE,
    PIPELINE,
    TRANSACTION,
    WATCHED,
    KNOWN_SCRIPT,
    POP,
    BLOCKED_POP,
    HANDSHAKE,
    LOGIN,
)

_CONFIRMATION: Final = "*3 $9 subscribe $1 c :1"
_MESSAGE: Final = "*3 $7 message $1 c $2 hi"
SUBSCRIBER: Final = Scenario(
    "subscriber", [[Call("SUBSCRIBE c", _CONFIRMATION)], [Call("", _MESSAGE)]], feed="PUBLISH c hi"
)

Nodes = dict[bool, DrivenNode]  # keyed by whether the node requires a password


def _name(value: object) -> str | None:
    return value.name if isinstance(value, Scenario) else None


@pytest.fixture(scope="module")
def nodes(tmp_path_factory: pytest.TempPathFactory, pool_flags: list[str]) -> Iterator[Nodes]:
    with (
        driven_node(tmp_path_factory.mktemp("open")) as open_node,
        driven_node(tmp_path_factory.mktemp("locked"), has_password=True) as locked_node,
        virtual_system(),
    ):
        open_node.has_pooled_proxy = locked_node.has_pooled_proxy = bool(pool_flags)
        logging.disable(logging.WARNING)  # the proxy would log thousands of failovers
        yield {False: open_node, True: locked_node}
        logging.disable(logging.NOTSET)


@contextmanager
def _naming(*circumstances: object) -> Iterator[None]:
    try:
        yield
    except Exception as error:
        error.add_note(f"with {circumstances}")
        raise


def _cuts(uncut: Outcome, kind: str, step: int) -> list[Cut]:
    """Return cuts at both ends of each send, and at every ``step``-th byte position."""
    offset = random.Random(kind).randrange(step)
    ends = [position for send in uncut.sends for position in (send[0], send[-1])]
    return [Cut(position, kind) for position in sorted({*ends, *uncut.positions[offset::step]})]


def _check_unnoticed(scenario: Scenario, outcome: Outcome, wait_s_max: float) -> None:
    elements = "y" if _POP in scenario.calls else scenario.elements
    assert outcome.received == scenario.replies
    assert outcome.is_open
    assert outcome.state == State("".join(call.effect for call in scenario.calls), elements)
    assert outcome.wait_s <= wait_s_max


def _uncut(node: DrivenNode, scenario: Scenario) -> Outcome:
    outcome = run(node, scenario)
    _check_unnoticed(scenario, outcome, 0.1)
    return outcome


# ---- The link to a node ----


@pytest.mark.parametrize("kind", WAIT_S_MAX)
@pytest.mark.parametrize("scenario", SCENARIOS, ids=_name)
@pytest.mark.parametrize("step", STEPS)
def test_client_notices_nothing_when_the_link_from_proxy_to_node_breaks(
    nodes: Nodes, scenario: Scenario, kind: str, step: int
) -> None:
    """The client gets the same replies in time, and each write or pop takes effect once."""
    node = nodes[scenario is LOGIN]
    for cut in _cuts(_uncut(node, scenario), kind, step):
        with _naming(cut):
            outcome = run(node, scenario, node_cuts=[cut])

            assert not outcome.missed_cuts
            _check_unnoticed(scenario, outcome, WAIT_S_MAX[kind])


@pytest.mark.parametrize("scenario", SCENARIOS, ids=_name)
def test_request_is_not_duplicated_if_the_old_node_receives_it_after_a_failover(
    nodes: Nodes, scenario: Scenario
) -> None:
    """The delayed request is executed if it arrives before the proxy's fence, and refused after."""
    node = nodes[scenario is LOGIN]
    for request in _uncut(node, scenario).requests:
        cut = Cut(request[len(request) // 2], "crash")
        for late_after in range(len(run(node, scenario, node_cuts=[cut]).sends)):
            with _naming(cut, late_after):
                outcome = run(node, scenario, node_cuts=[cut], late_after=late_after)

                _check_unnoticed(scenario, outcome, WAIT_S_MAX[cut.kind])


@pytest.mark.parametrize("scenario", SCENARIOS, ids=_name)
@pytest.mark.parametrize("step", STEPS)
def test_proxy_hides_a_second_link_cut_during_failover_from_the_client(
    nodes: Nodes, scenario: Scenario, step: int
) -> None:
    """The second cut may hit any step of the failover, such as a probe or a handshake.

    There are too many pairs of cuts to try them all, so the test takes a sample with a fixed seed.
    """
    node, rng = nodes[scenario is LOGIN], random.Random(scenario.name)
    positions = _uncut(node, scenario).positions
    kinds = [*WAIT_S_MAX]
    for _ in range(60 // step):
        first = Cut(rng.choice(positions), rng.choice(kinds))
        further = run(node, scenario, node_cuts=[first]).positions
        for position in rng.sample(further, min(len(further), 4)):
            cuts = [first, Cut(position, rng.choice(kinds))]
            with _naming(*cuts):
                outcome = run(node, scenario, node_cuts=cuts)

                _check_unnoticed(scenario, outcome, sum(WAIT_S_MAX[cut.kind] for cut in cuts))


@pytest.mark.parametrize("kind", WAIT_S_MAX)
@pytest.mark.parametrize("scenario", [SUBSCRIBER], ids=_name)
@pytest.mark.parametrize("step", STEPS)
def test_subscriber_notices_nothing_when_the_link_to_the_node_breaks(
    nodes: Nodes, scenario: Scenario, kind: str, step: int
) -> None:
    node = nodes[False]
    for cut in _cuts(_uncut(node, scenario), kind, step):
        with _naming(cut):
            _check_unnoticed(scenario, run(node, scenario, node_cuts=[cut]), WAIT_S_MAX[kind])


# ---- Impatient libraries ----

WRITERS: Final = (WRITE, PIPELINE, TRANSACTION, SCRIPT, HANDSHAKE, LOGIN)
# The client times out before the proxy suspects the node, while it probes, or after the failover.
TIMEOUTS_S: Final = (0.03, 0.25, 0.7)
IMPATIENCES: Final = [
    Impatience(timeout_s, close, resends)
    for timeout_s in TIMEOUTS_S
    for close in ("fin", "reset")
    for resends in (True, False)
]


def _check_order(scenario: Scenario, outcome: Outcome, impatience: Impatience) -> None:
    logs = ["", *accumulate(call.effect for call in scenario.calls)]
    if outcome.has_timed_out:
        resent = logs[-1] * impatience.resends
        assert outcome.state.log in [first + resent + "z" for first in logs]
    else:
        assert outcome.state.log == logs[-1] + "z"
        assert not outcome.abandoning_clients


@pytest.mark.parametrize("kind", WAIT_S_MAX)
@pytest.mark.parametrize("scenario", WRITERS, ids=_name)
@pytest.mark.parametrize("step", STEPS)
def test_timed_out_write_never_takes_effect_after_a_later_write(
    nodes: Nodes, scenario: Scenario, kind: str, step: int
) -> None:
    """The bytes that the cut held back reach the node after the later write was answered."""
    node, rng = nodes[scenario is LOGIN], random.Random(kind)
    for cut in _cuts(_uncut(node, scenario), kind, step * 4 - 3):
        for impatience in rng.sample(IMPATIENCES, 1 if step > 1 else 4):
            with _naming(cut, impatience):
                outcome = run(node, scenario, node_cuts=[cut], impatience=impatience)

                _check_order(scenario, outcome, impatience)
                assert outcome.wait_s <= impatience.timeout_s + WAIT_S_MAX[kind]


@pytest.mark.parametrize("timeout_s", TIMEOUTS_S)
def test_delayed_write_cannot_overwrite_a_later_write_from_a_half_closed_client(
    nodes: Nodes, timeout_s: float
) -> None:
    impatience = Impatience(timeout_s, "fin", resends=False, half_closes=True)

    outcome = run(nodes[False], WRITE, node_cuts=[Cut(0, "silence")], impatience=impatience)

    # A close that comes at once may be a half-close, so the write survives the failover.
    assert outcome.state.log == ("az" if timeout_s < PROMPT_S else "z")


@pytest.mark.parametrize("close", ["fin", "reset"])
@pytest.mark.parametrize("step", STEPS)
def test_timed_out_write_never_overwrites_a_later_write_despite_link_failures(
    nodes: Nodes, close: str, step: int
) -> None:
    node, rng = nodes[False], random.Random(close)
    first, impatience = Cut(0, "silence"), Impatience(0.25, close)
    uncut = run(node, WRITE, node_cuts=[first], impatience=impatience)
    assert (uncut.state.log, uncut.abandoning_clients) == ("az", 1)
    for late_after in range(len(uncut.sends)):
        with _naming(late_after):
            options = {"impatience": impatience, "late_after": late_after}
            _check_order(WRITE, run(node, WRITE, node_cuts=[first], **options), impatience)
    for position in uncut.positions[:: step * 4 - 3]:
        cuts = [first, Cut(position, rng.choice([*WAIT_S_MAX]))]
        with _naming(*cuts):
            _check_order(WRITE, run(node, WRITE, node_cuts=cuts, impatience=impatience), impatience)


# A library retries a whole pipeline if any of its requests gets LOADING or a disconnect.
READ_FIRST: Final = Scenario("read-first", [[Call("GET log", "$-1"), _APPEND]])
IN_STEPS: Final = Scenario(  # the proxy forwards these commands one at a time
    "in-steps", [[_APPEND, Call("CLIENT REPLY ON", "+OK"), Call("APPEND log b", ":2", "b")]]
)


@pytest.mark.parametrize("scenario", [WRITE, TRANSACTION, READ_FIRST, IN_STEPS], ids=_name)
@pytest.mark.parametrize("step", STEPS)
def test_proxy_sends_no_retryable_error_for_an_executed_write_in_an_outage(
    nodes: Nodes, scenario: Scenario, step: int
) -> None:
    for cut in _cuts(_uncut(nodes[False], scenario), "outage", step * 4 - 3):
        with _naming(cut):
            outcome = run(nodes[False], scenario, node_cuts=[cut])

            replies = ReplyScanner().feed(outcome.received)[: len(scenario.calls)]
            codes = {reply.split()[0] for reply in replies if reply.startswith(b"-")}
            assert len(replies) == len(scenario.calls)
            assert codes <= {b"-UNKNOWN"} or (codes == {b"-LOADING"} and not outcome.state.log)


# ---- The application's link ----


def _check_client_cut(scenario: Scenario, outcome: Outcome, cut: Cut) -> None:
    calls, kind = scenario.calls, cut.kind
    if _POP in calls and kind == "half-close" and outcome.received.startswith(b"-"):
        # The EOF has withdrawn the pop while it was at the node.
        assert b"the client closed its side" in outcome.received
        assert outcome.state.elements == "x y"
        return
    request_ends = accumulate(len(call.request) for call in calls)
    reply_ends = accumulate(len(resp(call.reply)) for call in calls)
    arrived = sum(end <= outcome.arrived_bytes for end in request_ends)
    answered = sum(end <= len(outcome.received) for end in reply_ends)
    logs = ["", *accumulate(call.effect for call in calls)]

    assert not outcome.missed_cuts
    assert scenario.replies.startswith(outcome.received)
    assert outcome.state.log in logs[answered : arrived + 1]
    if _POP in calls:
        # If the reply and the client's FIN cross, the element is requeued, although the half-closed
        # client still receives it.
        has_crossed = kind == "half-close" and outcome.state.elements == "x y"
        expected = {"y" if answered and not has_crossed else "x y"}
        if kind == "reset" and cut.position > len(_POP.request):
            # If the reply and a reset cross, the element is lost, as in Redis: the server cannot
            # tell whether the client has read it.
            expected.add("y")
        assert outcome.state.elements in expected
    elif kind == "half-close":
        assert answered == arrived


@pytest.mark.parametrize("kind", CLIENT_KINDS)
@pytest.mark.parametrize("scenario", SCENARIOS, ids=_name)
@pytest.mark.parametrize("step", STEPS)
def test_only_complete_requests_take_effect_when_a_client_connection_breaks(
    nodes: Nodes, scenario: Scenario, kind: str, step: int
) -> None:
    """A popped element must be back in its list unless the reply reached the client's host."""
    node = nodes[scenario is LOGIN]
    for cut in _cuts(run(node, scenario, client_cuts=[]), kind, step):
        with _naming(cut):
            _check_client_cut(scenario, run(node, scenario, client_cuts=[cut]), cut)


def test_proxy_drops_a_client_that_stalls_in_the_middle_of_a_request(nodes: Nodes) -> None:
    """TCP never times out on a hung process whose host is still up, so the proxy has to."""
    cuts = [Cut(len(_APPEND.request) - 1, "silence")]

    outcome = run(nodes[False], WRITE, client_cuts=cuts, kernel_timeout_s=STALL_S + 5)

    assert outcome.state.log == ""
    assert STALL_S <= outcome.held_s < STALL_S + 1
