"""The steps of a guide: blocks of commands, the machines on which they run, and the output that the page shows.

A ``bash`` block begins with a comment such as ``# On kv1, kv2 and kv3:``. Those of BACKUPS have
none, and run on ``admin``. On other pages, a block without that comment is not a step.
A ``text`` block that follows it directly is what each of these machines prints. Without one, they
print what ``outputs.md`` has for that step, or else nothing.
"""

from __future__ import annotations

import re
from collections.abc import Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Final

from tests.support.program import ROOT

PRODUCTION: Final = ROOT / "docs/PRODUCTION.md"
DISASTER_RECOVERY: Final = ROOT / "docs/DISASTER_RECOVERY.md"
BACKUPS: Final = ROOT / "docs/BACKUPS.md"
CLUSTERING: Final = ROOT / "docs/CLUSTERING.md"
GUIDES: Final = PRODUCTION, DISASTER_RECOVERY, BACKUPS  # all their code blocks are steps or output
PAGES_WITH_STEPS: Final = *GUIDES, CLUSTERING
OUTPUTS: Final = ROOT / "tests/project/guides/outputs.md"
MOMENT: Final = re.compile(r"--at '\d{4}-[^']+'")
_HEADING_OR_STEP: Final = re.compile(
    r"^#+ (?P<heading>[^\n]+)|"
    r"^```bash\n(?P<commands>(# On (?P<machines>[^:\n]+):\n)?.*?)^```\n(\n```text\n(?P<shown>.*?)^```\n)?",
    re.MULTILINE | re.DOTALL,
)

_VARYING: Final = {
    r"\d{4}-\d\d-\d\d( \d\d:[\d:.+]+\d)?|\d{8}T\d{6}Z|@\[[\d.]+\]": "TIME",
    r"\b[0-9a-f]{16}\b": "ID",
    r"\b(\d+[hms])+\b": "DURATION",
    r" for DURATION:": ":",  # a problem's age, if a node knows it
    r"\b(entry|pid) \d+": r"\1 NUMBER",
    r"(PRIMARY|SECONDARY)( \d+){4}|CANDIDATE( \d+){3}": "ROLE",  # with term, commit, applied and lag
    r"\S+ is primary": "NODE is primary",
    r"\bnode\d\b": "NODE",  # a restart on one machine takes the primary last
    r"does not answer [\d.]+-6379": "does not answer NODE",
    r"timed out|[Nn]o route to host": "SILENCE",
}


@dataclass(frozen=True)
class Step:
    page: Path
    section: str  # the nearest heading above it
    number: int  # among the steps of its page
    machines: tuple[str, ...]
    commands: str
    shown: str


def _is_step(page: Path, match: re.Match[str]) -> bool:
    return bool(match["commands" if page in (BACKUPS, OUTPUTS) else "machines"])


def steps(page: Path) -> list[Step]:
    found: list[Step] = []
    section = ""
    for match in _HEADING_OR_STEP.finditer(page.read_text()):
        section = match["heading"] or section
        if _is_step(page, match):
            machines = tuple(re.split(", | and ", match["machines"] or "admin"))
            shown = match["shown"] or ""
            found.append(Step(page, section, len(found), machines, match["commands"], shown))
    return found


def steps_with_outputs(guides: Sequence[Path]) -> list[Step]:
    """The steps of the guides, each replaced by its copy in OUTPUTS, and then the test's own sections."""

    def key(step: Step) -> tuple[str, str]:
        return step.section, MOMENT.sub("", step.commands)

    copies = {key(step): step for step in steps(OUTPUTS)}
    found = [copies.get(key(step), step) for page in guides for step in steps(page)]
    sections = {step.section for step in found}
    return found + [step for step in copies.values() if step.section not in sections]


def record(step: Step, commands: str, output: str) -> None:
    """Write a step into its page, as it was typed and with its output."""
    text = step.page.read_text()
    match = [each for each in _HEADING_OR_STEP.finditer(text) if _is_step(step.page, each)][
        step.number
    ]
    lines = "".join(f"{line.rstrip()}\n" for line in output.strip("\n").splitlines())
    blocks = f"```bash\n{commands}```\n" + (f"\n```text\n{lines}```\n" if lines else "")
    step.page.write_text(text[: match.start()] + blocks + text[match.end() :])


def comparable(commands: str, output: str) -> list[str]:
    """The words of an output, without those that differ from run to run. Counts of keys and nodes stay."""
    if "kv-cluster top" in commands:
        # Its tables list whatever traffic there was. The verdict and the nodes are compared.
        verdict, found, tables = output.partition("In the last")
        rows = re.findall(
            r"^(?:node \(\*primary\).*|[\d.]+-6379(?=\*? +\d+/))", tables, re.MULTILINE
        )
        output = "\n".join((verdict, found, *rows))
    if "status --wait" in commands or "Healthy:" not in output:
        # ``--wait`` may return before the first backup, and a lost node may have been the one that made them.
        output = re.sub(r"^.*(good backup|can be restored).*\n", "", output, flags=re.MULTILINE)
    if "nodes.sh" in commands:
        # What the script is doing, or still waits for. ``test_nodes_script.py`` checks these lines.
        progress = "Copying|Fetching|Installing|Restarting|Still waiting:|Verifying|Waiting until"
        output = re.sub(rf"^(?:{progress}) .*\n", "", output, flags=re.MULTILINE)
    output = " ".join(output.split())
    for pattern, name in _VARYING.items():
        output = re.sub(pattern, name, output)
    return output.split()
