"""The parser and the help of ``kv-cluster SUBCOMMAND``, and the choice of the cluster to act on.

Rule 1: ``--endpoints`` and ``--data-dir`` take precedence over the variable ``KV_ENDPOINTS``.

Rule 2: a subcommand that needs the nodes' processes or files always acts on the local data
directory. If ``KV_ENDPOINTS`` names a different cluster, the subcommand is refused. The option
``expected_endpoints`` carries the variable's value for that check.
"""

import argparse
import difflib
import os
import sys
from collections.abc import Iterable, Mapping, Sequence
from textwrap import fill
from typing import Final, NoReturn

from kvstore.cli.subcommands import (
    COMMON_FLAGS,
    DATA_DIR_DEFAULT,
    FLAGS,
    MUTUALLY_EXCLUSIVE,
    SHELLS,
    SUBCOMMANDS,
    Subcommand,
    adopt_endpoints,
)
from kvstore.client.terminal_output import (
    ArgumentParser,
    print_error,
    print_text,
    without_passwords,
)
from kvstore.manager.defaults import BY_OTHER_MEANS
from kvstore.settings.endpoints import ENDPOINTS_VARIABLE
from kvstore.text.manual_links import CLUSTER, SERVER, HelpFormatter
from kvstore.version import VERSION

HELP_WIDTH: Final = 78
EXIT_USAGE: Final = 2
# Commands that users of other tools may type, each with the subcommand to suggest instead.
_SYNONYMS: Final = {
    "up": "start",
    "down": "stop",
    "info": "status",
    "health": "status",
    "snapshot": "backup",
    "save": "backup",
    "load": "import",
    "rm": "remove",
    "man": "manual",
    "docs": "manual",
}
_SERVER_FLAGS_HELP: Final = (
    f"Flags after -- go to every node, and later starts repeat them. '{SERVER} --help' lists them. "
    "Running nodes get new flags by restart. --http-port= removes one flag, and -- alone removes all."
)


def overview() -> str:
    """The top-level help. It fits on one screen."""
    lines = (
        f"usage: {CLUSTER} COMMAND [FLAGS]  # operates a KV Store cluster",
        *(f"  {f'{name} {row.operand}':<25}{row.summary}" for name, row in SUBCOMMANDS.items()),
        f"COMMAND --help shows its flags. {ENDPOINTS_VARIABLE}=HOST:PORT,... names a cluster.",
        "Exit status: 0 done, 1 failed, 2 wrong argument, 130 interrupted by Ctrl-C.",
    )
    return "\n".join(lines)


def version_text() -> str:
    return f"{os.path.basename(sys.argv[0])} {VERSION}"


def parse_subcommand(args: Sequence[str], server_args: Sequence[str] | None) -> argparse.Namespace:
    """Parse the arguments of ``kv-cluster SUBCOMMAND ...``, and return the options.

    Exits after printing the help, or with status 2 if an argument is invalid.
    """
    plain_args = _translate_action_flag(args)
    name, rest = _split_subcommand(plain_args)
    row, parser = SUBCOMMANDS[name], build_parser(name)
    options, unknown = parser.parse_known_intermixed_args(rest)
    if unknown:
        parser.error(_explain_unknown_flag(name, unknown[0].partition("=")[0]))
    # With --action, a script may pass the same arguments to start, status and stop.
    has_action_flag = plain_args != list(args)
    if server_args is not None and not (row.starts_nodes or has_action_flag):
        parser.error(f"{name} starts no nodes, so it takes no flags for them after --")
    _take_operand(parser, name, options)
    if name == "restore":
        _check_restore(parser, options)
    _check_single_node(parser, options)
    _check_endpoints(parser, options, server_args)
    _apply_endpoints_variable(parser, row, options, server_args)
    options.data_dir = options.data_dir or DATA_DIR_DEFAULT
    return options


def _translate_action_flag(args: Sequence[str]) -> list[str]:
    """Return the arguments with ``--action NAME`` or ``--action=NAME`` as the subcommand NAME."""
    for at, arg in enumerate(args):
        flag, _, name = arg.partition("=")
        if flag == "--action":
            after = [name, *args[at + 1 :]] if name else args[at + 1 :]
            return [*after[:1], *args[:at], *after[1:]]
    return list(args)


