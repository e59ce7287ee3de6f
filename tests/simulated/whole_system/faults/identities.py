"""Faults that change what runs at an address: upgrades, restores, and reused or missing addresses."""

import math
import shutil
import time

from tests.simulated.whole_system.cluster import Node, add_machine
from tests.simulated.whole_system.connections import Connection, require
from tests.simulated.whole_system.faults.base import BRIEF_S, fault, has_peers
from tests.simulated.whole_system.faults.strike import Strike
from tests.simulated.whole_system.history import history
from tests.simulated.whole_system.kernel.network import network
from tests.simulated.whole_system.limits import (
    Harm,
    Limit,
)

UPGRADE, RESTORE = "upgrade", "restore-under-clients"


@fault(2, lasts_s=(1.0, 5.0))
def upgrade(strike: Strike):
    """Upgrade the nodes one by one. A run with this fault starts on a released version."""
    site, nodes = strike.site, strike.pick_all()
    first_count = strike.rng.randint(1, max(1, len(nodes) - 1))
    for count, node in enumerate(nodes, 1):
        strike.tell(f"{node} is upgraded from {node.release or 'the same version'}")
        site.hurry_clients()
        node.release = ""
        strike.restart(node)
        if count == first_count:
            if has_peers(site.setup) and strike.rng.random() < 0.7:
                strike.tell(f"a failover to {node}")
                strike.excuse_transfer()
                site.cluster.run_tool("failover", node.name, "--timeout=10")
            yield


def _write_and_get_revision(node: Node, write_count: int) -> int:
    with node.connect() as connection:
        connection.pipeline([("SET", "probe", 1)] * write_count)
        connection.send("FOLLOW", "probe")
        return require(connection.read())[1]


@fault(1.5, lasts_s=BRIEF_S, comes_alone=True)
def restore_under_clients(strike: Strike):
    """Back up, delete and restore the cluster while the applications keep running.

    The applications are cut off first, so that the backup has all their acknowledged writes.
    """
    site = strike.site
    strike.tell("the cluster is backed up, deleted and restored")
    strike.excuse(Limit.RESTORE, harms=Harm.ANY, wait_s=math.inf)
    with network.cut(*((app, None) for app in site.apps)):
        time.sleep(2)
        backup = site.back_up(site.cluster, f"restored-{history.now_s:.0f}.kv")
        lost_revision = _write_and_get_revision(site.cluster.primary(), 50)
        for node in strike.pick_all():
            node.kill()
            shutil.rmtree(node.data_dir)
        site.bootstrap(site.cluster, "--restore-from", backup)
    if (revision := _write_and_get_revision(site.cluster.primary(), 1)) <= lost_revision:
        history.fail("order", f"after a restore, the revision {revision} follows {lost_revision}")
    yield
    for app in site.apps:  # docs/DISASTER_RECOVERY.md says to restart the proxies after a restore.
        site.stop_proxy(app)
        site.start_proxy(app)


@fault(1, lasts_s=(3.0, 9.0), needs=has_peers, comes_alone=True)
def address_of_another_cluster(strike: Strike):
    """Give a dead node's address to another cluster, and check that no write reaches it."""
    site, node = strike.site, strike.pick_victim()
    strike.tell(f"kill -9 {node}; a node of another cluster gets its address")
    strike.excuse_exit(node)
    node.kill()
    flags = ["--primary", "--data-dir={disk}/stranger", *filter(None, [site.users.flag])]
    stranger = node.launch_stranger([f"--host={node.address[0]}", "--max-log=1MiB", *flags])
    yield
    with Connection(node.address, site.cluster.login) as connection:
        keys = connection.call("KEYS", "*")
    if keys != []:
        history.fail("durability", f"KEYS at the other cluster gives {keys!r:.200}")
    stranger.kill()
    shutil.rmtree(node.disk.path / "stranger", ignore_errors=True)


@fault(0.7, lasts_s=(2.0, 9.0), comes_alone=True)
def boot_before_the_address(strike: Strike):
    node = strike.pick_victim()
    strike.tell(f"{node} reboots, and starts before its machine has its address")
    strike.excuse_silence(node, Harm.LOST_RESET | Harm.STALE_CACHE)
    node.stop()
    with network.unassign(node.machine):
        node.start()
        yield


@fault(0.7, lasts_s=(3.0, 9.0), comes_alone=True)
def newcomer_that_cannot_be_dialled(strike: Strike):
    cluster = strike.site.cluster
    name = f"newcomer{history.now_s:.0f}"
    strike.tell(f"{name} joins, and advertises an address that leads nowhere")
    flags = [f"--advertise-host={cluster.subnet}199", *filter(None, [strike.site.users.flag])]
    node = Node(cluster, name, add_machine(name, cluster.subnet), ["--max-log=1MiB", *flags])
    strike.site.users.copy_file_to(node)
    node.start()
    yield
    node.kill()
