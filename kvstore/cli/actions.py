"""Runs the subcommands of ``kv-cluster``.

``ClusterManager`` does the work for a cluster on this host. If endpoints are given,
``ClusterOperator`` does it instead, using only the nodes' client ports.
"""

import argparse
import signal
from collections.abc import Iterator, Sequence
from contextlib import ExitStack, contextmanager, suppress
from pathlib import Path

from kvstore.cli.parsing import creates_cluster_by_restore, version_text
from kvstore.client.login import name_cluster_at
from kvstore.client.terminal_output import print_error
from kvstore.manager.defaults import BASE_PORT_DEFAULT
from kvstore.manager.node_client import current_login, use_cluster_secret
from kvstore.manager.secret_login import ClusterSecret
from kvstore.settings.config import ConfigError
from kvstore.settings.endpoints import ENDPOINTS_VARIABLE
from kvstore.settings.validation import tiny_memory_warning
from kvstore.startup import explain_import_error
from kvstore.system.host_checks import RECORD_NAME
from kvstore.text.manual_links import NamedCluster, commands_for, format_flag
from kvstore.text.progress_reports import ManagerError
lazy from kvstore.cli.completion import completion_script
lazy from kvstore.cli.manual import show_manual
lazy from kvstore.cli.memory import show_memory
lazy from kvstore.cli.output import (
    print_line,
    print_notice,
    print_status,
    progress_printer,
    show_monitor,
    watch_status,
)
lazy from kvstore.cli.top_view import show_top
lazy from kvstore.manager.backups import report_verification, verify
lazy from kvstore.manager.local_node_registry import ClusterRecord, name_cluster_in
lazy from kvstore.manager.manager import SERVER_SCRIPT, ClusterManager
lazy from kvstore.manager.point_in_time import PointInTimeRestore
lazy from kvstore.manager.remote_cluster import ClusterOperator
lazy from kvstore.node.access.acl_file import is_acl_file
lazy from kvstore.settings.parsing import parse_settings


def run(
    options: argparse.Namespace, server_args: Sequence[str] | None, server_script: Path | None
) -> int:
    """Run the subcommand; returns the exit status."""
    secret_file = options.cluster_secret_file
    use_cluster_secret(ClusterSecret(secret_file) if secret_file else None)
    if options.action == "manual":
        with suppress(BrokenPipeError):  # The reader may quit early, as `| head` does.
            show_manual(options.operands)
    elif options.action == "completion":
        print_line(completion_script(options.operands[0]))
    elif options.action == "version":
        print_line(version_text())
    elif options.action == "verify":
        report_verification(Path(options.operands[0]), print_line, progress_printer())
    elif options.action == "certs":
        _make_certificates(options)
    elif options.endpoints and not _variable_names_local_cluster(options, server_script):
        operator = ClusterOperator(options.endpoints, timeout_s=options.timeout)
        with commands_for(name_cluster(options)):
            return _run_remote_action(operator, options)
    else:
        manager = _local_manager(options, server_args, server_script)
        _warn_of_tiny_memory(server_args)
        with commands_for(name_cluster(options, is_local=True)):
            return _run_local_action(manager, options)
    return 0


def name_cluster(options: argparse.Namespace, *, is_local: bool = False) -> NamedCluster:
    """Describe how the options select a cluster, for the commands that messages suggest.

    Pass ``is_local`` if any endpoints are known to be those of the cluster in the data directory.
    """
    if options.endpoints and not is_local:
        by_variable = bool(options.expected_endpoints)
        cluster = name_cluster_at(options.endpoints, current_login(), by_variable=by_variable)
    else:
        cluster = name_cluster_in(options.data_dir, options.nodes, options.base_port)
    secret = options.cluster_secret_file
    return cluster._replace(
        secret_flag=format_flag("--cluster-secret-file", secret) if secret else ""
    )


def _warn_of_tiny_memory(server_args: Sequence[str] | None) -> None:
    """Warn if the memory limit is very small. The nodes warn too, but only in their logs."""
    # Ignore parse errors. ``server_args`` may be valid only together with the flags that are saved
    # in cluster.json, which we don't read here.
    with suppress(ConfigError):
        if warning := tiny_memory_warning(
            parse_settings(server_args or (), {}).memory_bytes_max or 0
        ):
            print_error(f"Warning: {warning}")


def _variable_names_local_cluster(options: argparse.Namespace, server_script: Path | None) -> bool:
    """Return whether KV_ENDPOINTS names the cluster that lives in the local data directory.

    If so, ``kv-cluster`` manages that cluster through its files and processes. That allows more
    actions than the network alone does.
    """
    try:
        if options.expected_endpoints and (options.data_dir / RECORD_NAME).exists():
            _local_manager(options, None, server_script)
            return True
    except ConfigError, ManagerError, OSError:
        pass
    return False


