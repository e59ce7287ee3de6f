"""The table of ``kv-cluster``'s subcommands and flags.

It is the single source of the parser (``parsing.py``), of each ``--help`` and
of the shell completion (``completion.py``).
"""

import argparse
import re
from collections.abc import Callable, Mapping
from contextlib import suppress
from dataclasses import dataclass, field
from ipaddress import ip_address
from pathlib import Path
from typing import Final

from kvstore.health.long_steps import STALLED_S
from kvstore.manager.defaults import BASE_PORT_DEFAULT, NODES_DEFAULT, TIMEOUT_S_DEFAULT
from kvstore.settings.address import Address
from kvstore.settings.config import PEER_PORT_OFFSET
from kvstore.settings.endpoints import DEFAULT_PORT, ENDPOINTS_VARIABLE
lazy from kvstore.client.login import parse_endpoints
lazy from kvstore.manager.node_client import current_login, use_login

DATA_DIR_DEFAULT: Final = Path("data")
SHELLS: Final = ("bash", "zsh", "fish")


def _parse_seconds(text: str) -> float:
    with suppress(ValueError):
        if 0 < (seconds := float(text)) < float("inf"):
            return seconds
    raise argparse.ArgumentTypeError(f"expected seconds, more than 0, not {text!r}")


def _parse_database(text: str) -> int | str:
    if text != "all" and not text.isdecimal():
        raise argparse.ArgumentTypeError(f"expected a database's number, or all, not {text!r}")
    return text if text == "all" else int(text)


def _parse_database_number(text: str) -> int:
    if not text.isdecimal():
        raise argparse.ArgumentTypeError(f"expected the number of a database, not {text!r}")
    return int(text)


def _parse_hosts(text: str) -> list[str]:
    """Parse a comma-separated list of host names and IP addresses for certificates.

    Anything else, such as HOST:PORT, is refused, because such a certificate would match no host.
    """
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


def adopt_endpoints(text: str) -> tuple[Address, ...]:
    """Parse addresses or URLs such as ``rediss://HOST:PORT``, and return the addresses.

    Any user, password or TLS setting in the URLs becomes this process's login.
    """
    try:
        addresses, login = parse_endpoints(text, current_login())
    except ValueError as error:
        raise argparse.ArgumentTypeError(str(error)) from None
    use_login(login)
    return tuple(addresses)


@dataclass(frozen=True, slots=True)
class Flag:
    """How a flag's value is parsed. A flag without a ``metavar`` takes no value."""

    metavar: str = ""
    parse: Callable[[str], object] = str
    default: object = None


FLAGS: Final[Mapping[str, Flag]] = {
    "--timeout": Flag("SECONDS", _parse_seconds),
    "--nodes": Flag("N", int),
    "--base-port": Flag("PORT", int),
    "--data-dir": Flag("DIR", Path),
    "--endpoints": Flag("HOST[:PORT],...", adopt_endpoints),
    "--cluster-secret-file": Flag("FILE", Path),
    "--to": Flag("FILE"),
    "--from": Flag("DIR"),
    "--from-node": Flag("NAME|HOST:PORT"),
    "--at": Flag("TIME"),
    "--keys": Flag("PATTERN"),
    "--db": Flag("NUMBER|all", _parse_database),
    "--to-db": Flag("NUMBER", _parse_database_number),
    "--hosts": Flag("HOST,...", _parse_hosts),
    **dict.fromkeys(("--learner", "--witness", "--json", "--wait", "--watch"), Flag()),
    **dict.fromkeys(("--force", "--dry-run", "--back", "--all", "--once", "--follow"), Flag()),
    "--restore-unprotected": Flag(),
}
MUTUALLY_EXCLUSIVE: Final = (("--learner", "--witness"), ("--dry-run", "--back"))
# Every subcommand that has --data-dir accepts all of these flags, even if it does not list them. So
# a script can pass the same flags to each subcommand.
COMMON_FLAGS: Final = ("--timeout", "--nodes", "--base-port", "--data-dir")


