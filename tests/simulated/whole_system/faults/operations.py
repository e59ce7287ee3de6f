"""What operators do to a running cluster, on purpose or by mistake."""

import threading
import time
from contextlib import suppress

from tests.simulated.whole_system.cluster import Node
from tests.simulated.whole_system.connections import Connection, Error, Login
from tests.simulated.whole_system.faults.base import BRIEF_S, fault, has_peers
from tests.simulated.whole_system.faults.strike import Strike
from tests.simulated.whole_system.history import history
from tests.simulated.whole_system.limits import FAILOVER_TIMEOUT_S, Harm, Limit
from tests.simulated.whole_system.trouble import can_move

_LOGIN_ERRORS = "(?i)auth|pass|login|connection|pipe|unknown"


@fault(5, lasts_s=BRIEF_S)
def planned_stop(strike: Strike):
    node = strike.pick_victim()
    strike.tell(f"{node} gets SIGTERM")
    strike.excuse_stop(node)
    node.stop(may_fail=strike.overlaps)
    yield


@fault(2, lasts_s=(0.1,), comes_alone=True)
def rolling_restart(strike: Strike):
    strike.tell("a rolling restart")
    for node in strike.pick_all():
        strike.site.hurry_clients()
        strike.restart(node)
    yield


@fault(2, lasts_s=BRIEF_S, needs=has_peers)
def failovers(strike: Strike):
    for _ in range(strike.rng.randint(1, 3)):
        target = strike.rng.choice(strike.site.cluster.data_nodes)
        strike.tell(f"a failover to {target}")
        strike.excuse_transfer()
        setup = strike.site.setup
        wait_s = setup.election_timeouts_s[0] if target.disk.sync_s > setup.sync_s else 0.0
        with strike.excuse(Limit.SLOW_SUCCESSOR, wait_s=wait_s):
            strike.site.hurry_clients()
            strike.site.cluster.run_tool("failover", target.name, "--timeout=10")
    yield


@fault(
    1,
    lasts_s=BRIEF_S,
    needs=lambda s: s.topology not in ("one node", "two nodes and a witness"),
    comes_alone=True,
)
def removal(strike: Strike):
    """Remove a node from the cluster. The operator later adds its machine as a new member."""
    node = strike.pick_victim()
    strike.tell(f"the operator removes {node}")
    strike.excuse_silence(node)  # The others stop talking to the removed node before it exits.
    strike.site.damaged_nodes.add(node)
    if (result := strike.site.cluster.run_tool("remove", node.name, "--force")).status:
        history.fail("availability", f"kv-cluster remove fails: {result.output.strip()}")
    node.program.wait(15)
    yield


@fault(1, lasts_s=(0.1,), comes_alone=True)
def backup_under_load(strike: Strike):
    """Make and verify a backup under heavy load, to show that a saved state is consistent."""
    strike.tell("a backup, while the clients hurry")
    strike.site.rush.set()
    strike.site.back_up(strike.site.cluster, "under-load.kv").unlink()
    strike.site.rush.clear()
    yield


@fault(0.7, lasts_s=(0.1,), comes_alone=True)
def second_start(strike: Strike):
    node = strike.rng.choice(strike.site.cluster.nodes)
    strike.tell(f"the command of {node} is run a second time")
    if (status := node.launch_server(f"{node}/again").wait(30)) != 1:
        history.fail(
            "status", f"a second server on the directory of {node} has ended with {status}"
        )
    yield


@fault(
    7,
    lasts_s=BRIEF_S,
    needs=lambda s: s.user_source != "no password",
    comes_alone=True,
)
def edit_of_the_users(strike: Strike):
    """Edit the password or ACL file, and copy it to the nodes, sometimes forgetting one."""
    users, rng = strike.site.users, strike.rng
    edit, nodes, restarts = users.edit(rng), strike.pick_all(), rng.random() < 0.6
    forgotten = [nodes.pop()] if len(nodes) > 1 and rng.random() < 0.3 else []
    strike.tell(
        f"the operator {edit} in {users.file_name}"
        + ", and restarts" * restarts
        + "".join(f", but forgets {node}" for node in forgotten)
    )
    # The applications' password has changed.
    if users.login != users.admin_logins[-1]:
        strike.excuse(Limit.OLD_PASSWORD, harms=Harm.ERROR | Harm.CLOSE, errors=_LOGIN_ERRORS)
        strike.excuse_refused_crowd()
    for node in nodes:
        users.copy_file_to(node)
        if restarts:
            strike.restart(node)
    time.sleep(3)  # Nodes check the users' file once a second.
    yield


@fault(0.7, lasts_s=(3.0,))
def forgotten_pause(strike: Strike):
    """Send a long CLIENT PAUSE, and check that it holds at every node, even after a restart."""
    nodes, mode = strike.site.cluster.data_nodes, strike.rng.choice(("WRITE", "ALL"))
    node, is_paused = strike.rng.choice(nodes), False
    strike.tell(f"CLIENT PAUSE {mode} for an hour, at {node}")
    strike.excuse(Limit.PAUSE, harms=Harm.HOLD)
    # An overlapping fault can make the pause outlast a client's failover timeout.
    strike.excuse(Limit.PAUSE, can_move, Harm.ERROR).began_s += FAILOVER_TIMEOUT_S - 1
    with suppress(OSError):
        is_paused = node.call("CLIENT", "PAUSE", 3_600_000, mode) == "OK"
    if not strike.overlaps and strike.rng.random() < 0.5:
        strike.tell(f"{(node := strike.pick_victim(nodes))} is restarted")
        strike.restart(node)
    yield
    for node in nodes * is_paused:
        with suppress(OSError), node.connect(1) as connection:
            if connection.call("SET", "probe", 1) == "OK":
                history.fail("order", f"{node} takes a write during CLIENT PAUSE {mode}")


@fault(1, lasts_s=(0.1,), needs=lambda setup: not setup.has("--secondaries"))
def revocation(strike: Strike):
    """Revoke a user's right to write. No write may succeed once ACL SETUSER has returned."""
    nodes, login = strike.site.cluster.data_nodes, Login("revoked", "revoked")
    until_s = history.now_s + 2

    def write(node: Node) -> None:
        with suppress(OSError), Connection(node.address, login, 5) as connection:
            while history.now_s < until_s and not isinstance(
                connection.call("INCR", "revoked"), Error
            ):
                pass

    strike.tell("the operator takes a right from a user who writes")
    with suppress(OSError), strike.rng.choice(nodes).connect(5) as admin:
        admin.call("ACL", "SETUSER", login.user, "on", f">{login.password}", "~revoked", "+incr")
        time.sleep(0.2)
        for node in nodes * 2:
            threading.Thread(target=write, args=(node,), daemon=True).start()
        time.sleep(strike.rng.uniform(0.02, 0.04) * strike.site.setup.slowdown)
        reply, count = admin.pipeline([("ACL", "SETUSER", login.user, "-incr"), ("GET", "revoked")])
        time.sleep(1)
        counts = count, admin.call("GET", "revoked")
        if reply == "OK" and Error not in map(type, counts) and counts[0] != counts[1]:
            history.fail("order", f"a user has written after it lost the right to: {counts}")
    yield
