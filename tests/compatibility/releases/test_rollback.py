"""The manual's commands upgrade a cluster under systemd, roll it back, and upgrade it for good.

Each machine is a directory. A fake ``ssh`` runs its command in that directory, a fake ``systemctl``
runs the unit's ``ExecStart``, and a fake ``pip`` does nothing. The new version is the commit
``HEAD``.
"""

import json
import re
import sys
from pathlib import Path
from typing import Final

import pytest

from kvstore.version import OLDEST_PEER, PROGRAM
from tests.compatibility.releases.examples import git, released_examples, todays_examples
from tests.compatibility.releases.terminal import HOSTS, Terminal
from tests.raft.support.released import LAST_RELEASE, RELEASED
from tests.support.processes.cluster import eventually
from tests.support.program import ROOT

pytestmark = [pytest.mark.cluster, pytest.mark.proof]

PAGE: Final = "docs/CLUSTERING.md"
JOIN: Final = ",".join(f"{host}:6379" for host in HOSTS)
SSH: Final = r"""#!/bin/bash
export MACHINE=$HOME/${1#root@}
exec bash -c "${2//\/opt\//$MACHINE/opt/}"
"""
SYSTEMCTL: Final = """#!/bin/bash
cd $MACHINE
case $* in
    is-active*) ;;
    "stop kv-store") kill $(cat data/lock) && flock data/lock true ;;
    "start kv-store") setsid {exec_start} < /dev/null >> log 2>&1 & ;;
    *) exit 1 ;;
esac
"""


def write_program(path: Path, text: str) -> None:
    path.parent.mkdir(parents=True, exist_ok=True)
    path.write_text(text)
    path.chmod(0o755)


def install(terminal: Terminal, commit: str) -> None:
    """Set up three fake machines, and start a cluster of this commit on them."""
    (exec_start,) = re.findall(
        r"(?m)^ExecStart=(.*)", (ROOT / "deploy/kv-store.service").read_text()
    )
    for shown, own in (("/opt/", "opt/"), ("/etc/", ""), ("/var/lib/kv-store", "data")):
        exec_start = exec_start.replace(shown, own)
    write_program(terminal.directory / ".venv/bin/ssh", SSH)
    write_program(
        terminal.directory / ".venv/bin/systemctl", SYSTEMCTL.format(exec_start=exec_start)
    )
    terminal.environ["GIT_DIR"] = git("rev-parse", "--absolute-git-dir").strip()
    for host in HOSTS:
        programs = terminal.directory / host / "opt/kv-store/.venv/bin"
        write_program(programs / "python", f'#!/bin/sh\nexec "{sys.executable}" "$@"\n')
        write_program(programs / "pip", '#!/bin/sh\n[ -e "$4" ]\n')
        (terminal.directory / host / "kv-store.toml").write_text(
            f'host = "{host}"\njoin = "{JOIN}"\nbootstrap-expect = 3\n'
        )
        unpack = "cd /opt/kv-store && tar -x && systemctl start kv-store"
        terminal.run(f"git archive {commit} | ssh root@{host} '{unpack}'")
    terminal.run(f"kv-cluster status --wait --endpoints {JOIN}")


def modules_on(terminal: Terminal, host: str) -> set[str]:
    code = terminal.directory / host / "opt/kv-store"
    found = (path for package in ("kvstore", "raft") for path in (code / package).rglob("*.py"))
    return {str(path.relative_to(code)) for path in found}


@pytest.mark.parametrize(
    ("version", "manual", "is_finished"),
    [
        (LAST_RELEASE, "today", False),
        pytest.param(LAST_RELEASE, "released", True, marks=pytest.mark.exhaustive),
        pytest.param(OLDEST_PEER.version, "today", True, marks=pytest.mark.exhaustive),
    ],
)
def test_upgrade_is_rolled_back_with_the_commands_of_the_manual(
    terminal: Terminal, version: str, manual: str, is_finished: bool
) -> None:
    commit, old_level = RELEASED[version]
    examples = todays_examples() if manual == "today" else released_examples()
    blocks = (each.text for each in examples if each.page == PAGE)
    upgrade, finish, rollback = (text for text in blocks if text.startswith("deploy"))
    (terminal.directory / "deploy").symlink_to(ROOT / "deploy")
    rollback = re.sub(r"\b[0-9a-f]{8}\b", commit, rollback)
    count = 0

    def statuses() -> list[dict[str, object]]:
        return [json.loads(terminal.run(f"redis-cli -h {host} STATUS")) for host in HOSTS]

    def check(*versions: str, level: int) -> None:
        """Assert that each node runs its version, has all earlier writes, and accepts more."""
        nonlocal count
        assert tuple(status["version"] for status in statuses()) == versions
        eventually(lambda: {status["level"] for status in statuses()} == {level}, "they agree")
        for host in HOSTS:
            count += 1
            assert terminal.run(f"redis-cli -h {host} INCR n") == f"{count}\n"
            assert terminal.run(f"redis-cli -h {host} ACL SETUSER user{count} on") == "OK\n"
            assert len(terminal.run(f"redis-cli -h {host} ACL USERS").split()) == count + 1
        terminal.run(f"kv-cluster status --wait --endpoints {JOIN}")

    install(terminal, commit)
    check(version, version, version, level=old_level)

    terminal.run(f"{upgrade}kv-cluster failover {HOSTS[0]}-6379 --endpoints {JOIN}")
    check(PROGRAM.version, PROGRAM.version, version, level=old_level)

    terminal.run(rollback)
    check(version, version, version, level=old_level)
    assert modules_on(terminal, HOSTS[0]) == modules_on(terminal, HOSTS[2])

    if is_finished:
        terminal.run(upgrade + finish)
        check(*[PROGRAM.version] * 3, level=PROGRAM.level)
