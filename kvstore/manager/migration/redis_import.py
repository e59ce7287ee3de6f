"""Imports a running Redis' keys, settings and users, once or until the applications have stopped.

The *import record* is a local file that says which keys were imported, and with which values
(``kvstore/manager/migration/import_record.py``). So a later run copies only what has changed.

Rule 1: an import never undoes a write or a deletion that was made in this cluster
(``kvstore/manager/migration/import_writer.py``).

Rule 2: a key that can't be imported is reported, and does not stop the import of the others.

Rule 3: an import may be interrupted at any time.

Rule 4: settings and users change only after the keys are copied, so that no eviction, timeout or
password disturbs the copy.
"""

import sqlite3
from collections.abc import Callable, Sequence
from contextlib import ExitStack, closing
from itertools import chain
from pathlib import Path
from typing import Final

from kvstore.client import KVStoreClient
from kvstore.client.loader import LARGE_VALUE_TIMEOUT_S, database_count
from kvstore.client.login import Login
from kvstore.client.terminal_output import escaped_line, safe_printer
from kvstore.errors import AccessError, BadRequestError, KVError
from kvstore.manager.migration.import_record import ImportRecord
from kvstore.manager.migration.import_settings import SettingsImport
from kvstore.manager.migration.import_source import ImportSource
from kvstore.manager.migration.import_users import UsersImport
from kvstore.manager.migration.importer import Importer
from kvstore.manager.migration.skipped_keys import SkippedKeys
from kvstore.protocol.arguments import DATABASES_MAX
from kvstore.protocol.keyless_command_checks import KEY_BYTES_MAX
from kvstore.settings.address import Address
from kvstore.text.manual_links import cluster_command
from kvstore.text.progress_reports import ManagerError, Report, pluralize
lazy from kvstore.manager.migration.import_follower import Follower, check_can_be_followed

_CURE: Final = (
    "Stop what writes here, make these keys equal on both sides, and run the same command again. "
    "Or start anew: empty this cluster, and delete the files redis-*"
)


def import_keys(
    source: str,
    nodes: Sequence[Address],
    login: Login,
    report: Report,
    *,
    force: bool = False,
    follow_until: Callable[[], bool] | None = None,
) -> None:
    """Copy the keys of a running Redis into the cluster. A repeated call copies only the changes.

    ``source`` is a URL such as ``redis://host:port``. If it has no password, REDISCLI_AUTH is used,
    as in redis-cli. A file in the current directory records what has been imported.

    Without that file, the import is refused if the cluster already has some of the keys, or has too
    few databases. ``force`` overrides both checks. With ``follow_until``, changes are copied until
    that function returns True and both sides are equal. Raises ManagerError on failure, and also if
    any key was skipped. A setting or user that differs is only reported.
    """
    report = safe_printer(report)
    with ExitStack() as to_close:
        redis = to_close.enter_context(closing(_connect_source(source, report)))
        client = to_close.enter_context(
            KVStoreClient([*map(str, nodes)], timeout_s=LARGE_VALUE_TIMEOUT_S, login=login)
        )
        try:
            status = client.status()
            cluster_id, databases = status["cluster_id"], database_count(status)
            if redis.cluster_id == cluster_id:
                raise ManagerError(
                    f"{redis.address} is not a Redis server, but a node of this cluster"
                )
            if follow_until:
                check_can_be_followed(redis)
            path = _record_path(redis, cluster_id)
            if not path.exists() and not force:
                _check_databases(redis, databases)
                _check_first_import(redis, client, path, databases)
            record = to_close.enter_context(closing(ImportRecord(path, redis.run_ids_text())))
            skipped = to_close.enter_context(
                closing(SkippedKeys(path.with_suffix(".left-out.jsonl")))
            )
            _check_imported_keys_remain(client, record, path)
            importer = Importer(
                redis, client, databases, record, skipped, is_following=bool(follow_until)
            )
            to_close.callback(importer.close)
            if follow_until:
                # Name the differences now, while the applications still run.
                _report_differences(*_compare_setup(redis, client, login), report)
                Follower(redis, client, importer, skipped, report, follow_until).run()
            else:
                _import_once(redis, importer, report)
            for sentence in sorted(skipped.warnings):
                report(sentence)
            are_logins_ready = _import_setup(redis, client, login, report)
            if left_out := skipped.save():
                raise ManagerError(
                    f"the two sides are not equal: {left_out}\n{_CURE}"
                    if follow_until
                    else left_out
                )
        except (OSError, KVError, sqlite3.Error) as error:
            raise ManagerError(
                f"the import has stopped: {str(error).rstrip('.')}. To continue, run the same command"
            ) from error
    if not are_logins_ready:
        keys = "Both sides are equal in their keys. " if follow_until else ""
        report(f"{keys}Check the logins named above before any application uses this cluster.")
    elif follow_until:
        report("Both sides are equal. Start your applications with the new addresses.")


