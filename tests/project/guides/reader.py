"""A simulated operator who follows the guides on test machines, and the failure scenarios."""

import json
import re
import subprocess
import time
from collections.abc import Callable, Sequence
from concurrent.futures import ThreadPoolExecutor
from dataclasses import replace
from functools import partial
from pathlib import Path
from typing import Final

from tests.project.guides.machines import ADDRESSES, Machines
from tests.project.guides.pages import (
    MOMENT,
    OUTPUTS,
    PAGES_WITH_STEPS,
    Step,
    comparable,
    steps,
    steps_with_outputs,
)
from tests.support.processes.cluster import eventually

NODES: Final = ("kv1", "kv2", "kv3")
RESTORE: Final = "Restore a backup on the three nodes"
OS_UPGRADE: Final = "Upgrade the operating system"
SETTLE_TIMEOUT_S: Final = 120.0
# Read-only commands, which are retried until their output matches. Other steps get one attempt.
LOOKS: Final = re.compile(
    r"^(kv-cluster (status|top)|rclone lsf|promtool|.* look\.kv)", re.MULTILINE
)


class Reader:
    """Runs each step of the guides as printed, except for ``--at`` times, and checks its output."""

    comparable = staticmethod(comparable)

    def __init__(self, machines: Machines, guides: Sequence[Path] = PAGES_WITH_STEPS) -> None:
        self.guides = guides
        self.machines = machines
        self.moment = ""  # the ``--at`` flag that an earlier step's output suggested

    def follow(self, *sections: str, first: int = 0, end: int | None = None) -> None:
        """Run the steps of these sections, or a slice of each section's steps."""
        all_steps = steps_with_outputs(self.guides)
        for section in sections:
            chosen = [step for step in all_steps if step.section == section][first:end]
            assert chosen, f"no steps in {section!r}"
            for step in chosen:
                self.take(step)

    def take(self, step: Step) -> None:
        deadline = time.monotonic() + SETTLE_TIMEOUT_S * bool(LOOKS.search(step.commands))
        shown = self.comparable(step.commands, step.shown)
        while wrong := [
            (status, output)
            for status, output in self.type(step)
            if status or self.comparable(step.commands, output) != shown
        ]:
            status, output = wrong[0]
            assert time.monotonic() < deadline, (
                f"{step.page.name}, {step.section}:\n{step.commands}\nexit status {status}, output:\n"
                f"{output}\nbut expected:\n{step.shown}\n{self.machines.logs()}"
            )
            time.sleep(0.3)

    def succeed(self, step: Step) -> None:
        """Run a step once and require it to succeed, without comparing its output."""
        for status, output in self.type(step):
            assert status == 0 and "Stopped at" not in output, (
                f"{step.section}:\n{step.commands}\n{output}\n{self.machines.logs()}"
            )

    def type(self, step: Step) -> list[tuple[int, str]]:
        """Run a step on each of its machines, and return the exit statuses and outputs."""
        commands = MOMENT.sub(self.moment, step.commands)
        with ThreadPoolExecutor() as pool:
            results = list(pool.map(lambda name: self.machines.run(name, commands), step.machines))
        if advice := re.search(f"before that: ({MOMENT.pattern})", results[0][1]):
            self.moment = advice[1]
        return results

    def set_up_production(self) -> None:
        """Follow the numbered steps of PRODUCTION on empty machines."""
        self.add("admin", *NODES, "app", "s3")
        numbered = (step.section for step in steps(self.guides[0]) if step.section[0].isdigit())
        self.follow(*dict.fromkeys(numbered))

    def wait_until_no_backup_is_due(self) -> None:
        def has_uploaded_its_backup(name: str) -> bool:
            login = "REDISCLI_AUTH=$(cat nodes/password) redis-cli --tls --cacert certs/ca.pem"
            status = json.loads(
                self.machines.check("admin", f"{login} -h {ADDRESSES[name]} STATUS")
            )
            backup = status["backup"]
            return backup["node_id"] == status["node_id"] and backup["age_seconds"] is not None

        eventually(lambda: any(map(has_uploaded_its_backup, NODES)), "no backup is due")

    def add(self, *names: str) -> None:
        for name in names:
            self.machines.add(name)

    def lose(self, *names: str) -> None:
        """Destroy machines, and start new shells on the remaining ones."""
        for name in names:
            self.machines.destroy(name)
        self.machines.log_out()


