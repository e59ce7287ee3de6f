"""Every data command has the same reply and statistics on every request path."""

import re
from collections.abc import Iterator, Sequence
from contextlib import closing
from typing import Final, NamedTuple

import pytest

from kvstore.errors import KVError
from kvstore.protocol.command_spec import CommandSpec
from kvstore.protocol.replies import Reply
from kvstore.store.commands.registry import COMMANDS
from tests.cluster.request_paths.nodes import Nodes
from tests.cluster.request_paths.paths import BasicPath, PlainText
from tests.support.usages import requests

pytestmark = [pytest.mark.cluster, pytest.mark.proof]

_LEFT_OUT: Final = {
    *("CAS", "GETS", "VERSIONS", "SESSION"),  # Their replies have unique versions or ids.
    *("DBSIZE", "KEYS", "RANDOMKEY", "SCAN"),  # Some paths create extra keys.
    *("RESTORE", "RESTORE-ASKING", "MRESTORE"),  # Their argument is binary.
    "ONCE",  # It changes the connection's state. See tests/kvstore/node/execution/test_resume.py.
}
# The arity error is worded differently inside scripts, as it is in Redis.
_TOO_FEW: Final = re.compile(r"wrong number of arg.*", re.IGNORECASE)


class Outcome(NamedTuple):
    """The replies and call counts from running every command on one request path."""

    answers: dict[str, object]
    counts: dict[tuple[str, str], int]  # Keyed by (command, commandstats counter).


def requests_of(command: CommandSpec) -> Iterator[Sequence[str]]:
    """Yield a complete request for the command, and then one without its arguments."""
    args = requests(command.usage)[-1]
    yield [command.group if arg == "k" else arg for arg in args]
    if len(args) > 1:
        yield [command.name]


def play(nodes: Nodes, request_path: BasicPath) -> Outcome:
    commands = [
        command
        for command in COMMANDS.values()
        if command.flags & {"read", "write"}
        if command.name not in _LEFT_OUT and request_path.refuses not in command.flags
    ]
    sent = [args for command in commands for args in requests_of(command)]
    nodes.ask("FLUSHALL")
    before = nodes.calls()
    answers = dict(
        zip(map(" ".join, sent), map(normalized, request_path.execute_all(sent)), strict=True)
    )

    for args in sent:
        before.update((each[0], "calls") for each in request_path.requests(args) if each != args)
    names = {command.name for command in commands}
    counts = {at: n for at, n in (nodes.calls() - before).items() if at[0] in names}
    return Outcome(answers, counts)


def normalized(reply: Reply) -> object:
    """Return the reply without the details that legitimately differ between paths."""
    if isinstance(reply, KVError):
        text = re.sub(r" script: .*", "", str(reply)).strip()
        return "an error: " + _TOO_FEW.sub("too few words", text)
    if isinstance(reply, list):
        return [normalized(each) for each in reply]
    if isinstance(reply, int) and reply > 1_000_000_000:
        return f"{reply:.2e}"  # Round timestamps, which differ between runs.
    return reply.decode(errors="replace") if isinstance(reply, bytes) else reply


def errors_in(answers: dict[str, object]) -> dict[str, object]:
    return {args: each for args, each in answers.items() if str(each).startswith("an error: ")}


@pytest.fixture(scope="module")
def alone(nodes: Nodes) -> Outcome:
    with closing(BasicPath(nodes, nodes.primary)) as request_path:
        return play(nodes, request_path)


def test_each_command_has_the_same_reply_and_statistics_on_every_request_path(
    nodes: Nodes, request_path: BasicPath, alone: Outcome
) -> None:
    found = play(nodes, request_path)

    answers = {args: alone.answers[args] for args in found.answers}
    if isinstance(request_path, PlainText):  # Its values are JSON, so compare only the errors.
        assert errors_in(found.answers) == errors_in(answers)
    else:
        assert found.answers == answers
    assert found.counts == {at: n for at, n in alone.counts.items() if at[0] in answers}
