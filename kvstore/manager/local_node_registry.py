"""The record of this host's nodes: their names, ports, flags and directories.

The record is the file ``cluster.json`` in the data directory. It is first written when the first
node has bootstrapped the cluster. Every other node is recorded before its process starts, so that
no process is ever forgotten. A manager locks ``cluster.lock`` while it makes changes.
"""

import fcntl
import itertools
import json
import os
import shlex
import shutil
import time
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from contextlib import contextmanager, suppress
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Final, NamedTuple, TextIO

from kvstore.client.login import LOGIN_VARIABLES, Login
from kvstore.manager.acl_users import check_login_to_new_cluster, login_for
from kvstore.manager.defaults import NODES_DEFAULT
from kvstore.manager.last_start import LastStart, find_last_start, inspect_running_node
from kvstore.manager.node_client import use_login
from kvstore.manager.own_flags import (
    ROLE_FLAGS,
    flags_set_by_given_file,
    format_flags,
    inherit_start,
    is_unknown,
    kept_flags,
    usable_settings,
)
from kvstore.manager.ports import find_free_ports, is_port_free
from kvstore.node.access import open_clusters
from kvstore.node.access.acl_file import read_first_users
from kvstore.node.daemon.last_flags import (
    DIRECTIVES,
    SHARED,
    SHARED_VARIABLE,
    flag_name,
    read_last_flags,
    select_own_flags,
)
from kvstore.settings.address import PORT_MAX, Address
from kvstore.settings.config import PEER_PORT_OFFSET, ConfigError, Settings
from kvstore.settings.container import PASSWORD_VARIABLES
from kvstore.settings.endpoints import DEFAULT_PORT
from kvstore.settings.parsing import (
    SINGLE_NODE,
    flags_of_command,
    flags_set_by_variables,
    merged_flags,
    parse_settings,
)
from kvstore.settings.validation import check_files, check_socket_path
from kvstore.system.host_checks import RECORD_NAME
from kvstore.system.private_files import make_private
from kvstore.text.manual_links import SERVER, NamedCluster, cluster_command
from kvstore.text.progress_reports import ClusterBusyError, ManagerError, pluralize
from raft.core.membership import VOTERS_MAX
from raft.storage.disk import sync, sync_directory, write_atomically
from raft.storage.wal_format import IDENTITY_NAME

NODES_WITH_WITNESS_MIN: Final = 3
# The version of cluster.json's layout. Format 1 had only a count of the nodes, and is refused.
RECORD_FORMAT: Final = 2
LOCK_TIMEOUT_S: Final = 5.0
LOCK_POLL_S: Final = 0.05
# The manager passes these flags to each node itself, so the user must not give them.
MANAGED_FLAGS: Final = (
    *("--node-id", "--port", "--peer-port", "--data-dir", "--join"),
    *("--primary", "--bootstrap-expect", "--learner", "--witness"),
    *("--restore-from", "--restore-unprotected"),
    # These can't be given for all nodes at once, because each node has its own ports.
    *("--advertise-port", "--advertise-peer-port"),
)
# For these flags, a node's saved value may differ from the user's although the setting has not
# changed. The manager derives a separate HTTP port and socket for each node. A backup command is
# not saved, because it may hold a secret.
_DERIVED_FLAGS: Final = frozenset(("--http-port", "--unix-socket", "--backup-command"))
# The environment variables for --http-port and --unix-socket. Nodes can't share a port or a socket,
# so the manager turns the user's value into a different one for each node.
_PER_NODE_VARIABLES: Final = ("KV_HTTP_PORT", "KV_UNIX_SOCKET")


