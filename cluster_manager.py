"""The command line that starts, monitors, changes and stops clusters, local or remote.

    python cluster_manager.py --action start     # three nodes on ports 6379 to 6381
    python cluster_manager.py --action status

This file is the command line. ``ClusterManager`` does the work (``kvstore/manager/manager.py``);
with ``--endpoints`` it is ``ClusterOperator``, which needs the nodes' client ports only.
"""

from __future__ import annotations

import sys
from pathlib import Path

sys.path.append(str(Path(__file__).resolve().parent))  # PYTHONSAFEPATH leaves it out

from kvstore.version import VERSION  # first: see kvstore/startup.py

# isort: split
import argparse
import json
import os
import re
import signal
import time
import warnings
from collections.abc import Mapping, Sequence
from contextlib import suppress
from dataclasses import asdict
from datetime import UTC, datetime
from ipaddress import ip_address
from typing import Final

import psutil
from rich.console import Console
from rich.live import Live
from rich.text import Text

from kvstore.client.login import parse_addresses
from kvstore.client.terminal_output import (
    ArgumentParser,
    escaped,
    print_error,
    print_text,
    safe_printer,
)
from kvstore.manager.backups import verify
from kvstore.manager.local_node_registry import NODES_DEFAULT, ClusterRecord
from kvstore.manager.manager import BASE_PORT_DEFAULT, SERVER_SCRIPT, ClusterManager
from kvstore.manager.node_client import current_login, use_login
from kvstore.manager.point_in_time import PointInTimeRestore
from kvstore.manager.remote_cluster import START_TIMEOUT_S, ClusterOperator
from kvstore.manager.status import ClusterStatus
from kvstore.manager.status_table import render_status
from kvstore.manual_links import MANUAL, HelpFormatter
from kvstore.node.host_checks import RECORD_NAME, foreign_files_hint, open_standard_streams
from kvstore.progress_reports import ClusterBusyError, ManagerError, Report, silent
from kvstore.settings.address import Address
from kvstore.settings.config import PEER_PORT_OFFSET, ConfigError
from kvstore.startup import explain_import_error

__all__ = ["ClusterBusyError", "ClusterManager", "ManagerError", "main", "verify"]

WATCH_INTERVAL_S: Final = 0.5
EXIT_INTERRUPTED: Final = 128 + signal.SIGINT


def main(argv: Sequence[str] | None = None, server_script: Path = SERVER_SCRIPT) -> int:
    """Run the command line; returns the exit status."""
    open_standard_streams()
    # The nodes outlive this program. Python would warn about that with -X dev.
    warnings.filterwarnings("ignore", "subprocess [0-9]+ is still running", ResourceWarning)
    options, server_args = _parse_args(sys.argv[1:] if argv is None else argv)
    try:
        if options.action == "verify":
            _print_line(f"{options.file} is intact: {verify(options.file)}.")
            return 0
        if options.action == "certs":
            return _make_certificates(options)
        if options.endpoints:
            return _run_remote_action(
                ClusterOperator(options.endpoints, timeout_s=options.timeout), options
            )
        base_port = options.base_port
        if base_port is None and ClusterRecord.load(options.data_dir / RECORD_NAME) is None:
            base_port = BASE_PORT_DEFAULT
        manager = ClusterManager(
            options.nodes,
            base_port,
            options.data_dir,
            server_args,
            witness=options.witness and options.action != "add",
            server_script=server_script,
            start_timeout_s=options.timeout,
        )
        return _run_local_action(manager, options)
    except ConfigError as error:
        print_error(f"cluster_manager: {error}\nTry --help.")
        return 2
    except (ManagerError, psutil.Error, OSError) as error:
        print_error(f"cluster_manager: {_describe_error(error, options.data_dir)}")
        return 1
    except KeyboardInterrupt:
        hint = "--action status shows which nodes run"
        if options.action == "import":
            hint = "to continue, run the same command again"
        print_error(f"cluster_manager: interrupted; {hint}")
        return EXIT_INTERRUPTED


def _describe_error(error: Exception, data_dir: Path) -> str:
    """The text of an error; if files are another user's, also how to get them back."""
    if not isinstance(error, OSError) or not error.filename:
        return str(error)
    path = Path(error.filename)
    hint = ""
    if isinstance(error, PermissionError) and data_dir in (path, *path.parents):
        hint = foreign_files_hint(data_dir)
    return hint or f"{path}: {error.strerror}"


