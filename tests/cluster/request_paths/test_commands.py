"""Each command behaves and is counted the same on each request path. New ones are included."""

from __future__ import annotations

import re
from collections.abc import Iterator, Sequence
from contextlib import closing
from typing import Final, NamedTuple

import pytest

from kvstore.commands.registry import COMMANDS
from kvstore.errors import KVError
from kvstore.protocol.command_spec import CommandSpec
from kvstore.protocol.replies import Reply
from tests.cluster.request_paths.nodes import Nodes
from tests.cluster.request_paths.paths import BasicPath, PlainText
from tests.support.usages import requests

pytestmark = [pytest.mark.cluster, pytest.mark.proof]

_LEFT_OUT: Final = {
    *("CAS", "GETS", "SESSION"),  # versions and ids are never the same again
    *("DBSIZE", "KEYS", "RANDOMKEY", "SCAN"),  # some paths have keys of their own
    *("RESTORE", "RESTORE-ASKING"),  # what they take is no text
    "ONCE",  # it changes the connection: see tests/kvstore/execution/test_resume.py
}
# Scripts say it in other words, here and in Redis.
_TOO_FEW: Final = re.compile(r"wrong number of arg.*", re.IGNORECASE)


class Outcome(NamedTuple):
    """What came of one request for each command, and of one that lacks its arguments."""

    answers: dict[str, object]
    counts: dict[tuple[str, str], int]  # by command and kind


def requests_of(command: CommandSpec) -> Iterator[Sequence[str]]:
    """Each type of values has a key of its own."""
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
    """The reply in a form that all paths can give."""
    if isinstance(reply, KVError):
        text = re.sub(r" script: .*", "", str(reply)).strip()
        return "an error: " + _TOO_FEW.sub("too few words", text)
    if isinstance(reply, list):
        return [normalized(each) for each in reply]
    if isinstance(reply, int) and reply > 1_000_000_000:
        return f"{reply:.2e}"  # a time, which has gone on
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
    if isinstance(request_path, PlainText):  # its values are JSON, so only the errors are the same
        assert errors_in(found.answers) == errors_in(answers)
    else:
        assert found.answers == answers
    assert found.counts == {at: n for at, n in alone.counts.items() if at[0] in answers}
