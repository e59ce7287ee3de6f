"""The matrix of password sources: each one followed by each other one, and then a restart.

The first source gives ``default`` the password "old", and the second "new". Between them a command
changes that user's permissions, which must not take a password from its source. Each cell checks
who gets in: with the old password, with the new one, and with none.
"""

from __future__ import annotations

import json
from collections.abc import Iterator
from contextlib import suppress
from itertools import product
from pathlib import Path
from typing import NamedTuple

import pytest

from kvstore.errors import KVError
from kvstore.health.codes import Code
from kvstore.manager.manager import SERVER_SCRIPT
from kvstore.protocol.replies import OK
from tests.kvstore.health.stage import cure_command, provokes
from tests.support.cluster import eventually
from tests.support.older_server import older_program
from tests.support.restarted_node import RestartedNode
from tests.support.sampling import sample

pytestmark = [pytest.mark.cluster, pytest.mark.proof]

OF_THE_NODE = ("flag", "variable", "requirepass")  # never in the replicated users
OF_USERS = ("user-line", "acl-file")
COMMANDS = ("SETUSER", "CONFIG-SET")
SOURCES = (*OF_THE_NODE, *OF_USERS, *COMMANDS)
ONLY_IN_REDIS_CONF = ("requirepass", "user-line")


class Cell(NamedTuple):
    style: str  # "redis.conf", or "flags" as a cluster's nodes have
    first: str
    second: str

    def __str__(self) -> str:
        return "/".join(self)


CELLS = [
    Cell(*each)
    for each in product(("redis.conf", "flags"), SOURCES, SOURCES)
    if each[0] == "redis.conf" or not {*each} & {*ONLY_IN_REDIS_CONF}
]


@pytest.fixture
def node(tmp_path: Path) -> Iterator[RestartedNode]:
    with RestartedNode(tmp_path) as node:
        yield node


@pytest.fixture(scope="module")
def released(tmp_path_factory: pytest.TempPathFactory) -> Path:
    return older_program(tmp_path_factory.mktemp("released"), "0.9.0")


def restart(node: RestartedNode, style: str, source: str, password: str) -> None:
    """Restart with this source as the only one in the node's settings."""
    line = f"user default on >{password} ~* &* +@all"
    flags, directives, environ = [], [], {}
    if source == "flag":
        flags = [f"--password-file={node.write('password', password)}"]
    elif source == "variable" and style == "flags":
        environ = {"KV_PASSWORD_FILE": str(node.write("variable", password))}
    elif source == "variable":
        environ = {"REDIS_PASSWORD": password}
    elif source == "requirepass":
        directives = [f"requirepass {password}"]
    elif source == "user-line":
        directives = [line]
    elif source == "acl-file" and style == "flags":
        flags = [f"--acl-file={node.write('users.acl', line)}"]
    elif source == "acl-file":
        directives = [f"aclfile {node.write('users.acl', line)}"]
    if style == "flags":
        node.restart_with_flags(*flags, **environ)
    else:
        node.restart_with_conf(*directives, flags=flags, **environ)


def send(node: RestartedNode, login: str, source: str, password: str) -> None:
    if source == "SETUSER":
        assert node.ask(login, f"ACL SETUSER default resetpass >{password}") == OK
    elif source == "CONFIG-SET":
        assert "ACL SETUSER" in str(node.ask(login, f"CONFIG SET requirepass {password}"))


def admitted(node: RestartedNode) -> set[str]:
    """The passwords that let a client write; "" stands for none."""
    return {each for each in ("old", "new", "") if node.ask(each, "SET k v") == OK}


def problem_codes(node: RestartedNode, login: str) -> set[str]:
    with suppress(TypeError):
        return {each["code"] for each in json.loads(node.ask(login, "STATUS"))["problems"]}
    return set()


def expected(cell: Cell) -> set[str]:
    """Who gets in once only the second source is left in the settings."""
    is_seeded = cell.style == "flags" and cell.first == "acl-file"
    # Only a command removes what a command has set, or what a cluster was founded with.
    old_is_stored = cell.first == "SETUSER" or is_seeded
    if cell.second == "CONFIG-SET":  # which is refused, so the first source stays
        return {""} if cell.first == "CONFIG-SET" else {"old"}
    if cell.second in OF_THE_NODE:
        return {"old", "new"} if old_is_stored else {"new"}
    if cell.second == "acl-file" and cell.style == "flags":  # not applied, unless default is open
        return {"old"} if old_is_stored else {"new"}
    return {"new"}


def play_first(node: RestartedNode, cell: Cell) -> str:
    """Give the old password, and change the user. Returns the login that works."""
    restart(node, cell.style, cell.first, "old")
    send(node, "", cell.first, "old")
    login = "" if cell.first == "CONFIG-SET" else "old"
    assert admitted(node) == {login}
    assert node.ask(login, "ACL SETUSER default -flushall") == OK
    return login


def play_second(node: RestartedNode, cell: Cell, login: str) -> None:
    send(node, login, cell.second, "new")
    if cell.second in COMMANDS:
        restart(node, cell.style, cell.first, "old")
    if cell.second == "SETUSER":  # a line that has not changed brings no password back
        assert admitted(node) == ({"old", "new"} if cell.first in OF_THE_NODE else {"new"})
    if cell.second != "CONFIG-SET":
        restart(node, cell.style, cell.second, "new")

    assert admitted(node) == expected(cell)
    if cell.style == "flags" and cell.second == "acl-file":
        node.await_log("problem began code=ACL_FILE")


@pytest.mark.parametrize("cell", sample(CELLS, every=25, offset=16), ids=str)
def test_password_when_another_source_follows_then_only_its_own_source_keeps_it(
    node: RestartedNode, cell: Cell
) -> None:
    play_second(node, cell, play_first(node, cell))


