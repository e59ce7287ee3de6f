"""Completion scripts of ``kv-cluster`` for bash, zsh and fish, generated from the table."""

from __future__ import annotations

import shlex
from collections.abc import Sequence
from typing import Final

from kvstore.cli.manual import pages
from kvstore.cli.subcommands import FLAGS, SHELLS, SUBCOMMANDS

_PATH_METAVARS: Final = ("FILE", "DIR")

# It needs nothing of the package bash-completion. Without a match, bash completes file names.
_BASH: Final = """\
_kv_cluster() {{
    local word=${{COMP_WORDS[COMP_CWORD]}} choices=
    if [ "$COMP_CWORD" -eq 1 ]; then
        choices='{names}'
    else
        case ${{COMP_WORDS[1]}},$word in
{cases}
        esac
    fi
    COMPREPLY=($(compgen -W "$choices" -- "$word"))
}}
complete -o default -F _kv_cluster kv-cluster"""

_ZSH: Final = """\
#compdef kv-cluster
_kv_cluster() {{
    if (( CURRENT == 2 )); then
        local -a subcommands=({names})
        _describe command subcommands
        return
    fi
    case $words[2],$PREFIX in
{cases}
        *) _files ;;
    esac
}}
(( $+functions[compdef] )) || {{ autoload -Uz compinit && compinit; }}
compdef _kv_cluster kv-cluster"""


def completion_script(shell: str) -> str:
    return {"bash": _bash, "zsh": _zsh, "fish": _fish}[shell]()


def _operand_choices() -> dict[str, Sequence[str]]:
    return {"manual": list(pages()), "completion": SHELLS}


def _choices_by_pattern() -> dict[str, str]:
    """The choices for each shell pattern that matches ``SUBCOMMAND,WORD``."""
    flags = {f"{name},-*": (*row.flags, "--help") for name, row in SUBCOMMANDS.items()}
    operands = {f"{name},*": choices for name, choices in _operand_choices().items()}
    return {pattern: " ".join(choices) for pattern, choices in (flags | operands).items()}


def _bash() -> str:
    cases = (
        f"            {pattern}) choices='{choices}' ;;"
        for pattern, choices in _choices_by_pattern().items()
    )
    return _BASH.format(names=" ".join(SUBCOMMANDS), cases="\n".join(cases))


def _zsh() -> str:
    names = (shlex.quote(f"{name}:{row.summary}") for name, row in SUBCOMMANDS.items())
    cases = (
        f"        {pattern}) compadd -- {choices} ;;"
        for pattern, choices in _choices_by_pattern().items()
    )
    return _ZSH.format(names=" ".join(names), cases="\n".join(cases))


def _fish() -> str:
    rules = ["-f"]
    for name, row in SUBCOMMANDS.items():
        rules.append(f"-n __fish_use_subcommand -a {name} -d {shlex.quote(row.summary)}")
        after = f"-n '__fish_seen_subcommand_from {name}'"
        if any(metavar in row.operand for metavar in _PATH_METAVARS):
            rules.append(f"{after} -F")
        if choices := _operand_choices().get(name):
            rules.append(f"{after} -a '{' '.join(choices)}'")
        for flag in row.flags:
            metavar = FLAGS[flag].metavar
            value = " -r -F" if metavar in _PATH_METAVARS else " -x" * bool(metavar)
            rules.append(f"{after} -l {flag.removeprefix('--')}{value}")
    return "\n".join(f"complete -c kv-cluster {rule}" for rule in rules)