# ---- Actions -------------------------------------------------------------------------------------


def _run_local_action(manager: ClusterManager, options: argparse.Namespace) -> int:
    """Run an action on this host's processes and files, or pass it to ``_run_remote_action``."""
    report, progress = _print_line, _progress_printer()
    if options.action == "start":
        manager.start(report, progress)
    elif options.action == "stop":
        if not manager.stop(report) and (found := manager.running_elsewhere()):
            raise ManagerError(
                f"nothing was stopped: no node runs in {manager.data_dir.absolute()}. But these "
                "run elsewhere:\n  "
                + "\n  ".join(found)
                + "\nGive the --data-dir that the cluster was started with."
            )
    elif options.action == "restart":
        manager.restart(report, progress)
    elif options.action == "monitor":
        manager.check_founded()
        if not any(node.alive for node in manager.status().nodes):
            manager.start(report, progress)
        _monitor(manager)
    elif options.action == "add":
        manager.add(options.node_id, options.learner, report, progress, witness=options.witness)
    elif options.action == "replace":
        manager.replace(options.node_id, report, progress)
    elif options.action == "restore" and not (options.keys or options.to):
        _restore(manager, options)
    else:
        return _run_remote_action(manager, options)
    return 0


def _restore(manager: ClusterManager, options: argparse.Namespace) -> None:
    report, progress = _print_line, _progress_printer()
    if not options.at:
        manager.restore(Path(getattr(options, "from")), options.force, report, progress)
    else:
        manager.restore_to_time(
            options.at, _source_directories(options), options.force, report, progress
        )


def _restore_online(operator: ClusterOperator, options: argparse.Namespace) -> None:
    """Run a restore that leaves the cluster running: of single keys, or to a file."""
    report, progress = _print_line, _progress_printer()
    directories = _source_directories(options) or operator.restore_places or [options.data_dir]
    if options.keys:
        operator.restore_keys(options.keys, options.at, directories, report, progress)
    else:
        past = PointInTimeRestore(
            directories, options.at, report, progress, options.endpoints or ()
        )
        past.write_backup(_output_path(options), report)
        report(f"{options.to} holds {verify(Path(options.to))}.")


def _source_directories(options: argparse.Namespace) -> list[Path]:
    """The directories that --from names for a point-in-time restore."""
    return [
        Path(directory) for directory in (getattr(options, "from") or "").split(",") if directory
    ]


def _make_certificates(options: argparse.Namespace) -> int:
    try:
        from kvstore.manager import certificates
    except ImportError as error:
        why = explain_import_error(error) or f"a package does not fit: {error}"
        raise ManagerError(f"no certificates can be made: {why}") from None
    directory = Path(options.to)
    if directory.exists() and not directory.is_dir():
        raise ManagerError(f"{directory} is a file: --to names the directory for the certificates")
    certificates.write_certificates(directory, options.hosts or (), _print_line)
    return 0


def _run_remote_action(operator: ClusterOperator, options: argparse.Namespace) -> int:
    """Run an action that needs only the nodes' client ports."""
    report, progress = _print_line, _progress_printer()
    if options.action == "status":
        status = operator.await_ready(progress=progress) if options.wait else None
        if options.watch:
            return _watch_status(operator)
        return _print_status(status or operator.health(), options)
    elif options.action == "monitor":
        _monitor(operator)
    elif options.action == "remove":
        operator.remove(options.node_id, report, progress, force=options.force)
    elif options.action == "failover":
        operator.failover(options.to, report, progress)
    elif options.action == "backup" and options.from_node:
        operator.backup_from_survivor(options.from_node, _output_path(options), report, progress)
    elif options.action == "backup":
        operator.backup(_output_path(options), report, progress)
    elif options.action == "export":
        operator.export(_output_path(options), report, progress)
    elif options.action == "move":
        _migrate(operator, options)
    elif options.action == "import":
        operator.import_from_redis(getattr(options, "from"), report, force=options.force)
    elif options.action == "restore":
        _restore_online(operator, options)
    return 0


def _migrate(operator: ClusterOperator, options: argparse.Namespace) -> None:
    if options.back:
        operator.move_back(options.to, _print_line)
    else:
        operator.move(options.to, _print_line, only_look=options.dry_run)