def _local_manager(
    options: argparse.Namespace, server_args: Sequence[str] | None, server_script: Path | None
) -> ClusterManager:
    """Return the manager for the data directory.

    Raises ConfigError if KV_ENDPOINTS names a different cluster.
    """
    base_port = options.base_port
    if base_port is None and ClusterRecord.load(options.data_dir / RECORD_NAME) is None:
        base_port = BASE_PORT_DEFAULT
    manager = ClusterManager(
        options.nodes,
        base_port,
        options.data_dir,
        server_args,
        witness=bool(options.witness) and options.action != "add",
        server_script=server_script or SERVER_SCRIPT,
        start_timeout_s=options.timeout,
    )
    own = {str(node.address) for node in manager.nodes}
    for address in map(str, options.expected_endpoints):
        if address.replace("localhost:", "127.0.0.1:") not in own:
            raise ConfigError(
                f"{ENDPOINTS_VARIABLE} names {address}, but this {options.action} would act on another "
                f"cluster, the one in {options.data_dir.absolute()}. If you mean that one, add "
                f"{format_flag('--data-dir', options.data_dir)}. If not, run it on the nodes' machine, with their "
                "--data-dir" + (", or name their directories with --from." if options.at else ".")
            )
    return manager


def _run_local_action(manager: ClusterManager, options: argparse.Namespace) -> int:
    """Run an action on this host's processes and files, or pass it to ``_run_remote_action``."""
    report, progress = print_line, progress_printer()
    if options.action in ("start", "stop", "restart") and options.node_id:
        _run_on_one_node(manager, options)
    elif options.action == "start":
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
        show_monitor(manager)
    elif options.action == "add":
        manager.add(options.node_id, options.learner, report, progress, witness=options.witness)
    elif options.action == "replace":
        manager.replace(options.node_id, report, progress)
    elif creates_cluster_by_restore(options):
        _restore(manager, options)
    else:
        # If there is no cluster, `kv-cluster status` fails with a message that says so. Scripts use
        # `--json` and expect a list of nodes, so that form shows a default cluster with all nodes
        # down.
        is_report = options.action == "status" and not (
            options.json or options.wait or options.watch
        )
        if is_report and _has_no_cluster(manager):
            manager.check_founded()
        return _run_remote_action(manager, options)
    return 0


def _run_on_one_node(manager: ClusterManager, options: argparse.Namespace) -> None:
    arguments = options.node_id, print_line, progress_printer()
    if options.action == "start":
        manager.start_one(*arguments)
    elif options.action == "stop":
        manager.stop_one(*arguments, force=options.force)
    else:
        manager.restart_one(*arguments, force=options.force)


def _has_no_cluster(manager: ClusterManager) -> bool:
    """Whether the data directory has no cluster, and no node runs or answers at its ports either."""
    return not manager.is_founded and not any(
        node.role or node.alive for node in manager.status().nodes
    )


def _restore(manager: ClusterManager, options: argparse.Namespace) -> None:
    report, progress = print_line, progress_printer()
    force, unprotected = options.force, options.restore_unprotected
    if not options.at:
        path = Path(getattr(options, "from"))
        manager.restore(path, force, report, progress, unprotected=unprotected)
    else:
        places = _source_directories(options)
        manager.restore_to_time(
            options.at, places, force, report, progress, unprotected=unprotected
        )


def _restore_online(operator: ClusterOperator, options: argparse.Namespace) -> None:
    """Restore selected keys, or write a past state to a backup file. The cluster keeps running."""
    report, progress = print_line, progress_printer()
    directories = _source_directories(options) or operator.restore_places or [options.data_dir]
    if options.keys:
        operator.restore_keys(
            options.keys,
            options.at,
            directories,
            report,
            progress,
            database=options.db,
            to_database=options.to_db,
            force=options.force,
        )
    else:
        past = PointInTimeRestore(
            directories, options.at, report, progress, options.endpoints or ()
        )
        with _output_file(options) as path:
            past.write_backup(path, report)
            report(f"{options.to} holds {verify(path)}.")


def _source_directories(options: argparse.Namespace) -> list[Path]:
    """The directories that --from names for a point-in-time restore."""
    return [
        Path(directory) for directory in (getattr(options, "from") or "").split(",") if directory
    ]


