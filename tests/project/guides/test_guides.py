"""PRODUCTION, DISASTER_RECOVERY, BACKUPS and CLUSTERING's recipe work as printed, on separate machines.

Every block runs on the machines that it names, with the default timers, and must print what the page
or ``outputs.md`` shows, apart from ids, times, figures and which node is primary.
``python -m tests.project.guides`` rewrites that output after a message has changed.

The nodes, the proxy, kv-cluster, redis-cli, git, TLS, users and file permissions are real. The
following programs are stand-ins here, and real in ``make lab``:

- ``systemctl`` and ``journalctl`` read the installed unit files. They apply ExecStart, the user, the
  environment file, state and runtime directories, sockets, ProtectSystem and ProtectHome. They restart
  nothing by themselves, filter no system calls, and no machine reboots.
- ``ssh`` and ``scp`` cross the network without keys.
- ``apt-get`` installs the next two stand-ins. ``pip`` copies the source, and takes requirements from the tests' Python.
- ``rclone`` reads its configuration, and keeps the bucket on another machine. It does not speak S3.
- ``promtool query`` scrapes the nodes as Prometheus' user, with the installed configuration. It evaluates no alert.
"""

from collections.abc import Iterator
from contextlib import closing
from pathlib import Path
from unittest.mock import Mock

import pytest

from kvstore.cli.manual import pages, search
from tests.compatibility.releases.examples import released_pages
from tests.project.guides.machines import ADDRESSES, Machines
from tests.project.guides.pages import (
    GUIDES,
    OUTPUTS,
    PAGES_WITH_STEPS,
    PRODUCTION,
    Step,
    comparable,
    steps,
    steps_with_outputs,
)
from tests.project.guides.reader import (
    NODES,
    OS_UPGRADE,
    STORIES,
    Reader,
    ReleasedReader,
    RepeatingReader,
    follow_backups_page,
)


@pytest.fixture
def reader(tmp_path: Path) -> Iterator[Reader]:
    with closing(Machines(tmp_path)) as machines:
        yield Reader(machines)


@pytest.mark.cluster
@pytest.mark.parametrize("story", STORIES)
def test_each_step_of_the_operations_guides_prints_the_documented_output(
    reader: Reader, story: str
):
    reader.set_up_production()

    STORIES[story](reader)


@pytest.mark.cluster
def test_each_step_of_the_backups_page_prints_the_documented_output(reader: Reader):
    follow_backups_page(reader)


@pytest.mark.cluster
@pytest.mark.parametrize(
    "story", ["new_address", "majority", "survivor_alone", "flushall", "five_machines"]
)
def test_guide_steps_still_work_if_interrupted_and_repeated(reader: Reader, story: str):
    reader = RepeatingReader(reader.machines)
    reader.set_up_production()

    STORIES[story](reader)


@pytest.mark.cluster
@pytest.mark.parametrize("story", ["majority", "survivor_alone"])
def test_commands_in_the_guides_of_the_last_release_still_work(
    reader: Reader, tmp_path: Path, story: str
):
    guides = [tmp_path / page.name for page in GUIDES]
    for page in guides:
        page.write_text(released_pages()[f"docs/{page.name}"])
    reader = ReleasedReader(reader.machines, guides)
    reader.set_up_production()

    STORIES[story](reader)


@pytest.mark.cluster
def test_upgrade_replaces_an_environment_that_cannot_run_the_code(reader: Reader):
    reader.add("admin", *NODES)
    numbered = (step.section for step in steps(PRODUCTION) if step.section[0] in "1234")
    reader.follow(*dict.fromkeys(numbered))
    on, upgrade = reader.machines.check, "~/kv-store/deploy/nodes.sh upgrade HEAD 10.0.0.1 10.0.0.2"
    # Like an old Python, this one serves the running node, but can't import the new code.
    old_python = b'#!/bin/sh\n[ "$3" != "import kvstore" ] && exec "${0}3" "$@"\n'
    for name in ("kv1", "kv2"):
        on(name, "cd /opt/kv-store/.venv/bin; cat > old; chmod +x old; mv old python", old_python)
    untouched = "cat /run/units/kv-store.pid; stat -c %i /opt/kv-store/.venv/bin/python"
    before = on("kv1", untouched)
    # A Python in a home directory works in a shell, but the unit would hide it.
    on("kv2", "mkdir /home/ada && ln -s /python/base/bin/python3 /home/ada/python3.15")
    on("kv2", "cd /usr/local/sbin && mv python3.15 /tmp")
    on("kv2", """echo 'exec /home/ada/python3.15 "$@"' > python3.15; chmod +x python3.15""")

    status, output = reader.machines.run("admin", upgrade)

    assert status == 1 and "found no usable python3.15 on 10.0.0.2" in output
    assert on("kv1", untouched) == before

    on("kv2", "mv /tmp/python3.15 .")
    on("admin", upgrade)

    for name in ("kv1", "kv2"):
        on(name, "cd /opt/kv-store; .venv/bin/python -B -c 'import kvstore'")
        on(name, ".venv/bin/python -c 'import lupa'")
        assert "/next/" not in on(name, "cat /opt/kv-store/.venv/bin/activate")


def test_every_code_block_in_the_guides_is_a_runnable_step_or_its_output():
    for page in (*GUIDES, OUTPUTS):
        blocks = sum(1 + bool(step.shown) for step in steps(page))

        assert page.read_text().count("```") == 2 * blocks
        assert {name for step in steps(page) for name in step.machines} <= ADDRESSES.keys()


def test_every_guide_step_is_run_by_a_test_scenario(monkeypatch: pytest.MonkeyPatch):
    taken: set[Step] = set()
    monkeypatch.setattr(Reader, "take", lambda _, step: taken.add(step))
    monkeypatch.setattr(Reader, "wait_until_no_backup_is_due", Mock())

    for story in (Reader.set_up_production, follow_backups_page, *STORIES.values()):
        story(Reader(Mock()))

    others = {*steps_with_outputs(PAGES_WITH_STEPS), *steps(OUTPUTS)} ^ taken
    assert {step.section for step in others} == {OS_UPGRADE}  # ``make lab`` runs that section


@pytest.mark.parametrize(
    ("shown", "other"),
    [
        ("3 nodes tolerate 1 failure", "2 nodes tolerate 0 failures"),
        (
            "a.kv is intact: 2 keys, the state after entry 17.",
            "a.kv is intact: 0 keys, the state after entry 17.",
        ),
        ("10.0.0.2-6379 SECONDARY 4 18 18 0 2", "10.0.0.2-6379 SECONDARY 4 18 18 0 0"),
        ("10.0.0.2-6379 SECONDARY 4 18 18 0 2", "10.0.0.2-6379 no answer"),
        ("The last good backup is 5s old.\nHealthy:", "Healthy:"),
    ],
)
def test_output_that_differs_from_the_guide_is_detected(shown: str, other: str):
    assert comparable("kv-cluster status", shown) != comparable("kv-cluster status", other)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("question", "page"),
    [
        ("set up production on three machines", "production"),
        ("rehearse a restore", "production"),
        ("all nodes are lost", "disaster_recovery"),
    ],
)
def test_search_of_the_manual_finds_the_guides(question: str, page: str):
    assert search(question, list(pages()))[0].page == page
