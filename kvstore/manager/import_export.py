"""Exports all data as JSON lines, and imports from a file or a running Redis.

An export is made from a backup, so it is a consistent snapshot of all databases. Each line
describes one key:

    {"key": "user:1", "value": {"name": "Ann"}}    a string that is a JSON document, verbatim
    {"key": "greeting", "text": "hello"}           any other UTF-8 string
    {"key": "logo", "base64": "iVBORw0..."}        a binary string
    {"key": "jobs", "list": ["a", "b"]}            a collection

A binary key name is in "key_base64". A line has "database" unless that is 0, and "expires_ms", in
Unix time, if the key expires. ``kvstore/client/json_collections.py`` defines the collections.

``kvstore/client/jsonl_record_parser.py`` reads these lines, for ``kv-cluster import`` and
``kv-client --load``.
"""

import base64
import json
from collections.abc import Callable, Iterator, Sequence
from io import TextIOWrapper
from pathlib import Path
from typing import Final

from kvstore.client import KVStoreClient
from kvstore.client.aof_detection import find_aof
from kvstore.client.json_collections import to_json
from kvstore.client.loader import LARGE_VALUE_TIMEOUT_S, LoadError, load
from kvstore.client.login import Login
from kvstore.errors import KVError
from kvstore.node.access.acl_file import is_acl_file
from kvstore.protocol.json_values import check_json
from kvstore.settings.address import Address
from kvstore.settings.passwords import DEFAULT_USER
from kvstore.settings.redis_directives import is_redis_conf
from kvstore.store.data.rdb import rdb_file_reader
from kvstore.store.data.rdb.file_format import MAGIC, has_rdb_magic
from kvstore.store.data.rdb_value_conversion import export_value
from kvstore.text.progress_reports import ManagerError, Report, pluralize
from raft.storage.disk import create_owner_only_file, sync, sync_directory
lazy from kvstore.manager import acl_users, backups
lazy from kvstore.manager.migration import redis_import
lazy from kvstore.node.persistence.snapshots import load_state_from_db_file

# ---- Export --------------------------------------------------------------------------------------


_EXPORT_PREFIX: Final = b'{"key'  # Each line of an export begins with the field key or key_base64.


def export_jsonl(source: Address, path: Path, progress: Report) -> str:
    """Write a node's data to ``path`` as JSON lines; returns a summary. Raises ManagerError."""
    state = path.with_name(f"{path.name}.state.partial")
    partial = path.with_name(f"{path.name}.partial")
    try:
        _check_is_free_or_export(path)
        state.unlink(missing_ok=True)  # An interrupted export may have left it.
        backups.receive_backup(source, state, progress, whole=False)
        count = 0
        with TextIOWrapper(create_owner_only_file(partial), encoding="utf-8") as file:
            for line in _export_lines(state):
                file.write(json.dumps(line, ensure_ascii=False) if isinstance(line, dict) else line)
                file.write("\n")
                count += 1
                if not count % 100_000:
                    progress(f"{count:,} keys are written")
            file.flush()
            # Without the sync, a power cut after the rename could leave an empty file.
            sync(file.fileno())
        partial.replace(path)
        sync_directory(path.parent)
    except OSError as error:
        raise ManagerError(f"no export was made: {error}") from error
    finally:
        state.unlink(missing_ok=True)
        partial.unlink(missing_ok=True)
    return pluralize(count, "key")


def _check_is_free_or_export(path: Path) -> None:
    """Raise ManagerError if ``path`` has something else than lines of JSON. Also raises OSError.

    An export is no substitute even for a backup, because it lacks users, settings and functions.
    """
    if not path.is_file():
        return
    with path.open("rb") as file:
        beginning = file.read(len(_EXPORT_PREFIX))
    if not _EXPORT_PREFIX.startswith(beginning):
        raise ManagerError(
            f"no export was made: it would replace {path}, which is no export. Name another file, such as "
            f"{path.name}.jsonl, or delete that one first"
        )


