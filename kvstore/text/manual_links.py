"""The command names and manual links that messages use, and the layout of ``--help``.

In a source checkout, messages name the files, such as ``python cluster_manager.py`` and
``docs/SECURITY.md``. An installed copy names its commands instead, such as ``kv-cluster manual
security``. ``tests/project/test_manual.py`` checks that every linked page and section exists.

Rule: a suggested command acts on the cluster that the user has named, so only ``cluster_command``
builds one. If the cluster is not known, the command has a placeholder, and never falls back to the
default cluster. ``tests/kvstore/cli/test_hints.py`` finds commands that are built in another way.
"""

import argparse
import os
import re
import shlex
import sys
import textwrap
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Final, NamedTuple

_ROOT: Final = os.path.dirname(os.path.dirname(os.path.dirname(os.path.abspath(__file__))))
_INSTALLED_MANUAL: Final = os.path.join(_ROOT, "kvstore", "manual")
# The directory with README.md and docs/.
MANUAL_ROOT: Final = _INSTALLED_MANUAL if os.path.isdir(_INSTALLED_MANUAL) else _ROOT
# Whether messages should say ``python cluster_manager.py`` instead of ``kv-cluster``, and so on.
# Being in a source checkout is not enough: after `pip install -e .`, ``kv-cluster`` runs from the
# checkout too. So ``sys.argv[0]`` is checked as well.
_RUNS_FROM_CLONE: Final = os.path.exists(os.path.join(_ROOT, "docs/QUICKSTART.md")) and (
    os.path.basename(sys.argv[0]) not in ("kv-cluster", "kv-client", "kv-store-server")
)
CLUSTER: Final = "python cluster_manager.py" if _RUNS_FROM_CLONE else "kv-cluster"
CLIENT: Final = "python example_client.py" if _RUNS_FROM_CLONE else "kv-client"
SERVER: Final = "python kv_store_server.py" if _RUNS_FROM_CLONE else "kv-store-server"
SERVER_NAME: Final = SERVER.removeprefix("python ")
# The name with which kv-cluster begins its errors.
ERROR_PREFIX: Final = "cluster_manager" if _RUNS_FROM_CLONE else CLUSTER


def _link(page: str, section: str = "") -> str:
    if _RUNS_FROM_CLONE:
        return f'docs/{page}.md ("{section}")' if section else f"docs/{page}.md"
    return f"kv-cluster manual {page.lower()}" + (f' "{section}"' if section else "")


def troubleshooting(section: str) -> str:
    """Return a link to this section of the troubleshooting guide."""
    return _link("TROUBLESHOOTING", section)


# The titles of the TROUBLESHOOTING sections that health and slowness reports refer to.
STRANDED_SECTION: Final = "Two of three are not enough"
SPLIT_BRAIN_SECTION: Final = "Split brain: two clusters"
DEAD_NODE_SECTION: Final = "A node is dead"
NETWORK_SECTION: Final = "A node runs, but can't be reached"
LOST_QUORUM_SECTION: Final = "Lost quorum and disaster recovery"
REBUILD_SECTION: Final = "Rebuild a node"
STATE_DIFFERS_SECTION: Final = "The nodes' data differs"
FULL_SECTION: Final = "Disk or memory is full"
MEMORY_SECTION: Final = "What fills the memory?"
LOGIN_SECTION: Final = "A tool's login is refused"
OLD_PASSWORD_SECTION: Final = "An old password may still be valid"
ACL_FILE_SECTION: Final = "A change in the ACL file is not applied"
NOT_JOINED_SECTION: Final = "A new node does not join"
CLIENTS_SECTION: Final = "A connection leak: too many clients"
PAUSE_SECTION: Final = "Requests hang or time out"
BACKUPS_SECTION: Final = "Backups fail or are overdue"
CERTIFICATE_SECTION: Final = "A certificate expires"
DEPENDENCIES_SECTION: Final = "A node lacks Lua or a package"
MESSAGES_SECTION: Final = "Messages, and what to do"
SLOW_DISK_SECTION: Final = "A slow disk"
SLOW_NETWORK_SECTION: Final = "A slow network"
SLOW_COMMAND_SECTION: Final = "A slow command or script"
LARGE_REPLY_SECTION: Final = "A large reply"
OVERLOAD_SECTION: Final = "An overloaded node"

MESSAGES: Final = troubleshooting(MESSAGES_SECTION)
DEPENDENCIES: Final = troubleshooting(DEPENDENCIES_SECTION)
LOST_QUORUM: Final = troubleshooting(LOST_QUORUM_SECTION)
STRANDED: Final = troubleshooting(STRANDED_SECTION)
SPLIT_BRAIN: Final = troubleshooting(SPLIT_BRAIN_SECTION)
REBUILD: Final = troubleshooting(REBUILD_SECTION)
DISK_FULL: Final = troubleshooting(FULL_SECTION)
NEW_ADDRESSES: Final = _link("CLUSTERING", "New addresses and names")
OFF_SITE: Final = _link("BACKUPS", "Off-site backups in an S3 bucket")
SECURITY: Final = _link("SECURITY")
MISSING: Final = _link("FROM_REDIS", "What is missing")
IMPORT: Final = _link("FROM_REDIS", "Import your data")
REDIS_CONF: Final = _link("IN_PLACE_OF_REDIS", "redis.conf: the same settings here")
REPLACING_REDIS: Final = _link("IN_PLACE_OF_REDIS", "Replace Redis, and keep its keys")
RESTORE_A_DUMP: Final = _link("IN_PLACE_OF_REDIS", "Restore a dump, or switch a second time")
BACK_IN_PLACE: Final = _link("IN_PLACE_OF_REDIS", "Change back to Redis")
BACK_TO_REDIS: Final = _link("FROM_REDIS", "Go back to Redis")