@dataclass(frozen=True, slots=True)
class Subcommand:
    """The definition of one subcommand: its help texts, its flags and its operand."""

    summary: str  # its line in the top-level help
    details: str
    examples: tuple[str, ...]  # command lines, without the leading "kv-cluster"
    flags: Mapping[str, str] = field(default_factory=dict)  # each flag with its help text
    operand: str = ""  # the positional argument as the usage shows it, in brackets if optional
    operand_dest: str = ""  # the attribute of the parsed options that gets the operand
    starts_nodes: bool = False  # If true, flags for the servers may follow "--".

    @property
    def needs_operand(self) -> bool:
        return bool(self.operand) and not self.operand.startswith("[")


_LOCAL: Final = {
    "--data-dir": f"Directory of the cluster's data and logs. (default: {DATA_DIR_DEFAULT})",
    "--timeout": "How long to wait for a node or a change that makes no progress. "
    f"(default: {TIMEOUT_S_DEFAULT:g}, or {STALLED_S:g} while a node copies or loads data)",
}
_LOCAL_OR_REMOTE: Final = {
    "--endpoints": f"One or more nodes of a cluster on any machines. Without a port, {DEFAULT_PORT}. "
    f"(default: ${ENDPOINTS_VARIABLE}, unless --data-dir is given) For a password and TLS, set KV_PASSWORD_FILE and KV_TLS_CA.",
    **_LOCAL,
}
_WITH_SECRET: Final = (
    "with the nodes' secret, at their peer ports, instead of a login. With TLS, also set KV_TLS_CERT "
    "and KV_TLS_KEY."
)
_LAYOUT: Final = {
    "--nodes": f"Number of nodes. (default: as before, or {NODES_DEFAULT} for a new cluster)",
    "--base-port": "Client port of node1. node2 has the next port, and so on. The ports between nodes "
    f"are {PEER_PORT_OFFSET} higher. (default: as before, or {BASE_PORT_DEFAULT} for a new cluster)",
}

