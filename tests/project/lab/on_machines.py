"""Scenarios for the cluster of PRODUCTION.md under real systemd. See README.md."""

import json
import re
from contextlib import closing, contextmanager
from functools import partial

import pytest

from tests.project.guides.machines import ADDRESSES
from tests.project.guides.pages import CLUSTERING, PRODUCTION, steps
from tests.project.guides.reader import NODES, OS_UPGRADE, RESTORE, Reader
from tests.project.lab.counter import INCR, INCR_BY_SCRIPT, count_on
from tests.project.lab.machines import LAST_COMMIT, Machines
from tests.project.lab.manual import blocks
from tests.project.lab.site import archive, wait_until, working_tree

SET_UP = [*dict.fromkeys(step.section for step in steps(PRODUCTION) if step.section[0].isdigit())]
LOGIN = "export REDISCLI_AUTH=$(cat ~/kv-password)"
SCRIPT = "EVAL 'return 6 * 7' 0"


class Operator(Reader):
    """Follows the guides, ignoring apt's output and key counts, which the counter changes."""

    def comparable(self, commands, output):
        words = " ".join(super().comparable(commands, output))
        return re.sub(r"(?<=ROLE )\d+|\d+(?= keys)", "COUNT", words)

    def take(self, step):
        if re.search("apt-get|nodes.sh (install|upgrade)", step.commands):
            self.succeed(step)
        else:
            super().take(step)

    def add(self, *names):
        self.machines.add(*names)

    def on(self, name, commands):
        return self.machines.check(name, ". ~/kv/env\n" * (name == "admin") + commands)

    def ask(self, name, command):
        """Send a command to a node directly."""
        login = "REDISCLI_AUTH=$(cat nodes/password) redis-cli --tls --cacert certs/ca.pem"
        return self.on("admin", f"{login} -h {ADDRESSES[name]} {command}")

    def primary(self):
        return next(name for name in NODES if '"role": "PRIMARY"' in self.ask(name, "STATUS"))

    def versions(self):
        return [json.loads(self.ask(name, "STATUS"))["version"] for name in NODES]

    def unit(self, name, field):
        return self.on(name, f"systemctl show -P {field} kv-store")

    def await_health(self):
        def is_healthy():
            output = self.machines.run("admin", ". ~/kv/env; kv-cluster status --wait")[1]
            return re.search("Healthy: .* 3 nodes tolerate 1 failure", output)

        wait_until(is_healthy, "the cluster is healthy")

    def start_counter(self, request=INCR):
        self.on("app", LOGIN)
        return count_on(self.machines, "app", request=request)


@contextmanager
def empty_machines(site):
    with closing(Machines(site)) as machines:
        machines.add("admin", *NODES, "app")
        yield Operator(machines)


@contextmanager
def production(site):
    """Follow PRODUCTION.md, with a counting client from the moment that the proxy runs."""
    with empty_machines(site) as operator:
        operator.follow(*SET_UP[:5])
        counter = operator.start_counter()
        operator.follow(*SET_UP[5:])
        counter.finish()
        yield operator


@pytest.fixture
def operator(shared, machines_site):
    return shared.get(production, machines_site)


@pytest.fixture
def counter(operator):
    counter = operator.start_counter()
    yield counter
    operator.await_health()
    counter.finish()


def test_production_guide_works_from_top_to_bottom(operator, counter):
    operator.follow("Renew certificates", "Check the cluster")


# ---- The unit ------------------------------------------------------------------------------------


def test_sandbox_is_tight_and_allows_scripts_and_saves(operator, counter):
    """The setup has already made and uploaded a backup inside the sandbox."""
    rating = operator.on("kv1", "systemd-analyze security kv-store | tail -n 1")

    assert float(re.search(r": (\d+\.\d)", rating)[1]) <= 2.5, rating
    for name in NODES:
        assert operator.ask(name, SCRIPT) == "42"
        assert operator.ask(name, "SAVE") == "OK"


@pytest.mark.parametrize(
    ("mistake", "error"),
    [("max-memroy = 1", "max-memroy"), ('unix-socket = "/absent/kv.sock"', "absent")],
    ids=["typo", "missing_directory"],
)
def test_systemctl_start_fails_for_wrong_settings(operator, counter, mistake, error):
    operator.on("kv3", f"cp /etc/kv-store.toml ~/good; echo '{mistake}' >> /etc/kv-store.toml")

    assert operator.machines.run("kv3", "systemctl restart kv-store")[0]
    assert operator.unit("kv3", "ActiveState") == "failed"
    assert error in operator.on("kv3", "journalctl -u kv-store -t kv-store -p err -n 1")

    operator.on("kv3", "cat ~/good > /etc/kv-store.toml; systemctl start kv-store")


