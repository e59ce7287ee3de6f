"""Preflight checks of a migration: what blocks it, and what it changes for applications."""

from collections.abc import Iterable, Mapping
from typing import Any, Final, NamedTuple, cast

from kvstore.client.node_connection import parse_json_reply
from kvstore.errors import KVError
from kvstore.manager.migration.source_cluster import SourceCluster
from kvstore.manager.migration.target_store import TargetStore
from kvstore.text import manual_links
from kvstore.text.progress_reports import pluralize

OLDEST_VERSION: Final = (7, 0)  # the oldest Redis that accepts our DUMP payloads


class PreflightReport(NamedTuple):
    """The problems that block a migration, and notes for the operator."""

    problems: list[str]
    notes: list[str]


def run_preflight(
    source: SourceCluster, target: TargetStore, info: Mapping[str, Any]
) -> PreflightReport:
    """Check whether the source's keys can be migrated to the target.

    ``info`` comes from ``source.migration_info()``. Raises OSError or KVError.
    """
    masters = target.masters()
    if any(redis.cluster_id() is not None for redis in masters):
        return PreflightReport(
            ["The target is a store like this one: create a Redis or Valkey Cluster"], []
        )
    problems = []
    if min(redis.version() for redis in masters) < OLDEST_VERSION:
        problems.append("The target is older than Redis 7.0: upgrade it")
    there = sum(cast(int, redis.ask("DBSIZE")) for redis in masters)
    if there and target.read_marker().decode() != info["cluster_id"]:
        some = next(page for redis in masters for page in redis.scan_pages() if page)[0]
        problems.append(
            f"The target has {pluralize(there, 'key')} already, such as {some.decode(errors='replace')!r}: "
            "it has to be empty"
        )
    here = str(parse_json_reply(source.ask("STATUS"))["host"])
    if wrong := unreachable_target_host(here, (shard.master.host for shard in target.shards)):
        problems.append(
            f"Programs on other hosts would be sent to {wrong}, which is their own: the target needs an "
            "address that they reach (for a single server, the one in its URL)"
        )
    if others := other_databases_problem(info):
        problems.append(others)
    hashes = info["expiring_hashes"]
    if hashes and not all(redis.has_command("HPEXPIREAT") for redis in masters):
        problems.append(
            f"Fields of hashes expire ({hashes:,} of the hashes have such), which needs Redis 7.4 or "
            "Valkey 9 in the target"
        )
    return PreflightReport(problems, _notes(source, target))


def unreachable_target_host(here: str, targets: Iterable[str]) -> str:
    """Return a loopback host among ``targets`` that remote clients could not reach, or "".

    ``here`` is this cluster's host. If it is a loopback address too, all clients are local.
    """
    if _is_loopback(here):
        return ""
    return next(filter(_is_loopback, targets), "")


def _is_loopback(host: str) -> bool:
    return host in ("localhost", "::1") or host.startswith("127.")


def other_databases_problem(info: Mapping[str, Any]) -> str:
    """Return an error message if a database other than 0 has keys, or else ""."""
    numbers = info["other_databases"]
    if not numbers:
        return ""
    return (
        f"There are keys in database {', '.join(map(str, numbers))}, but the target gets only "
        "database 0. Select each of these databases, and copy its keys to other names in "
        "database 0 (COPY key other-name DB 0), or delete them (FLUSHDB). A single server gets "
        f"all databases as a replica: see {manual_links.BACK_TO_REDIS}"
    )


def _notes(source: SourceCluster, target: TargetStore) -> list[str]:
    notes = []
    if target.is_cluster:
        notes.append(
            "Programs need a client for Redis Cluster. All keys of one command, transaction or script "
            "have to be in one slot: give them the same {tag} in their names. There is no SELECT"
        )
    try:
        users = len(cast("list[bytes]", source.ask("ACL", "LIST")))
    except KVError:  # Our user may lack the permission for ACL LIST.
        users = 0
    if users > 1:
        notes.append(f"Users stay here ({users:,}): make them in the target (ACL SETUSER)")
    return notes