def _output_path(options: argparse.Namespace) -> Path:
    """The file to write. Raises ManagerError if it can't be made."""
    path = Path(options.to)
    if path.is_dir() or not path.parent.is_dir():
        wrong = (
            f"{path} is a directory" if path.is_dir() else f"there is no directory {path.parent}"
        )
        raise ManagerError(f"{wrong}: --to names the file to write")
    return path


def _watch_status(operator: ClusterOperator) -> int:
    """Show the status again and again until Ctrl-C. It changes nothing, unlike the monitor."""
    console = _console()
    with suppress(KeyboardInterrupt), Live(console=console, auto_refresh=False) as live:
        while True:
            live.update(render_status(operator.health(), console.width), refresh=True)
            time.sleep(WATCH_INTERVAL_S)
    return 0


def _monitor(operator: ClusterOperator) -> None:
    """Report events with their time, and on a terminal show the status live below them."""
    console = _console()

    def report(event: str) -> None:
        now = datetime.now(UTC).astimezone()
        line = f"{now.isoformat(timespec='milliseconds')} {event}"
        if console.is_terminal:
            console.print(Text(escaped(line)))
        else:
            _print_line(line)

    try:
        if console.is_terminal:
            with Live(console=console, auto_refresh=False) as live:
                operator.monitor(
                    report,
                    show=lambda status: live.update(
                        render_status(status, console.width), refresh=True
                    ),
                )
        else:
            operator.monitor(report)
    except KeyboardInterrupt:
        hint = " (--action stop stops them)" if operator.nodes else ""
        print_text(f"The monitor ends; the nodes keep running{hint}.")


# ---- Output --------------------------------------------------------------------------------------


def _print_status(status: ClusterStatus, options: argparse.Namespace) -> int:
    """Print the status; returns the matching exit status."""
    if options.json:
        print_text(json.dumps({**asdict(status), "degraded": status.degraded}, indent=2))
    else:
        console = _console()
        console.print(render_status(status, console.width))
        here = [node for node in status.nodes if node.managed]
        if not all(node.alive for node in here):
            print_text("Start the nodes that are down here: --action start")
        if here and not any(node.alive for node in here):
            print_text("See a cluster on other machines: --action status --endpoints HOST:PORT")
    return 0 if status.healthy else 1


def _console() -> Console:
    # COLUMNS is the width of the terminal. Output that goes elsewhere gets 80.
    return Console() if sys.stdout.isatty() else Console(width=80)


def _print_line(text: str) -> None:
    """Print a line. If output fails, the work continues without it."""
    try:
        print_text(text)
    except OSError as error:  # a pipe that nobody reads, a full disk, a terminal that is gone
        os.dup2(os.open(os.devnull, os.O_WRONLY), sys.stdout.fileno())
        if not isinstance(error, BrokenPipeError):
            _print_stderr(
                f"cluster_manager: no more output ({error.strerror}), but the work continues"
            )


_print_stderr = safe_printer(print_error)


def _progress_printer() -> Report:
    """A callback that prints progress when it changes: on stderr, and on a terminal only."""
    said = ""

    def progress(text: str) -> None:
        nonlocal said
        if text != said:
            _print_stderr(f"  {text}")
        said = text

    return progress if sys.stderr.isatty() else silent


# ---- The command line ----------------------------------------------------------------------------

ACTIONS: Final = (
    *("start", "status", "stop", "restart", "monitor"),
    *("add", "remove", "replace", "failover"),
    *("backup", "verify", "restore"),
    *("export", "import", "move", "certs"),
)
# The options that go with each action; True if the action needs the option.
_OPTIONS: Final[Mapping[str, Mapping[str, bool]]] = {
    "start": {"--witness": False},
    "status": {"--json": False, "--wait": False, "--watch": False, "--endpoints": False},
    "monitor": {"--endpoints": False},
    "add": {"--node-id": True, "--learner": False, "--witness": False},
    "remove": {"--node-id": True, "--force": False, "--endpoints": False},
    "replace": {"--node-id": True},
    "failover": {"--to": False, "--endpoints": False},
    "backup": {"--to": True, "--from-node": False, "--endpoints": False},
    "verify": {"FILE": True},
    "restore": dict.fromkeys(("--from", "--at", "--keys", "--to", "--force", "--endpoints"), False),
    "export": {"--to": True, "--endpoints": False},
    "import": {"--from": True, "--force": False, "--endpoints": False},
    "move": {"--to": True, "--dry-run": False, "--back": False, "--endpoints": False},
    "certs": {"--to": True, "--hosts": False},
}

