"""The matrix of password sources: each one followed by each other one, and then a restart.

The first source gives ``default`` the password "old", and the second "new". Between them a command
changes that user's permissions, which must not store a copy of the configured password. Each cell
checks whether a client can log in with the old password, with the new one, and with none.
"""

import json
from collections.abc import Sequence
from contextlib import closing, suppress
from http.client import HTTPConnection
from itertools import product
from pathlib import Path
from typing import Any, NamedTuple

import pytest

from kvstore.errors import KVError
from kvstore.health.codes import Code
from kvstore.protocol.replies import OK
from tests.kvstore.health.stage import cure_command, provokes
from tests.raft.support.released import cached_tree
from tests.simulated.whole_system.cluster import HTTP_PORT, Cluster, Node
from tests.simulated.whole_system.kernel import install, releases
from tests.simulated.whole_system.simulated import simulated, simulated_fixture, simulator  # noqa: F401
from tests.support.processes.cluster import RespConnection, eventually
from tests.support.sampling import sample

pytestmark = pytest.mark.proof

OF_THE_NODE = ("flag", "variable", "requirepass")  # node-local, never replicated
OF_USERS = ("user-line", "acl-file")
COMMANDS = ("SETUSER", "CONFIG-SET")
SOURCES = (*OF_THE_NODE, *OF_USERS, *COMMANDS)
ONLY_IN_REDIS_CONF = ("requirepass", "user-line")


class Cell(NamedTuple):
    style: str  # "redis.conf", or "flags" as for the nodes of a cluster
    first: str
    second: str

    def __str__(self) -> str:
        return "/".join(self)


CELLS = [
    Cell(*each)
    for each in product(("redis.conf", "flags"), SOURCES, SOURCES)
    if each[0] == "redis.conf" or not {*each} & {*ONLY_IN_REDIS_CONF}
]


@simulated_fixture
def cell(row: list[str]) -> Cell:
    return Cell(*row)


@simulated_fixture
def node() -> Node:
    return Cluster().add_node()


@pytest.fixture
def released_tree() -> str:
    return str(cached_tree("0.9.0"))


@simulated_fixture
def released(released_tree: str) -> str:
    releases.trees["0.9.0"] = Path(released_tree)
    install.import_release("0.9.0")
    return "0.9.0"


def write(node: Node, name: str, *lines: str) -> Path:
    return node.write_file(name, "".join(f"{line}\n" for line in lines))


def ask(node: Node, login: str, line: str) -> Any:
    """Log in with AUTH's arguments ``login``, if any. Return the login's error or the reply."""
    with RespConnection(node.address) as client:
        reply = client.ask("AUTH", *login.split()) if login else None
        return reply if isinstance(reply, KVError) else client.ask(*line.split())


def kill_and_start(node: Node, *argv: str, **environ: str) -> None:
    def is_ready() -> bool:
        with closing(HTTPConnection(node.host, HTTP_PORT)) as http:
            http.request("GET", "/readyz")
            return http.getresponse().status == 200

    if node.is_running:
        node.kill()
    node.data_dir.mkdir(exist_ok=True)
    own = "--peer-port=16379", "--cluster-secret-file={disk}/secret", f"--http-port={HTTP_PORT}"
    node.start_with(*argv, *own, **environ)
    node.await_log("serving clients")
    eventually(is_ready, "it has applied its log")


def restart_with_flags(node: Node, *flags: str, **environ: str) -> None:
    """Restart as the only node of a cluster."""
    own = "--primary", f"--data-dir={node.data_dir}", f"--host={node.host}"
    kill_and_start(node, *own, f"--join={node.cluster.endpoints}", *flags, **environ)


def restart_with_conf(node: Node, *lines: str, flags: Sequence[str] = (), **environ: str) -> None:
    """Restart with these lines in a redis.conf. With ``environ``, start as in a container."""
    conf = write(node, "redis.conf", f"bind {node.host}", f"dir {node.data_dir}", *lines)
    image = ["--log-level=info", "--container"] if environ else []
    kill_and_start(node, *image, str(conf), *flags, **environ)


