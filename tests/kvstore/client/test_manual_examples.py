"""The manual pages for client authors: examples run, and every name is documented."""

import doctest
import inspect
import pydoc
import re
from dataclasses import fields, replace

import pytest

from kvstore import KVStoreClient, client, errors, lock, login
from kvstore.node.connections.listener import TCPServer
from raft.core.membership import Member
from raft.status import MemberStatus
from tests.support.in_process.prompt_node import PromptNode
from tests.support.processes.cluster import ask
from tests.support.program import ROOT

PAGE = (ROOT / "docs" / "PYTHON_CLIENT.md").read_text()
COMMANDS = (ROOT / "docs" / "COMMANDS.md").read_text()


@pytest.mark.slow
def test_examples_in_the_python_client_manual_pass_as_doctests(
    server: TCPServer, monkeypatch: pytest.MonkeyPatch
) -> None:
    address = "{}:{}".format(*server.socket.getsockname())
    monkeypatch.setattr(KVStoreClient.__init__, "__defaults__", (address,))
    examples = doctest.DocTestParser().get_doctest(
        PAGE.replace("```", ""), {}, "page", "PYTHON_CLIENT.md", 0
    )

    assert len(examples.examples) > 10
    assert doctest.DocTestRunner().run(examples).failed == 0


def test_every_public_name_of_the_python_client_is_in_a_docstring() -> None:
    """A class needs its own docstring. Other names must appear in those of the client or login."""
    named = {name: each for name, each in vars(errors).items() if inspect.isclass(each)}
    named |= {name: getattr(each, name) for each in (client, lock, login) for name in each.__all__}
    names = {name for name, each in named.items() if not (inspect.isclass(each) and each.__doc__)}
    names |= {field.name for field in fields(login.Login)} - {"database"}
    shown = pydoc.render_doc(KVStoreClient) + pydoc.render_doc(login.Login)

    assert {name for name in names if f"``{name}``" not in shown} == set()


def test_every_client_method_is_in_the_manual_and_has_a_docstring() -> None:
    public = {name: each for name, each in vars(KVStoreClient).items() if not name.startswith("_")}

    assert [
        name for name, each in public.items() if not (each.__doc__ and f"`{name}`" in PAGE)
    ] == []


def test_every_error_code_is_documented() -> None:
    section = COMMANDS.partition("\n## Errors\n")[2].partition("\n## ")[0]
    named = vars(errors).values()
    kinds = [each for each in named if inspect.isclass(each) and issubclass(each, errors.KVError)]
    codes = {code for kind in kinds for code in (kind.code, kind.resp_code)}

    assert codes - {*re.findall(r"`(\w+)", section)} == set()


def test_every_field_of_the_status_reply_is_documented(node: PromptNode, server: TCPServer) -> None:
    member = Member("m", "node2", "h", 1, 2, voter=True)
    seen = MemberStatus(member, False, None, None, "up", None, None, None)
    alone = node.status()
    node.status = lambda: replace(alone, members=(seen,))  # type: ignore[method-assign]
    answer = ask(server.socket.getsockname(), "CLUSTER")
    section = COMMANDS.partition("\n## STATUS\n")[2].partition("\n## ")[0]

    (about_member,) = answer["members"]
    assert {*answer, *about_member} - {*re.findall(r"`(\w+)`", section)} == {"status"}
