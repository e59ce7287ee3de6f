"""Finds the manual's commands that are not steps of ``tests/project/guides``."""

import re

from tests.support.program import ROOT

KUBERNETES = "docs/KUBERNETES.md"


def blocks(page, heading):
    """The fenced blocks between a heading and the next one."""
    text = re.split(rf"(?m)^#+ {re.escape(heading)}\n", (ROOT / page).read_text())[1]
    return [block.partition("\n")[2] for block in text.split("\n##")[0].split("```")[1::2]]


def operation(words, **replacements):
    """Return the commands in the Kubernetes guide's table row that contains ``words``."""
    lines = (ROOT / KUBERNETES).read_text().splitlines()
    (row,) = (line for line in lines if line.startswith("| ") and words in line.split("|")[1])
    commands = "\n".join(re.findall(r"`((?:kubectl|helm) [^`]+)`", row))
    for placeholder, value in replacements.items():
        assert placeholder in commands, commands
        commands = commands.replace(placeholder, value)
    return commands