@dataclass(frozen=True, slots=True)
class LocalNode:
    """A node on this host: its name, its addresses and its files."""

    node_id: str
    listen_host: str
    address: Address  # the address at which clients and other nodes reach this node
    peer_port: int
    home: Path  # the cluster's data directory, which holds the node's log and pid file
    directory: Path  # the node's own data directory
    # If true, ``directory`` is only temporary storage, and the data is lost when the process ends.
    in_memory: bool
    flags: tuple[str, ...]  # the server flags that differ from node to node
    learner: bool  # A learner gets the log, but never votes.
    http_port: int | None = None
    unix_socket: Path | None = None
    page: str | None = None  # the URL of the node's status page
    witness: bool = False  # A witness votes, but holds no data.
    # Extra flags for this node only, which it had at its last start and will get again. See
    # ``kvstore/manager/own_flags.py``.
    own_flags: tuple[str, ...] = ()
    # The flags of the node's last start that its next start will no longer have.
    dropped_flags: tuple[str, ...] = ()
    # True if the flags of the node's last start are unknown, as it may have been started by hand.
    has_unknown_start: bool = False
    # Why the node can't be started with the settings of its last start; "" if it can.
    obstacle: str = ""

    @property
    def role(self) -> str:
        """The role to show for this node, unless it is the primary."""
        return "WITNESS" if self.witness else "LEARNER" if self.learner else "SECONDARY"

    @property
    def port(self) -> int:
        return self.address[1]

    @property
    def local_address(self) -> Address:
        """The address at which this host reaches the node. Other hosts may use a different one."""
        loopback = {"0.0.0.0": "127.0.0.1", "::": "::1"}
        return Address(loopback.get(self.listen_host, self.listen_host), self.port)

    @property
    def log(self) -> Path:
        return self.home / f"{self.node_id}.log"

    @property
    def pid_file(self) -> Path:
        return self.home / f"{self.node_id}.pid"

    def identity(self) -> Mapping[str, str]:
        """The cluster id and the member id in the node's directory; empty if it has none.

        Raises OSError, ValueError, KeyError or TypeError if the file is damaged.
        """
        if self.in_memory:
            # An in-memory node starts empty, so files left by an earlier process don't count.
            return {}
        try:
            identity = json.loads((self.directory / IDENTITY_NAME).read_bytes())
        except FileNotFoundError:
            return {}
        return {name: str(identity[name]) for name in ("cluster_id", "member_id")}

    def cluster_id(self) -> str | None:
        """Return the id of the cluster to which the node's data belongs.

        Returns "" if it belongs to none, and None if its identity file can't be read.
        """
        try:
            return self.identity().get("cluster_id", "")
        except OSError, ValueError, KeyError, TypeError:
            # The identity file is damaged or unreadable. Don't return "", because callers would
            # take the directory for empty. The node itself reports the damage when it starts.
            return None

    def holds_data(self) -> bool:
        """Return whether the node has joined a cluster. Also True if its files can't be read."""
        return self.cluster_id() != ""

    def would_ignore_disk_data(self) -> bool:
        """Return whether the node is set to run in memory although it has data on disk."""
        return self.in_memory and (self.home / self.node_id / IDENTITY_NAME).exists()

    def clean_up(self) -> None:
        """Remove what an exited process leaves behind, but not its data on disk."""
        self.pid_file.unlink(missing_ok=True)
        if self.in_memory:
            shutil.rmtree(self.directory, ignore_errors=True)
            with suppress(OSError):
                self.directory.parent.rmdir()

    def check_unused(self) -> None:
        """Raise ManagerError if any process has locked the node's data directory on disk."""
        lock = self.home / self.node_id / "lock"
        if lock.exists():
            if (file := _try_lock(lock)) is None:
                raise ManagerError(
                    f"{lock.parent} is in use by a node that this manager has not started: stop it first (pid "
                    f"{lock.read_text().strip()})"
                )
            file.close()

    def move_aside(self, why: str) -> Path | None:
        """Rename the node's directory, so that the node starts empty.

        Returns the new path, or None if there was no directory.
        """
        if not self.directory.is_dir():
            return None
        return self.directory.rename(
            _timestamped_path(self.directory.with_name(f"{self.node_id}.{why}"))
        )


def _with_page(node: LocalNode, settings: Settings) -> LocalNode:
    if node.http_port is None:
        return node
    scheme = "https" if settings.tls else "http"
    return replace(node, page=f"{scheme}://{Address(node.local_address[0], node.http_port)}")


def _try_lock(path: Path) -> TextIO | None:
    """Open and lock a file, or return None if another process holds the lock.

    Closing the returned file releases the lock.
    """
    path.parent.mkdir(parents=True, exist_ok=True)
    file = path.open("a")
    with suppress(BlockingIOError, FileNotFoundError):
        fcntl.flock(file, fcntl.LOCK_EX | fcntl.LOCK_NB)
        # The previous holder may have deleted the file, and a lock on a deleted file is worthless.
        if os.path.samestat(os.fstat(file.fileno()), path.stat()):
            return file
    file.close()
    return None


def _remove_empty_directories(aside: Path) -> None:
    """Remove the empty subdirectories of ``aside``, and then ``aside`` itself if it is empty."""
    for directory in (*aside.glob("*"), aside):
        with suppress(OSError):
            directory.rmdir()


def _timestamped_path(path: Path) -> Path:
    """Return ``path`` with the current time appended, plus a counter if that name is taken."""
    stamp = time.strftime("%Y%m%dT%H%M%SZ", time.gmtime())
    names = (f"{path.name}-{stamp}" + (f"-{n}" if n > 1 else "") for n in itertools.count(1))
    return next(candidate for name in names if not (candidate := path.with_name(name)).exists())


# ---- The record ----------------------------------------------------------------------------------


class NodeRecord(NamedTuple):
    """One node as ``cluster.json`` records it."""

    port: int
    learner: bool = False
    witness: bool = False

    @classmethod
    def of(cls, node: LocalNode) -> NodeRecord:
        return cls(node.port, node.learner, node.witness)


@dataclass(frozen=True, slots=True)
class ClusterRecord:
    """The content of ``cluster.json``: the cluster, and its nodes on this host."""

    cluster_id: str
    base_port: int
    nodes: Mapping[str, NodeRecord]  # by node id
    server_args: tuple[str, ...] = ()  # the flags that all nodes were last started with
    # The subdirectory to which a restore has moved the old data. This field is set only until the
    # restore has bootstrapped its new cluster. During that time ``cluster_id`` is "", and only the
    # node that loads the backup may start.
    aside: str = ""

    @staticmethod
    def load(path: Path) -> ClusterRecord | None:
        """Read a ``cluster.json``; return None if it is missing. Raises ManagerError if damaged."""
        try:
            record = json.loads(path.read_bytes())
            if (version := record.get("format", 1)) != RECORD_FORMAT:
                raise ManagerError(
                    f"{path} has format {version}, but this version knows format {RECORD_FORMAT} "
                    "only: use the version that wrote it, or another --data-dir"
                )
            records = {
                str(node_id): NodeRecord(
                    int(node["port"]), bool(node["learner"]), bool(node.get("witness"))
                )
                for node_id, node in record["nodes"].items()
            }
            return ClusterRecord(
                str(record["cluster_id"]),
                int(record["base_port"]),
                records,
                tuple(map(str, record.get("server_args", ()))),
                str(record.get("aside", "")),
            )
        except FileNotFoundError, NotADirectoryError:
            return None
        except PermissionError as error:
            raise ManagerError(
                f"{path} cannot be read ({error}). Run this command as the user who owns it"
            ) from error
        except (OSError, ValueError, KeyError, TypeError, AttributeError) as error:
            raise ManagerError(
                f"{path} cannot be read ({error}). It says which cluster belongs here. Restore it, or "
                "delete it: the nodes keep their data."
            ) from error

    def save(self, path: Path) -> None:
        nodes = {node_id: record._asdict() for node_id, record in self.nodes.items()}
        record = {"format": RECORD_FORMAT, "cluster_id": self.cluster_id}
        record |= {"base_port": self.base_port, "server_args": self.server_args, "nodes": nodes}
        record |= {"aside": self.aside} if self.aside else {}
        # Only the owner may read the file, because --backup-command may hold a secret.
        write_atomically(path, f"{json.dumps(record)}\n".encode())


