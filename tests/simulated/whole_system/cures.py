"""A simulated operator, who runs ``kv-cluster status`` and follows the advice printed for each
problem.

The operator knows nothing of the injected faults, and acts only if the printed advice still
contains the expected words. Without advice, the operator only rebuilds a removed node, and deletes
the keys left over from the fault ``flood-of-data``.
"""

import json
import shutil
import time
from collections.abc import Callable
from contextlib import suppress

from tests.simulated.whole_system.cluster import LARGE_DISK_BYTES, Node, poll_until
from tests.simulated.whole_system.connections import Error
from tests.simulated.whole_system.faults.storage import FLOOD_PREFIX
from tests.simulated.whole_system.history import history
from tests.simulated.whole_system.setups import Setup
from tests.simulated.whole_system.site import Site

EXIT_REMOVED = 79
# A failed backup is retried only after a minute.
RECOVERY_S_MAX = 75.0
SERVED_WITHIN_S = 30.0  # Counted from the operator's last action.
FREED_WITHIN_S = 25.0  # How soon writes must work again after keys are deleted.
# These problems last for as long as a disk is smaller than docs/MACHINES.md recommends.
SMALL_DISK_PROBLEMS = "DISK_LOW", "LOG_ARCHIVE_SHORT", "BACKUPS_FEW"
# These problems must end by themselves, and do not keep the cluster from serving.
FADING_PROBLEMS = ("DISK_SLOW", "NODE_SLOW", "CLOCK_SKEW", "BACKUP_FAILS", "BACKUP_OLD")
FADING_PROBLEMS += ("MEMORY_LOW", "PREFERRED_PRIMARY", "SATURATED")


def list_standing_problems(setup: Setup) -> tuple[str, ...]:
    """Return the problem codes that this setup's small disks may cause without a fault."""
    return SMALL_DISK_PROBLEMS if setup.disk_bytes < LARGE_DISK_BYTES else ()


