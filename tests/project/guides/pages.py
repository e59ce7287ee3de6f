"""Parses a guide into steps: a block of commands, the machines to run it on, and its output.

A ``bash`` block begins with a comment such as ``# On kv1, kv2 and kv3:``. Blocks in BACKUPS.md have
none, and run on ``admin``. On other pages, a block without that comment is not a step.
A ``text`` block that follows it directly is what each of these machines prints. Without one, they
print what ``outputs.md`` has for that step, or else nothing.
"""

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
# In these pages, every code block is a step or its output.
GUIDES: Final = PRODUCTION, DISASTER_RECOVERY, BACKUPS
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
    r" for DURATION:": ":",  # a problem's age is not always known
    r"\b(entry|pid) \d+": r"\1 NUMBER",
    # The role is followed by the term, commit index, applied index and lag.
    r"(PRIMARY|SECONDARY)( \d+){4}|CANDIDATE( \d+){3}": "ROLE",
    r"\S+ is primary": "NODE is primary",
    r"\bnode\d\b": "NODE",  # the restart order depends on which node is primary
    r"does not answer [\d.]+-6379": "does not answer NODE",
    r"timed out|[Nn]o route to host": "SILENCE",
}


@dataclass(frozen=True)
class Step:
    page: Path
    section: str  # the nearest heading above it
    number: int  # its position among the steps of its page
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
    """Return the steps of the guides, followed by the sections that exist only in outputs.md.

    A step that outputs.md repeats is taken from there, with its expected output.
    """

    def key(step: Step) -> tuple[str, str]:
        return step.section, MOMENT.sub("", step.commands)

    copies = {key(step): step for step in steps(OUTPUTS)}
    found = [copies.get(key(step), step) for page in guides for step in steps(page)]
    sections = {step.section for step in found}
    return found + [step for step in copies.values() if step.section not in sections]


def record(step: Step, commands: str, output: str) -> None:
    """Rewrite a step in its page with the commands that were run and their output."""
    text = step.page.read_text()
    match = [each for each in _HEADING_OR_STEP.finditer(text) if _is_step(step.page, each)][
        step.number
    ]
    lines = "".join(f"{line.rstrip()}\n" for line in output.strip("\n").splitlines())
    blocks = f"```bash\n{commands}```\n" + (f"\n```text\n{lines}```\n" if lines else "")
    step.page.write_text(text[: match.start()] + blocks + text[match.end() :])


def comparable(commands: str, output: str) -> list[str]:
    """Split an output into words, masking what varies between runs, such as ids and times."""
    if "kv-cluster top" in commands:
        # The tables depend on the traffic, so compare only the health summary and the node names.
        verdict, found, tables = output.partition("In the last")
        rows = re.findall(
            r"^(?:node \(\*primary\).*|[\d.]+-6379(?=\*? +\d+/))", tables, re.MULTILINE
        )
        output = "\n".join((verdict, found, *rows))
    if "status --wait" in commands or "Healthy:" not in output:
        # Drop lines about backups: ``--wait`` may return before the first backup, and a lost node
        # may have been the one that made the backups.
        output = re.sub(r"^.*(good backup|can be restored).*\n", "", output, flags=re.MULTILINE)
    if "nodes.sh" in commands:
        # Drop the script's progress lines, which ``test_nodes_script.py`` checks.
        progress = "Copying|Fetching|Installing|Still waiting:|Stopping|Verifying|Waiting until"
        output = re.sub(rf"^(?:{progress}) .*\n", "", output, flags=re.MULTILINE)
    output = " ".join(output.split())
    for pattern, name in _VARYING.items():
        output = re.sub(pattern, name, output)
    return output.split()