def _split_subcommand(args: Sequence[str]) -> tuple[str, list[str]]:
    """Return the subcommand's name and the remaining arguments. Flags may precede the name."""
    at = 0
    while at < len(args) and args[at].startswith("-"):
        at += 2 if args[at] in FLAGS and FLAGS[args[at]].metavar else 1
    if at >= len(args):
        _exit_without_subcommand(args)
    name, rest = args[at], [*args[:at], *args[at + 1 :]]
    if name == "help":
        return _split_subcommand([*rest, "--help"])
    if name not in SUBCOMMANDS:
        hint = _did_you_mean(_SYNONYMS.get(name, name.lower()), SUBCOMMANDS)
        shown = without_passwords(name)
        print_error(f"{CLUSTER}: there is no command {shown!r}.{hint} --help lists the commands.")
        sys.exit(EXIT_USAGE)
    return name, rest


def _exit_without_subcommand(args: Sequence[str]) -> NoReturn:
    if "--version" in args:
        print_text(version_text())
    elif "--help" in args or "-h" in args:
        print_text(overview())
    else:
        print_error(overview())
        sys.exit(EXIT_USAGE)
    sys.exit(0)


def _did_you_mean(typed: str, known: Iterable[str]) -> str:
    close = difflib.get_close_matches(typed, list(known), n=1, cutoff=0.7)
    return f" Did you mean {close[0]}?" if close else ""


def build_parser(name: str) -> argparse.ArgumentParser:
    """Build the argument parser for one subcommand.

    Its ``parse_args`` also fills in the defaults for the flags of all other subcommands.
    """
    row = SUBCOMMANDS[name]
    usage = ("%(prog)s", row.operand, "[FLAGS]" if row.flags else "")
    examples = "".join(f"\n  {CLUSTER} {example}" for example in row.examples)
    server_flags = f"{_fill(_SERVER_FLAGS_HELP)}\n\n" * row.starts_nodes
    parser = ArgumentParser(
        prog=f"{CLUSTER} {name}",
        usage=" ".join(filter(None, (*usage, "[-- SERVER-FLAGS]" * row.starts_nodes))),
        description=_fill(f"{row.summary}. {row.details}"),
        epilog=f"{server_flags}Example{'s' * (len(row.examples) > 1)}:{examples}",
        formatter_class=HelpFormatter,
        allow_abbrev=False,
        add_help=False,
    )
    parser.add_argument("-h", "--help", action="help", help=argparse.SUPPRESS)
    parser.add_argument("operands", nargs="*", help=argparse.SUPPRESS)
    parser.set_defaults(
        action=name, node_id=None, **{_dest(flag): its.default for flag, its in FLAGS.items()}
    )
    unlisted = COMMON_FLAGS if "--data-dir" in row.flags else ()
    hidden = {flag: argparse.SUPPRESS for flag in unlisted if flag not in row.flags}
    _add_flags(parser, {**row.flags, **hidden})
    return parser


def _fill(text: str) -> str:
    return fill(text, HELP_WIDTH, break_on_hyphens=False)


def _dest(flag: str) -> str:
    """Return the attribute under which argparse stores a flag: "data_dir" for "--data-dir"."""
    return flag.removeprefix("--").replace("-", "_")


def _add_flags(parser: argparse.ArgumentParser, helps: Mapping[str, str]) -> None:
    """Add flags from ``FLAGS`` to the parser. ``helps`` maps each flag to its help text."""
    adders = dict.fromkeys(helps, parser.add_argument)
    for names in MUTUALLY_EXCLUSIVE:
        if all(name in helps for name in names):
            adders |= dict.fromkeys(names, parser.add_mutually_exclusive_group().add_argument)
    for name, add in adders.items():
        flag, text = FLAGS[name], helps[name]
        if flag.metavar:
            add(name, type=flag.parse, default=flag.default, metavar=flag.metavar, help=text)
        else:
            add(name, action="store_true", default=False, help=text)


def _explain_unknown_flag(name: str, flag: str) -> str:
    row = SUBCOMMANDS[name]
    if flag == "--endpoints" and "--data-dir" in row.flags:
        why = f"{name} has no --endpoints: it needs the nodes' own machine, so run it there"
        return f"{why}. {BY_OTHER_MEANS}" if name in ("stop", "restart") else why
    if flag in ("--password-file", "--password", "--requirepass", "-a"):
        for_servers = " To require a password: -- --password-file FILE" if row.starts_nodes else ""
        return f"{name} has no {flag}. To log in, set KV_PASSWORD_FILE.{for_servers}"
    is_for_servers = flag == "--cluster-secret-file" and row.starts_nodes
    owners = [other for other, its in SUBCOMMANDS.items() if flag in its.flags]
    if owners and not is_for_servers:
        return f"{name} has no {flag}: it goes with {', '.join(owners)}"
    otherwise = (
        " Flags for the servers go after --" if row.starts_nodes else " --help lists its flags."
    )
    return f"{name} has no {flag}.{_did_you_mean(flag, row.flags) or otherwise}"


