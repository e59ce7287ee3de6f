"""Bootstraps a new cluster from a backup, and completes or undoes an interrupted restore."""

from collections.abc import Iterator, Sequence
from contextlib import contextmanager, suppress
from dataclasses import replace
from pathlib import Path
from typing import Final

from kvstore.manager import backups
from kvstore.manager.lifecycle import NodeLifecycle
from kvstore.manager.local_node_registry import LocalNodes
from kvstore.manager.point_in_time import PointInTimeRestore
from kvstore.manager.processes import NodeProcesses
from kvstore.text.progress_reports import ManagerError, Report, silent

# The temporary backup file that a point-in-time restore writes, and bootstraps its cluster from.
RESTORED_NAME: Final = "restored.partial"


def restore_backup(
    lifecycle: NodeLifecycle,
    path: Path,
    force: bool,
    report: Report,
    progress: Report,
    *,
    unprotected: bool,
) -> None:
    local, processes = lifecycle.local, lifecycle.processes
    progress("checking the backup")
    # A full verification is slow, and the first node does one anyway as it loads the backup. So
    # normally check only the checksum. But if there is old data, verify fully now, so that the
    # user does not give up a cluster for a backup that can't be loaded.
    if any(node.holds_data() or node.would_ignore_disk_data() for node in local.nodes):
        found = backups.verify(path, progress)
    else:
        found = backups.verify_checksum(path)
    with local.locked():
        resolve_interrupted_restore(local, processes, report, is_repeated=True)
        _check_may_restore(local, processes, force)
        local.check_settings_known(local.nodes)
        local.check_backup_stays_closed(path, may_be_unprotected=unprotected)
        flags = [f"--restore-from={path.resolve()}", *["--restore-unprotected"] * unprotected]
        try:
            local.move_all_aside()
            if local.has_old_data():
                report(f"The old data is kept in {local.old_data_directory}.")
            lifecycle.start(report, progress, restore_flags=flags)
        except BaseException:
            resolve_interrupted_restore(local, processes, report, is_repeated=True)
            raise
        assert local.record is not None
        report(f"Cluster {local.record.cluster_id} has {found}.")


def resolve_interrupted_restore(
    local: LocalNodes, processes: NodeProcesses, report: Report, *, is_repeated: bool = False
) -> None:
    """Complete or undo a restore that was interrupted, if there is one.

    If the restore had bootstrapped its new cluster, keep that cluster. Otherwise move the old
    data back.

    If neither exists, raise ManagerError, so that an empty cluster is not started by mistake.
    ``restore_backup`` passes ``is_repeated=True`` to skip this error.
    """
    if local.old_data_directory is None:
        return
    first_node = local.nodes[0]
    if not _restored_cluster_id(local, processes):
        # The first node may still be loading the backup. Stop it, or it could create the new
        # cluster while we move the old data back.
        processes.terminate([first_node], silent)
    if not is_repeated:
        (local.data_dir / RESTORED_NAME).unlink(missing_ok=True)
    if cluster_id := _restored_cluster_id(local, processes):
        local.record_cluster(cluster_id)
        report(
            "A restore was interrupted after it had created its cluster: the restored data is here."
        )
        return
    has_old_data = local.has_old_data()
    if not (has_old_data or is_repeated):
        raise ManagerError(
            "a restore was interrupted here, and there was no data before. Repeat it with "
            f"{local.command('restore', 'FILE')}. Or, for a new cluster without data, delete {local.record_path} and "
            f"{local.data_dir / first_node.node_id}"
        )
    local.roll_back_restore()
    if has_old_data:
        report(
            "The interrupted restore had not created its cluster: the old data is back in its place."
        )


def _restored_cluster_id(local: LocalNodes, processes: NodeProcesses) -> str | None:
    """Return the id of the cluster that an interrupted restore has bootstrapped, if any."""
    first_node, aside = local.nodes[0], local.old_data_directory
    if aside is None or (aside.exists() and not (aside / first_node.node_id).exists()):
        # The restore was interrupted before it moved the first node's directory aside. So any
        # cluster id in that directory is the old cluster's.
        return None
    # Read the cluster id from the first node's directory. Asking the node would be unreliable,
    # because a hung node would seem to have no cluster. An in-memory node loses its data when
    # it exits, so ignore its directory unless the node is running.
    is_there = not first_node.in_memory or processes.find(first_node)
    return replace(first_node, in_memory=False).cluster_id() if is_there else None


@contextmanager
def temporary_backup(
    lifecycle: NodeLifecycle,
    at: str,
    places: Sequence[Path],
    force: bool,
    report: Report,
    progress: Report,
) -> Iterator[Path]:
    """Write the state at time ``at`` to a backup, which is deleted when the ``with`` block ends."""
    local = lifecycle.local
    past = PointInTimeRestore(places or local.restore_directories, at, report, progress)
    # Fail early, because writing the backup may take long.
    _check_may_restore(local, lifecycle.processes, force)
    local.data_dir.mkdir(parents=True, exist_ok=True)
    path = local.data_dir / RESTORED_NAME
    try:
        path.unlink(missing_ok=True)  # An interrupted restore may have left it.
        past.write_backup(path, report)
        yield path
    finally:
        path.unlink(missing_ok=True)
        with suppress(OSError):
            local.data_dir.rmdir()  # This succeeds only if a failed restore left it empty.


def _check_may_restore(local: LocalNodes, processes: NodeProcesses, force: bool) -> None:
    running = [node.node_id for node in local.nodes if processes.find(node)]
    if running:
        run = "run" if len(running) > 1 else "runs"
        raise ManagerError(
            f"{', '.join(running)} {run}. A restore creates a new cluster, so stop the old one first "
            f"({local.command('stop')}). To restore single keys while the cluster runs: --at TIME --keys PATTERN"
        )
    voters = [node for node in local.nodes if not node.learner]
    if len(voters) == 2 and any(node.witness for node in voters):
        raise ManagerError(
            "a witness can't join a single node with data. Restore into a new --data-dir, with --nodes"
        )
    if any(n.holds_data() or n.would_ignore_disk_data() for n in local.nodes) and not force:
        raise ManagerError(
            f"{local.data_dir} has the data of a cluster. To replace it with the restored one, add "
            "--force: the old data is renamed, not deleted"
        )