_DESCRIPTION: Final = f"""\
Creates, watches and changes a cluster on this machine. With --endpoints it manages one on other machines.

Start three nodes on ports {BASE_PORT_DEFAULT} to {BASE_PORT_DEFAULT + NODES_DEFAULT - 1}, see how they are, and stop them again (the data stays):
  python cluster_manager.py --action start
  python cluster_manager.py --action status
  python cluster_manager.py --action stop

Run a cluster:
  start     Create the cluster, or start the nodes that are down. Returns when all nodes vote.
            A higher --nodes than before adds nodes. With --witness the last new node is one.
  status    Show each node, what is wrong, and how many failures the cluster survives now.
  stop      Stop all nodes, the primary last. A node that takes longer than 10 s is killed.
  restart   Restart one node at a time while the others serve (rolling restart), the primary last.
            Stops early if the cluster could lose its majority.
  monitor   Show the status live, and restart nodes that die. Starts the cluster if no node runs.
            Ctrl-C ends the monitor; the nodes keep running.

Change its nodes:
  add       --node-id NAME [--learner | --witness]: start one more node on the next free port.
            Returns when it votes, or for a learner when it has all data. If that fails, the node
            is removed again.
  remove    --node-id NAME: remove a node permanently. Its process exits. On this machine its data
            directory is renamed, not deleted.
  replace   --node-id NAME: after a node's disk or machine is lost, start a new node of the same
            name on this machine.
  failover  [--to NAME]: make another node the primary: this one, or the most up-to-date one.

Back up and restore:
  backup    --to FILE: save all data while the cluster serves. The backup is checked.
            With --from-node: save what one node has, even if the cluster has lost its majority.
  verify    FILE: check a backup, and show what it holds.
  restore   --from FILE: create a new cluster from a backup.
            --at TIME: the same, with the data as it was at that moment (point-in-time recovery).
            Needs nodes that run with --backup-every.
            --at TIME --keys PATTERN: restore only the matching keys, while the cluster serves.
            --at TIME --to FILE: only write a backup of that moment.

Bring data in and out:
  export    --to FILE.jsonl: write all data as lines of JSON.
  import    --from FILE.jsonl or dump.rdb: store all keys of a file. Existing keys are replaced.
            --from redis://HOST:PORT: copy all keys of a running Redis (password: REDISCLI_AUTH in
            the environment). Repeat it in the same directory to copy only what has changed since.
  move      --to redis://HOST:PORT: move all keys to a Redis or Valkey Cluster while this one
            serves. At the end, writes pause for less than a second, and clients are redirected.

Set up TLS:
  certs     --to DIR [--hosts HOST,...]: create a CA and certificates for all nodes, or renew them.
"""

_EPILOG: Final = f"""\
Examples:
  Five nodes on other ports, with their data in another directory:
    python cluster_manager.py --action start --nodes 5 --base-port 7000 --data-dir elsewhere
  Give all nodes a new setting:
    python cluster_manager.py --action restart -- --http-port 8379
  Check a cluster on other machines. Any node that answers will do:
    python cluster_manager.py --action status --endpoints 10.0.0.1:6379,10.0.0.2:6379
  Make a backup, and check it:
    python cluster_manager.py --action backup --to monday.kv
    python cluster_manager.py --action verify monday.kv
  Bring back deleted keys:
    python cluster_manager.py --action restore --at 10:32 --keys 'user:*'

Settings for the nodes:
  Flags after -- go to every node, and later starts repeat them. "python kv_store_server.py --help"
  lists them. Running nodes get new flags with --action restart. --http-port= removes one flag, and --
  with nothing after it removes all.

Files:
  DIR/node1.log             log of node1
  DIR/NAME.removed-TIME     data of a removed node
  DIR/before-restore-TIME   data from before a restore

Passwords and TLS:
  For a cluster that needs them, set KV_PASSWORD_FILE and KV_TLS_CA in the environment.

Exit status:
  0    done. With status: a majority of the nodes serves, even if one is down ("degraded" in --json)
  1    failed. With status: the cluster does not serve
  2    an argument is wrong
  130  interrupted by Ctrl-C. A cluster or a node that was being created is removed again

{MANUAL}
"""


