"""Problem codes, each with its severity, summary and cure. TROUBLESHOOTING's table is made from them.

Rule 1: a released code keeps its name and meaning, because alerts and scripts select by it.
Rule 2: the codes are in order of seriousness, so the first that applies is the headline.
"""

from __future__ import annotations

from enum import StrEnum
from typing import Final

from kvstore.text import manual_links as links


class Severity(StrEnum):
    """How urgent a problem is."""

    CRITICAL = "critical"  # requests are refused or hang, at one node or at all
    WARNING = "warning"  # requests are served, but a safeguard is gone or a limit is near
    INFO = "info"  # the cluster is still healthy


_CRITICAL, _WARNING, _INFO = Severity


class Code(StrEnum):
    """A kind of problem."""

    severity: Severity
    summary: str  # for the headline; it may have the field {nodes}
    cure: str
    section: str  # the heading in TROUBLESHOOTING that says more

    def __new__(
        cls,
        name: str,
        severity: Severity = _WARNING,
        summary: str = "",
        cure: str = "",
        section: str = links.MESSAGES_SECTION,
    ) -> Code:
        code = str.__new__(cls, name)
        code._value_ = name
        code.severity, code.summary, code.cure, code.section = severity, summary, cure, section
        return code

    # fmt: off
    NO_MAJORITY = ("NO_MAJORITY", _CRITICAL, "no majority of the voters follows a primary",
        "Start the missing nodes.", links.LOST_QUORUM_SECTION)
    STRANDED = ("STRANDED", _CRITICAL, "the node with the newest data is down",
        "Start it.", links.STRANDED_SECTION)
    NOT_JOINED = ("NOT_JOINED", _CRITICAL, "{nodes} can't join a cluster yet",
        "Start the others, or correct `--join`.")
    TWO_CLUSTERS = ("TWO_CLUSTERS", _CRITICAL, "there are two clusters",
        "Rebuild the nodes of one.", links.SPLIT_BRAIN_SECTION)
    PAUSED = ("PAUSED", _CRITICAL, "requests hang, because clients are paused",
        "Send `CLIENT UNPAUSE`; no restart ends a pause.")
    MEMORY_FULL = ("MEMORY_FULL", _CRITICAL, "writes are refused, because the memory is full",
        "Delete keys, or raise `maxmemory`.", links.FULL_SECTION)
    DISK_FULL = ("DISK_FULL", _CRITICAL, "writes are refused, because a disk is almost full",
        "Free disk space.", links.FULL_SECTION)
    CLIENTS_FULL = ("CLIENTS_FULL", _CRITICAL, "new clients are refused by {nodes}",
        "Use `CLIENT KILL`, or raise `maxclients`.")
    STATE_DIFFERS = ("STATE_DIFFERS", _CRITICAL, "the nodes' data differs",
        "Rebuild the node that differs.", links.STATE_DIFFERS_SECTION)
    HALTED = ("HALTED", _CRITICAL, "{nodes} can't apply the log",
        "Start the version that it asks for.")
    DISK_STUCK = ("DISK_STUCK", _CRITICAL, "the disk of {nodes} takes no writes",
        "Free space, or replace the disk.", links.SLOW_DISK_SECTION)
    NOT_SERVING = ("NOT_SERVING", _CRITICAL, "{nodes} can't serve requests now",
        "Unless an election ends it, check its links.")
    LOGIN_REFUSED = ("LOGIN_REFUSED", _WARNING, "this tool's login is refused by {nodes}",
        "Set its password and TLS variables.", links.LOGIN_SECTION)
    NODE_DOWN = ("NODE_DOWN", _WARNING, "no answer from {nodes}",
        "Start it; if it hangs, kill it first.", links.DEAD_NODE_SECTION)
    LOST_ENTRIES = ("LOST_ENTRIES", _WARNING, "acknowledged writes are missing on {nodes}",
        "Rebuild it on a good disk.", links.REBUILD_SECTION)
    CANT_CATCH_UP = ("CANT_CATCH_UP", _WARNING, "{nodes} can't catch up",
        "Free its disk, or raise `--max-log` everywhere.")
    LINK_CUT = ("LINK_CUT", _WARNING, "two nodes can't reach each other",
        "Check the peer port's firewall, and certificates. Stop no other node.")
    REMOVED = ("REMOVED", _WARNING, "the cluster has removed {nodes}",
        "Stop it, or rebuild it to join again.", links.REBUILD_SECTION)
    ADDRESS_UNKNOWN = ("ADDRESS_UNKNOWN", _WARNING, "the cluster lacks the address of {nodes}",
        "Check `--join` and `--advertise-host`.")
    CATCHING_UP = ("CATCHING_UP", _WARNING, "{nodes} must still catch up",
        "Wait. Stop no other node.")
    MEMORY_LOW = ("MEMORY_LOW", _WARNING, "the memory is almost full",
        "Delete keys, or raise `maxmemory`.", links.MEMORY_SECTION)
    DISK_LOW = ("DISK_LOW", _WARNING, "the disk of {nodes} is filling up",
        "Free disk space.", links.FULL_SECTION)
    CLIENTS_HIGH = ("CLIENTS_HIGH", _WARNING, "the limit of clients is near on {nodes}",
        "Look for a connection leak, or raise `maxclients`.")
    SAVE_FAILS = ("SAVE_FAILS", _WARNING, "{nodes} can't save the state, so the log grows",
        "Free space; it retries by itself.", links.FULL_SECTION)
    DISK_SLOW = ("DISK_SLOW", _WARNING, "the disk of {nodes} is slow",
        "Keep other programs off it.", links.SLOW_DISK_SECTION)
    NODE_SLOW = ("NODE_SLOW", _WARNING, "answers of {nodes} are late",
        "Check its load and network.", links.SLOW_NETWORK_SECTION)
    BACKUP_FAILS = ("BACKUP_FAILS", _WARNING, "scheduled backups fail",
        "Check `--backup-to`; it retries after a minute.")
    BACKUP_COPY_FAILS = ("BACKUP_COPY_FAILS", _WARNING, "backups are not copied",
        "Read `--backup-command`'s output in the log.")
    BACKUP_OLD = ("BACKUP_OLD", _WARNING, "backups are overdue",
        "Check how long backups take.")
    LOG_ARCHIVE_SHORT = ("LOG_ARCHIVE_SHORT", _WARNING, "{nodes} can't keep the log for restores",
        "Free disk space, or lower `--backup-log`.")
    RDB_SAVE_FAILS = ("RDB_SAVE_FAILS", _WARNING, "{nodes} can't write dump.rdb",
        "Remove the cause, and send `BGSAVE`.")
    CERTIFICATE = ("CERTIFICATE", _WARNING, "a certificate of {nodes} expires or is refused",
        "Run `kv-cluster certs DIR`.")
    PASSWORD_FILE = ("PASSWORD_FILE", _WARNING, "{nodes} can't use the password file",
        "Repair it; old passwords still apply.")
    PASSWORDS_DIFFER = ("PASSWORDS_DIFFER", _WARNING, "the passwords of {nodes} differ from other nodes'",
        "Give every node the same password file.")
    PASSWORD_COPIED = ("PASSWORD_COPIED", _WARNING, "an old password may still be valid",
        "Send `ACL SETUSER default resetpass`; the file's passwords stay.", links.OLD_PASSWORD_SECTION)
    ACL_FILE = ("ACL_FILE", _WARNING, "a change in the ACL file of {nodes} is not applied",
        "Run `kv-cluster import FILE`; delete users with `ACL DELUSER`.", links.ACL_FILE_SECTION)
    CLOCK_SKEW = ("CLOCK_SKEW", _WARNING, "the clock of {nodes} is wrong",
        "Set it, and run NTP.")
    PREFERRED_PRIMARY = ("PREFERRED_PRIMARY", _WARNING, "the preferred primary can't lead",
        "Name a voter with data.")
    KEYS_MOVED = ("KEYS_MOVED", _WARNING, "all keys have moved to another store",
        "Stop this cluster once unused.")
    OTHER = ("OTHER", _WARNING, "trouble on {nodes}",
        "Read its message: versions before 0.9.0 report no codes.")
    OLD_VERSION = ("OLD_VERSION", _INFO, "an older version runs on {nodes}",
        "Finish the upgrade.")
    SATURATED = ("SATURATED", _INFO, "requests queue at {nodes}",
        "Slow down or spread the work that it names.", links.OVERLOAD_SECTION)
    LEARNER_AWAY = ("LEARNER_AWAY", _INFO, "no answer from the learner {nodes}",
        "If it is permanently gone: `kv-cluster remove NAME`.")
    # fmt: on


# Why a node, or the whole cluster, serves nothing.
OUTAGES: Final = frozenset(
    (
        *(Code.NO_MAJORITY, Code.STRANDED, Code.NOT_JOINED),
        *(Code.STATE_DIFFERS, Code.HALTED, Code.NOT_SERVING),
    )
)
