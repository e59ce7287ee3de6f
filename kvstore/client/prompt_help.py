"""The prompt's HELP, its completions, and its hints for unknown commands."""

import difflib
import shutil
from textwrap import fill
from typing import Final

from kvstore.client import UNSUITABLE_COMMANDS
from kvstore.client.client import SUBSCRIBE_COMMANDS
from kvstore.client.prompt_transaction import TRANSACTION_COMMANDS
from kvstore.protocol.command_spec import CommandSpec
from kvstore.protocol.unsupported_commands import MISSING_TOP_LEVEL_COMMANDS, module_hint
from kvstore.store.commands.registry import COMMANDS, matches_help_topic
from kvstore.text import manual_links

HELP_WIDTH: Final = 100
ENDLESS_COMMANDS: Final = SUBSCRIBE_COMMANDS | {"MONITOR"}
# The commands that the prompt handles itself, instead of passing them to the client library.
_LOCAL_COMMANDS: Final = {"QUIT", "AUTH", "SELECT"} | TRANSACTION_COMMANDS | ENDLESS_COMMANDS
# An example of each everyday command. They make sense when typed in this order.
EXAMPLES: Final = {
    'SET user:1 {"name": "Ada"}': "stores a value, which is JSON or text",
    "GET user:1": "reads it",
    "DELETE user:1": "deletes it",
    "SET token abc EX 60": "stores a value that expires in 60 seconds",
    "TTL token": "shows how many seconds it has left",
    "INCR visits": "adds 1 to a counter",
    "KEYS *": "lists the keys that match a pattern",
    "STATUS": "shows the primary and the cluster's health",
    "QUIT": "ends the prompt",
}


def help_text(name: str | None, *, on_terminal: bool = False) -> str:
    """Return the output of ``HELP name``, where the name is a command, a group or ``ALL``.

    A bare HELP lists only the most common commands on a terminal, and all commands otherwise.
    """
    if name is None and on_terminal:
        return _list_everyday_commands()
    if name is None or name == "ALL":
        columns = shutil.get_terminal_size().columns if on_terminal else HELP_WIDTH
        return _list_all_commands(min(columns, HELP_WIDTH))
    return _explain_topic(name)


def _list_everyday_commands() -> str:
    width = max(map(len, EXAMPLES))
    rows = (f"  {example:<{width}}  {effect}" for example, effect in EXAMPLES.items())
    more = "HELP ALL lists all commands, HELP @hash those for hashes. HELP SET explains SET."
    return "\n".join(["Everyday commands, in upper or lower case:", *rows, "", more])


def _explain_topic(name: str) -> str:
    """Say what the commands of a group do, or how one command is used."""
    asked = [spec for spec in _available_commands() if matches_help_topic(spec.name, {name})]
    if asked and name not in COMMANDS:
        width = max(len(spec.name) for spec in asked)
        return "\n".join(f"{spec.name:<{width}} {spec.summary}" for spec in asked)
    why = UNSUITABLE_COMMANDS.get(name.encode())
    unknown = f"{name} does not work at this prompt: {why}." if why else f"No command {name}."
    if name not in COMMANDS:
        unknown += f" {unknown_command_hint(name)}"
    return _format_help_entry(asked[0]) if asked else unknown


def _list_all_commands(width: int) -> str:
    specs = _available_commands()
    lines = [
        (
            "Values are JSON or text. Put text in 'quotes' if it contains words such as NX that are "
            "options."
        ),
        "HELP GET explains GET, HELP @hash lists the commands for hashes, QUIT ends the prompt.",
    ]
    for group in dict.fromkeys(spec.group for spec in specs):
        names = " ".join(spec.name for spec in specs if spec.group == group)
        row_text = f"@{group:<12} {names}"
        lines.append(fill(row_text, width, subsequent_indent=" " * 14, break_on_hyphens=False))
    return "\n".join(lines)


def completions() -> dict[str, dict[str, None] | None]:
    """Return the Tab completions: each first word, with the words that may follow it."""
    names = [spec.name for spec in _available_commands()]
    # The completer looks up the first word case-sensitively, so HELP needs both spellings.
    return {**dict.fromkeys(names), "HELP": dict.fromkeys(names), "help": dict.fromkeys(names)}


def _available_commands() -> list[CommandSpec]:
    """The commands that work at the prompt."""
    return [
        spec
        for name, spec in COMMANDS.items()
        if name in _LOCAL_COMMANDS or name.encode() not in UNSUITABLE_COMMANDS
    ]


def _format_help_entry(spec: CommandSpec) -> str:
    return f"{spec.usage}\n  {spec.summary}\n  Group {spec.group}: HELP @{spec.group}"


def unknown_command_hint(name: str) -> str:
    """Return advice for an unknown command, such as an alternative or the likely spelling."""
    if hint := module_hint(name.encode()):
        text = hint.removeprefix("- ")
        return f"{text[0].upper()}{text[1:]}."
    if name == "SHUTDOWN":
        return f"To stop a node, run on its machine: {manual_links.cluster_command('stop', 'NAME')}"
    if name in MISSING_TOP_LEVEL_COMMANDS:
        return f"{name} is a command of Redis that KV Store does not have. HELP lists the commands."
    names = [*(spec.name for spec in _available_commands()), *MISSING_TOP_LEVEL_COMMANDS]
    swapped = [known for known in names if sorted(known) == sorted(name)]
    for meant in swapped or difflib.get_close_matches(name, names, n=1):
        return f"Did you mean {meant}?" + (
            f" {unknown_command_hint(meant)}" if meant in MISSING_TOP_LEVEL_COMMANDS else ""
        )
    return "HELP lists the commands."