def _parse_args(argv: Sequence[str]) -> tuple[argparse.Namespace, list[str] | None]:
    """The options, and the flags for the servers: what follows ``--``, or None without it.

    Invalid arguments exit with status 2.
    """
    args = list(argv)
    split = args.index("--") if "--" in args else len(args)
    parser = _build_parser()
    options, unknown = parser.parse_known_args(args[:split])
    if unknown:
        hint = "flags for the servers go after --"
        parser.error(f"unrecognized arguments: {' '.join(unknown)} ({hint})")
    _check_options(parser, options, args[split:])
    return options, args[split + 1 :] if "--" in args else None


def _build_parser() -> argparse.ArgumentParser:
    parser = ArgumentParser(
        usage="%(prog)s --action ACTION [--nodes N] [--base-port PORT] [--data-dir DIR] "
        "[-- SERVER-FLAGS]\n       %(prog)s --action ACTION --endpoints HOST:PORT,...",
        description=_DESCRIPTION,
        epilog=_EPILOG,
        formatter_class=HelpFormatter,
        allow_abbrev=False,
    )
    add = parser.add_argument
    add("--version", action="version", version=f"%(prog)s {VERSION}")
    add("--action", required=True, choices=ACTIONS, metavar="ACTION", help="One of the above.")
    limit = "How long to wait for a node or a change. (default: %(default)g)"
    add("--timeout", type=_parse_seconds, default=START_TIMEOUT_S, metavar="SECONDS", help=limit)
    _add_cluster_options(parser)
    _add_node_options(parser)
    _add_status_options(parser)
    _add_data_options(parser)
    return parser


def _add_cluster_options(parser: argparse.ArgumentParser) -> None:
    """Add the options that select the cluster."""
    add = parser.add_argument_group("Which cluster").add_argument
    before = "as when the cluster was created, else"
    count = f"Number of nodes. (default: {before} {NODES_DEFAULT})"
    add("--nodes", type=int, metavar="N", help=count)
    ports = (
        "Client port of node1. node2 has the next port, and so on. The ports between nodes are "
        f"{PEER_PORT_OFFSET} higher. (default: {before} {BASE_PORT_DEFAULT})"
    )
    add("--base-port", type=int, metavar="PORT", help=ports)
    directory = "Directory of the cluster's data and logs. (default: data)"
    add("--data-dir", type=Path, default=Path("data"), metavar="DIR", help=directory)
    where = (
        "Manage a cluster on any machines: name one or more of its nodes. Works with status, monitor, "
        "failover, remove, backup, export, import, move, and restore with --keys or --to. monitor then restarts nothing."
    )
    add("--endpoints", type=_parse_endpoints, metavar="HOST:PORT,...", help=where)


def _add_node_options(parser: argparse.ArgumentParser) -> None:
    group = parser.add_argument_group("Options for single nodes")
    group.add_argument("--node-id", metavar="NAME", help="The node to add, remove or replace.")
    learner = "With add: add a learner, which has all data but never votes."
    add = group.add_mutually_exclusive_group().add_argument
    add("--learner", action="store_true", help=learner)
    witness = (
        "With add: add a witness, which votes and keeps the newest log, but has no data. With start: the "
        "last new node is one."
    )
    add("--witness", action="store_true", help=witness)


def _add_status_options(parser: argparse.ArgumentParser) -> None:
    add = parser.add_argument_group("Options for status").add_argument
    add("--json", action="store_true", help="Print JSON for scripts.")
    wait = "Wait until every node is up, has caught up and votes. Learners on other machines may be down."
    add("--wait", action="store_true", help=wait)
    add("--watch", action="store_true", help="Show the status live until Ctrl-C.")


