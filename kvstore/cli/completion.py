"""Generates ``kv-cluster``'s completion scripts for bash, zsh and fish from ``SUBCOMMANDS``."""

from __future__ import annotations

import shlex
from collections.abc import Iterable, Sequence
from typing import Final

from kvstore.cli.manual import pages
from kvstore.cli.subcommands import DATA_DIR_DEFAULT, FLAGS, SHELLS, SUBCOMMANDS
from kvstore.system.host_checks import RECORD_NAME

_PATH_METAVARS: Final = ("FILE", "DIR")
# The subcommands whose operand is the name of an existing node.
_TAKE_NODE: Final = ("start", "stop", "restart", "remove", "replace", "failover")
# A shell command that prints the node names in $dir/cluster.json. It uses grep, because Python
# would start too slowly for a completion.
_LIST_NODES: Final = (
    f"""grep -so '"[A-Za-z0-9_.-]*": {{"port"' "$dir/{RECORD_NAME}" | cut -d'"' -f2"""
)

# This script works without the package bash-completion. If nothing matches, bash completes file
# names.
_BASH: Final = """\
_kv_cluster() {{
    local word=${{COMP_WORDS[COMP_CWORD]}} choices= dir={data_dir} i
    for ((i = 1; i < COMP_CWORD; i++)); do
        [ "${{COMP_WORDS[i]}}" = --data-dir ] && dir=${{COMP_WORDS[i + 1]}}
    done
    if [ "$COMP_CWORD" -eq 1 ]; then
        choices='{names}'
    elif [ "${{COMP_WORDS[COMP_CWORD - 1]}}" != --data-dir ]; then
        case ${{COMP_WORDS[1]}},$word in
{cases}
            {take_node}) choices=$({list_nodes}) ;;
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
    local dir={data_dir} at=${{words[(I)--data-dir]}}
    (( at )) && dir=$words[at+1]
    (( at == CURRENT - 1 )) && {{ _files; return; }}
    case $words[2],$PREFIX in
{cases}
        {take_node}) compadd -- $({list_nodes}) ;;
        *) _files ;;
    esac
}}
(( $+functions[compdef] )) || {{ autoload -Uz compinit && compinit; }}
compdef _kv_cluster kv-cluster"""

_FISH_NODES: Final = f"""\
function __kv_cluster_nodes
    set -l typed (commandline -opc)
    set -l dir {DATA_DIR_DEFAULT}
    set -l at (contains -i -- --data-dir $typed); and set dir $typed[(math $at + 1)]
    {_LIST_NODES}
end"""


def completion_script(shell: str) -> str:
    return {"bash": _bash, "zsh": _zsh, "fish": _fish}[shell]()


def _operand_choices() -> dict[str, Sequence[str]]:
    return {"manual": list(pages()), "completion": SHELLS}


def _choices_by_pattern() -> dict[str, str]:
    """Return the completions to offer, keyed by a shell ``case`` pattern.

    The scripts match the patterns against "SUBCOMMAND,WORD", where WORD is being completed. For
    example, "stop,-*" selects the flags of ``stop``.
    """
    flags = {f"{name},-*": (*row.flags, "--help") for name, row in SUBCOMMANDS.items()}
    operands = {f"{name},*": choices for name, choices in _operand_choices().items()}
    return {pattern: " ".join(choices) for pattern, choices in (flags | operands).items()}


def _fill_in(template: str, names: Iterable[str], cases: Iterable[str]) -> str:
    return template.format(
        names=" ".join(names),
        cases="\n".join(cases),
        data_dir=DATA_DIR_DEFAULT,
        take_node="|".join(f"{name},*" for name in _TAKE_NODE),
        list_nodes=_LIST_NODES,
    )


def _bash() -> str:
    cases = (
        f"            {pattern}) choices='{choices}' ;;"
        for pattern, choices in _choices_by_pattern().items()
    )
    return _fill_in(_BASH, SUBCOMMANDS, cases)


def _zsh() -> str:
    names = (shlex.quote(f"{name}:{row.summary}") for name, row in SUBCOMMANDS.items())
    cases = (
        f"        {pattern}) compadd -- {choices} ;;"
        for pattern, choices in _choices_by_pattern().items()
    )
    return _fill_in(_ZSH, names, cases)


def _fish() -> str:
    rules = ["-f"]
    for name, row in SUBCOMMANDS.items():
        rules.append(f"-n __fish_use_subcommand -a {name} -d {shlex.quote(row.summary)}")
        after = f"-n '__fish_seen_subcommand_from {name}'"
        if any(metavar in row.operand for metavar in _PATH_METAVARS):
            rules.append(f"{after} -F")
        if choices := _operand_choices().get(name):
            rules.append(f"{after} -a '{' '.join(choices)}'")
        if name in _TAKE_NODE:
            rules.append(f"{after} -a '(__kv_cluster_nodes)'")
        for flag in row.flags:
            metavar = FLAGS[flag].metavar
            value = " -r -F" if metavar in _PATH_METAVARS else " -x" * bool(metavar)
            rules.append(f"{after} -l {flag.removeprefix('--')}{value}")
    return "\n".join([_FISH_NODES, *(f"complete -c kv-cluster {rule}" for rule in rules)])