def write_durably(path: Path, fields: Mapping[str, object]) -> None:
    """Write a JSON file with these fields. A crash leaves the old file or the new one."""
    temporary = path.with_suffix(".tmp")
    with temporary.open("w", encoding="utf-8") as file:
        json.dump(fields, file)
        file.write("\n")
        file.flush()
        sync(file.fileno())
    temporary.replace(path)
    sync_directory(path.parent)


# ---- The nodes of a data directory ---------------------------------------------------------------


def node_environment() -> dict[str, str]:
    """The environment variables for node processes."""
    # Leave out the variables with which clients log in, such as KV_PASSWORD_FILE. A server would
    # mistake some of them for its own settings.
    left_out = {*LOGIN_VARIABLES, *PASSWORD_VARIABLES}
    return {name: text for name, text in os.environ.items() if name not in left_out}


def name_cluster_in(
    data_dir: Path, nodes: int | None = None, base_port: int | None = None
) -> NamedCluster:
    """Describe how a suggested command selects the cluster in this directory, and logs in to it."""
    if os.path.exists(data_dir / RECORD_NAME):
        # The record has the layout. A repeated --nodes would bring back a node that was removed.
        nodes = base_port = None
    cluster = NamedCluster.in_directory(
        data_dir, nodes, None if base_port == DEFAULT_PORT else base_port
    )
    return cluster._replace(variables=Login.from_environment().format_variables())