def test_status_and_journal_tell_of_a_lost_node(operator, counter):
    operator.on("kv3", "systemctl stop kv-store")

    def warnings():
        return operator.on("kv1", "journalctl -q -u kv-store -p warning -o short-iso")

    wait_until(lambda: "Degraded" in operator.unit("kv1", "StatusText"), "the status shows it")
    wait_until(lambda: "NODE_DOWN" in warnings(), "the journal has a warning")

    assert re.match(r"Ready, as (primary|secondary)\.", operator.unit("kv1", "StatusText"))
    for line in warnings().splitlines():
        assert re.match(r"\S+ kv1 (kv-store\[\d+\]: (WARNING|ERROR) |systemd)", line)

    operator.on("kv3", "systemctl start kv-store")

    assert operator.unit("kv3", "StatusText").startswith("Ready")
    assert "status=0" in operator.unit("kv3", "ExecStartPost")  # The wait has not timed out.


def test_start_may_take_longer_than_any_timeout_of_systemd(operator, counter):
    """A CPU quota of 1% simulates a node that loads a lot of data."""
    limit = "systemctl set-property --runtime kv-store CPUQuota="
    operator.on("kv3", f"systemctl stop kv-store && {limit}1% && systemctl start kv-store")
    pid = operator.unit("kv3", "MainPID")

    counter.assert_counts(for_s=100)

    assert not operator.unit("kv3", "StatusText").startswith("Ready")
    assert operator.unit("kv3", "MainPID") == pid != "0"
    operator.on("kv3", limit)


# ---- Machines that stop --------------------------------------------------------------------------


def test_reboot_of_the_primary_goes_unnoticed(operator, counter):
    primary = operator.primary()

    operator.machines.reboot(primary)

    assert "stopping" in operator.on(primary, "journalctl -u kv-store -b -1 | tail -n 50")


def test_power_cut_of_the_primary_goes_unnoticed(operator, counter):
    primary = operator.primary()

    operator.machines.cut_power(primary)
    counter.assert_counts(for_s=5)
    operator.machines.switch_on(primary)


def test_power_cut_of_all_nodes_loses_no_write(operator, counter):
    """The first node boots alone, and waits for a majority beyond systemd's start timeout."""
    counter.may_see_errors = True

    operator.machines.cut_power(*NODES)
    operator.machines.switch_on("kv1")

    def uptime_s():
        return float(operator.on("kv1", "cat /proc/uptime").split()[0])

    wait_until(lambda: uptime_s() > 130, "systemd's timeout of 90 s has passed")

    assert operator.on("kv1", "systemctl is-active multi-user.target kv-store") == "active\nactive"
    assert "multi-user.target" not in operator.unit("kv1", "Before")
    assert operator.unit("kv1", "NRestarts") == "0"
    assert re.match("Not ready: .*no majority", operator.unit("kv1", "StatusText"))

    operator.machines.switch_on("kv2", "kv3")


def test_lost_machine_is_replaced(operator, counter):
    operator.lose("kv2")
    operator.follow("One machine is lost", end=1)
    operator.add("kv2")
    operator.on("admin", "ssh-keygen -R 10.0.0.2")
    operator.follow("One machine is lost", first=1)


def test_restore_brings_back_the_count_of_the_backup(operator):
    count = operator.start_counter().finish()
    operator.on("admin", "rm -f restore.kv; kv-cluster backup restore.kv")
    saved = int(operator.ask("kv1", "GET counter"))
    operator.on("app", "redis-cli INCRBY counter 1000")

    operator.follow(RESTORE)

    assert count <= saved == int(operator.on("app", "redis-cli GET counter"))
    operator.start_counter().finish()


# ---- Upgrades ------------------------------------------------------------------------------------