def _take_operand(parser: argparse.ArgumentParser, name: str, options: argparse.Namespace) -> None:
    """Check the positional arguments, and store the operand in ``options``."""
    row, operands = SUBCOMMANDS[name], options.operands
    options.target_label = "--to" if "--to" in row.flags else "the argument"
    if name == "manual":
        return
    flagged = getattr(options, row.operand_dest, None)  # restore also takes its file as --from
    if surplus := operands[1 if row.operand and not flagged else 0 :]:
        parser.error(f"unexpected argument {surplus[0]!r}")
    # An empty operand may come from an unset shell variable. Don't treat it like an omitted name,
    # which means all nodes.
    if "" in operands or (row.needs_operand and not operands):
        parser.error(f"{name} needs {row.operand}, as in: {CLUSTER} {row.examples[0]}")
    if name == "completion" and operands[0] not in SHELLS:
        parser.error(f"there is no completion for {operands[0]!r}, only for {', '.join(SHELLS)}")
    if name == "restore" and operands and options.at:
        parser.error("give either FILE or --at TIME. With --at, --from DIR names the backups")
    if operands and row.operand_dest:
        setattr(options, row.operand_dest, operands[0])


def _check_single_node(parser: argparse.ArgumentParser, options: argparse.Namespace) -> None:
    """Exit if the flags of start, stop or restart don't fit with naming a single node.

    ``--force`` requires a node's name, and ``--witness`` can't be combined with one.
    """
    if options.action not in ("start", "stop", "restart"):
        return
    if options.force and not options.node_id:
        parser.error(f"--force goes with the name of a node: {options.action} needs none for all")
    if options.witness and options.node_id:
        parser.error("--witness is for a new cluster, and a name for a node that exists. See add")


def _check_restore(parser: argparse.ArgumentParser, options: argparse.Namespace) -> None:
    """Exit if the options of a restore do not go together."""
    if not (options.at or getattr(options, "from")):
        parser.error("restore needs FILE, or --at TIME")
    if (options.keys or options.to) and not options.at:
        parser.error("--keys and --to go with --at TIME")
    if options.db is not None and not options.keys:
        parser.error("--db goes with --keys. Any other restore has all databases")
    if options.to_db is not None and not options.keys:
        parser.error("--to-db goes with --keys. Any other restore has all databases")
    if options.keys and options.to:
        parser.error(
            "--keys changes the running cluster, and --to writes a file: use only one of them"
        )
    if options.endpoints and creates_cluster_by_restore(options):
        parser.error(
            "--endpoints goes with --keys or --to: a new cluster has to be created on its own "
            "machines. To create one on this machine, leave --endpoints out"
        )


def creates_cluster_by_restore(options: argparse.Namespace) -> bool:
    return options.action == "restore" and not (options.keys or options.to)


def _check_endpoints(
    parser: argparse.ArgumentParser, options: argparse.Namespace, server_args: Sequence[str] | None
) -> None:
    """Exit if ``--endpoints`` is combined with options that apply only to local nodes."""
    if options.endpoints and _has_local_options(options, server_args):
        parser.error(
            "--nodes, --base-port and flags for servers are for nodes of this host, not for "
            "--endpoints"
        )


def _has_local_options(options: argparse.Namespace, server_args: Sequence[str] | None) -> bool:
    return bool(options.nodes or options.base_port or server_args is not None)


def _apply_endpoints_variable(
    parser: argparse.ArgumentParser,
    row: Subcommand,
    options: argparse.Namespace,
    server_args: Sequence[str] | None,
) -> None:
    options.expected_endpoints = ()
    text = os.environ.get(ENDPOINTS_VARIABLE)
    if not text or options.endpoints or options.data_dir or "--data-dir" not in row.flags:
        return
    try:
        endpoints = adopt_endpoints(text)
    except argparse.ArgumentTypeError as error:
        parser.error(f"{ENDPOINTS_VARIABLE}: {error}")
    options.expected_endpoints = endpoints
    # A restore without --from reads the local data directory, so it must act on the local cluster.
    # KV_ENDPOINTS may name a different cluster, which must not get this data.
    needs_data_dir = options.action == "restore" and (
        creates_cluster_by_restore(options) or not getattr(options, "from")
    )
    is_local = needs_data_dir or _has_local_options(options, server_args)
    if "--endpoints" in row.flags and not is_local:
        options.endpoints = endpoints