def restart(node: Node, style: str, source: str, password: str) -> None:
    """Restart with ``source`` as the only configured source of a password."""
    line = f"user default on >{password} ~* &* +@all"
    flags, directives, environ = [], [], {}
    if source == "flag":
        flags = [f"--password-file={write(node, 'password', password)}"]
    elif source == "variable" and style == "flags":
        environ = {"KV_PASSWORD_FILE": str(write(node, "variable", password))}
    elif source == "variable":
        environ = {"REDIS_PASSWORD": password}
    elif source == "requirepass":
        directives = [f"requirepass {password}"]
    elif source == "user-line":
        directives = [line]
    elif source == "acl-file" and style == "flags":
        flags = [f"--acl-file={write(node, 'users.acl', line)}"]
    elif source == "acl-file":
        directives = [f"aclfile {write(node, 'users.acl', line)}"]
    if style == "flags":
        restart_with_flags(node, *flags, **environ)
    else:
        restart_with_conf(node, *directives, flags=flags, **environ)


def send(node: Node, login: str, source: str, password: str) -> None:
    if source == "SETUSER":
        reply = ask(node, login, f"ACL SETUSER default resetpass >{password}")
        if "would stay valid" in str(reply):  # No command revokes the node's own password.
            reply = ask(node, login, f"ACL SETUSER default >{password}")
        assert reply == OK
    elif source == "CONFIG-SET":
        assert "ACL SETUSER" in str(ask(node, login, f"CONFIG SET requirepass {password}"))


def admitted(node: Node) -> set[str]:
    """Return the passwords with which a client can write. "" stands for no password."""
    return {each for each in ("old", "new", "") if ask(node, each, "SET k v") == OK}


def problem_codes(node: Node, login: str) -> set[str]:
    with suppress(TypeError):
        return {each["code"] for each in json.loads(ask(node, login, "STATUS"))["problems"]}
    return set()


def expected(cell: Cell) -> set[str]:
    """Return the passwords that should work once only the second source is configured."""
    is_seeded = cell.style == "flags" and cell.first == "acl-file"
    # Only a command removes a password that came from SETUSER or a new cluster's ACL file.
    old_is_stored = cell.first == "SETUSER" or is_seeded
    if cell.second == "CONFIG-SET":  # CONFIG SET is refused, so the first source stays
        return {""} if cell.first == "CONFIG-SET" else {"old"}
    if cell.second in OF_THE_NODE:
        return {"old", "new"} if old_is_stored else {"new"}
    # The ACL file is applied only if the default user has no stored password.
    if cell.second == "acl-file" and cell.style == "flags":
        return {"old"} if old_is_stored else {"new"}
    return {"new"}


def play_first(node: Node, cell: Cell) -> str:
    """Set the password "old" from the first source, and edit the user. Return the working login."""
    restart(node, cell.style, cell.first, "old")
    send(node, "", cell.first, "old")
    login = "" if cell.first == "CONFIG-SET" else "old"
    assert admitted(node) == {login}
    assert ask(node, login, "ACL SETUSER default -flushall") == OK
    return login


def play_second(node: Node, cell: Cell, login: str) -> None:
    send(node, login, cell.second, "new")
    if cell.second in COMMANDS:
        restart(node, cell.style, cell.first, "old")
    if cell.second == "SETUSER":  # an unchanged config line must not restore its password
        assert admitted(node) == ({"old", "new"} if cell.first in OF_THE_NODE else {"new"})
    if cell.second != "CONFIG-SET":
        restart(node, cell.style, cell.second, "new")

    assert admitted(node) == expected(cell)
    if cell.style == "flags" and cell.second == "acl-file":
        node.await_log("problem began code=ACL_FILE")


@pytest.mark.parametrize("row", sample(CELLS, every=25, offset=16), ids=str)
@simulated
def test_password_stops_working_once_it_is_removed_from_where_it_was_set(
    node: Node, cell: Cell
) -> None:
    play_second(node, cell, play_first(node, cell))


@pytest.mark.parametrize(
    "row",
    sample([each for each in CELLS if each.first in OF_THE_NODE], every=36, offset=19),
    ids=str,
)
@simulated
def test_upgrade_removes_configured_passwords_that_level_10_stored_in_the_data(
    node: Node, released: str, cell: Cell
) -> None:
    node.release = released
    play_first(node, cell)
    node.release = ""
    restart(node, cell.style, cell.first, "old")
    node.await_log("removed the copies")

    play_second(node, cell, "old")


RESET = " ".join(cure_command(Code.PASSWORD_COPIED, "ACL SETUSER default resetpass"))


