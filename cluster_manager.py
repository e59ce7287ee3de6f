"""``kv-cluster``: the command that starts, monitors, changes and stops local or remote clusters.

    python cluster_manager.py start     # three nodes on ports 6379 to 6381
    python cluster_manager.py status

``kvstore/cli/subcommands.py`` defines the subcommands, and ``kvstore/cli/actions.py`` runs them.
"""

from __future__ import annotations

import sys
from pathlib import Path

# With PYTHONSAFEPATH set, Python does not add this script's directory to the path by itself.
sys.path.append(str(Path(__file__).resolve().parent))

import kvstore.startup  # noqa: F401  # first: see kvstore/startup.py

# isort: split

# ``--help`` needs none of these. This list stands in for the keyword ``lazy``, which an old Python
# could not parse.
__lazy_modules__ = [
    "psutil",
    "kvstore.cli.actions",
    "kvstore.manager.backups",
    "kvstore.manager.manager",
]

import argparse
import signal
import warnings
from collections.abc import Sequence
from typing import Final

import psutil

from kvstore.cli.actions import name_cluster, run
from kvstore.cli.parsing import EXIT_USAGE, parse_subcommand
from kvstore.client.terminal_output import escape_unencodable_output, print_error
from kvstore.manager.backups import verify
from kvstore.manager.manager import ClusterManager
from kvstore.settings.config import ConfigError
from kvstore.system.host_checks import foreign_files_hint, open_standard_streams
from kvstore.system.process_arguments import hide_secrets
from kvstore.text.manual_links import ERROR_PREFIX, cluster_command
from kvstore.text.progress_reports import ClusterBusyError, ManagerError

__all__ = ["ClusterBusyError", "ClusterManager", "ManagerError", "main", "verify"]

EXIT_INTERRUPTED: Final = 128 + signal.SIGINT


def main(argv: Sequence[str] | None = None, server_script: Path | None = None) -> int:
    """Run the command line; returns the exit status."""
    open_standard_streams()
    escape_unencodable_output()
    # The node processes are meant to outlive this program, so silence the warning of ``-X dev``.
    warnings.filterwarnings("ignore", "subprocess [0-9]+ is still running", ResourceWarning)
    args = sys.argv[1:] if argv is None else argv
    hide_secrets(args)
    options, server_args = _parse_args(args)
    try:
        return run(options, server_args, server_script)
    except ConfigError as error:
        print_error(f"{ERROR_PREFIX}: {error}\nTry --help.")
        return EXIT_USAGE
    except (ManagerError, psutil.Error, OSError) as error:
        print_error(f"{ERROR_PREFIX}: {_describe_error(error, options.data_dir)}")
        return 1
    except KeyboardInterrupt:
        hint = f"{cluster_command('status', cluster=name_cluster(options))} shows which nodes run"
        if options.action == "import":
            hint = "to continue, run the same command again"
        print_error(f"{ERROR_PREFIX}: interrupted; {hint}")
        return EXIT_INTERRUPTED


def _parse_args(argv: Sequence[str]) -> tuple[argparse.Namespace, list[str] | None]:
    """Return the parsed options, and the server flags that follow ``--`` (None without ``--``).

    Exits with status 2 if the arguments are invalid.
    """
    args, server_args = list(argv), None
    if "--" in args:
        split = args.index("--")
        args, server_args = args[:split], args[split + 1 :]
    return parse_subcommand(args, server_args), server_args


def _describe_error(error: Exception, data_dir: Path) -> str:
    """Return the message for an error. If another user owns the data files, say how to fix that."""
    if not isinstance(error, OSError) or not error.filename:
        return str(error)
    path = Path(error.filename)
    hint = ""
    if isinstance(error, PermissionError) and data_dir in (path, *path.parents):
        hint = foreign_files_hint(data_dir)
    return hint or f"{path}: {error.strerror}"


if __name__ == "__main__":
    sys.exit(main())