class LocalNodes:
    """The nodes that ``cluster.json`` lists or, if it is missing, those of a new cluster.

    ``base_port=None`` means the base port in that file, or free ports for a new cluster. With
    ``witness``, the last new node is a witness. Raises ConfigError if the nodes would refuse their
    settings, and ManagerError if the arguments contradict the file.
    """

    def __init__(
        self,
        count: int | None,
        base_port: int | None,
        data_dir: Path,
        server_args: Sequence[str] | None,
        clock: Callable[[], float] = time.monotonic,
        *,
        witness: bool = False,
    ) -> None:
        if count is not None and not 1 <= count <= VOTERS_MAX:
            add = cluster_command("add", "NAME", cluster=name_cluster_in(data_dir))
            raise ConfigError(
                f"--nodes: a cluster has 1 to {VOTERS_MAX} voters, not {count}. For more copies of the "
                f"data, add learners ({add} --learner)"
            )
        if witness and count is not None and count < NODES_WITH_WITNESS_MIN:
            raise ConfigError(
                f"--witness needs --nodes {NODES_WITH_WITNESS_MIN} or more: two have the data, and the "
                "last one is the witness"
            )
        for arg in server_args or ():
            if (flag := arg.partition("=")[0]) in MANAGED_FLAGS:
                raise ConfigError(f"leave out {flag}: the manager sets it for each node")
        if data_dir.exists() and not data_dir.is_dir():
            raise ConfigError(f"--data-dir: {data_dir} is not a directory")
        self.data_dir = data_dir
        self.record_path = data_dir / RECORD_NAME
        self.record: ClusterRecord | None = None
        self.nodes: tuple[LocalNode, ...] = ()
        self._node_ids: tuple[str, ...] = ()  # the names of the nodes, as of the last ``load``
        self._clock = clock
        self._count = count
        self._wants_witness = witness
        self._base_port = base_port
        self._given_args = None if server_args is None else tuple(server_args)
        # The flags that all nodes shared at the last start, as saved in cluster.json.
        self._recorded_args: tuple[str, ...] = ()
        # The shared flags to save in cluster.json at the next start: the saved ones, merged with
        # those on the user's command line.
        self._server_args: tuple[str, ...] = ()
        # The flags to put on every node's command line. This is ``_server_args`` without the saved
        # flags that an environment variable now overrides.
        self._shared_args: tuple[str, ...] = ()
        self.load()

    def load(self) -> None:
        """Read ``cluster.json`` again, because another manager may have changed it."""
        self.record = ClusterRecord.load(self.record_path)
        self._recorded_args = merged_flags(self.record.server_args if self.record else (), ())
        self._server_args = self._recorded_args
        if self._given_args is not None:
            # If the user's command ends in a bare ``--``, drop all flags saved in cluster.json.
            held = self._recorded_args if self._given_args else ()
            in_file = flags_set_by_given_file(self._given_args)
            held = tuple(flag for flag in held if flag_name(flag) not in in_file)
            self._server_args = merged_flags(held, self._given_args)
        overridden = flags_set_by_variables(node_environment())
        overridden -= {*map(flag_name, self._given_args or ())}
        self._shared_args = tuple(f for f in self._server_args if flag_name(f) not in overridden)
        if self.record is None:
            count = self._count or self._count_unrecorded_nodes()
            if self._base_port is None:
                self._base_port = find_free_ports(count)[0]
            numbers = range(1, count + 1)
            records = {
                f"node{n}": NodeRecord(
                    self._base_port + n - 1, witness=self._wants_witness and n == count
                )
                for n in numbers
            }
        else:
            if self._base_port is None:
                self._base_port = self.record.base_port
            self._check_record(self.record.base_port != self._base_port)
            records = dict(self.record.nodes)
        self._node_ids = tuple(records)
        self.nodes = tuple(self._node_of(node_id, record) for node_id, record in records.items())

    def command(self, name: str, operand: str = "") -> str:
        """Return a kv-cluster command that acts on these nodes, to suggest in a message."""
        cluster = name_cluster_in(self.data_dir, self._count, self._base_port)
        return cluster_command(name, operand, cluster=cluster)

    def start_command(self) -> str:
        """Return the command that starts these nodes with the flags that the user has given."""
        flags = f" -- {format_flags(self._server_args)}" if self._given_args else ""
        return f"{self.command('start')}{flags}"

    def _count_unrecorded_nodes(self) -> int:
        """Return the number of nodes to assume if there is no ``cluster.json``.

        This is NODES_DEFAULT, or more if node4, node5 and so on were started here by hand.
        """
        count = NODES_DEFAULT
        while read_last_flags(self.data_dir / f"node{count + 1}"):
            count += 1
        return count

    @contextmanager
    def locked(self, wait_s: float = LOCK_TIMEOUT_S) -> Iterator[None]:
        """Lock out other managers, and read ``cluster.json`` again.

        Raises ClusterBusyError if another manager still holds the lock after ``wait_s``.
        """
        deadline = self._clock() + wait_s
        is_new = not self.data_dir.exists()
        lock = self.data_dir / "cluster.lock"
        while (file := _try_lock(lock)) is None:
            if self._clock() >= deadline:
                raise ClusterBusyError(
                    f"another cluster_manager is starting or stopping nodes in {self.data_dir}: wait until it "
                    "is done"
                )
            time.sleep(LOCK_POLL_S)
        with file:
            try:
                self.load()
                self._make_files_private()
                yield
            finally:
                if is_new and list(self.data_dir.iterdir()) == [lock]:
                    # The directory was created only for the lock, so remove it again.
                    lock.unlink()
                    self.data_dir.rmdir()

    def _make_files_private(self) -> None:
        """Close the records and logs that nodes and tools of level 11 leave readable for all users."""
        old_records = self.data_dir.glob(f"before-restore-*/{RECORD_NAME}")
        for path in (self.record_path, *old_records, *(node.log for node in self.nodes)):
            make_private(path)

    def node(self, node_id: str) -> LocalNode:
        """Return the node with this name. Raises ManagerError if there is none."""
        for node in self.nodes:
            if node.node_id == node_id:
                return node
        names = ", ".join(node.node_id for node in self.nodes)
        raise ManagerError(f"there is no {node_id} here, only {names}")

    def server_arguments(
        self, node: LocalNode, *, bootstraps: bool = False, restore_flags: Sequence[str] = ()
    ) -> list[str]:
        """Return the command-line arguments with which to start this node.

        With ``bootstraps`` the node creates the cluster, from a backup if ``restore_flags`` name one.
        """
        # --join normally lists the other nodes. The node that creates the cluster must not wait for
        # them, because they start later. It gets its own address instead, as does a cluster's only
        # node. Omitting --join would make the node try the default ports.
        others = [other for other in self.nodes if other != node and not bootstraps] or [node]
        join = ",".join(str(other.address) for other in others)
        shared = self._parse_shared_settings(node.flags)
        return [
            *(*node.flags, f"--join={join}", *self._shared_args, *node.own_flags),
            # All nodes get the same flags, but each needs a port and a socket of its own.
            *([f"--http-port={node.http_port}"] if node.http_port and shared.http_port else []),
            *(
                [f"--unix-socket={node.unix_socket}"]
                if node.unix_socket and shared.unix_socket
                else []
            ),
            *(["--learner"] if node.learner else []),
            *(["--witness"] if node.witness else []),
            *(["--primary"] if bootstraps else []),
            *restore_flags,
        ]

    def environment(self, node: LocalNode) -> dict[str, str]:
        """Return the environment for this node's process.

        It includes SHARED_VARIABLE, which names the flags that all nodes share. The node saves only
        its other flags, because ``cluster.json`` has the shared ones.
        """
        shared = {*map(flag_name, self._shared_args)}
        if "--config" in shared:
            # The shared config file may set an HTTP port or a socket. ``server_arguments`` then
            # derives a flag with a separate value for each node. The node must not save those flags
            # as its own, because they are derived anew at each start. So list them as shared.
            shared |= {"--http-port", "--unix-socket"} - flags_set_by_variables(os.environ)
        shared -= {*map(flag_name, node.own_flags)}
        return node_environment() | {SHARED_VARIABLE: " ".join(sorted(shared))}

    def _parse_shared_settings(self, node_flags: Sequence[str]) -> Settings:
        """Parse the flags that all nodes share, together with one node's ``node_flags``.

        ``LocalNode.own_flags`` are not included. Raises ConfigError.
        """
        variables = {name: os.environ[name] for name in _PER_NODE_VARIABLES if name in os.environ}
        overridden = flags_set_by_variables(variables)
        flags = [
            flag
            for flag in self._server_args
            if flag in self._shared_args or flag_name(flag) not in overridden
        ]
        return parse_settings([*node_flags, *flags], variables)

    def check_settings_known(self, nodes: Iterable[LocalNode]) -> None:
        """Raise ManagerError if a node can't be started with the settings of its last start."""
        for node in nodes:
            if node.obstacle:
                raise ManagerError(
                    f"this tool can't start {node.node_id} with its settings: {node.obstacle}. You can "
                    f"start it yourself with {SERVER}, as before"
                )

    @property
    def restore_directories(self) -> tuple[Path, Path]:
        """The data directory and the backup directory, for a point-in-time restore."""
        flags = [
            f"--data-dir={self.data_dir / 'node1'}",
            *self._server_args,
            *self.nodes[0].own_flags,
        ]
        return self.data_dir, parse_settings(flags, node_environment()).backup_to

    # ---- Flags for all nodes ----

    def describe_shared_flags(self, nodes: Sequence[LocalNode]) -> list[str]:
        """Return a line of output that lists the flags which all nodes get.

        If there are no such flags, there is normally no line. But if the user has set the flags
        with ``--``, the line says "none" to confirm the result.
        """
        own_names = [{*map(flag_name, node.own_flags)} for node in nodes]
        flags = [f for f in self._shared_args if not all(flag_name(f) in own for own in own_names)]
        if not flags and self._given_args is None:
            return []
        return [f"Flags of all nodes: {format_flags(flags) or 'none'}"]

    def describe_own_flags(self, nodes: Sequence[LocalNode]) -> list[str]:
        """Return lines of output that compare each node's next start with its last one.

        They list the node's own flags that it will get again, and the flags that it will lose.
        """
        names_by_text: dict[str, list[str]] = {}
        for node in nodes:
            kept = [flag for flag in node.own_flags if flag not in ROLE_FLAGS]
            texts = (
                kept and f"kept from the last start: {format_flags(kept)}",
                node.dropped_flags and f"replaced or removed: {format_flags(node.dropped_flags)}",
                node.has_unknown_start
                and "the last start is not recorded, so only the settings given now count",
            )
            for text in filter(None, texts):
                names_by_text.setdefault(str(text), []).append(node.node_id)
        return [f"{', '.join(names)}: {text}" for text, names in names_by_text.items()]

    def describe_unused_password(self) -> list[str]:
        """Return a warning if a variable has a password, but a node of this old cluster has none."""
        if os.environ.get("KV_USER"):
            return []
        for node in self.nodes:
            with suppress(ConfigError):  # Invalid settings are reported when that node starts.
                if name := open_clusters.find_unused_variable(self._settings_of(node), os.environ):
                    path = os.environ.get("KV_PASSWORD_FILE") or "FILE"
                    flag = format_flags([f"--password-file={path}"])
                    return [
                        f"{name} is only for logging in, and gives the nodes no password. "
                        f"To require one: {self.command('restart')} -- {flag}"
                    ]
        return []

    def _settings_of(self, node: LocalNode) -> Settings:
        """Return the settings of the node's next start. Raises ConfigError."""
        flags = [*node.flags, *self._shared_args, *node.own_flags]
        return parse_settings(flags, node_environment())

    def describe_unapplied_settings(self, running: Sequence[LocalNode]) -> list[str]:
        """Return warnings about new settings that these nodes ignore, as they already run."""
        variables = select_own_flags(flags_of_command((), node_environment()))
        names_by_flags: dict[str, list[str]] = {}
        for node in running:
            had = {*self._recorded_args, *(self._find_last_start(node.node_id).flags or ())}
            derived = {*map(flag_name, had)} & _DERIVED_FLAGS
            added = [f for f in variables if f not in had and flag_name(f) not in derived]
            if changed := sorted({*map(flag_name, (*added, *node.dropped_flags))}):
                names_by_flags.setdefault(", ".join(changed), []).append(node.node_id)
        return [
            f"{', '.join(names)}: already running, so the change of {flags} has no effect. "
            "To apply it, repeat this command with restart in place of start."
            for flags, names in names_by_flags.items()
        ]

    def may_have_given_flags(self, node: LocalNode) -> bool:
        """Return whether the node's last start may have had the flags that the user now passes.

        Comparing with ``cluster.json`` is not enough, because that file lacks the flags of a node
        that was started by hand.
        """
        start = self._find_last_start(node.node_id)
        if not start.is_known:
            return True
        if (last := start.flags) is None or SHARED in last:
            return self.record is None
        added = {*self._server_args} - {*self._recorded_args}
        return bool(added) and all(flag in last or f"{flag_name(flag)}=" in last for flag in added)

    def check_flags(self, *, may_change: bool) -> None:
        """Check the flags that all nodes share. Raises ConfigError if they are invalid.

        Raises ManagerError in two cases:

        - The flags differ from those in ``cluster.json``, and ``may_change`` is False.
        - ``--acl-file`` is new, but the cluster already exists. A node applies only edits of the
          file that the users came from.
        """
        if not may_change and self._server_args != self._recorded_args:
            raise ManagerError(
                f"the running nodes have other flags ({format_flags(self._recorded_args) or 'none'}). To give "
                f"the new ones to all nodes: {self.command('restart')} -- {shlex.join(self._given_args or ())}"
            )
        settings = parse_settings(self._server_args, {})
        check_files(settings)
        is_added = settings.acl_file and not parse_settings(self._recorded_args, {}).acl_file
        if is_added and any(
            n.holds_data() and not self.may_have_given_flags(n) for n in self.nodes
        ):
            raise ManagerError(
                "this cluster was created without --acl-file. To give it that file's users: "
                f"{self.command('import', str(settings.acl_file))}"
            )

    def check_first_users(self) -> None:
        """Raises ConfigError if a new cluster would ignore a password, or lock the manager out."""
        check_login_to_new_cluster(parse_settings(self._server_args, {}))
        settings = self._settings_of(self.nodes[0])
        open_clusters.check_variables(settings, os.environ)
        open_clusters.check_first_users(settings, (e.user for e in read_first_users(settings)))

    def check_backup_stays_closed(self, backup: Path, *, may_be_unprotected: bool) -> None:
        """Raises ConfigError if the restored cluster may lack a password that was given."""
        settings = replace(self._settings_of(self.nodes[0]), restore_unprotected=may_be_unprotected)
        open_clusters.check_backup_file(settings, backup, os.environ)

    # ---- Adding nodes ----

    def add_missing_nodes(self) -> None:
        """Record new nodes until there are as many as the caller asked for."""
        count = self._count or 0
        # Raise an error if --nodes is less than the number of nodes in cluster.json. Skip that
        # check during a restore, which simply keeps all nodes of the old cluster.
        self._check_record(0 < count < len(self.nodes) and not self.old_data_directory)
        lacks_witness = self._wants_witness and not any(node.witness for node in self.nodes)
        if lacks_witness and len(self.nodes) >= count:
            raise ManagerError(
                f"the cluster in {self.data_dir} has no witness, and a node can't change its role. To add "
                f"one: {self.command('add', 'NAME')} --witness. {self.command('remove', 'NAME')} takes another node out"
            )
        while self.record is not None and len(self.nodes) < count:
            taken = {node.node_id for node in self.nodes}
            free = (f"node{number}" for number in itertools.count(1))
            node_id = next(name for name in free if name not in taken)
            is_last = len(self.nodes) + 1 == count
            self.record_node(self.new_node(node_id, witness=lacks_witness and is_last))

    def new_node(self, node_id: str, *, learner: bool = False, witness: bool = False) -> LocalNode:
        """Return a new node on the first free port from the base port on, without recording it."""
        assert self._base_port is not None
        taken = {node.port for node in self.nodes}
        for port in itertools.count(self._base_port):
            if port not in taken:
                node = self._node_of(node_id, NodeRecord(port, learner, witness))
                if all(is_port_free(node.listen_host, each) for each in (port, node.peer_port)):
                    return node
        raise AssertionError("_node_of() refuses ports that are too high")

    def _node_of(self, node_id: str, record: NodeRecord) -> LocalNode:
        """Build the ``LocalNode`` for an entry of ``cluster.json``, and select the login for it.

        Raises ConfigError if a server would refuse the node's settings.
        """
        assert self._base_port is not None
        port, peer_port = record.port, record.port + PEER_PORT_OFFSET
        if peer_port > PORT_MAX:
            raise ConfigError(f"--base-port: {node_id}'s peer port would be {peer_port}")
        given = {"node-id": node_id, "port": port, "peer-port": peer_port}
        flags = [f"--{name}={value}" for name, value in given.items()]
        settings = self._parse_shared_settings(flags)
        # The login is global, and this process may have managed another cluster before. So set the
        # login now, from the nodes' flags. If those flags are not known, the nodes may have been
        # started by hand with any password. Then use the login from the environment.
        is_ours = self.record is not None or bool(self._server_args)
        use_login(login_for(settings) if is_ours else Login.from_environment())
        directory = settings.data_dir
        if not settings.in_memory:
            directory = self.data_dir / node_id
            flags.append(f"--data-dir={directory}")
        if settings.origins.get("primary") == SINGLE_NODE:
            raise ConfigError(
                f"{settings.config} is a redis.conf, which describes a single node: start that with "
                f"{SERVER}, or give the cluster's settings as flags"
            )
        if settings.primary or settings.bootstrap_expect:
            name = "primary" if settings.primary else "bootstrap-expect"
            raise ConfigError(
                f"the manager decides which node creates the cluster: remove `{name}` from "
                f"{settings.config}"
            )
        if settings.witness:
            raise ConfigError(
                f"not all nodes can be the witness: remove `witness` from {settings.config}, and give "
                "--witness to the manager"
            )
        http_port = settings.http_port and settings.http_port + port - self._base_port
        unix_socket = settings.unix_socket
        if unix_socket is not None and port != self._base_port:
            unix_socket = unix_socket.with_stem(f"{unix_socket.stem}-{node_id}")
            check_socket_path(unix_socket)
        node = LocalNode(
            node_id=node_id,
            listen_host=settings.host,
            address=Address(settings.advertise_host, port),
            peer_port=peer_port,
            home=self.data_dir,
            directory=directory,
            in_memory=settings.in_memory,
            flags=tuple(flags),
            learner=record.learner,
            witness=record.witness,
            http_port=http_port,
            unix_socket=unix_socket,
        )
        return self._with_own_flags(node, settings)

    def _find_last_start(self, node_id: str) -> LastStart:
        return find_last_start(self.data_dir / node_id, self.data_dir / f"{node_id}.pid")

    def _find_start_to_repeat(self, node: LocalNode) -> LastStart:
        """Return the flags to reuse for this node, as a ``LastStart``.

        They are those of its own last start. A new node gets the flags that the other nodes have in
        common.
        """
        if node.in_memory:
            # For a node that runs in memory, trust only the flags of its running process. Any files
            # are left over from an earlier process.
            return inspect_running_node(node.directory, node.pid_file) or LastStart([])
        start = self._find_last_start(node.node_id)
        if start.flags is None and not node.holds_data():
            return inherit_start(map(self._find_last_start, self._node_ids))
        return start

    def _explain_doubt(self, start: LastStart, own: Sequence[str]) -> str:
        """Return why the flags of the node's last start are uncertain, or "" if they are known.

        ``own`` are this node's extra flags, beyond those that all nodes share.
        """
        is_unstated = self._given_args is None
        if (start.flags is None or SHARED in start.flags) and self.record is None and is_unstated:
            return (
                "they are not recorded. Give the nodes' flags after --, as in "
                f"`{self.command('start')} -- --password-file FILE`, or only -- if they had none"
            )
        unconfirmed = [flag for flag in select_own_flags(own) if flag not in ROLE_FLAGS]
        flags = format_flags([*self._shared_args, *unconfirmed])
        if start.is_known and start.is_unrecorded and is_unstated and unconfirmed:
            return (
                "it runs with flags that its version has not recorded. To confirm them: "
                f"`{self.command('restart')} -- {flags}`"
            )
        if not start.is_known and (unconfirmed or is_unstated):
            example = f"{self.command('start')} -- {flags}".rstrip()
            return (
                "an older version has run it last, which may not have recorded them. Give all the "
                "flags that it needs after --, such as its --password-file, and --NAME= for one that "
                f"it no longer needs. If nothing has changed since the last record: `{example}`"
            )
        return ""

    def _with_own_flags(self, node: LocalNode, shared: Settings) -> LocalNode:
        """Return a copy of ``node`` with ``own_flags`` filled in from its last start.

        Those are the flags that the node had in addition to ``shared``, the settings of all nodes.
        If they are unknown or unusable, the field ``obstacle`` is set to an explanation.
        """
        start, environ = self._find_start_to_repeat(node), node_environment()
        last = [flag for flag in start.flags or () if flag != f"--port={node.port}"]
        if DIRECTIVES in last:
            obstacle = "it was started as a Redis is, and directives are not recorded"
            return replace(node, obstacle=obstacle)
        own = kept_flags(last, self._shared_args, self._given_args, environ)
        node = replace(
            node,
            dropped_flags=self._find_dropped_flags(last, own),
            has_unknown_start=not start.is_known,
        )
        obstacle = self._explain_doubt(start, own)
        if unknown := [flag_name(flag) for flag in own if is_unknown(flag)]:
            obstacle = (
                f"the value of {' and '.join(unknown)} may hold a secret or differs between the "
                "nodes, so it is not recorded. Set its KV_ variable, or give it again after --"
            )
        if port := next((flag for flag in own if flag_name(flag) == "--port"), ""):
            obstacle = (
                f"it had {port}, and would get {node.port}. Start it by hand, or give `start` the "
                "--base-port that fits"
            )
        if port or not (own or self._shared_args != self._server_args):
            return _with_page(replace(node, obstacle=obstacle), shared)
        try:
            settings = usable_settings([*node.flags, *self._shared_args, *own], environ)
        except ConfigError as error:
            return replace(node, obstacle=f"{error}. Correct that, or replace the flag after --")
        if self.record is not None or Login.from_environment() == Login():
            use_login(login_for(settings))
        has_own_http_port = settings.http_port != shared.http_port
        has_own_socket = settings.unix_socket != shared.unix_socket
        node = replace(
            node,
            listen_host=settings.host,
            address=Address(settings.advertise_host, node.port),
            peer_port=settings.peer_port,
            learner=node.learner or settings.learner,
            witness=node.witness or settings.witness,
            http_port=settings.http_port if has_own_http_port else node.http_port,
            unix_socket=settings.unix_socket if has_own_socket else node.unix_socket,
            own_flags=tuple(flag for flag in own if not is_unknown(flag)),
            obstacle=obstacle,
        )
        return _with_page(node, settings)

    def _find_dropped_flags(self, last: Sequence[str], own: Sequence[str]) -> tuple[str, ...]:
        """Return the flags that a node had at its last start, but will not have at its next one.

        ``last`` has the flags that the node saved at its last start. ``own`` is the part of
        ``last`` that the next start will repeat.
        """
        had = {flag_name(flag): flag for flag in (*self._recorded_args, *select_own_flags(last))}
        environ = node_environment()
        remaining = {*self._shared_args, *own, *flags_of_command((), environ)}
        given = {*flags_set_by_variables(environ), *map(flag_name, self._shared_args)}
        renewed = _DERIVED_FLAGS & given
        return tuple(f for name, f in had.items() if f not in remaining and name not in renewed)

    # ---- Changes of the record ----

    def record_node(self, node: LocalNode) -> None:
        """Add the node to ``cluster.json``, replacing any node of the same name."""
        self._save({**self._node_records(), node.node_id: NodeRecord.of(node)})

    def unrecord_node(self, node: LocalNode, why: str) -> Path | None:
        """Remove the node from ``cluster.json``, and rename its directory.

        Returns the directory's new path, or None if there was no directory.
        """
        node.clean_up()
        # Update cluster.json before moving the directory. In the other order, a crash could leave
        # the node listed but without data. It would then be started, and join the cluster again.
        self._save({name: at for name, at in self._node_records().items() if name != node.node_id})
        return node.move_aside(why)

    def record_cluster(self, cluster_id: str) -> None:
        """Record that these nodes form the cluster with this id."""
        assert self._base_port is not None
        record = ClusterRecord(cluster_id, self._base_port, self._node_records(), self._server_args)
        if record != self.record:
            record.save(self.record_path)
            aside, self.record = self.old_data_directory, record
            if aside:
                _remove_empty_directories(aside)

    def adopt(self) -> None:
        """Create ``cluster.json`` for nodes that were started by hand, unless it exists.

        Raises ManagerError if their settings are not known, or if they don't form one cluster.
        """
        if self.record is None:
            nodes = tuple(node for node in self.nodes if node.cluster_id())
            self.check_settings_known(nodes)
            ids = {str(node.cluster_id()) for node in nodes}
            if len(ids) != 1:
                raise ManagerError(
                    f"the nodes in {self.data_dir} do not form one cluster: see {self.command('status')}"
                )
            self.nodes = nodes
            self.record_cluster(ids.pop())

    def record_flags(self) -> None:
        """Save the flags that all nodes share in ``cluster.json``, so later starts repeat them."""
        if self.record is not None and self.record.server_args != self._server_args:
            self.record = replace(self.record, server_args=self._server_args)
            self.record.save(self.record_path)

    # ---- A restore ----

    @property
    def old_data_directory(self) -> Path | None:
        """The directory that holds the old data during an unfinished restore, or None."""
        return self.data_dir / self.record.aside if self.record and self.record.aside else None

    def move_all_aside(self) -> None:
        """Move the old data aside for a restore. Raises ManagerError if a directory is in use.

        The restore is noted in ``cluster.json`` before any data moves. So ``roll_back_restore`` can
        undo this call, wherever it was interrupted.
        """
        assert self._base_port is not None
        aside = _timestamped_path(self.data_dir / "before-restore")
        aside.mkdir()
        if self.record is not None:
            self.record.save(aside / RECORD_NAME)
        self.record = ClusterRecord(
            "", self._base_port, self._node_records(), self._server_args, aside.name
        )
        self.record.save(self.record_path)
        for node in self.nodes:
            node.clean_up()
            node.check_unused()
        # Don't use ``node.directory``, which points outside ``data_dir`` for an in-memory node.
        # Such a node may still have data in ``data_dir`` from an earlier run on disk.
        for directory in (self.data_dir / node.node_id for node in self.nodes):
            # If a node has no directory, create an empty one and move that. ``roll_back_restore``
            # deletes a node's restored data only if it finds an old directory to put back.
            directory.mkdir(exist_ok=True)
            directory.rename(aside / directory.name)
        sync_directory(aside)
        sync_directory(self.data_dir)

    def roll_back_restore(self) -> None:
        """Undo ``move_all_aside``, after a restore that did not bootstrap its cluster.

        ``cluster.json`` is put back last, so an interrupted rollback is repeated by the next
        manager.
        """
        assert self.old_data_directory is not None
        aside = self.old_data_directory
        aside.mkdir(exist_ok=True)
        for node in self.nodes:
            node.clean_up()
            directory = self.data_dir / node.node_id
            if (kept := aside / node.node_id).exists():
                if directory.exists():
                    shutil.rmtree(directory)  # The unfinished restore has created this directory.
                kept.rename(directory)
                with suppress(OSError):
                    directory.rmdir()  # Remove it if it is only an empty placeholder.
        sync_directory(aside)
        sync_directory(self.data_dir)
        if (old := aside / RECORD_NAME).exists():
            old.replace(self.record_path)
        else:
            self.record_path.unlink()
        sync_directory(self.data_dir)
        _remove_empty_directories(aside)
        self.load()

    def has_old_data(self) -> bool:
        """During a restore, whether any node has data from before the restore."""
        assert self.old_data_directory is not None
        directories = (self.old_data_directory, self.data_dir)
        return any(
            replace(node, directory=directory / node.node_id, in_memory=False).holds_data()
            for node in self.nodes
            for directory in directories
        )

    def _node_records(self) -> dict[str, NodeRecord]:
        return {node.node_id: NodeRecord.of(node) for node in self.nodes}

    def _save(self, records: Mapping[str, NodeRecord]) -> None:
        assert self.record is not None
        # Nodes have been added or removed, so forget the number that the user gave with --nodes.
        self._count = None
        # Sort the witness last. A restore bootstraps the cluster on the first node, which must be
        # able to hold data.
        in_order = dict(sorted(records.items(), key=lambda item: (item[1].witness, item[1].port)))
        self.record = replace(self.record, nodes=in_order)
        self.record.save(self.record_path)
        self.nodes = tuple(self._node_of(node_id, record) for node_id, record in in_order.items())

    def _check_record(self, differs: bool) -> None:
        if differs and self.record is not None:
            count, base_port = len(self.record.nodes), self.record.base_port
            raise ManagerError(
                f"{self.record_path} says that this cluster has {pluralize(count, 'node')} from port "
                f"{base_port} on: give --nodes {count} (or more) and --base-port {base_port}, or "
                f"leave them out. To make it smaller use {self.command('remove', 'NAME')}; for another cluster use "
                "another --data-dir"
            )
