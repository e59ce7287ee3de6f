"""Follows each recipe of docs/DISASTER_RECOVERY.md, for each way to found a cluster and to define
users.

As in the guide, each machine keeps its usual flags and its password or ACL file. In the end, three
nodes must tolerate a failure, have the expected keys, and accept the same logins as before.
"""

import itertools
import json
import shutil
import time
from datetime import UTC, datetime
from pathlib import Path

import pytest

from tests.simulated.whole_system.cluster import Cluster, Node, eventually
from tests.simulated.whole_system.connections import NO_LOGIN, Error, Login, require
from tests.simulated.whole_system.kernel.disks import MOUNT_ROOT
from tests.simulated.whole_system.simulated import simulated, simulator  # noqa: F401
from tests.simulated.whole_system.users import EVERYTHING, USERS_BY_SOURCE, Users, ask_who_am_i
from tests.support.sampling import each_value

pytestmark = pytest.mark.proof

FOUNDINGS = ("--bootstrap-expect", "--primary", "--restore-from", "one node that others join")
BY_COMMAND = "ACL SETUSER"
USER_SOURCES = (*USERS_BY_SOURCE, BY_COMMAND)
BACKUP_FLAGS = ("--backup-every=1h", "--max-log=1MiB")


class Story:
    """A cluster of three nodes that holds the key ``kept``, and its operator's actions."""

    def __init__(self, founding: str, user_source: str) -> None:
        self.users = USERS_BY_SOURCE.get(user_source, Users)()
        self.cluster = Cluster()
        self.cluster.login = self.users.login
        self._founding = founding
        self.nodes = self.cluster.nodes
        for _ in range(3):
            self.add_machine()
        self._found()
        if user_source == BY_COMMAND:
            self.call("ACL", "SETUSER", "default", "on", ">by-command", *EVERYTHING.split())
            self.cluster.login = Login("default", "by-command")
        self.call("SET", "kept", "1")
        self.await_health()
        self._logins = self._try_logins()

    def add_machine(self) -> Node:
        node = self.cluster.add_node(*BACKUP_FLAGS, *filter(None, [self.users.flag]))
        if self._founding in ("--bootstrap-expect", "--restore-from"):
            node.flags.append("--bootstrap-expect=3")
        self.users.copy_file_to(node)
        return node

    def _found(self) -> None:
        first = self.nodes[0]
        if self._founding == "--restore-from":
            old = Cluster("old")
            old.login = self.users.login
            self.users.copy_file_to(old.add_node("--primary", *filter(None, [self.users.flag])))
            old.nodes[0].start()
            old.await_ready()
            assert old.run_tool("backup", MOUNT_ROOT / "old.kv").status == 0
            old.nodes[0].stop()
            return self.restore(self.nodes, MOUNT_ROOT / "old.kv")
        if self._founding != "--bootstrap-expect":
            first.flags.append("--primary")
        if self._founding == "one node that others join":
            self.start([first], f"--join={address_of(first)}")
            eventually(lambda: first.status()["ready"], "the first node is ready")
            self.call("SET", "from-before", "1")
            self.call("DEL", "from-before")
        self.start([node for node in self.nodes if not node.is_running])
        return self.await_health()

    def start(self, nodes: list[Node], *flags: str) -> None:
        """Start nodes with extra flags that apply only to this start."""
        for node in nodes:
            usual, node.flags = node.flags, [*node.flags, *flags]
            node.start()
            node.flags = usual

    def erase(self, nodes: list[Node]) -> None:
        """Kill the nodes and delete their data and backups, as if their machines were replaced."""
        for node in nodes:
            node.kill()
            for name in "data", "backups":
                shutil.rmtree(node.disk.path / name, ignore_errors=True)

    def restore(self, nodes: list[Node], backup: Path, *flags: str) -> None:
        self.start(nodes, f"--restore-from={backup}", *flags)
        self.await_health(nodes)

    def call(self, *args: object):
        return require(self.cluster.primary().call(*args))

    def run_tool(self, *args: object) -> str:
        result = self.cluster.run_tool(*args)
        assert result.status == 0, result.output
        return result.output

    def await_health(self, nodes: list[Node] | None = None) -> None:
        for node in nodes or self.nodes:
            self.run_tool("status", "--wait", "--timeout=120", f"--endpoints={address_of(node)}")

    def _try_logins(self) -> list[list[object]]:
        logins = self.cluster.login, NO_LOGIN, *self.users.other_logins
        replies = ([ask_who_am_i(node, login) for login in logins] for node in self.nodes)
        return [[e.code if isinstance(e, Error) else e for e in row] for row in replies]

    def check(self, keys: list[bytes]) -> None:
        self.await_health()
        status = json.loads(self.run_tool("status", "--json"))
        assert (status["failures_tolerated"], status["problems"]) == (1, []), status["problems"]
        assert sorted(self.call("KEYS", "*")) == keys
        assert self._try_logins() == self._logins