def _add_data_options(parser: argparse.ArgumentParser) -> None:
    group = parser.add_argument_group("Options for backups and data")
    add = group.add_argument
    target = (
        "The file or directory to write. With move: the URL of the new store. With failover: the new "
        "primary."
    )
    add("--to", metavar="FILE|URL|NAME", help=target)
    source = (
        "With restore: a backup, or with --at the directories of the nodes and their backups, if they are "
        "not in --data-dir. With import: an export, a dump.rdb, or the URL of a running Redis."
    )
    add("--from", metavar="FILE|URL", help=source)
    source = "With backup: save what this node has, even without a majority."
    add("--from-node", metavar="NAME|HOST:PORT", help=source)
    when = (
        "With restore: the moment, such as 10:32, '2026-12-23 10:32:07' or '5m ago', in the time zone of "
        "this machine. Writes after it are left out."
    )
    add("--at", metavar="TIME", help=when)
    which = "With restore --at: restore only these keys, in the running cluster. '*' means all."
    add("--keys", metavar="PATTERN", help=which)
    force = (
        "With restore: replace the cluster in --data-dir. Its data is renamed, not deleted. With import "
        "from a running Redis: copy even if some keys exist here. These keep their values. With import of "
        "a dump.rdb: read it although Redis has written to the log next to it since. With remove: "
        "even if only one node with data and the witness are left."
    )
    add("--force", action="store_true", help=force)
    one_of = group.add_mutually_exclusive_group()
    dry_run = "With move: only check what does not fit, and what your programs must change."
    one_of.add_argument("--dry-run", action="store_true", help=dry_run)
    back = "With move: undo it. Refused if the new store has been written to since."
    one_of.add_argument("--back", action="store_true", help=back)
    hosts = (
        "With certs: names or addresses of the machines. (default: all that have a certificate, or this "
        "machine)"
    )
    add("--hosts", type=_parse_hosts, metavar="HOST,...", help=hosts)
    add("file", metavar="FILE", type=Path, nargs="?", help="With verify: the backup to check.")


def _parse_seconds(text: str) -> float:
    with suppress(ValueError):
        if 0 < (seconds := float(text)) < float("inf"):
            return seconds
    raise argparse.ArgumentTypeError(f"expected seconds, more than 0, not {text!r}")


def _parse_hosts(text: str) -> list[str]:
    """Parse host names or IP addresses. Anything else would give a certificate that fails."""
    hosts = [host.strip() for host in text.split(",")]
    for host in hosts:
        if not re.fullmatch(r"(\*\.)?\w[\w.-]*", host, re.ASCII):
            try:
                ip_address(host)
            except ValueError:
                raise argparse.ArgumentTypeError(
                    f"expected names or addresses without ports, as a.example,10.0.0.1, not {text!r}"
                ) from None
    return hosts


def _parse_endpoints(text: str) -> tuple[Address, ...]:
    """Parse addresses or URLs such as ``rediss://HOST:PORT``, and adopt the URLs' login."""
    try:
        addresses, login = parse_addresses(text.split(","), current_login())
    except ValueError as error:
        raise argparse.ArgumentTypeError(str(error)) from None
    use_login(login)
    return tuple(addresses)


def _check_options(
    parser: argparse.ArgumentParser, options: argparse.Namespace, server_args: Sequence[str]
) -> None:
    """Exit if an option does not go with the action, or a required one is missing."""
    fitting = _OPTIONS.get(options.action, {})
    for name in sorted({name for options_of in _OPTIONS.values() for name in options_of}):
        given = bool(getattr(options, name.lower().removeprefix("--").replace("-", "_")))
        if given and name not in fitting:
            actions = " or ".join(action for action, its in _OPTIONS.items() if name in its)
            hint = ""
            if name == "--endpoints" and options.action not in ("verify", "restore"):
                hint = f": {options.action} needs the host itself, so run it there"
                if options.action in ("add", "replace"):
                    hint = (
                        ". Elsewhere --action remove takes a lost node out, and a new one joins by "
                        "itself: kv_store_server.py --join HOST:PORT"
                    )
            parser.error(f"{name} goes with --action {actions} only{hint}")
        if not given and fitting.get(name):
            parser.error(f"--action {options.action} needs {name}")
    if options.action == "restore":
        if not (options.at or getattr(options, "from")):
            parser.error("--action restore needs --from FILE, or --at TIME")
        if (options.keys or options.to) and not options.at:
            parser.error("--keys and --to go with --at TIME")
        if options.keys and options.to:
            parser.error(
                "--keys changes the running cluster, and --to writes a file: use only one of them"
            )
        if options.endpoints and not (options.keys or options.to):
            parser.error(
                "--endpoints goes with --keys or --to: a new cluster has to be created on its own "
                "machines. To create one on this machine, leave --endpoints out"
            )
    if options.endpoints and (options.nodes or options.base_port or server_args):
        parser.error(
            "--nodes, --base-port and flags for servers are for nodes of this host, not for "
            "--endpoints"
        )


if __name__ == "__main__":
    sys.exit(main())