class RepeatingReader(Reader):
    """Runs the first half of each step, then all of it twice. Checks output of read-only steps."""

    def take(self, step: Step) -> None:
        if step.shown and LOOKS.search(step.commands):
            super().take(step)
            return
        lines = step.commands.splitlines(keepends=True)
        halves = ("".join(lines[:end]) for end in range((len(lines) + 1) // 2, 0, -1))
        for commands in (next(filter(_is_complete, halves)), step.commands, step.commands):
            self.succeed(replace(step, commands=commands))


class ReleasedReader(Reader):
    """Follows the last release's guides. Messages may differ, so most steps need only succeed."""

    def take(self, step: Step) -> None:
        if step.page == OUTPUTS or re.search(
            r"(?m)^(# On app|rclone lsf|.* look\.kv)", step.commands
        ):
            super().take(step)
        else:
            self.succeed(step)


def _is_complete(commands: str) -> bool:
    """Return whether the shell can parse ``commands`` without further lines."""
    done = subprocess.run(["bash", "-n"], input=commands, text=True, capture_output=True)
    return not done.stderr


def _one_machine(reader: Reader) -> None:
    reader.lose("kv2")
    reader.follow("One machine is lost", "Top while a node is down", end=1)
    reader.add("kv2")
    reader.follow("One machine is lost", first=-3)


def _new_address(reader: Reader) -> None:
    reader.lose("kv2")
    reader.follow("One machine is lost", end=1)
    reader.add("kv4")
    reader.follow("If the new machine has another address")


def _majority(reader: Reader) -> None:
    reader.follow("Check the cluster", "Top with traffic")
    reader.lose("kv1", "kv2")
    reader.follow("The majority is lost", end=3)
    reader.add("kv1", "kv2")
    reader.follow("The majority is lost", first=3)
    reader.follow(RESTORE)


def _survivor_alone(reader: Reader) -> None:
    reader.lose("kv1", "kv2")
    reader.follow("The majority is lost", end=3)
    reader.follow("Serve from the survivor alone", end=-2)
    reader.add("kv1", "kv2")
    reader.follow("Serve from the survivor alone", first=-2)


def _all_nodes(reader: Reader) -> None:
    reader.lose(*NODES)
    reader.add(*NODES)
    reader.follow("All nodes are lost", RESTORE)


def _all_but_the_bucket_and_the_keys(reader: Reader) -> None:
    keys = reader.machines.check("admin", "base64 ~/kv-keys.tar.gz")
    reader.lose("admin", "app", *NODES)
    reader.add("admin", "app", *NODES)
    reader.machines.check("admin", "base64 -d > ~/kv-keys.tar.gz", keys.encode())
    reader.follow("If admin is lost too", "All nodes are lost")
    reader.follow("5. Connect the application", end=2)
    reader.follow(RESTORE, "7. Add monitoring")


def _all_but_the_bucket(reader: Reader) -> None:
    reader.lose("admin", "app", *NODES)
    reader.add("admin", "app", *NODES)
    reader.follow(
        "1. Install the tools", "2. Create the certificates and secrets", "3. Write the settings"
    )
    reader.follow("6. Send backups off the machines", end=1)
    reader.follow("All nodes are lost")
    reader.follow("5. Connect the application", end=2)
    reader.follow(RESTORE, "7. Add monitoring")


def _flushall(reader: Reader) -> None:
    # The guide's output assumes that no backup is made after the FLUSHALL.
    reader.wait_until_no_backup_is_due()
    reader.machines.check("app", "redis-cli FLUSHALL && redis-cli SET demo:3 Edsger")
    reader.machines.log_out()
    reader.follow("Find the moment", "Restore some keys")
    reader.follow("Go back with all data")
    reader.follow(RESTORE, end=-1)
    reader.follow("If you chose the wrong moment")
    reader.follow(RESTORE, first=-1)


def _renewal(reader: Reader) -> None:
    reader.follow("Renew certificates", "Check the cluster", "Top with traffic")


def _five_machines(reader: Reader) -> None:
    reader.machines.log_out()
    reader.add("kv4", "kv5")
    reader.follow("Add machines: grow from three to five", "All five addresses are known")
    # Without kv1 and kv2, a majority needs both new nodes.
    reader.lose("kv1", "kv2")
    reader.follow("Two of five machines are lost")


def follow_backups_page(reader: Reader) -> None:
    """Follow BACKUPS.md on one machine, including the actions that only its prose describes."""
    reader.add("admin", "s3")
    reader.follow("1. Install the tools")
    on_admin = partial(reader.machines.check, "admin")
    on_admin("printf '[s3]\\nendpoint = https://s3.example.com\\n' > $RCLONE_CONFIG")
    on_admin("rclone mkdir s3:kv-backups")
    on_admin("unset KV_ENDPOINTS KV_TLS_CA KV_PASSWORD_FILE")
    on_admin("kv-cluster start && redis-cli MSET user:1 Ada user:2 Grace")
    reader.follow("Take a backup", "Schedule automatic backups: hourly, daily or nightly")
    reader.follow("Off-site backups in an S3 bucket", "Verify a backup, and test a restore")
    on_admin("kv-cluster stop --data-dir rehearsal && kv-cluster stop")
    reader.follow("Restore a backup")
    # A restored cluster can be restored again only to times after its own first backup.
    on_admin("until kv-cluster status | grep 'can be restored'; do sleep 0.3; done")
    on_admin("redis-cli FLUSHALL")
    reader.follow("Point-in-time recovery")


# The scenarios that can follow ``set_up_production``, most of them a failure and its recovery.
STORIES: Final[dict[str, Callable[[Reader], None]]] = {
    story.__name__.removeprefix("_"): story
    for story in (
        *(_renewal, _one_machine, _new_address, _majority, _survivor_alone),
        *(_all_nodes, _all_but_the_bucket_and_the_keys, _all_but_the_bucket),
        *(_flushall, _five_machines),
    )
}
