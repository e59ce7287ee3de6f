"""The README's commands work, and the files that the docs refer to exist.

The commands run in a copy of the tree, on free ports, with this Python as ``python3``. The run
command installs its requirements from the package index, as for any user. The README's test command
is left to ``.ci/run``, because here it would run this module again.
"""

import itertools
import os
import re
import shutil
import subprocess
import sys
import tomllib
from collections.abc import Iterator
from pathlib import Path

import pytest

from benchmarks.harness import doc_tables as results
from docs.tables import insert_into_page, render_tables
from kvstore.manager.defaults import BASE_PORT_DEFAULT, NODES_DEFAULT
from kvstore.manager.ports import find_free_ports
from tests.support.pages import anchors
from tests.support.program import ROOT, run_program

README = (ROOT / "README.md").read_text()
MAKEFILE = (ROOT / "Makefile").read_text()
PAGES = sorted(
    page
    for pattern in (
        "*.md",
        "docs/**/*.md",
        "*/README.md",
        "kvstore/CALL_BY_CALL.md",
        "tests/*/**/README.md",
    )
    for page in ROOT.glob(pattern)
)


def tracked_files() -> list[str]:
    """Return the files that git tracks, relative to the repository's root."""
    listed = subprocess.run(["git", "ls-files", "-z"], cwd=ROOT, capture_output=True, text=True)
    if listed.returncode != 0:
        pytest.skip("not a git checkout: what belongs to the tree is not known")
    return [name for name in listed.stdout.split("\0") if name and (ROOT / name).exists()]


def block(marker: str, language: str = "bash") -> str:
    """Return the code block after ``<!-- command: MARKER -->`` in the README."""
    found = re.search(
        rf"^<!-- command: {marker} -->\n+```{language}\n(.+?)\n```$",
        README,
        re.MULTILINE | re.DOTALL,
    )
    assert found, f"README.md has no {language} block marked {marker}"
    return found[1]


class Reader:
    """A person who has cloned the repository and types what the README says."""

    def __init__(self, home: Path) -> None:
        self.home = home
        self.ports = find_free_ports(NODES_DEFAULT)
        own = {name for name in os.environ if name.startswith(("KV_", "PYTHON"))}
        self._environ = {k: v for k, v in os.environ.items() if k not in own | {"VIRTUAL_ENV"}}
        # Make python3 resolve to the Python that runs the tests.
        self._environ["PATH"] = f"{Path(sys.executable).parent}{os.pathsep}{os.environ['PATH']}"
        for name in tracked_files():
            (home / name).parent.mkdir(parents=True, exist_ok=True)
            shutil.copy2(ROOT / name, home / name)

    def types(self, command: str) -> str:
        """Run a shell command and return its output. Raise AssertionError if it fails."""
        return self.runs(["bash", "-euo", "pipefail", "-c", self._on_our_ports(command)])

    def runs(self, argv: list[str]) -> str:
        """Run a program without a shell, and return its output."""
        return run_program(argv, self.home, self._environ)

    def _on_our_ports(self, text: str) -> str:
        for number, port in enumerate(self.ports):
            text = text.replace(str(BASE_PORT_DEFAULT + number), str(port))
        return text


@pytest.fixture
def reader(tmp_path: Path) -> Iterator[Reader]:
    """Yield a reader with a fresh copy of the tree, and stop its cluster afterwards."""
    reader = Reader(tmp_path / "clone")

    yield reader

    if (reader.home / "data").exists():
        reader.runs([sys.executable, "cluster_manager.py", "--action", "stop"])


# ---- The commands ------------------------------------------------------------------------------


@pytest.mark.cluster
def test_readme_and_quickstart_commands_work_in_a_fresh_clone(reader: Reader) -> None:
    started = reader.types(f"{block('run')} --base-port {reader.ports[0]}")
    assert "Cluster started successfully!" in started
    if missing := [name for name in ("redis-cli", "nc") if not shutil.which(name)]:
        pytest.skip(f"{' and '.join(missing)} not installed")

    assert reader.types(block("kill")).splitlines()[-1] == "hello"
    reader.types(".venv/bin/python cluster_manager.py --action start")
    output = reader.types(quickstart(reader.ports[0]))

    counted = (reader.home / "counted").read_text().splitlines()
    last, *_ = counted[-1].split()
    assert int(last) == len(counted) > 10
    # A request may have been in flight when the counter was stopped.
    found = re.findall(r"^GET counter: (\d+)$", output, re.MULTILINE)
    assert len(found) == 2
    assert {*map(int, found)} <= {int(last), int(last) + 1}


