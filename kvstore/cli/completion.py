"""Generates ``kv-cluster``'s completion scripts from ``SUBCOMMANDS``, with the library shtab."""

import argparse
from typing import Final

import shtab

from kvstore.cli.manual import pages
from kvstore.cli.subcommands import DATA_DIR_DEFAULT, FLAGS, SHELLS, SUBCOMMANDS
from kvstore.system.host_checks import RECORD_NAME

# The subcommands whose operand is the name of an existing node.
_TAKE_NODE: Final = ("start", "stop", "restart", "remove", "replace", "failover")
# A shell command that prints the node names in $dir/cluster.json. It uses grep, because Python
# would start too slowly for a completion.
_LIST_NODES: Final = (
    f"""grep -so '"[A-Za-z0-9_.-]*": {{"port"' "$dir/{RECORD_NAME}" | cut -d'"' -f2"""
)
# For each shell, a function that offers the nodes of the --data-dir that has been typed. zsh must
# also have loaded its completion system.
_PREAMBLES: Final = {
    "bash": f"""_kv_cluster_nodes() {{
    local dir={DATA_DIR_DEFAULT} i
    for ((i = 1; i < COMP_CWORD; i++)); do
        [ "${{COMP_WORDS[i]}}" = --data-dir ] && dir=${{COMP_WORDS[i + 1]}}
    done
    compgen -W "$({_LIST_NODES})" -- "$1"
}}""",
    "zsh": f"""(( $+functions[compdef] )) || {{ autoload -Uz compinit && compinit; }}
_kv_cluster_nodes() {{
    local dir=${{opt_args[--data-dir]:-{DATA_DIR_DEFAULT}}}
    compadd -- $({_LIST_NODES})
}}""",
    "fish": f"""function _kv_cluster_nodes
    set -l typed (commandline -opc)
    set -l dir {DATA_DIR_DEFAULT}
    set -l at (contains -i -- --data-dir $typed); and set dir $typed[(math $at + 1)]
    {_LIST_NODES}
end""",
}
_NODES: Final = {
    "bash": "_kv_cluster_nodes",
    "zsh": "_kv_cluster_nodes",
    "fish": "(_kv_cluster_nodes)",
}


def completion_script(shell: str) -> str:
    parser = argparse.ArgumentParser(prog="kv-cluster")
    subparsers = parser.add_subparsers()
    choices = {"manual": list(pages()), "completion": SHELLS}
    for name, row in SUBCOMMANDS.items():
        add = subparsers.add_parser(name, help=row.summary).add_argument
        if row.operand:
            operand = add("operand", choices=choices.get(name), help=row.operand)
            if name not in choices:
                vars(operand)["complete"] = _NODES if name in _TAKE_NODE else shtab.FILE
        for flag in row.flags:
            metavar = FLAGS[flag].metavar
            option = add(flag, action="store" if metavar else "store_true")
            if metavar in ("FILE", "DIR"):
                vars(option)["complete"] = shtab.FILE
    return shtab.complete(parser, shell, preamble=_PREAMBLES[shell])
