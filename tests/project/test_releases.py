"""``deploy/releases.sh`` and ``make tags`` find each release in a clone that has no tags."""

import os
import re
import shutil
import subprocess
from pathlib import Path
from typing import Final

import pytest

from kvstore.version import VERSION
from tests.raft.support.released import RELEASED
from tests.support.program import ROOT

pytestmark = pytest.mark.skipif(not shutil.which("git"), reason="git is not installed")

PRODUCT: Final = "kvstore raft deploy packaging ':(glob)*.py' pyproject.toml requirements.txt"
# Git must neither read the user's settings nor act on the repository of a hook that runs the tests.
ENVIRON: Final = {
    "PATH": os.environ["PATH"],
    "GIT_CONFIG_NOSYSTEM": "1",
    **{f"GIT_{role}_NAME": "test" for role in ("AUTHOR", "COMMITTER")},
    **{f"GIT_{role}_EMAIL": "test@example.com" for role in ("AUTHOR", "COMMITTER")},
}


def run(directory: Path, command: str) -> subprocess.CompletedProcess[str]:
    argv = ["bash", "-c", command]
    return subprocess.run(argv, cwd=directory, env=ENVIRON, capture_output=True, text=True)


def output_of(directory: Path, command: str) -> str:
    done = run(directory, command)
    assert done.returncode == 0, done.stderr
    return done.stdout.strip()


def commit_changelog(origin: Path, changelog: str) -> str:
    (origin / "CHANGELOG.md").write_text(changelog)
    return output_of(origin, "git add . && git commit -q --allow-empty -m x && git rev-parse HEAD")


def manuals_command(version: str) -> str:
    page = (ROOT / "docs/CLUSTERING.md").read_text()
    (command,) = re.findall(r"^(.*releases\.sh checkout) [\d.]+$", page, re.MULTILINE)
    return f"{command} {version}"


@pytest.fixture
def commits(tmp_path: Path) -> dict[str, str]:
    """Create ``origin`` with two releases, and its ``clone``. Return the commit of each release.

    The first release lacks the script, and other commits follow the one that dated the second.
    """
    origin = tmp_path / "origin"
    output_of(tmp_path, "git init -q -b main origin")
    first = commit_changelog(origin, "## 0.1.0\n")
    (origin / "deploy").mkdir()
    for name in ("deploy/releases.sh", "Makefile"):
        shutil.copy(ROOT / name, origin / name)
    changelog = (
        "## 0.10.0\n\nReleased on 2027-01-02.\n\n"
        f"## 0.1.0\n\nThe first release, on 2027-01-01, as commit {first[:8]}.\n"
    )
    newest = commit_changelog(origin, changelog)
    commit_changelog(origin, f"# Changelog\n\n{changelog}")
    commit_changelog(origin, f"# Changelog\n\n{changelog}")
    output_of(tmp_path, "git clone -q origin clone")
    return {"0.1.0": first, "0.10.0": newest}


@pytest.mark.slow
def test_manuals_command_checks_out_an_old_release_and_then_the_newest(tmp_path, commits):
    for version, commit in commits.items():
        output_of(tmp_path / "clone", manuals_command(version))

        assert output_of(tmp_path / "clone", "git rev-parse HEAD") == commit


@pytest.mark.slow
def test_release_keeps_its_commit_once_the_next_version_has_begun(tmp_path, commits):
    origin, clone = tmp_path / "origin", tmp_path / "clone"
    released = (origin / "CHANGELOG.md").read_text()
    named = released.replace("01-02.", f"01-02, as commit {commits['0.10.0'][:8]}.")
    commit_changelog(origin, f"## 0.11.0\n\nNot released yet.\n\n{named}")

    refused = run(clone, manuals_command("0.11.0"))
    output_of(clone, manuals_command("0.10.0"))

    assert refused.returncode == 1
    assert "0.11.0 is not a release. The CHANGELOG here has: 0.10.0 0.1.0." in refused.stderr
    assert "not released yet" in refused.stderr
    assert output_of(clone, "git rev-parse HEAD") == commits["0.10.0"]


@pytest.mark.slow
@pytest.mark.skipif(not shutil.which("make"), reason="make is not installed")
def test_make_tags_tags_every_release_and_moves_no_tag(tmp_path, commits):
    clone = tmp_path / "clone"
    output_of(clone, "make tags && make tags")
    assert {each: output_of(clone, f"git rev-parse v{each}") for each in commits} == commits

    refused = run(clone, "git tag -f v0.1.0 v0.10.0 && make tags")

    assert "were not moved: v0.1.0." in refused.stderr
    assert output_of(clone, "git rev-parse v0.1.0") == commits["0.10.0"]


@pytest.mark.slow
@pytest.mark.parametrize("command", ["checkout 0.10.0", "tags"])
def test_shallow_clone_does_not_take_its_oldest_commit_for_the_release(tmp_path, commits, command):
    output_of(tmp_path, f"git clone -q --depth 1 file://{tmp_path}/origin shallow")

    refused = run(tmp_path / "shallow", f"deploy/releases.sh {command}")

    assert refused.returncode == 1
    assert "git fetch --unshallow" in refused.stderr
    assert not output_of(tmp_path / "shallow", "git tag")


@pytest.mark.slow
def test_no_later_code_bears_the_name_of_a_release(tmp_path):
    if run(ROOT, "git rev-parse --is-shallow-repository").stdout.strip() != "false":
        pytest.skip("needs the whole Git history")
    output_of(tmp_path, f"git clone -q --shared '{ROOT}' clone")
    clone, head = tmp_path / "clone", output_of(ROOT, "git rev-parse HEAD")

    checkout = run(clone, f"deploy/releases.sh checkout {VERSION}")

    changed = output_of(clone, f"git diff --name-only HEAD {head} -- {PRODUCT}")
    assert checkout.returncode == 0 or "is not a release" in checkout.stderr, checkout.stderr
    assert not changed, f"{VERSION} is released. Begin the next version, as CONTRIBUTING.md says"


@pytest.mark.slow
def test_checkout_warns_of_uncommitted_changes(tmp_path, commits):
    command = "deploy/releases.sh checkout 0.10.0"

    assert not run(tmp_path / "clone", command).stderr
    assert "uncommitted" in run(tmp_path / "clone", f"echo >> Makefile && {command}").stderr


def test_changelog_names_the_commit_of_every_earlier_release():
    changelog = (ROOT / "CHANGELOG.md").read_text()
    newest, *earlier = re.findall(r"^## (\S+)\n\n(.+)", changelog, re.MULTILINE)
    dated = r"(?:Released|The first release,) on \d{4}-\d\d-\d\d"

    assert newest[0] == VERSION
    assert re.fullmatch(rf"Not released yet\.|{dated}\.", newest[1])
    assert {version for version, _ in earlier} == RELEASED.keys() - {VERSION}
    for version, line in earlier:
        assert re.fullmatch(rf"{dated}, as commit {RELEASED[version].commit}\.", line)


@pytest.mark.parametrize("script", ["nodes.sh", "releases.sh"])
def test_deployment_scripts_print_their_version(tmp_path, script):
    assert output_of(tmp_path, f"'{ROOT}/deploy/{script}' --version") == f"{script} {VERSION}"
