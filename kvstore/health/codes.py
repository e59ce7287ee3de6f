"""Problem codes, each with its severity, summary and *cure*: the advice for the operator.

Rule 1: a released code keeps its name and meaning, because alerts and scripts select by it.
Rule 2: the codes are declared in order of seriousness. Of several problems, the one whose code
comes first goes into the one-line summary of the cluster's health.
Rule 3: a node can't tell whether a silent peer is dead, or only the link to it is cut. So a code's
cure must never tell the operator to start or kill that peer.

``kv-cluster manual CODE`` prints a code's texts. To add a code, declare it here, as critical if it
keeps clients from being served. Report it with ``set_alarm`` or in ``node_checks.py``, or in
``cluster_checks.py`` if it takes the reports of several nodes. Then add an incident to
``tests/kvstore/health/test_matrix.py`` that provokes the problem and applies its cure.
"""

from enum import StrEnum
from typing import Final

from kvstore.text import manual_links as links


class Severity(StrEnum):
    """How urgent a problem is."""

    CRITICAL = "critical"  # requests are refused or hang, on one node or on all nodes
    WARNING = "warning"  # requests are served, but a safeguard is gone or a limit is near
    INFO = "info"  # the cluster is still healthy


_CRITICAL, _WARNING, _INFO = Severity