def _export_lines(state: Path) -> Iterator[dict[str, object] | str]:
    _, store = load_state_from_db_file(state)
    offset_ms = store.cluster_level.clock_offset_ms
    for keys in store.databases:
        for key in keys:
            row = keys.row(key)
            assert row is not None
            expires_at_ms, content = keys.expiry_ms(key), export_value(keys, row[3])
            fields: dict[str, object] = encode_bytes_field("key", key)
            if keys.number:
                fields["database"] = keys.number
            if expires_at_ms is not None:
                fields["expires_ms"] = expires_at_ms + offset_ms
            if not isinstance(content, bytes):
                yield fields | to_json(content)
            elif (document := _parse_single_line_json(content)) is None:
                yield fields | encode_bytes_field("text", content)
            else:
                # Insert the document verbatim. Encoding it again would turn 1.10 into 1.1.
                yield f'{json.dumps(fields, ensure_ascii=False)[:-1]}, "value": {document}}}'


def encode_bytes_field(name: str, data: bytes) -> dict[str, object]:
    """Return the JSON field for these bytes: as text if they are UTF-8, and otherwise in Base64."""
    try:
        return {name: data.decode()}
    except UnicodeDecodeError:
        other = "base64" if name == "text" else f"{name}_base64"
        return {other: base64.b64encode(data).decode()}


def _parse_single_line_json(value: bytes) -> str | None:
    """Return the value as text if it is a JSON object or array on one line, or else None."""
    # Don't treat a value with leading or trailing whitespace as JSON, because an import would lose
    # that whitespace.
    if value[:1] + value[-1:] not in (b"{}", b"[]") or b"\n" in value or b"\r" in value:
        return None
    try:
        text = value.decode()
        return text if isinstance(check_json(text), dict | list) else None
    except ValueError:
        return None


# ---- Import --------------------------------------------------------------------------------------


def import_data(
    source: str,
    nodes: Sequence[Address],
    login: Login,
    report: Report,
    *,
    force: bool = False,
    follow_until: Callable[[], bool] | None = None,
) -> None:
    """Import from the URL of a running Redis, or from a ``dump.rdb``, JSON lines or an ACL file.

    Without ``force``, an import is refused if the cluster already has some of the keys, or if it
    would change a user. So is one from a URL if the cluster has too few databases, and a dump if the
    append-only file beside it is newer. Raises ManagerError on failure, and also if some data was
    skipped. ``redis_import.import_keys`` explains ``follow_until``, which is only for a URL.
    """
    path = Path(source)
    if "://" not in source and path.is_dir():
        raise ManagerError(
            f"{path} is a directory: name a file in it, such as dump.rdb. For an append-only file, "
            f"{rdb_file_reader.AOF_IMPORT_ADVICE}"
        )
    if "://" in source or not (path.is_file() or is_acl_file(path)):
        redis_import.import_keys(
            source, nodes, login, report, force=force, follow_until=follow_until
        )
        return
    addresses = [str(node) for node in nodes]
    try:
        if is_acl_file(path) and not (path.suffix == ".conf" and is_redis_conf(path)):
            with KVStoreClient(addresses, login=login) as client:
                acl_users.import_users(path, client, login.user or DEFAULT_USER, report)
            return
        if not force:
            _check_dump_is_current(path)
        with KVStoreClient(addresses, timeout_s=LARGE_VALUE_TIMEOUT_S, login=login) as client:
            if not load(client, path, None, report, force=force):
                raise ManagerError(f"some keys or lines were left out: see {path}.left-out.jsonl")
    except KVError as error:
        raise ManagerError(
            f"{str(error).rstrip('.')}. To continue, run the same command"
        ) from error
    except (OSError, LoadError) as error:
        raise ManagerError(str(error)) from error


def _check_dump_is_current(path: Path) -> None:
    """Raise ManagerError if this is an RDB dump with a newer append-only file beside it.

    Such a dump lacks the latest writes. Also raises OSError.
    """
    with path.open("rb") as file:
        is_dump = has_rdb_magic(file.read(len(MAGIC)))
    if is_dump and (log := find_aof(path)) and log.seems_newer:
        raise ManagerError(
            f"{path} seems outdated: the append-only file {log.path} is newer, and Redis would read that. "
            f"So {rdb_file_reader.AOF_IMPORT_ADVICE}. To import the dump all the same, add --force"
        )