def _make_certificates(options: argparse.Namespace) -> None:
    try:
        from kvstore.manager import certificates
    except ImportError as error:
        why = explain_import_error(error)
        raise ManagerError(f"no certificates can be made: {why}") from None
    directory = Path(options.to)
    if directory.exists() and not directory.is_dir():
        raise ManagerError(
            f"{directory} is a file: {options.target_label} names the directory for the certificates"
        )
    certificates.write_certificates(directory, options.hosts or (), print_line)


def _run_remote_action(operator: ClusterOperator, options: argparse.Namespace) -> int:
    """Run an action that needs only the nodes' client ports."""
    report, progress = print_line, progress_printer()
    if options.action == "status":
        return _show_status(operator, options)
    elif options.action == "monitor":
        show_monitor(operator)
    elif options.action == "top":
        show_top(operator, options)
    elif options.action == "memory":
        show_memory(operator, options)
    elif options.action == "remove":
        operator.remove(options.node_id, report, progress, force=options.force)
    elif options.action == "failover":
        operator.failover(options.to, report, progress)
    elif options.action in ("backup", "export"):
        _save_to_file(operator, options)
    elif options.action == "move":
        _migrate(operator, options)
    elif options.action == "import":
        _import(operator, options)
    elif options.action == "restore":
        _restore_online(operator, options)
    return 0


def _import(operator: ClusterOperator, options: argparse.Namespace) -> None:
    if options.follow:
        _follow_redis(operator, options)
    elif options.cluster_secret_file:
        operator.repair_users(_acl_file(getattr(options, "from")), print_line)
    else:
        operator.import_from_redis(getattr(options, "from"), print_line, force=options.force)


def _follow_redis(operator: ClusterOperator, options: argparse.Namespace) -> None:
    """Run ``import --follow``. The first SIGINT or SIGTERM asks it to finish, and a second aborts."""
    source = getattr(options, "from")
    if "://" not in source:
        raise ConfigError(
            "--follow needs the URL of a running Redis, such as redis://10.0.0.9:6379"
        )
    if options.cluster_secret_file:
        raise ConfigError("--cluster-secret-file is only for an ACL file. Leave it out")
    signals: list[int] = []

    def on_signal(number: int, _: object) -> None:
        if signals:
            raise KeyboardInterrupt
        signals.append(number)

    with ExitStack() as to_restore:
        for number in (signal.SIGINT, signal.SIGTERM):
            to_restore.callback(signal.signal, number, signal.signal(number, on_signal))
        operator.import_from_redis(
            source, print_line, force=options.force, follow_until=lambda: bool(signals)
        )


def _acl_file(source: str) -> Path:
    """Return the path of the ACL file to import with --cluster-secret-file.

    Raises ConfigError if ``source`` is a URL or a data file. Importing keys needs a user's login,
    and the cluster secret is not one.
    """
    if "://" in source or (Path(source).is_file() and not is_acl_file(Path(source))):
        raise ConfigError("--cluster-secret-file imports only an ACL file. Keys need a login")
    return Path(source)


def _show_status(operator: ClusterOperator, options: argparse.Namespace) -> int:
    status = operator.await_ready(progress=progress_printer()) if options.wait else None
    if options.watch:
        return watch_status(operator)
    status = status or operator.health()
    # The cluster was stopped on purpose if no node runs and no pid file is left. A node that has
    # crashed leaves its pid file behind.
    is_stopped = all(node.managed and not node.alive and not node.role for node in status.nodes)
    is_stopped &= not any(node.pid_file.exists() for node in operator.nodes)
    return print_status(status, options, is_stopped=is_stopped)


def _save_to_file(operator: ClusterOperator, options: argparse.Namespace) -> None:
    report, progress = print_line, progress_printer()
    with _output_file(options) as path:
        if options.action == "export":
            operator.export(path, report, progress)
        elif options.from_node:
            operator.backup_from_survivor(options.from_node, path, report, progress)
        else:
            operator.backup(path, report, progress)


def _migrate(operator: ClusterOperator, options: argparse.Namespace) -> None:
    if options.back:
        operator.move_back(options.to, print_line)
    else:
        operator.move(options.to, print_line, dry_run=options.dry_run)


@contextmanager
def _output_file(options: argparse.Namespace) -> Iterator[Path]:
    """Yield the path of the output file, and afterwards tell the user if a file was replaced.

    Raises ManagerError if the path is a directory, or if its parent directory is missing.
    """
    path = Path(options.to)
    if path.is_dir() or not path.parent.is_dir():
        wrong = (
            f"{path} is a directory" if path.is_dir() else f"there is no directory {path.parent}"
        )
        raise ManagerError(f"{wrong}: {options.target_label} names the file to write")
    existed = path.is_file()
    yield path
    if existed:
        print_notice(f"The earlier {path} was replaced.")