# The last lines of each ``--help``.
MANUAL: Final = "To read or search the manual: kv-cluster manual [PAGE] [WORDS]"

# The subcommands of kv-cluster that need the nodes' files or processes, and those for which
# --endpoints will do. The others act on no cluster.
LOCAL_SUBCOMMANDS: Final = frozenset(["start", "stop", "restart", "add", "replace", "restore"])
REMOTE_SUBCOMMANDS: Final = frozenset(
    [
        "status",
        "monitor",
        "top",
        "memory",
        "remove",
        "failover",
        "backup",
        "export",
        "import",
        "move",
    ]
)
# A command in the cure of a problem, such as `kv-cluster remove NAME`.
_COMMAND_IN_CURE: Final = re.compile(r"`kv-cluster ([a-z]+)([^`]*)`")


class NamedCluster(NamedTuple):
    """How a command line selects a cluster, and logs in to it. All texts are quoted for a shell."""

    # The flags that select the cluster's directory: "" for the default one, and None if unknown.
    local_flags: str | None = None
    endpoints: str = ""  # the value of --endpoints, which is used wherever a subcommand has that
    variables: str = ""  # assignments such as KV_TLS_CA=ca.pem, but never a password
    secret_flag: str = ""  # --cluster-secret-file, with which ``status`` needs no login

    @classmethod
    def in_directory(
        cls, data_dir: Path, nodes: int | None = None, base_port: int | None = None
    ) -> NamedCluster:
        """Name a cluster on this machine. Give its layout only if no ``cluster.json`` has that."""
        # Without --data-dir, KV_ENDPOINTS would select the cluster.
        is_default = data_dir == Path("data") and not os.environ.get("KV_ENDPOINTS")
        given = {"--data-dir": not is_default and data_dir, "--nodes": nodes}
        given |= {"--base-port": base_port}
        return cls(" ".join(format_flag(flag, value) for flag, value in given.items() if value))

    @classmethod
    def at(cls, *addresses: object) -> NamedCluster:
        """Name a cluster by the addresses of some of its nodes."""
        return cls(endpoints=shlex.quote(",".join(map(str, addresses))))


def format_flag(flag: str, value: object) -> str:
    """Format a flag and its value for a shell."""
    text = str(value)
    return f"{flag}{'=' if text.startswith('-') else ' '}{shlex.quote(text)}"


# The main thread of a program sets this, before it starts other threads.
_named_cluster = NamedCluster()


@contextmanager
def commands_for(cluster: NamedCluster) -> Iterator[None]:
    """Inside the ``with`` block, the commands that messages suggest act on this cluster."""
    global _named_cluster
    _named_cluster = cluster
    try:
        yield
    finally:
        _named_cluster = NamedCluster()


def cluster_command(name: str, operand: str = "", *, cluster: NamedCluster | None = None) -> str:
    """Return a command to suggest in a message, like ``kv-cluster remove node4 --data-dir shop``.

    It acts on ``cluster``, which defaults to the one of ``commands_for``. The caller may append
    further flags.
    """
    return _build_command(name, operand and shlex.quote(operand), cluster)


def complete_commands(cure: str) -> str:
    """Return the cure of a problem, with its commands as ``cluster_command`` would write them."""
    return _COMMAND_IN_CURE.sub(
        lambda found: f"`{_build_command(found[1], found[2].strip())}`", cure
    )


def _build_command(name: str, arguments: str, cluster: NamedCluster | None = None) -> str:
    if name not in LOCAL_SUBCOMMANDS | REMOTE_SUBCOMMANDS:
        return f"{CLUSTER} {name} {arguments}".rstrip()
    cluster = cluster or _named_cluster
    if name in REMOTE_SUBCOMMANDS and (cluster.endpoints or cluster.local_flags is None):
        place = f"--endpoints {cluster.endpoints or 'HOST:PORT'}"
    elif cluster.local_flags is None:
        # The command is for a node's machine, which does not have this machine's login files.
        place, cluster = "--data-dir DIR", NamedCluster()
    else:
        place = cluster.local_flags
    secret_flag = cluster.secret_flag if name == "status" else ""
    return " ".join(filter(None, (cluster.variables, CLUSTER, name, arguments, place, secret_flag)))


class HelpFormatter(argparse.RawDescriptionHelpFormatter):
    """Puts each option's help below the option.

    In a source checkout, it also replaces the names of installed programs: ``kv-cluster`` becomes
    ``python cluster_manager.py``, for example.
    """

    def __init__(self, prog: str) -> None:
        super().__init__(prog, max_help_position=6)

    def format_help(self) -> str:
        text = super().format_help()
        text = text.replace("kv-cluster", CLUSTER).replace("kv-client", CLIENT)
        return text.replace("kv-store-server", SERVER)

    def _split_lines(self, text: str, width: int) -> list[str]:
        # Don't break lines at hyphens, or a search for a flag's name would miss it.
        return textwrap.wrap(" ".join(text.split()), width, break_on_hyphens=False)