@provokes(Code.PASSWORD_COPIED)
@pytest.mark.parametrize("cure", sample([RESET, "ACL SETUSER default >old"], every=2, offset=1))
@simulated
def test_node_keeps_warning_about_a_password_left_over_from_level_10(
    node: Node, released: str, cure: str
) -> None:
    node.release = released
    play_first(node, Cell("redis.conf", "requirepass", "requirepass"))
    node.release = ""
    restart(node, "redis.conf", "requirepass", "new")
    eventually(lambda: "PASSWORD_COPIED" in problem_codes(node, "new"), "the copy is named")
    # This edit leaves the passwords alone, so the warning must stay.
    assert ask(node, "new", "ACL SETUSER default -keys") == OK
    restart(node, "redis.conf", "requirepass", "new")
    eventually(lambda: "PASSWORD_COPIED" in problem_codes(node, "new"), "it is still named")

    assert ask(node, "new", cure) == OK

    eventually(lambda: not problem_codes(node, "new"), "the problem ends")
    assert admitted(node) == ({"new"} if "resetpass" in cure else {"old", "new"})


# ---- Other users under a redis.conf ----


def restart_with_users(node: Node, source: str, **passwords: str) -> None:
    lines = [f"user {name} on >{password} ~* +@all" for name, password in passwords.items()]
    if "default" not in passwords:
        lines.append("user default on nopass ~* &* +@all")
    if source == "acl-file":
        lines = [f"aclfile {write(node, 'users.acl', *lines)}"]
    restart_with_conf(node, *lines)


def logins(node: Node, *tried: str) -> list[str]:
    return [each for each in tried if not isinstance(ask(node, each, "GET k"), KVError)]


@pytest.mark.parametrize("source", sample(OF_USERS, every=2, offset=1))
@simulated
def test_restart_updates_only_the_users_whose_acl_configuration_changed(
    node: Node, source: str
) -> None:
    restart_with_users(node, source, gone="a", edited="a", same="a", deleted="a")
    for name in ("own", "taken", "same", "gone"):
        assert ask(node, "", f"ACL SETUSER {name} on resetpass >b ~* +@all") == OK
    assert ask(node, "", "ACL DELUSER deleted") == 1
    names = "gone", "edited", "same", "deleted", "own", "taken", "added"
    tried = [f"{name} {password}" for name in names for password in "abc"]

    restart_with_users(node, source, edited="c", same="a", deleted="a", taken="c", added="c")
    assert logins(node, *tried) == ["edited c", "same b", "own b", "taken c", "added c"]

    restart_with_users(node, source)
    assert logins(node, *tried) == ["own b"]


@pytest.mark.parametrize("source", sample(OF_USERS, every=2, offset=1))
@simulated
def test_upgrade_does_not_bring_back_removed_users_or_passwords(
    node: Node, released: str, source: str
) -> None:
    node.release = released
    restart_with_users(node, source, gone="a", edited="a", rotated="a", deleted="a")
    for name in ("own", "rotated"):
        assert ask(node, "", f"ACL SETUSER {name} on resetpass >b ~* +@all") == OK
    assert ask(node, "", "ACL DELUSER deleted") == 1
    names = "gone", "edited", "rotated", "deleted", "own", "added"
    tried = [f"{name} {password}" for name in names for password in "abc"]
    node.release = ""

    restart_with_users(node, source, edited="c", rotated="a", deleted="a")
    assert logins(node, *tried) == ["edited c", "rotated b", "own b"]
    eventually(lambda: problem_codes(node, "") == {"ACL_FILE"}, "the two lines are named")

    restart_with_users(node, source, edited="c", rotated="c", deleted="a", added="c")
    assert logins(node, *tried) == ["edited c", "rotated c", "own b", "added c"]


@simulated
def test_upgraded_node_still_requires_a_password_if_its_config_no_longer_lists_users(
    node: Node, released: str
) -> None:
    node.release = released
    restart_with_users(node, "user-line", default="a", app="a")
    node.release = ""
    tried = "", "default a", "app a", "new"

    for _ in range(2):
        restart_with_conf(node)
        assert logins(node, *tried) == ["default a", "app a"]
    eventually(lambda: "ACL_FILE" in problem_codes(node, "a"), "the removals are named")
    assert ask(node, "a", "ACL DELUSER app") == 1

    restart_with_conf(node, "requirepass new")
    assert logins(node, *tried) == ["new"]
    eventually(lambda: not problem_codes(node, "new"), "the problem ends")


@simulated
def test_users_stay_unchanged_when_a_member_restarts_without_the_join_flag(node: Node) -> None:
    restart_with_users(node, "user-line", default="a", app="a")
    other = node.cluster.add_node()
    restart_with_conf(other, flags=["--node-id=other", f"--join={node.host}:{node.port}"])

    restart_with_conf(other, flags=["--node-id=other"])

    assert logins(node, "", "default a", "app a") == ["default a", "app a"]