@pytest.mark.parametrize(
    "cell",
    sample([each for each in CELLS if each.first in OF_THE_NODE], every=36, offset=19),
    ids=str,
)
def test_password_when_0_9_0_has_copied_it_then_the_upgrade_removes_the_copy(
    node: RestartedNode, released: Path, cell: Cell
) -> None:
    node.program = released
    play_first(node, cell)
    node.program = SERVER_SCRIPT
    restart(node, cell.style, cell.first, "old")
    node.await_log("removed the copies")

    play_second(node, cell, "old")


RESET = " ".join(cure_command(Code.PASSWORD_COPIED, "ACL SETUSER default resetpass"))


@provokes(Code.PASSWORD_COPIED)
@pytest.mark.parametrize("cure", sample([RESET, "ACL SETUSER default >old"], every=2, offset=1))
def test_copy_when_it_has_left_its_file_before_the_upgrade_then_is_a_problem_until_decided(
    node: RestartedNode, released: Path, cure: str
) -> None:
    node.program = released
    play_first(node, Cell("redis.conf", "requirepass", "requirepass"))
    node.program = SERVER_SCRIPT
    restart(node, "redis.conf", "requirepass", "new")
    eventually(lambda: "PASSWORD_COPIED" in problem_codes(node, "new"), "the copy is named")
    assert node.ask("new", "ACL SETUSER default -keys") == OK  # which decides nothing
    restart(node, "redis.conf", "requirepass", "new")
    eventually(lambda: "PASSWORD_COPIED" in problem_codes(node, "new"), "it is still named")

    assert node.ask("new", cure) == OK

    eventually(lambda: not problem_codes(node, "new"), "the problem ends")
    assert admitted(node) == ({"new"} if "resetpass" in cure else {"old", "new"})


# ---- Other users under a redis.conf ----


def restart_with_users(node: RestartedNode, source: str, **passwords: str) -> None:
    lines = [f"user {name} on >{password} ~* +@all" for name, password in passwords.items()]
    if source == "acl-file":
        lines = [f"aclfile {node.write('users.acl', *lines)}"]
    node.restart_with_conf(*lines)


def logins(node: RestartedNode, *tried: str) -> list[str]:
    return [each for each in tried if not isinstance(node.ask(each, "GET k"), KVError)]


@pytest.mark.parametrize("source", sample(OF_USERS, every=2, offset=1))
def test_restart_applies_the_lines_that_have_changed_and_leaves_other_users(
    node: RestartedNode, source: str
) -> None:
    restart_with_users(node, source, gone="a", edited="a", same="a", deleted="a")
    for name in ("own", "taken", "same", "gone"):
        assert node.ask("", f"ACL SETUSER {name} on resetpass >b ~* +@all") == OK
    assert node.ask("", "ACL DELUSER deleted") == 1
    names = "gone", "edited", "same", "deleted", "own", "taken", "added"
    tried = [f"{name} {password}" for name in names for password in "abc"]

    restart_with_users(node, source, edited="c", same="a", deleted="a", taken="c", added="c")
    assert logins(node, *tried) == ["edited c", "same b", "own b", "taken c", "added c"]

    restart_with_users(node, source)
    assert logins(node, *tried) == ["own b"]


@pytest.mark.parametrize("source", sample(OF_USERS, every=2, offset=1))
def test_upgrade_applies_the_lines_and_brings_back_nothing_that_a_command_has_removed(
    node: RestartedNode, released: Path, source: str
) -> None:
    node.program = released
    restart_with_users(node, source, gone="a", edited="a", rotated="a", deleted="a")
    for name in ("own", "rotated"):
        assert node.ask("", f"ACL SETUSER {name} on resetpass >b ~* +@all") == OK
    assert node.ask("", "ACL DELUSER deleted") == 1
    names = "gone", "edited", "rotated", "deleted", "own", "added"
    tried = [f"{name} {password}" for name in names for password in "abc"]
    node.program = SERVER_SCRIPT

    restart_with_users(node, source, edited="c", rotated="a", deleted="a")
    assert logins(node, *tried) == ["edited c", "rotated b", "own b"]
    eventually(lambda: problem_codes(node, "") == {"ACL_FILE"}, "the two lines are named")

    restart_with_users(node, source, edited="c", rotated="c", deleted="a", added="c")
    assert logins(node, *tried) == ["edited c", "rotated c", "own b", "added c"]


def test_upgrade_when_all_lines_were_removed_as_needless_then_the_node_stays_closed(
    node: RestartedNode, released: Path
) -> None:
    node.program = released
    restart_with_users(node, "user-line", default="a", app="a")
    node.program = SERVER_SCRIPT
    tried = "", "default a", "app a", "new"

    for _ in range(2):
        node.restart_with_conf()
        assert logins(node, *tried) == ["default a", "app a"]
    eventually(lambda: "ACL_FILE" in problem_codes(node, "a"), "the removals are named")
    assert node.ask("a", "ACL DELUSER app") == 1

    node.restart_with_conf("requirepass new")
    assert logins(node, *tried) == ["new"]
    eventually(lambda: not problem_codes(node, "new"), "the problem ends")


def test_member_that_restarts_without_join_changes_no_user_of_its_cluster(
    node: RestartedNode, tmp_path: Path
) -> None:
    restart_with_users(node, "user-line", default="a", app="a")
    (tmp_path / "other").mkdir()
    with RestartedNode(tmp_path / "other") as other:
        other.restart_with_conf(flags=["--node-id=other", f"--join=127.0.0.1:{node.port}"])

        other.restart_with_conf(flags=["--node-id=other"])

        assert logins(node, "", "default a", "app a") == ["default a", "app a"]
