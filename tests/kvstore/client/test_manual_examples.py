"""The manual pages for client authors: examples run, and every name is documented."""

from __future__ import annotations

import doctest
import inspect
import re
from dataclasses import fields, replace

import pytest

from kvstore import KVStoreClient, client, errors, lock, login
from kvstore.connections.listener import TCPServer
from kvstore.version import PROGRAM
from raft.core.membership import Member
from raft.status import MemberStatus
from tests.support.cluster import ask
from tests.support.program import ROOT
from tests.support.prompt_node import PromptNode, agree_on

PAGE = (ROOT / "docs" / "PYTHON_CLIENT.md").read_text()
COMMANDS = (ROOT / "docs" / "COMMANDS.md").read_text()


@pytest.mark.slow
def test_examples_show_what_happens(
    node: PromptNode, server: TCPServer, monkeypatch: pytest.MonkeyPatch
) -> None:
    agree_on(node.store, PROGRAM.level)
    address = "{}:{}".format(*server.socket.getsockname())
    monkeypatch.setattr(KVStoreClient.__init__, "__defaults__", (address,))
    examples = doctest.DocTestParser().get_doctest(
        PAGE.replace("```", ""), {}, "page", "PYTHON_CLIENT.md", 0
    )

    assert len(examples.examples) > 10
    assert doctest.DocTestRunner().run(examples).failed == 0


def test_every_public_name_of_the_client_is_there() -> None:
    kinds = (name for name, each in vars(errors).items() if inspect.isclass(each))
    names = {*client.__all__, *lock.__all__, *login.__all__, *kinds}
    names |= {field.name for field in fields(login.Login)} - {"database"}

    assert {name for name in names if not re.search(rf"\b{name}\b", PAGE)} == set()


def test_every_method_is_there_with_its_arguments() -> None:
    """As ``get(key, default=None)``."""
    missing = []
    for name, each in vars(KVStoreClient).items():
        if name.startswith("_"):
            continue
        call = f"`{name}`"
        if inspect.isfunction(each):
            _, *parameters = inspect.signature(each).parameters.values()
            bare = [each.replace(annotation=inspect.Parameter.empty) for each in parameters]
            call = f"`{name}{inspect.Signature(bare)}`".replace("=inf", "=math.inf")
        if call not in PAGE:
            missing.append(call)

    assert missing == []


def test_every_error_code_is_documented() -> None:
    """In Redis' protocol, and in plain text."""
    section = COMMANDS.partition("\n## Errors\n")[2].partition("\n## ")[0]
    named = vars(errors).values()
    kinds = [each for each in named if inspect.isclass(each) and issubclass(each, errors.KVError)]
    codes = {code for kind in kinds for code in (kind.code, kind.resp_code)}

    assert codes - {*re.findall(r"`(\w+)", section)} == set()


def test_every_field_of_status_is_there(node: PromptNode, server: TCPServer) -> None:
    """Those of the members too."""
    member = Member("m", "node2", "h", 1, 2, voter=True)
    seen = MemberStatus(member, False, None, None, "up", None, None, None)
    alone = node.status()
    node.status = lambda: replace(alone, members=(seen,))  # type: ignore[method-assign]
    answer = ask(server.socket.getsockname(), "CLUSTER")
    section = COMMANDS.partition("\n## STATUS\n")[2].partition("\n## ")[0]

    (about_member,) = answer["members"]
    assert {*answer, *about_member} - {*re.findall(r"`(\w+)`", section)} == {"status"}