class Operator:
    def __init__(self, site: Site) -> None:
        self._site, self._cluster = site, site.cluster
        self._problems: list[dict] = []
        self._acted_s = 0.0
        self._enlarged: set[Node] = set()
        # For each problem code: words that its printed advice must have, and the action to take.
        self._cures: dict[str, tuple[str, Callable[[dict], None]]] = {
            "NODE_DOWN": ("start it", self._start_named_nodes),
            "LEARNER_AWAY": ("If it is permanently gone", self._start_named_nodes),
            "NO_MAJORITY": ("Bring back the missing nodes", self._start_missing_nodes),
            "STRANDED": ("Bring back the node", self._start_missing_nodes),
            "REMOVED": ("rebuild it", self._rebuild_named_nodes),
            "LOST_ENTRIES": ("Rebuild the node", self._rebuild_named_nodes),
            "PAUSED": ("CLIENT UNPAUSE", self._unpause),
            "DISK_FULL": ("Delete keys", self._delete_keys),
            "MEMORY_FULL": ("Delete keys", self._delete_keys),
            "SAVE_FAILS": ("Free space on its disk", self._enlarge_disks),
            "DISK_STUCK": ("Free space on that disk", self._enlarge_disks),
            "PASSWORDS_DIFFER": ("same password file", self._copy_users_file),
            "ACL_FILE": ("import FILE --endpoints", self._import_users_file),
            "LOGIN_REFUSED": ("KV_PASSWORD_FILE", self._find_login),
        }

    def recover(self, name_unserved: Callable[[], str], ignored: tuple[str, ...]) -> None:
        """Follow the printed advice until all workloads are served and only ``ignored`` remain."""
        began_s = self._acted_s = history.now_s
        self._enlarged.clear()
        while True:
            self._follow_cures(ignored)
            unserved = name_unserved()
            left = [f"{each['code']}: {each['text']}" for each in self._problems[:2]]
            if not (left := [*filter(None, [unserved]), *left] or self._list_unready()):
                break
            is_overdue = unserved and history.now_s - self._acted_s > SERVED_WITHIN_S
            if is_overdue or history.now_s - began_s > RECOVERY_S_MAX:
                waited_s = history.now_s - began_s
                history.abort("recovery", f"{waited_s:.0f} s after the faults: {'; '.join(left)}")
            time.sleep(self._site.setup.shorten(2, 0.7))
        self._delete_rest_of_flood()
        self._site.damaged_nodes.clear()

    def _follow_cures(self, ignored: tuple[str, ...]) -> None:
        status = json.loads(self._cluster.run_tool("status", "--json").output)
        self._problems = [each for each in status["problems"] if each["code"] not in ignored]
        for problem in self._problems:
            words, cure = self._cures.get(problem["code"], ("", None))
            if cure is not None and words in problem["cure"]:
                with suppress(OSError):
                    cure(problem)
        # No problem names a removed node once it has exited, so bring it back without advice.
        self._start(
            [node for node in self._cluster.nodes if node.program.returncode == EXIT_REMOVED]
        )

    def _list_unready(self) -> list[str]:
        found = []
        for node in self._cluster.nodes:
            try:
                reason = node.status()["unready_reason"]
            except OSError as error:
                reason = repr(error)
            found += [f"no problem is named, but {node} is not ready: {reason}"] * bool(reason)
        return found

    def _act(self, text: str) -> None:
        history.note(f"the operator {text}")
        self._acted_s = history.now_s

    def _call(self, *args: object):
        return (self._cluster.find_primary() or self._cluster.data_nodes[0]).call(*args)

    # ---- The cures ----

    def _start_named_nodes(self, problem: dict) -> None:
        """Start the nodes that the problem lists: by name or, if no node answers, by address."""
        names = problem["nodes"]
        nodes = self._cluster.nodes
        self._start(
            [each for each in nodes if each.name in names or "{}:{}".format(*each.address) in names]
        )

    def _start_missing_nodes(self, problem: dict) -> None:
        self._start(self._cluster.nodes)

    def _start(self, nodes: list[Node]) -> None:
        """Start the stopped nodes. Rebuild one instead if its exit status or its log says so."""
        for node in nodes:
            if node.is_running:
                continue
            status, log = node.program.returncode, history.log_of(node.machine.name)
            if status > 0 and node not in self._site.damaged_nodes:
                history.abort(
                    "exit",
                    f"{node} has exited with {status}: {log[-1]}",
                )
            if status == EXIT_REMOVED or (status > 0 and "Rebuild a node" in log[-1]):
                self._rebuild(node)
            else:
                self._act(f"starts {node}")
                node.start()

    def _rebuild(self, node: Node) -> None:
        self._act(f"rebuilds {node}")
        if node.is_running:
            node.stop(may_fail=True)
        shutil.rmtree(node.data_dir, ignore_errors=True)
        node.start()

    def _rebuild_named_nodes(self, problem: dict) -> None:
        for node in self._cluster.nodes:
            if node.name in problem["nodes"]:
                if node not in self._site.damaged_nodes:
                    history.abort("status", f"{problem['code']} without a cause: {problem['text']}")
                self._rebuild(node)

    def _unpause(self, problem: dict) -> None:
        self._act("sends CLIENT UNPAUSE")
        self._call("CLIENT", "UNPAUSE")

    def _delete_keys(self, problem: dict) -> None:
        """Delete a third of the large values that filled the cluster. Writes must then work."""
        keys = self._call("KEYS", f"{FLOOD_PREFIX}*")
        if isinstance(keys, Error) or not keys:
            return
        self._act(f"deletes {len(keys) // 3} of {len(keys)} large values")
        poll_until(lambda: not isinstance(self._call("DEL", *keys[::3]), Error), FREED_WITHIN_S, 1)
        if self._await_writes():
            return
        if "old backups" in problem["cure"] and self._delete_old_backups() and self._await_writes():
            return
        codes = " ".join(each["code"] for each in self._cluster.primary().status()["problems"])
        text = f"deleting a third of the large values does not end {problem['code']}: {codes}"
        history.abort("cure", text)

    def _await_writes(self) -> bool:
        return bool(poll_until(lambda: self._call("SET", "probe", 1) == "OK", FREED_WITHIN_S, 1))

    def _delete_old_backups(self) -> bool:
        """Delete all but each node's newest backup, and return whether there were any.

        A small disk has the documented size for one backup, and a node never deletes the others to
        make room for writes.
        """
        old = [
            path
            for node in self._cluster.nodes
            for path in sorted(node.disk.path.glob("backups/*.backup"))[:-1]
        ]
        if old:
            self._act(f"deletes {len(old)} old backups")
        for path in old:
            path.unlink(missing_ok=True)
        return bool(old)

    def _enlarge_disks(self, problem: dict) -> None:
        """Double the named nodes' disks, but only after a flood of data and without DISK_FULL."""
        is_refusing = any(each["code"] == "DISK_FULL" for each in self._problems)
        if is_refusing or not self._call("KEYS", f"{FLOOD_PREFIX}*"):
            return
        for node in self._cluster.nodes:
            # Each disk is doubled at most once in a recovery.
            if node.name in problem["nodes"] and node not in self._enlarged:
                self._enlarged.add(node)
                self._act(f"doubles the disk of {node}")
                node.disk.resize(2 * node.disk.size_bytes)

    def _delete_rest_of_flood(self) -> None:
        if keys := self._call("KEYS", f"{FLOOD_PREFIX}*"):
            self._call("DEL", *keys)
            time.sleep(5)

    def _copy_users_file(self, problem: dict) -> None:
        self._act(f"copies {self._site.users.file_name} to all machines")
        for node in self._cluster.nodes:
            self._site.users.copy_file_to(node)

    def _import_users_file(self, problem: dict) -> None:
        users, node = self._site.users, self._cluster.nodes[0]
        self._copy_users_file(problem)
        result = self._cluster.run_tool("import", node.disk.path / users.file_name)
        self._act(f"imports {users.file_name}: {result.output.strip()}")
        self._find_login(problem)
        for name in users.removed_names:
            if name not in users.rules:
                self._call("ACL", "DELUSER", name)
        time.sleep(2)

    def _find_login(self, problem: dict) -> None:
        """Check that each node accepts one of the administrator logins used so far, and use it."""
        users = self._site.users
        for node in self._cluster.data_nodes:
            if (login := users.find_admin_login(node)) is None:
                tried = ", or ".join(map(str, users.admin_logins))
                history.abort(
                    "login", f"{node} admits no administrator: {tried} ({users.file_name})"
                )
            users.adopt_login(self._cluster, login)