def quickstart(port: int) -> str:
    """Return all commands of QUICKSTART.md as one script, for a cluster at this port.

    The guide's counter loop runs in the background until the script kills all nodes.
    """
    page = (ROOT / "docs" / "QUICKSTART.md").read_text()
    # The guide says to set this variable when the default ports are in use.
    script = ["export KV_ENDPOINTS=127.0.0.1:6379,127.0.0.1:6380,127.0.0.1:6381"]
    for marker, commands in re.findall(
        r"^(?:<!-- ([\w ]+) -->\n)?```bash\n(.+?)\n```$", page, re.MULTILINE | re.DOTALL
    ):
        if marker == "second terminal":
            script.append(f"({commands}\n) > counted & counter=$!")
        elif marker == "three terminals":
            script.append("trap 'kill $(jobs -p); wait' EXIT")
            script += (f"{line} >> logs 2>&1 &" for line in commands.splitlines())
            script.append("kv-cluster status --wait")
        else:
            script.append(commands)
    text = "\n".join(script)
    # Stop the counter once it has counted past ten. ``kill -0`` fails if it has died.
    stop_counter = (
        "until [ $(wc -l < counted) -gt 10 ]; do kill -0 $counter; sleep 0.1; done\n"
        "pkill -P $counter; wait $counter || true\n{}"
    )
    for shown, typed in (
        ("kill -9 $(cat data/node?/lock)", stop_counter),
        ("kv-client GET counter", "echo GET counter: $({})"),
        ("restore today.kv", f"{{}} --base-port {port}"),
        ("KVStoreClient()", f'KVStoreClient("127.0.0.1:{port}")'),
        ("sleep 10", "sleep 1"),  # only a human reader needs the long pause
    ):
        assert shown in text, shown
        text = text.replace(shown, typed.format(shown))
    return text


def test_every_test_belongs_to_exactly_one_test_suite() -> None:
    """Each combination of markers is selected by the README's command or by one make target."""
    assert block("test").endswith("&& .venv/bin/python -m pytest")
    settings = tomllib.loads((ROOT / "pyproject.toml").read_text())["tool"]["pytest"]["ini_options"]
    of_readme = settings["addopts"][settings["addopts"].index("-m") + 1]
    of_make = re.findall(r'(?m)^(?:proofs|exhaustive):.*\n.* pytest .*-m "(.+)"$', MAKEFILE)
    markers = [line.partition(":")[0] for line in settings["markers"]]

    for marks in itertools.product([False, True], repeat=len(markers)):
        has = dict(zip(markers, marks, strict=True))
        assert sum(eval(selection, has) for selection in (of_readme, *of_make)) == 1, has
    for name in tracked_files():
        if Path(name).name.startswith("test_"):
            assert {name, name.partition("/")[0]} & {*settings["testpaths"]}, name


# ---- The pages ---------------------------------------------------------------------------------


@pytest.mark.slow
def test_generated_tables_in_the_docs_are_up_to_date() -> None:
    for name, text in render_tables().items():
        page, content = insert_into_page("table", name, text)
        assert page.read_text() == content, f"{page.name} is old: run `make tables`"


def test_benchmark_numbers_in_the_docs_match_the_recorded_results() -> None:
    """If this fails, run ``make tables``."""
    for name, text in results.render_tables().items():
        page, content = insert_into_page("results", name, text)
        assert page.read_text() == content, name
    for path, svg in results.render_charts().items():
        assert path.read_text() == svg, path.name


def test_file_manifest_lists_every_top_level_file_and_folder() -> None:
    """If this fails, run ``make tables``."""
    manifest = (ROOT / "docs" / "FILE_MANIFEST.md").read_text()
    rows = re.findall(r"^\| \[`[^`]+`\]\(\.\./(.+?)\) \| \S", manifest, re.MULTILINE)
    tops = {"".join(path.partition("/")[:2]) for path in tracked_files()}

    assert not tops - {*rows}, "docs/FILE_MANIFEST.md is old: run `make tables`"


@pytest.mark.slow
@pytest.mark.parametrize("page", PAGES, ids=lambda page: page.relative_to(ROOT).as_posix())
def test_relative_links_in_the_docs_resolve(page: Path) -> None:
    for target, anchor in re.findall(r"\]\(([^)#\s]*)(?:#([^)\s]+))?\)", page.read_text()):
        if target.startswith(("http://", "https://")):
            continue
        path = (page.parent / target).resolve() if target else page
        assert path.exists(), f"{page.name} links to {target}"
        if anchor:
            assert anchor in anchors(path.read_text()), f"{page.name} links to {target}#{anchor}"
