"""Lets ``kv-cluster manual`` explain a problem code (NODE_DOWN) or an alert (NodeIsDown)."""

import re
from pathlib import Path
from textwrap import dedent, fill
from typing import Final

from kvstore.health.codes import Code
from kvstore.text.manual_links import MESSAGES_SECTION, troubleshooting

_WIDTH: Final = 80


def explain_problem(typed: str) -> str:
    """Return the summary and remedy for a problem code such as NODE_DOWN, or "" if unknown."""
    # Ignore case only if the text has an underscore. Someone who types "certificate" wants to
    # search the manual, and does not mean the problem code CERTIFICATE.
    code = Code.__members__.get(typed.upper() if "_" in typed else typed)
    if code is None:
        return ""
    summary = f"{code} ({code.severity}): {code.summary.format(nodes='a node')}."
    text = _paragraphs(summary, code.cure)
    if code.section == MESSAGES_SECTION:
        return text
    return f"{text}\n\nSee also: {troubleshooting(code.section)}"


def explain_alert(typed: str, rules_file: Path | None) -> str:
    """Return the rule of the Prometheus alert with this name, as it is in the file, or else ""."""
    rules = rules_file.read_text(encoding="utf-8") if rules_file else ""
    # The rule goes on for as long as its lines are indented further than the first.
    rule = re.search(
        rf"^( *)- alert: {re.escape(typed)}(\n\1 .*)+", rules, re.IGNORECASE | re.MULTILINE
    )
    return dedent(rule[0]) if rule else ""


def _paragraphs(*texts: str) -> str:
    return "\n\n".join(fill(text, _WIDTH, break_on_hyphens=False) for text in texts)