def test_debian_goes_from_12_to_13_under_a_node_and_a_proxy(operator):
    upgrade, repair_node, repair_proxy = (s for s in steps(CLUSTERING) if s.section == OS_UPGRADE)
    counter, version = operator.start_counter(), "cat /etc/debian_version"

    operator.machines.reboot("kv2", upgrade.commands)
    operator.succeed(repair_node)
    operator.await_health()
    operator.on("admin", "kv-cluster failover 10.0.0.2-6379")

    assert operator.on("kv2", version).startswith("13.")
    assert operator.ask("kv2", SCRIPT) == "42"
    assert operator.unit("kv2", "UnitFileState") == "enabled"

    operator.on("app", upgrade.commands.split("kv-store\n")[1].replace(" && systemctl reboot", ""))
    counter.assert_counts()
    counter.may_see_errors = True  # A restart of the proxy ends its connections.
    operator.succeed(repair_proxy)
    count = counter.finish()
    operator.machines.reboot("app")

    assert operator.on("app", version).startswith("13.")
    assert operator.start_counter().finish() > count


def test_last_release_is_upgraded_and_rolled_back_under_the_new_unit(shared, machines_site):
    operator = shared.get(empty_machines, machines_site)
    page = "docs/CLUSTERING.md"
    most, last = blocks(page, "Upgrade")
    (replace_unit,) = re.findall(r"`(cp \S+kv-store.service [^`]+)`", CLUSTERING.read_text())
    (roll_back,) = blocks(page, "Go back after an upgrade: rollback and downgrade")
    operator.machines.check("admin", f"git -C ~/kv-store checkout -q {LAST_COMMIT}")
    operator.follow(*SET_UP[:5])
    operator.follow(SET_UP[5], end=1)
    operator.on("admin", "~/kv-store/deploy/nodes.sh configure 10.0.0.1 10.0.0.2 10.0.0.3")
    counter, (old, *_) = operator.start_counter(INCR_BY_SCRIPT), operator.versions()

    operator.on("admin", f"cd ~/kv-store; git checkout -q main; {most}")
    new = operator.versions()[0]

    assert operator.versions() == [new, new, old] != [old] * 3

    operator.on("admin", "scp -q ~/kv-store/deploy/kv-store.service 10.0.0.3:/opt/kv-store/deploy/")
    for name in NODES:  # Any of them may be the one that makes backups.
        operator.on(name, replace_unit)
    operator.on("admin", "cd ~/kv-store; " + re.sub("[0-9a-f]{8}", LAST_COMMIT, roll_back))

    assert operator.versions() == [old] * 3
    assert operator.unit("kv1", "Type") == "exec"
    assert operator.ask("kv1", SCRIPT) == "42"

    counter.finish()
    operator.on("admin", "kv-cluster backup restore.kv")
    operator.follow(RESTORE, end=3)
    wait_until(
        lambda: "last good backup" in operator.on("admin", "kv-cluster status"), "it uploads"
    )
    counter = operator.start_counter(INCR_BY_SCRIPT)
    operator.on("admin", f"cd ~/kv-store; {most}{last}")

    assert operator.versions() == [new] * 3
    counter.finish()


# ---- In place of Redis ---------------------------------------------------------------------------


def test_node_takes_the_place_of_redis_under_debians_unit(shared, machines_site):
    (override,) = blocks("docs/IN_PLACE_OF_REDIS.md", "Under Debian's unit for Redis")
    shared.discard()
    with closing(Machines(machines_site)) as machines:
        machines.add("kv1")
        on = partial(machines.check, "kv1")
        on("apt-get update && apt-get install -y redis-server")
        on("mkdir /opt/kv-store && cd /opt/kv-store && tar -x", archive(working_tree()))
        on("python3.15 -m venv .venv && .venv/bin/pip install -r requirements.txt")
        count = count_on(machines, "kv1").finish()

        directory = "/etc/systemd/system/redis-server.service.d"
        on(f"install -D /dev/stdin {directory}/override.conf", override.encode())
        on("systemctl daemon-reload && systemctl restart redis-server")

        assert on("cat /run/redis/redis-server.pid") == on("systemctl show -P MainPID redis-server")
        assert "node_id" in on("redis-cli STATUS")
        assert on(f"redis-cli {SCRIPT}; redis-cli SAVE; redis-cli MEMORY PURGE") == "42\nOK\nOK"
        assert count_on(machines, "kv1").finish() > count

        on("systemctl stop redis-server && redis-check-rdb /var/lib/redis/dump.rdb")

        assert on("systemctl show -P Result redis-server") == "success"
        assert on("stat -c %a /var/lib/redis/dump.rdb; ls /run/redis 2>/dev/null || true") == "660"
        assert "Traceback" not in on("cat /var/log/redis/redis-server.log")