class Code(StrEnum):
    """A kind of problem."""

    severity: Severity
    summary: str  # a few words for the one-line health summary; {nodes} is filled in
    cure: str
    section: str  # the heading of the section in TROUBLESHOOTING that covers this code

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
    NO_MAJORITY = ("NO_MAJORITY", _CRITICAL, "{nodes} can't reach a majority of the voters",
        "Bring back the missing nodes, or repair the network to them. If only this node is cut "
        "off, the others still serve.", links.LOST_QUORUM_SECTION)
    STRANDED = ("STRANDED", _CRITICAL, "the witness can't reach the node with the newest data",
        "Bring back the node that the message names, with its data directory.",
        links.STRANDED_SECTION)
    NODE_EMPTY = ("NODE_EMPTY", _CRITICAL, "the data of {nodes} is missing",
        "It can't join again without a majority. If its disk is only not mounted, mount it and "
        "restart the node. If most voters have lost their data, save a survivor's with "
        "`kv-cluster backup FILE --from-node HOST:PORT`, and restore that file.",
        links.LOST_QUORUM_SECTION)
    NOT_JOINED = ("NOT_JOINED", _CRITICAL, "{nodes} can't join a cluster yet",
        "The message says what the node waits for. If that is a node that runs, check `--host`, "
        "`--join`, and the firewall of its client port and peer port.", links.NOT_JOINED_SECTION)
    TWO_CLUSTERS = ("TWO_CLUSTERS", _CRITICAL, "there are two clusters",
        "Choose the cluster to keep. Back up the other one, stop all its nodes, and rebuild them.",
        links.SPLIT_BRAIN_SECTION)
    PAUSED = ("PAUSED", _CRITICAL, "requests hang, because clients are paused",
        "Send `CLIENT UNPAUSE` to any node. A restart does not end a pause.", links.PAUSE_SECTION)
    MEMORY_FULL = ("MEMORY_FULL", _CRITICAL, "writes are refused, because the memory is full",
        "Delete keys, or give the nodes more memory. If they have memory to spare, raise the limit "
        "with `CONFIG SET maxmemory SIZE`.", links.FULL_SECTION)
    DISK_FULL = ("DISK_FULL", _CRITICAL, "writes are refused, because a disk is almost full",
        "Delete keys, old backups or other files, or enlarge the volume.", links.FULL_SECTION)
    CLIENTS_FULL = ("CLIENTS_FULL", _CRITICAL, "new clients are refused by {nodes}",
        "Find the application with `kv-cluster top`, and close its connections with `CLIENT "
        "KILL`. Or raise the limit with `CONFIG SET maxclients NUMBER`.", links.CLIENTS_SECTION)
    SCRIPTS_REFUSED = ("SCRIPTS_REFUSED", _CRITICAL, "scripts are refused, because {nodes} lacks Lua",
        "Install the package lupa in that node's virtual environment, and restart the node. If no "
        "application needs scripts, send `SCRIPT FLUSH` instead.", links.DEPENDENCIES_SECTION)
    STATE_DIFFERS = ("STATE_DIFFERS", _CRITICAL, "the nodes' data differs",
        "Rebuild the node that differs, and keep its old data directory for a bug report.",
        links.STATE_DIFFERS_SECTION)
    HALTED = ("HALTED", _CRITICAL, "{nodes} can't apply the log",
        "Upgrade the node to the version that its message asks for.")
    DISK_STUCK = ("DISK_STUCK", _CRITICAL, "the disk of {nodes} takes no writes",
        "Free space on that disk. If it has failed, rebuild the node on another one.",
        links.SLOW_DISK_SECTION)
    NOT_SERVING = ("NOT_SERVING", _CRITICAL, "{nodes} can't serve requests now",
        "An election ends this within seconds. If it lasts longer, check that the node can reach "
        "the other nodes' peer ports.", links.NETWORK_SECTION)
    NODE_CLOSED = ("NODE_CLOSED", _CRITICAL, "{nodes} can't serve without the cluster's protection",
        "Restart the node with the flag that the message names. If you are removing that flag, "
        "restart all other nodes without it too.")
    LOGIN_REFUSED = ("LOGIN_REFUSED", _WARNING, "this tool's login is refused by {nodes}",
        "Set `KV_PASSWORD_FILE` to the file with the password, and with TLS set `KV_TLS_CA` too.",
        links.LOGIN_SECTION)
    NODE_DOWN = ("NODE_DOWN", _WARNING, "no answer from {nodes}",
        "It may have stopped, or only the network to it may be cut. Run `kv-cluster status`, "
        "which asks the node itself.", links.DEAD_NODE_SECTION)
    LOST_ENTRIES = ("LOST_ENTRIES", _WARNING, "acknowledged writes are missing on {nodes}",
        "Its disk loses synced data, or an old copy of it was put back. Rebuild the node on a "
        "good disk.", links.REBUILD_SECTION)
    CANT_CATCH_UP = ("CANT_CATCH_UP", _WARNING, "{nodes} can't catch up",
        "If its disk is full, free space there. Otherwise raise `--max-log` on all nodes.")
    LUA_MISSING = ("LUA_MISSING", _WARNING, "Lua is missing on {nodes}",
        "Install the package lupa in that node's virtual environment, and restart the node. If its "
        "Python was replaced, create the environment again first.", links.DEPENDENCIES_SECTION)
    DEPENDENCY_MISSING = ("DEPENDENCY_MISSING", _WARNING, "a package or Python is missing on {nodes}",
        "Install requirements.txt in that node's virtual environment, and restart the node. If its "
        "Python was replaced, create the environment again first.", links.DEPENDENCIES_SECTION)
    LINK_CUT = ("LINK_CUT", _WARNING, "two nodes can't reach each other",
        "Check the firewall between their peer ports, and their certificates. Stop no other node "
        "meanwhile.", links.NETWORK_SECTION)
    NOT_REACHED = ("NOT_REACHED", _WARNING, "this tool can't reach {nodes}",
        "The node runs. Check its load, and the firewall between this machine and its client "
        "port.",
        links.NETWORK_SECTION)
    REMOVED = ("REMOVED", _WARNING, "the cluster has removed {nodes}",
        "Stop it. To let it join again, rebuild it with an empty data directory.",
        links.REBUILD_SECTION)
    ADDRESS_UNKNOWN = ("ADDRESS_UNKNOWN", _WARNING, "the cluster lacks the address of {nodes}",
        "Check that its `--join` names a member that runs, and that the others can reach its "
        "`--advertise-host`.")
    CATCHING_UP = ("CATCHING_UP", _WARNING, "{nodes} must still catch up",
        "Wait: it needs no help, and a restart would delay it. Stop no other node meanwhile.")
    MEMORY_LOW = ("MEMORY_LOW", _WARNING, "the memory is almost full",
        "See what fills it with `kv-cluster memory`. Delete keys, or give the nodes more memory. If "
        "they have memory to spare, raise the limit with `CONFIG SET maxmemory SIZE`.",
        links.MEMORY_SECTION)
    MEMORY_EXCEEDED = ("MEMORY_EXCEEDED", _WARNING, "{nodes} takes more memory than its limit allows",
        "Look for large requests and replies with `CLIENT LIST`. If there are none, give the node "
        "more memory, or lower `--max-memory`.", links.MEMORY_SECTION)
    DISK_LOW = ("DISK_LOW", _WARNING, "the disk of {nodes} is filling up",
        "Delete old files from that disk, or enlarge the volume.", links.FULL_SECTION)
    CLIENTS_HIGH = ("CLIENTS_HIGH", _WARNING, "the limit of clients is near on {nodes}",
        "Look for a connection leak with `kv-cluster top`, or raise the limit with `CONFIG SET "
        "maxclients NUMBER`.", links.CLIENTS_SECTION)
    SAVE_FAILS = ("SAVE_FAILS", _WARNING, "{nodes} can't save the state, so the log grows",
        "Free space on its disk. The node then saves again by itself.", links.FULL_SECTION)
    DISK_SLOW = ("DISK_SLOW", _WARNING, "the disk of {nodes} is slow",
        "Keep other programs off that disk, or move the node to a faster one.",
        links.SLOW_DISK_SECTION)
    NODE_SLOW = ("NODE_SLOW", _WARNING, "answers of {nodes} are late",
        "Check the load of its machine, and its network for lost packets.",
        links.SLOW_NETWORK_SECTION)
    BACKUP_FAILS = ("BACKUP_FAILS", _WARNING, "scheduled backups fail",
        "Check that the directory in `--backup-to` is writable. If it lacks space, move old "
        "backups away or enlarge the disk. The node tries again after a minute.", links.BACKUPS_SECTION)
    BACKUP_COPY_FAILS = ("BACKUP_COPY_FAILS", _WARNING, "backups are not copied",
        "Read the output of `--backup-command` in the node's log, and try the command as the "
        "node's user.", links.BACKUPS_SECTION)
    BACKUP_OLD = ("BACKUP_OLD", _WARNING, "backups are overdue",
        "Check whether the directory in `--backup-to` hangs, or a backup takes longer than "
        "`--backup-every`.", links.BACKUPS_SECTION)
    LOG_ARCHIVE_SHORT = ("LOG_ARCHIVE_SHORT", _WARNING, "{nodes} can't keep the log for restores",
        "Enlarge its disk to the size in the message, or keep the log for a shorter time with "
        "`--backup-log`. The problem ends when no restore needs the deleted log.",
        links.BACKUPS_SECTION)
    BACKUPS_FEW = ("BACKUPS_FEW", _WARNING, "{nodes} can't keep all backups",
        "Enlarge the disk to the size in the message, move the backups with `--backup-to`, or lower "
        "`--backup-keep`.", links.BACKUPS_SECTION)
    RDB_SAVE_FAILS = ("RDB_SAVE_FAILS", _WARNING, "{nodes} can't write dump.rdb",
        "Remove the cause that the message names, and send `BGSAVE` to that node.")
    CERTIFICATE = ("CERTIFICATE", _WARNING, "a certificate of {nodes} expires or is refused",
        "Renew it with `kv-cluster certs DIR`, and copy the new files to the node. It needs no "
        "restart.", links.CERTIFICATE_SECTION)
    PASSWORD_FILE = ("PASSWORD_FILE", _WARNING, "{nodes} can't use the password file",
        "Repair the file that the message names. Until then the old passwords apply.")
    PASSWORDS_DIFFER = ("PASSWORDS_DIFFER", _WARNING, "the passwords of {nodes} differ from other nodes'",
        "Give every node the same password file.")
    PASSWORD_COPIED = ("PASSWORD_COPIED", _WARNING, "an old password may still be valid",
        "Send `ACL SETUSER default resetpass`. The passwords in the password file stay valid.",
        links.OLD_PASSWORD_SECTION)
    ACL_FILE = ("ACL_FILE", _WARNING, "a change in the ACL file of {nodes} is not applied",
        "If that file is outdated, replace it. Otherwise apply it with `kv-cluster import FILE`. If no "
        "line is left, send `ACL DELUSER NAME`.",
        links.ACL_FILE_SECTION)
    CLOCK_SKEW = ("CLOCK_SKEW", _WARNING, "the clock of {nodes} is wrong",
        "Set the clock of that machine, and keep it right with NTP.")
    PREFERRED_PRIMARY = ("PREFERRED_PRIMARY", _WARNING, "the preferred primary can't lead",
        "Set `--preferred-primary` on every node to the name of a voter that has the data.")
    KEYS_MOVED = ("KEYS_MOVED", _WARNING, "all keys have moved to another store",
        "Point the applications at the other store, and then stop this cluster.")
    OTHER = ("OTHER", _WARNING, "trouble on {nodes}",
        "Do what the message says.")
    OPEN_USER = ("OPEN_USER", _INFO, "a user needs no password at {nodes}",
        "Unless you want that, send `ACL SETUSER NAME >PASSWORD` and correct the user's line, or "
        "bind the node to 127.0.0.1.")
    OLD_VERSION = ("OLD_VERSION", _INFO, "an older version runs on {nodes}",
        "Upgrade the remaining nodes, one at a time.")
    SATURATED = ("SATURATED", _INFO, "requests queue at {nodes}",
        "Slow down the client that the message names, or spread its reads over the nodes.",
        links.OVERLOAD_SECTION)
    LEARNER_AWAY = ("LEARNER_AWAY", _INFO, "no answer from the learner {nodes}",
        "If it is permanently gone, remove it with `kv-cluster remove NAME`.")
    # fmt: on


# Replaces the usual advice for NODE_DOWN when neither ``kv-cluster`` nor any other node can reach
# the node. The usual advice is more cautious, because a single observer can't tell a dead node from
# a cut link.
NOBODY_HEARS_CURE: Final = (
    "No other node reports contact with it. Read its log (`journalctl -u kv-store`, its "
    "container's log, or NAME.log in --data-dir): if the node has stopped, start it, or rebuild it if its "
    "disk has failed. If it runs, check the network, and kill it only if it hangs."
)
# The advice to show for NOT_JOINED instead of the usual one, if a restore from a backup can't
# begin. The restore waits because some node is still running with its data from before the restore.
OLD_MEMBER_CURE: Final = (
    "Stop the node with the old cluster, move its data aside, and start it like the others."
)

# The codes which mean that a node, or the whole cluster, serves no requests at all.
OUTAGES: Final = frozenset(
    (
        *(Code.NO_MAJORITY, Code.STRANDED, Code.NOT_JOINED),
        *(Code.STATE_DIFFERS, Code.HALTED, Code.NOT_SERVING),
    )
)