SUBCOMMANDS: Final[Mapping[str, Subcommand]] = {
    "start": Subcommand(
        "Create a cluster on this machine, or start its nodes",
        "Returns when all nodes vote. A higher --nodes than before adds nodes. With NAME, only that "
        "node is started again. The log of node1 is DIR/node1.log.",
        (
            *("start", "start --nodes 5 --base-port 7000 --data-dir five"),
            *("start -- --http-port 8379", "start node2"),
        ),
        {**_LAYOUT, "--witness": "Make the last new node a witness.", **_LOCAL},
        "[NAME]",
        "node_id",
        starts_nodes=True,
    ),
    "status": Subcommand(
        "Show each node, what is wrong, and what to do",
        'Exits with 0 if a majority of the nodes serves, even if one is down ("degraded" in --json), '
        "and with 1 if the cluster does not serve. In the table, term rises with each election, "
        "commit is the last log entry known to be on a majority, applied is the last that the node "
        "has executed, and lag counts the committed entries that it has not yet applied.",
        ("status", "status --endpoints 10.0.0.1:6379,10.0.0.2:6379"),
        {
            "--json": "Print JSON for scripts.",
            "--wait": "Wait until every node is up, has caught up and votes. Learners on other "
            "machines may be down.",
            "--watch": "Show the status live until Ctrl-C.",
            "--cluster-secret-file": f"Ask {_WITH_SECRET}",
            **_LOCAL_OR_REMOTE,
            "--timeout": "The longest that --wait may take. (default: while nodes make progress)",
        },
    ),
    "stop": Subcommand(
        "Stop this machine's nodes, or one; the data stays",
        "The primary stops last. With NAME, a primary hands over first, and the node stays down "
        "until start or restart, also under monitor. After 10 s a node is killed, unless it is still "
        "at work: then it gets up to 5 minutes, or --timeout.",
        ("stop", "stop node2"),
        {"--force": "With NAME: even if the cluster loses its majority.", **_LOCAL},
        "[NAME]",
        "node_id",
    ),
    "restart": Subcommand(
        "Restart one node at a time while the others serve",
        "A rolling restart, the primary last. Stops early if the cluster could lose its majority. "
        "With NAME, only that node. A primary hands over first, and a node that is down is started.",
        ("restart", "restart node2", "restart -- --http-port 8379"),
        {"--force": "With NAME: even if the cluster has no majority meanwhile.", **_LOCAL},
        "[NAME]",
        "node_id",
        starts_nodes=True,
    ),
    "monitor": Subcommand(
        "Show the status live, and restart nodes that die",
        "Starts the cluster if no node runs. Ctrl-C ends the monitor; the nodes keep running. With "
        "--endpoints it restarts nothing.",
        ("monitor",),
        _LOCAL_OR_REMOTE,
        starts_nodes=True,
    ),
    "top": Subcommand(
        "Show why the cluster is slow, live",
        "Shows the cluster's problems, and the rates of all nodes in the last minute, until you press "
        "q. It names the likely cause if anything is slow. A "
        "write's time is split into queue (until its sync begins, with the run of a script), disk "
        "(that sync), majority (other nodes and the network) and apply (execution). A command's time "
        "is execution without waiting. RTT is the longest of a node's round trips.",
        ("top", "top --once", "top --json --endpoints 10.0.0.1:6379"),
        {
            "--once": "Print the report once, as it does when the output is no terminal.",
            "--json": "Print it once, as JSON for scripts.",
            **_LOCAL_OR_REMOTE,
        },
    ),
    "memory": Subcommand(
        "Show what fills the memory",
        "Prints the use beside --max-memory, evictions and hit rate, totals by database, type and key "
        "prefix, and the largest keys. It examines all large values, and estimates the rest from a "
        'sample of about 50,000 keys. A key counts under its longest listed prefix. "no TTL" is the '
        "share of a row's memory that never expires: the volatile-* policies can't evict it. The "
        "cluster keeps serving, and no key counts as used. An ACL user needs +cluster +memory, "
        "and sees only the names of readable keys.",
        ("memory", "memory --all --json", "memory --endpoints 10.0.0.1:6379"),
        {
            "--all": "Examine every key, for exact totals. Takes about 10 s for a million keys.",
            "--json": "Print JSON for scripts.",
            **_LOCAL_OR_REMOTE,
        },
    ),
    "add": Subcommand(
        "Start one more node on this machine",
        "It gets the next free port. Returns when it votes, or for a learner when it has all data. If "
        "that fails, the node is removed again.",
        ("add node4", "add reader --learner"),
        {
            "--learner": "Add a learner, which has all data but never votes.",
            "--witness": "Add a witness, which votes and keeps the newest log, but has no data.",
            **_LOCAL,
        },
        "NAME",
        "node_id",
        starts_nodes=True,
    ),
    "remove": Subcommand(
        "Remove a node permanently",
        "Its process exits. On this machine its data directory is kept as DIR/NAME.removed-TIME.",
        ("remove node4",),
        {
            "--force": "Even if only one node with data and the witness are left.",
            **_LOCAL_OR_REMOTE,
        },
        "NAME",
        "node_id",
    ),
    "replace": Subcommand(
        "Replace a node whose disk or machine is lost",
        "Starts a new node of the same name on this machine.",
        ("replace node2",),
        _LOCAL,
        "NAME",
        "node_id",
        starts_nodes=True,
    ),
    "failover": Subcommand(
        "Make another node the primary",
        "Without a name, the most up-to-date node takes over.",
        ("failover", "failover node2"),
        _LOCAL_OR_REMOTE,
        "[NAME]",
        "to",
    ),
    "backup": Subcommand(
        "Save all data while the cluster serves",
        "An existing FILE is replaced only if it is an earlier backup of the same data.",
        ("backup monday.kv",),
        {
            "--from-node": "Save what this node has, even if the cluster has lost its majority.",
            **_LOCAL_OR_REMOTE,
        },
        "FILE",
        "to",
    ),
    "verify": Subcommand(
        "Check a backup, and show what it holds",
        "Needs no cluster.",
        ("verify monday.kv",),
        operand="FILE",
    ),
    "restore": Subcommand(
        "Restore a backup, or the data of a past time",
        "Creates a new cluster on this machine, from FILE or with --at. With --keys or --to, the "
        "running cluster keeps serving. --at needs the log: --backup-every keeps it, and a young cluster still has it.",
        (
            "restore monday.kv",
            "restore --at 10:32 --keys 'user:*'",
            "restore --at '5m ago' --to before.kv",
        ),
        {
            "--at": "Point-in-time recovery: 10:32, '2026-12-23 10:32:07' or '5m ago', in the time "
            "zone of this machine, exact to a quarter of a second. Later writes are left out.",
            "--keys": "With --at: put back the matching keys that the running cluster lacks. '*' means all.",
            "--db": "With --keys: the database. Needed if keys of several databases match.",
            "--to-db": "With --keys: write into this database, for example to merge an old value "
            "with a key that was created again.",
            "--to": "With --at: only write a backup of that time.",
            "--from": "With --at: the directories of the nodes and their backups, separated by "
            "commas, if they are not in --data-dir.",
            "--force": "Replace the cluster in --data-dir. Its data is kept in "
            "DIR/before-restore-TIME. With --keys: also overwrite the keys that exist.",
            "--restore-unprotected": "The new cluster may be without a password, although the "
            "backup's cluster had one, or may have had one.",
            **_LAYOUT,
            **_LOCAL_OR_REMOTE,
        },
        "[FILE]",
        "from",
        starts_nodes=True,
    ),
    "export": Subcommand(
        "Write all keys as lines of JSON",
        "The cluster keeps serving. import reads the file. Only a backup also has the users, "
        "functions and settings.",
        ("export all.jsonl",),
        _LOCAL_OR_REMOTE,
        "FILE",
        "to",
    ),
    "import": Subcommand(
        "Copy keys or users from a file or from Redis",
        "The file is an export, a dump.rdb or a users.acl. Without --force, no key is replaced. "
        "A running Redis also gives its users and the settings that clients notice, unless they were "
        "set here. For a Redis with a password, set REDISCLI_AUTH. To give this cluster that "
        "password, set KV_PASSWORD to it too. For TLS, write rediss://, and name the CA's "
        "file in SSL_CERT_FILE. For a Redis Cluster, name any node. Behind Sentinel or a proxy, name "
        "the master itself. Repeat an import from Redis in the same directory to copy only what has "
        "changed since.",
        (
            "import all.jsonl",
            "import dump.rdb",
            "import users.acl",
            "import redis://10.0.0.9:6379 --follow",
        ),
        {
            "--follow": "Keep copying what changes in Redis. Stop your applications, then press "
            "Ctrl-C or send SIGTERM. Exit status 0 says that both sides have the same keys.",
            "--force": "Import although keys exist here. A file replaces them; with a running "
            "Redis they keep their values. Also read a dump.rdb although Redis has written to the log next to it since.",
            "--cluster-secret-file": f"If you are locked out: set the users of an ACL file {_WITH_SECRET}",
            **_LOCAL_OR_REMOTE,
        },
        "FILE|URL",
        "from",
    ),
    "move": Subcommand(
        "Move all keys to a Redis or Valkey Cluster",
        "This cluster keeps serving. At the end, writes pause for less than a second, and clients are "
        "redirected. If the move is interrupted, the keys stay here: run it again. Give the target's "
        "password in REDISCLI_AUTH, and its CA's file in SSL_CERT_FILE. A single server can be the "
        "target too, but then take your clients out of Cluster mode.",
        ("move redis://10.0.0.9:7000 --dry-run", "move redis://10.0.0.9:7000"),
        {
            "--dry-run": "Only check what does not fit, and what your programs must change.",
            "--back": "Undo the move. Refused if the new cluster has been written to since.",
            **_LOCAL_OR_REMOTE,
        },
        "URL",
        "to",
    ),
    "certs": Subcommand(
        "Create or renew a CA and TLS certificates",
        "Writes them into DIR, for all nodes.",
        ("certs certs --hosts 10.0.0.1,10.0.0.2,10.0.0.3",),
        {
            "--hosts": "Names or addresses of the machines. (default: all that have a certificate, "
            "or this machine)"
        },
        "DIR",
        "to",
    ),
    "manual": Subcommand(
        "Read or search the manual",
        "Alone, it lists the pages. With a page, it shows the page. With words, it shows the section "
        "that fits best, and lists the next best. Words after a page search that page only. It "
        "also explains a problem code, such as NODE_DOWN, or an alert, such as NodeIsDown.",
        ("manual quickstart", "manual reboot", "manual troubleshooting a node is dead"),
        operand="[PAGE] [WORDS]",
    ),
    "completion": Subcommand(
        "Print the completion script for bash, zsh or fish",
        'For bash or zsh, add to its rc file: eval "$(kv-cluster completion bash)". For fish: '
        "kv-cluster completion fish | source",
        ("completion bash",),
        operand="SHELL",
    ),
    "version": Subcommand(
        "Print the version of this program",
        "status --json has the version that each node runs.",
        ("version",),
    ),
}