def _compare_setup(
    redis: ImportSource, client: KVStoreClient, login: Login
) -> tuple[SettingsImport, UsersImport]:
    settings = SettingsImport(redis, client)
    return settings, UsersImport(redis, client, login, is_unprotected=settings.is_redis_unprotected)


def _report_differences(settings: SettingsImport, users: UsersImport, report: Report) -> None:
    for line in (*settings.notes, *users.notes, *users.problems):
        report(escaped_line(line))


def _import_setup(redis: ImportSource, client: KVStoreClient, login: Login, report: Report) -> bool:
    """Import the settings and users, and return whether all logins work here as in Redis."""
    settings, users = _compare_setup(redis, client, login)
    for line in chain(settings.apply(), users.apply()):
        report(escaped_line(line))
    _report_differences(settings, users, report)
    return not users.problems


def _import_once(redis: ImportSource, importer: Importer, report: Report) -> None:
    evicted = redis.evicted_count()
    try:
        importer.copy_functions()
    except (AccessError, BadRequestError, ManagerError) as error:
        report(f"The functions of Redis were not copied: {error}")
    importer.compare_all()
    importer.delete_helper_keys()
    report(f"{pluralize(importer.counts['came'], 'key')} came from {redis.address}.")
    if deleted := importer.counts["deleted"]:
        report(f"{pluralize(deleted, 'key')} had been deleted there, and were deleted here too.")
    if (evicted := redis.evicted_count() - evicted) > 0:
        report(
            f"Redis evicted {pluralize(evicted, 'key')} during the import, because its memory is full."
        )


def _connect_source(url: str, report: Report) -> ImportSource:
    try:
        return ImportSource(url, report)
    except (OSError, KVError) as error:
        raise ManagerError(f"the source does not answer: {error}") from error


def _record_path(redis: ImportSource, cluster_id: object) -> Path:
    """Return the path of the file that records what was imported from this Redis.

    The file's name contains the source's address. An earlier import may have connected to another
    node of the same Redis Cluster, so look for an existing file under each node's address.
    """
    paths = [
        Path(f"redis-{address.host}-{address.port}-to-{cluster_id}.imported")
        for address in redis.addresses
    ]
    return next((path for path in paths if path.exists()), paths[0])


def _check_databases(redis: ImportSource, count: int) -> None:
    """Raise ManagerError if Redis has keys in a database that this cluster lacks.

    There is no error if even the largest --databases would not help.
    """
    last = max(redis.databases(), default=0)
    if count <= last < DATABASES_MAX:
        raise ManagerError(
            f"there are keys in database {last}, but only {count} databases here. Give all nodes "
            f"--databases {last + 1} ({cluster_command('restart')} -- --databases {last + 1}), "
            "or leave those keys out with --force"
        )


def _check_first_import(
    redis: ImportSource, client: KVStoreClient, record: Path, databases: int
) -> None:
    """Raise ManagerError if a sample of Redis' keys shows that some are in this cluster already.

    Probably an earlier import ran in another directory, and left its record of imported keys there.
    Without that record, a key that clients have since deleted in this cluster looks like one that
    was never imported. This import would bring it back.
    """
    for number in redis.databases():
        if number >= databases:
            continue
        redis.select(number)
        some = [key for key in redis.sample_keys() if len(key) <= KEY_BYTES_MAX]
        with client.in_database(number) as its_client:
            local = its_client.execute("EXISTS", *some) if some else 0
        if local:
            raise ManagerError(
                f"{local} of {pluralize(len(some), 'key')} exist here already. If an earlier import has "
                f"copied them, run this command where its file {record} is. Otherwise add --force: keys "
                "that exist here keep their values, and all others are copied, even if they were deleted "
                "here"
            )


def _check_imported_keys_remain(client: KVStoreClient, record: ImportRecord, path: Path) -> None:
    """Raise ManagerError if keys were imported before, but their databases are now empty here.

    If an imported key is missing in this cluster, the import assumes that a client has deleted it
    on purpose, and does not copy it again. Without this check, the import would silently skip all
    the earlier keys.
    """
    if not record.has_imported_keys():
        return
    sizes = []
    for number in record.databases():
        with client.in_database(number) as its_client:
            sizes.append(its_client.dbsize())
    if not any(sizes):
        raise ManagerError(
            f"all keys of an earlier import are gone here. To copy them again, delete {path}"
        )
