"""The parser for ``kv-cluster --action NAME``, the alternative to ``kv-cluster NAME``.

Scripts rely on this form. So its error messages must not change, and it ignores ``KV_ENDPOINTS``.
"""

from __future__ import annotations

import argparse
from collections.abc import Sequence
from typing import Final

from kvstore.cli.parsing import (
    add_flags,
    build_parser,
    check_endpoints,
    check_restore,
    check_single_node,
    dest,
    overview,
)
from kvstore.cli.subcommands import COMMON_FLAGS, DATA_DIR_DEFAULT, FLAGS, SUBCOMMANDS
from kvstore.client.terminal_output import ArgumentParser, print_text
from kvstore.text.manual_links import SERVER_NAME
from kvstore.version import VERSION

# For each action, the options that it accepts. An option maps to True if it is required.
_OPTIONS: Final = {
    name: {flag: False for flag in row.flags if flag not in COMMON_FLAGS}
    | ({row.operand_flag or "FILE": row.needs_operand} if row.operand else {})
    for name, row in SUBCOMMANDS.items()
    if name not in ("manual", "completion")
}


def has_action_flag(args: Sequence[str]) -> bool:
    return any(arg.partition("=")[0] == "--action" for arg in args)


def parse_action_flag(args: Sequence[str], server_args: Sequence[str] | None) -> argparse.Namespace:
    """Parse the arguments of ``kv-cluster --action NAME ...``, and return the options.

    Exits after printing the help, or with status 2 if an argument is invalid.
    """
    parser = ArgumentParser(
        usage="%(prog)s --action ACTION [--nodes N] [--base-port PORT] [--data-dir DIR] "
        "[-- SERVER-FLAGS]\n       %(prog)s --action ACTION --endpoints HOST:PORT,...",
        allow_abbrev=False,
        add_help=False,
    )
    if "--help" in args or "-h" in args:
        named = (arg.removeprefix("--action=") for arg in args)
        name = next((name for name in named if name in _OPTIONS), None)
        print_text(build_parser(name).format_help().rstrip() if name else overview())
        parser.exit()
    parser.add_argument("--version", action="version", version=f"%(prog)s {VERSION}")
    parser.add_argument("--action", required=True, choices=list(_OPTIONS), metavar="ACTION")
    add_flags(parser, dict.fromkeys(FLAGS, ""))
    parser.add_argument("file", metavar="FILE", nargs="?")
    parser.set_defaults(
        data_dir=DATA_DIR_DEFAULT, expected_endpoints=(), target_label="--to", is_subcommand=False
    )
    options, unknown = parser.parse_known_args(args)
    if unknown:
        hint = "flags for the servers go after --"
        if any(each.startswith("--password-file") for each in unknown):
            hint += "; to log in, set KV_PASSWORD_FILE"
        parser.error(f"unrecognized arguments: {' '.join(unknown)} ({hint})")
    _check_options_fit_action(parser, options)
    if options.action == "restore":
        check_restore(parser, options, "--action restore needs --from FILE, or --at TIME")
    check_single_node(parser, options)
    check_endpoints(parser, options, server_args)
    options.operands = [options.file]
    return options


def _check_options_fit_action(parser: argparse.ArgumentParser, options: argparse.Namespace) -> None:
    """Exit if an option does not go with the action, or a required one is missing."""
    fitting = _OPTIONS[options.action]
    for name in sorted({name for options_of in _OPTIONS.values() for name in options_of}):
        given = bool(getattr(options, dest(name.lower())))
        if given and name not in fitting:
            actions = " or ".join(action for action, its in _OPTIONS.items() if name in its)
            hint = ""
            if name == "--endpoints" and options.action != "verify":
                hint = f": {options.action} needs the host itself, so run it there"
                if options.action in ("add", "replace"):
                    hint = (
                        ". Elsewhere --action remove takes a lost node out, and a new one joins by "
                        f"itself: {SERVER_NAME} --join HOST:PORT"
                    )
            elif name == "--cluster-secret-file" and SUBCOMMANDS[options.action].starts_nodes:
                hint = " (flags for the servers go after --)"
            elif name == "FILE" and "--node-id" in fitting:
                hint = f". To name a node: --action {options.action} --node-id {options.file}"
            parser.error(f"{name} goes with --action {actions} only{hint}")
        if not given and fitting.get(name):
            parser.error(f"--action {options.action} needs {name}")