def address_of(node: Node) -> str:
    return "{}:{}".format(*node.address)


# ---- The recipes. The founder is always among the lost machines. ----


def one_machine_is_lost(story: Story) -> None:
    story.erase(story.nodes[:1])
    story.start(story.nodes[:1])


def new_machine_has_another_address(story: Story) -> None:
    lost = story.nodes[0]
    story.erase([lost])
    story.cluster.primary()
    story.run_tool("remove", lost.name)
    new = story.add_machine()
    new.flags = lost.flags
    story.nodes.remove(lost)
    story.start([new])


def save_the_survivor(story: Story) -> Path:
    story.erase(story.nodes[:2])
    time.sleep(10)
    story.run_tool("backup", MOUNT_ROOT / "restore.kv", "--from-node", address_of(story.nodes[2]))
    story.run_tool("verify", MOUNT_ROOT / "restore.kv")
    story.erase(story.nodes[2:])
    return MOUNT_ROOT / "restore.kv"


def majority_is_lost(story: Story) -> None:
    story.restore(story.nodes, save_the_survivor(story))


def majority_is_lost_and_the_survivor_has_restarted(story: Story) -> None:
    for node in story.nodes:
        node.kill()
    story.start(story.nodes[2:])
    majority_is_lost(story)


def survivor_serves_alone(story: Story) -> None:
    story.restore(story.nodes[2:], save_the_survivor(story), "--primary")
    assert story.call("GET", "kept") == b"1"
    story.start(story.nodes[:2])


def all_nodes_are_lost(story: Story) -> None:
    story.run_tool("backup", MOUNT_ROOT / "restore.kv")
    story.erase(story.nodes)
    story.restore(story.nodes, MOUNT_ROOT / "restore.kv")


def flush_all(story: Story) -> list[str]:
    """Run FLUSHALL, and return the arguments of ``kv-cluster restore`` for a moment before that."""
    eventually(
        lambda: any(
            each for node in story.nodes for each in node.disk.path.glob("backups/*.backup")
        ),
        "there is a backup",
    )
    time.sleep(2)
    moment = datetime.fromtimestamp(time.time(), UTC).isoformat(timespec="milliseconds")
    time.sleep(2)
    story.call("FLUSHALL")
    time.sleep(2)
    backups = (path for node in story.nodes for path in node.disk.path.glob("backups"))
    return ["--at", moment, "--from", ",".join(map(str, (story.nodes[0].data_dir, *backups)))]


def some_keys_are_restored(story: Story) -> None:
    story.run_tool("restore", *flush_all(story), "--keys", "*")


def all_data_goes_back(story: Story) -> None:
    story.run_tool("restore", *flush_all(story), "--to", MOUNT_ROOT / "before.kv")
    story.erase(story.nodes)
    story.restore(story.nodes, MOUNT_ROOT / "before.kv")


RECIPES = {
    recipe.__name__: recipe
    for recipe in (
        one_machine_is_lost,
        new_machine_has_another_address,
        majority_is_lost,
        majority_is_lost_and_the_survivor_has_restarted,
        survivor_serves_alone,
        all_nodes_are_lost,
        some_keys_are_restored,
        all_data_goes_back,
    )
}


@pytest.mark.parametrize(
    "cell",
    each_value(itertools.product(RECIPES, FOUNDINGS, USER_SOURCES)),
    ids=", ".join,
)
@simulated
def test_each_disaster_recovery_recipe_restores_a_healthy_cluster(cell: list[str]) -> None:
    recipe, founding, user_source = cell
    story = Story(founding, user_source)

    RECIPES[recipe](story)

    story.check([b"kept"])


@pytest.mark.parametrize("directive", ["{lines}", "aclfile {users}"])
@simulated
def test_last_surviving_node_with_a_redis_config_file_can_be_backed_up(
    directive: str,
) -> None:
    cluster = Cluster()
    first, *others = (cluster.add_node("--max-log=1MiB") for _ in range(3))
    lines = "user default on nopass ~* &* +@all\nuser app on >secret +get"
    users = first.write_file("users.acl", lines)
    conf = first.write_file("redis.conf", directive.format(lines=lines, users=users))
    flags = [str(conf), f"--node-id={first.name}", f"--host={first.address[0]}"]
    flags += ["--data-dir={disk}/data", "--cluster-secret-file={disk}/secret", *first.flags]
    first.launch_server = lambda name: first._launch(name, flags)
    for node in first, *others:
        node.start()
    cluster.await_ready()
    assert cluster.run_tool("status", "--wait").status == 0
    for node in first, *others:
        node.kill()

    first.start()
    time.sleep(10)

    result = cluster.run_tool("backup", MOUNT_ROOT / "saved.kv", "--from-node", address_of(first))
    assert result.status == 0, result.output
