"""The server's entry point: runs one node.

    python kv_store_server.py --primary                     # bootstrap a cluster, usable at once
    python kv_store_server.py --node-id node2 --port 6380   # join it

This file starts a node and stops it. From top to bottom: the settings, the data directory, the
ports, joining or bootstrapping a cluster, the threads, the signals, shutdown.

Rule 1: no data is served before the node belongs to a cluster. A node bootstraps a cluster only at
its first start, and only with ``--primary`` or ``--bootstrap-expect``. A single node that is
configured like a Redis has ``--primary`` implicitly.

Rule 2: clients and other nodes have separate ports, but one event loop (the thread ``raft-loop``)
reads from both. So the loop must never block: a command that may block runs on its client's own
thread. Another thread, ``raft-timer``, times the heartbeats and sends them (ADR 18).

Rule 3: a bug crashes the process, loudly. A client's mistake closes at most its own connection.

Exit status:

    0     A signal stopped the node.
    1     A fault occurred, or a port or the directory is in use. A restart may help.
    2     The settings are wrong.
    78    The node's data or its name are wrong for this cluster or host. A restart can't help.
    79    The node was removed from the cluster.

Read on in ``kvstore/node/connections/connection.py`` for the clients, and in ``raft/node.py`` for the
other nodes.
"""

from __future__ import annotations

import errno
import fcntl
import gc
import logging
import os
import shutil
import signal
import sys
import threading
import time
from collections.abc import Callable, Mapping, Sequence
from contextlib import suppress
from functools import partial
from pathlib import Path
from typing import Final, TypeVar

# With PYTHONSAFEPATH, Python does not add the script's directory to the path by itself.
sys.path.append(str(Path(__file__).resolve().parent))

from kvstore.health.long_steps import Step, StepProgress
from kvstore.node.backups.backup_schedule import BackupSchedule
from kvstore.node.bootstrap.admin_client import AdminClient
from kvstore.node.bootstrap.joining import (
    JoinError,
    enter_cluster,
    joining_member,
    load_or_create_identity,
    wrong_role_error,
)
from kvstore.node.bootstrap.unjoined_listener import UnjoinedNodeListener
from kvstore.node.bootstrap.unused_data_dirs import is_locked
from kvstore.node.connections.listener import TCPServer
from kvstore.node.connections.unix_socket import SocketTakenError, check_socket_file
from kvstore.node.daemon import daemon, log_output, start_checks
from kvstore.node.daemon.changes_left_behind import (
    find_changed_users,
    warn_of_changes_left_behind,
)
from kvstore.node.daemon.data_access import check_memory_dir_is_ours, make_data_private
from kvstore.node.daemon.last_flags import write_last_flags
from kvstore.node.daemon.role_log import RoleLog
from kvstore.node.execution.executor import answer_admin_request
from kvstore.node.http.server import HttpServer
from kvstore.node.in_place_of_redis import disposable_store
from kvstore.node.in_place_of_redis.redis_data import (
    RedisDataError,
    check_redis_files,
    discard_unfinished_load,
    finish_load,
    load_redis_data,
    with_default_save_points,
)
from kvstore.node.peers.cluster_secret import PeerAuthPolicy, SecretFile, SecretFileError
from kvstore.node.persistence.load_progress import (
    loading_reply,
    own_loading_text,
    report_load_progress,
)
from kvstore.node.persistence.state_db import StateDb
from kvstore.node.persistence.state_machine import StoreMachine
from kvstore.node.persistence.state_schema import StateDbError, StateHeader, keep_temporary_files_in
from kvstore.node.server_commands import replicated_config
from kvstore.node.server_commands.admin_commands import NodeRole, running_step
from kvstore.node.server_commands.advertised_master import MasterAdvertiser
from kvstore.node.service.service import Service
from kvstore.node.watchdog.dependency_checks import DependencyChecks
from kvstore.node.watchdog.user_files import UserFiles
from kvstore.node.watchdog.watchdog import HealthChecks
from kvstore.settings.address import Address
from kvstore.settings.config import (
    EXIT_CONFIG,
    EXIT_REMOVED,
    ConfigError,
    OwnAddressUnknownError,
    Settings,
)
from kvstore.settings.container import exec_other_program
from kvstore.settings.parsing import CHECK_FLAG, kubernetes_service_variables, parse_settings
from kvstore.settings.passwords import PasswordFileError
from kvstore.store.state.memory_budget import cache_bytes, default_limit_bytes, use_one_malloc_arena
from kvstore.store.state.store import KeyValueStore
from kvstore.system.host_checks import (
    clamp_settings_to_host,
    foreign_files_hint,
    open_standard_streams,
    port_owner,
    ports_of_lock_holder,
)
from kvstore.system.journal import print_fatal_error
from kvstore.system.memory_pools import compute_share_bytes, read_pools
from kvstore.system.process_arguments import hide_secrets
from kvstore.system.sd_notify import notify, show_status
from kvstore.text import manual_links
from kvstore.version import OLDEST_PEER, PROGRAM
from raft.apply.witness import WitnessMachine
from raft.core.config import NodeConfig
from raft.core.errors import RaftError, StateError
from raft.core.membership import Identity, new_id
from raft.core.membership import Member as NodeInfo
from raft.driver.bootstrap import open_log, reconcile_log
from raft.node import RaftNode
from raft.storage.disk import RECOVERABLE_DISK_ERRORS
from raft.storage.wal import ReplicationLog
from raft.storage.wal_format import (
    CorruptLogError,
    DataDirError,
    DataDirLockedError,
    DataFilesDeletedError,
    WitnessRoleMismatchError,
)
from raft.transport.listener import PeerListener
from raft.transport.peer_auth import PeerAuth
from raft.transport.sockets import AddressError, AddressNotAvailableError, PortTakenError, bind
from raft.transport.tls import CertificateError, Certificates
from raft.util.clock import REAL_CLOCK, Clock, RealDeadline
from raft.util.libc import enlarge_futex_hash

__all__ = ["KeyValueStore", "NodeInfo", "NodeRole", "ReplicationLog", "TCPServer", "main"]

T = TypeVar("T")

log = logging.getLogger(__name__)

EXIT_FAULT: Final = 1
EXIT_USAGE: Final = 2
STOP_SIGNALS: Final = (signal.SIGTERM, signal.SIGINT)
# These signals are sent when a terminal is closed or a log file is rotated. By default they would
# kill the process.
OTHER_SIGNALS: Final = (signal.SIGHUP, signal.SIGUSR1, signal.SIGUSR2)
PAUSE_S: Final = 0.5
CATCH_UP_POLL_S: Final = 0.02
CATCH_UP_WAIT_S: Final = 5.0
SINGLE_NODE_GRACE_S: Final = 2.0
# How long to wait for another process to exit and release our port or data directory.
IN_USE_TIMEOUT_S: Final = 10.0

# The GIL switch interval. Python's default of 5 ms is too long: the server can do ten writes in
# that time. While one client lists keys, this shorter interval cuts the other clients' wait to a
# third.
GIL_SWITCH_INTERVAL_S: Final = 0.0005

# The errors that keep a node from starting. IN_USE_ERRORS are worth a retry, because the process
# that holds the port or directory may exit. The other errors need an operator.
IN_USE_ERRORS: Final = (PortTakenError, SocketTakenError, DataDirLockedError)
SETTING_ERRORS: Final = (ConfigError, PasswordFileError, SecretFileError, CertificateError)
STARTUP_ERRORS: Final = (
    JoinError,
    RedisDataError,
    DataDirError,
    StateDbError,
    StateError,
    AddressError,
)


def main(argv: Sequence[str] | None = None, environ: Mapping[str, str] | None = None) -> int:
    """Run a node until it is stopped; returns the exit status."""
    open_standard_streams()
    environ = os.environ if environ is None else environ
    argv = sys.argv[1:] if argv is None else argv
    hide_secrets(argv)
    exec_other_program(argv)
    try:
        settings = parse_settings([each for each in argv if each != CHECK_FLAG], environ)
    except (ConfigError, PermissionError) as error:
        print_fatal_error(f"kv_store_server.py: {error}")
        return EXIT_FAULT if isinstance(error, OwnAddressUnknownError) else EXIT_USAGE
    with manual_links.commands_for(_name_own_cluster(settings)):
        return _check_config(settings) if CHECK_FLAG in argv else _serve(settings, environ)


def _name_own_cluster(settings: Settings) -> manual_links.NamedCluster:
    """Describe how the commands that this node suggests reach its cluster."""
    if not settings.port:
        return manual_links.NamedCluster()
    return manual_links.NamedCluster.at(Address(settings.advertise_host, settings.advertise_port))


def _serve(settings: Settings, environ: Mapping[str, str]) -> int:
    """Set up the process, and run the node until it is stopped; returns the exit status."""
    daemon.detach(settings)
    threading.current_thread().name = "main"
    os.umask(0o077)  # only this user may read the data
    threading.stack_size(1024 * 1024)
    use_one_malloc_arena()
    enlarge_futex_hash()
    sys.setswitchinterval(GIL_SWITCH_INTERVAL_S)
    # Block the signals in every thread, so that the main thread can receive them with sigwait. A
    # signal handler would not do: Python runs it only when the main thread wakes up, and a signal
    # that the kernel delivers to another thread does not wake the main thread.
    signal.pthread_sigmask(signal.SIG_BLOCK, (*STOP_SIGNALS, *OTHER_SIGNALS))
    log_output.configure_logging(settings)
    log.info(
        "starting version=%s python=%s pid=%d", PROGRAM.version, sys.version.split()[0], os.getpid()
    )
    start_checks.warn_of_unsafe_settings(settings)
    if settings.redis.unneeded:
        log.info("these directives of Redis are not needed: %s", " ".join(settings.redis.unneeded))
    for name in kubernetes_service_variables(environ):
        log.info("ignored %s=%s: Kubernetes sets it for a service", name, environ[name])
    exit_status = _run(settings)
    if exit_status in (EXIT_CONFIG, EXIT_REMOVED):
        # Only the parent process learns an exit status. Write it to a file too, for programs that
        # monitor this node without having started it.
        with suppress(OSError):
            (settings.data_dir / "exit-status").write_text(f"{os.getpid()} {exit_status}\n")
    return exit_status


def _find_first_memory_limit(settings: Settings) -> int:
    """Return the memory limit that holds while the node loads its data, and knows no peer yet."""
    if settings.memory_bytes_max is None:
        return default_limit_bytes(compute_share_bytes(read_pools()))
    return settings.memory_bytes_max


def _check_config(settings: Settings) -> int:
    """Run the startup checks without starting, print their findings, and return the exit status."""
    try:
        with log_output.warnings_on_stderr():
            settings = start_checks.dry_run_settings(settings)
            DependencyChecks(settings).check()
            _check_addresses(settings)
            start_checks.dry_run_data_dir(settings)
    except (*STARTUP_ERRORS, *SETTING_ERRORS) as error:
        why = _with_port_owner(error)
    except OSError as error:
        why = _explain_os_error(error, settings.data_dir)
    else:
        sys.stdout.write(f"The settings of {settings.node_id} are OK.\n")
        return 0
    sys.stderr.write(f"kv_store_server.py: {why}\n")
    return EXIT_USAGE


def _check_addresses(settings: Settings) -> None:
    """Raise AddressError if one of the node's ports, or its Unix socket, is taken.

    An address does not count as taken if a running instance of this same node may be using it.
    """
    is_running = is_locked(settings.data_dir)
    own_ports = ports_of_lock_holder(settings.data_dir / "lock") if is_running else set()
    ports = filter(None, (settings.port, settings.peer_port, settings.http_port))
    more_hosts = (host for host in settings.redis.more_hosts if not host.startswith("-"))
    addresses = [(settings.host, port) for port in ports]
    addresses += [(host, settings.port) for host in more_hosts]
    for host, port in addresses:
        try:
            # Only bind, and don't listen. With SO_REUSEADDR, a node that is starting right now can
            # then still bind the same port.
            bind(host, port).close()
        except PortTakenError:
            if own_ports is not None and port not in own_ports:
                raise
    if settings.unix_socket is not None:
        try:
            check_socket_file(settings.unix_socket, settings.redis.socket_group)
        except SocketTakenError:
            if not is_running:
                raise


def _run(settings: Settings) -> int:
    try:
        server = Server(clamp_settings_to_host(settings))
    except IN_USE_ERRORS as error:
        log.error("can't start: %s", _with_port_owner(error))
        return EXIT_FAULT
    except STARTUP_ERRORS as error:
        log.error("%s", _with_manual_link(error))
        return EXIT_CONFIG
    except SETTING_ERRORS as error:
        log.error("%s", error)
        return EXIT_USAGE
    except OSError as error:
        log.error("can't start: %s", _explain_os_error(error, settings.data_dir))
        return EXIT_FAULT
    # Write the pid file only after the setup has succeeded. Otherwise a failed second start would
    # overwrite the pid file of the running node.
    with daemon.pid_file(settings):
        return server.run()


class Server:
    """One node: creates all of its components and wires them together."""

    def __init__(self, settings: Settings, clock: Clock = REAL_CLOCK) -> None:
        """Open the directory and the ports, and join or bootstrap a cluster.

        Raises one of IN_USE_ERRORS or STARTUP_ERRORS, ConfigError or OSError.
        """
        self._clock = clock
        # Check the settings before joining. Once a node has joined, it counts toward the majority,
        # and its failure to start would weaken the cluster.
        start_checks.check_settings(settings)
        self._settings = settings
        self._boot_id = new_id()
        self._exit_status = 0
        # Peer authentication.
        self._auth_policy = PeerAuthPolicy(settings.data_dir)
        self._secret = SecretFile(settings.cluster_secret_file, settings.data_dir)
        log.info("cluster secret file=%s", self._secret.path)
        hint = f" ({manual_links.cluster_command('certs')})"
        certificates = None if settings.tls is None else Certificates(settings.tls, hint=hint)
        self._auth = PeerAuth(
            self._secret.secrets,
            self._auth_policy.is_required,
            certificates,
            is_tls_optional=settings.access_optional,
            hint=(
                ": copy the cluster secret file of a node that is in the cluster to the refused node. "
                f"This node uses {self._secret.path}. Each node logs the name of its file when it starts"
            ),
            level_min=OLDEST_PEER.level,
        )
        # Open the data directory, and read this node's identity from it.
        self._disk = wait_for_host(self._open_directory)
        self._has_redis_data = self._check_redis_files()
        self._settings = settings = with_default_save_points(settings)
        keep_temporary_files_in(settings.data_dir)
        self._state = StateDb(
            settings.data_dir,
            fsync=settings.fsync == "always",
            cache_bytes=cache_bytes(_find_first_memory_limit(settings)),
        )
        identity = load_or_create_identity(
            self._disk, settings.node_id, may_be_renamed=settings.may_be_renamed
        )
        self._file_users = start_checks.check_restore_and_users(settings, identity)
        self._admin_client = AdminClient(identity, self._boot_id, self._auth)
        # A node normally learns from a log entry that peers must authenticate. A witness (a voter
        # that stores no keys) never applies the log, and a new node has no log yet. So both require
        # authentication from the start.
        if (settings.witness or not identity.cluster_id) and not settings.access_optional:
            self._auth_policy.require()
        # Open the ports for clients, peers and HTTP.
        self._clients = self._open_client_sockets()
        self._peers = wait_for_host(self._open_peer_port)
        self._open_unix_socket()
        self._http: HttpServer | None = None
        if settings.http_port is not None:
            self._http = wait_for_host(lambda: HttpServer(settings, certificates, clock))
            self._http.start()
        write_last_flags(settings)
        # Join or create a cluster if necessary, load the saved state, and set up Raft.
        if identity.cluster_id:
            self._report_load_to_peers(identity)
        else:
            identity = self._enter_cluster(identity)
        machine = self._load_state()
        replicated = WitnessMachine(settings.data_dir, erases=True) if settings.witness else machine
        if reconcile_log(self._disk, replicated.position):
            self._reopen_log()
        self._node = RaftNode(
            node_config(settings),
            identity,
            self._disk,
            replicated,
            self._peers,
            address=(settings.advertise_host, settings.advertise_peer_port),
            boot_id=self._boot_id,
            on_step_down=self._clients.step_down,
            on_fatal=self._crash,
            on_app_message=self._on_app_message,
            cron=lambda: self._service.proposer.cron_payloads(self._announcer.due_master),
        )
        self._node.internal.call_on_role_change(RoleLog(self._node).log_change)
        self._service = Service(settings, self._node, machine)
        replicated_config.start(self._service)
        self._service.rdb_saver.handover.begin()
        self._service.certificates = certificates
        self._service.query_member = self._admin_client.request_member
        self._announcer = MasterAdvertiser(self._service)
        self._peers.on_admin_request = partial(answer_admin_request, self._service)
        self._backups = BackupSchedule(self._service)
        self._user_files = UserFiles(self._service, self._file_users)
        self._health_checks = HealthChecks(
            self._service,
            self._state,
            self._admin_client,
            self._auth_policy,
            self._secret,
            self._user_files,
            self._request_exit,
        )

    def _check_redis_files(self) -> bool:
        """Return whether this start has to load the data files of a Redis."""
        has_cluster = bool(self._disk.identity and self._disk.identity.cluster_id)
        if not has_cluster:
            discard_unfinished_load(self._settings, self._disk)
        return check_redis_files(self._settings, has_cluster=has_cluster)

    def _open_directory(self) -> ReplicationLog:
        if self._settings.in_memory:
            check_memory_dir_is_ours(self._settings.data_dir.parent)
            _remove_stale_memory_dir(self._settings.data_dir)
        disposable_store.delete_if_disposable(self._settings)
        make_data_private(self._settings)
        disk = self._open_log()
        if not disposable_store.keeps_nothing(self._settings):
            disposable_store.keep_store(self._settings.data_dir)
        return disk

    def _open_log(self) -> ReplicationLog:
        settings = self._settings
        fsync = settings.fsync == "always"
        keep_dropped = settings.backup_log_s != 0
        try:
            return open_log(
                settings.data_dir,
                settings.log_bytes_max,
                fsync=fsync,
                keep_dropped=keep_dropped,
                is_witness=settings.witness,
            )
        except WitnessRoleMismatchError as error:
            raise wrong_role_error(settings) from error

    def _reopen_log(self) -> None:
        self._disk.close()
        self._disk = self._open_log()

    def _open_client_sockets(self) -> TCPServer:
        settings = self._settings
        host, port = settings.host, settings.port
        clients = wait_for_host(lambda: TCPServer(host, port, clock=self._clock, is_open=port > 0))
        for each in settings.redis.more_hosts:
            wait_for_host(partial(clients.open_address, each))
        return clients

    def _open_unix_socket(self) -> None:
        if (path := self._settings.unix_socket) is not None:
            mode, group = self._settings.socket_mode, self._settings.redis.socket_group
            wait_for_host(partial(self._clients.open_unix_socket, path, mode, group))

    def _open_peer_port(self) -> PeerListener:
        return PeerListener(
            self._settings.host,
            self._settings.peer_port,
            boot_id=self._boot_id,
            lease_reads=self._settings.read_mode == "lease",
            on_fatal=self._crash,
            own_version=PROGRAM,
            auth=self._auth,
            clock=self._clock,
        )

    def _enter_cluster(self, identity: Identity) -> Identity:
        """Join or bootstrap a cluster.

        Until that is done, the client port and the peer port report what this node waits for.
        """
        me = joining_member(identity, self._settings)
        bootstrap_listener = UnjoinedNodeListener(me, self._settings, self._clock)
        load = partial(self._load_redis_data, bootstrap_listener)
        bootstrap_listener.is_loading = self._has_redis_data
        self._peers.on_admin_request = bootstrap_listener.handle_admin_request
        if self._http is not None:
            self._http.startup_status = lambda: bootstrap_listener.waits_for
        self._peers.start_accepting(identity)
        bootstrap_listener.open(*self._clients.sockets)
        try:
            identity = enter_cluster(
                self._disk,
                self._state,
                bootstrap_listener,
                self._admin_client,
                _pause,
                self._file_users,
                load if self._has_redis_data else None,
                _exit_if_stopped,
            )
        except BaseException:  # also SystemExit, if this node is stopped while it waits
            self._clients.remove_unix_socket()
            raise
        finally:
            bootstrap_listener.close()
        self._reopen_log()
        if disposable_store.keeps_nothing(self._settings):
            disposable_store.mark_disposable(self._settings, identity)
        return identity

    def _load_state(self) -> StoreMachine:
        """Load the saved state from disk. On a witness, the state machine stays empty."""
        finish_load(self._settings)
        if self._http is not None:
            self._http.startup_status = partial(own_loading_text, self._settings.data_dir)
        directory = self._settings.data_dir
        try:
            with report_load_progress(directory, self._clock, _exit_if_stopped) as progress:
                return StoreMachine(self._state, self._clock, progress)
        # A stop signal interrupts the load with SystemExit, because loading can take minutes.
        except SystemExit:
            self._clients.remove_unix_socket()
            raise

    def _report_load_to_peers(self, identity: Identity) -> None:
        """Answer other members' admin requests with "loading" until this node has started."""
        directory = self._settings.data_dir
        self._peers.on_admin_request = partial(loading_reply, directory, identity.member_id)
        self._peers.start_accepting(identity)

    def _load_redis_data(self, listener: UnjoinedNodeListener) -> StateHeader:
        def on_progress(text: str, step: StepProgress) -> None:
            listener.waits_for, listener.progress = text, lambda: step
            _exit_if_stopped()

        on_progress("this node is loading Redis' data", StepProgress(Step.READING_REDIS))
        return load_redis_data(self._settings, self._state, self._clock, on_progress)

    def run(self) -> int:
        """Serve until SIGTERM or SIGINT; returns the exit status."""
        self._clients.service = self._service
        self._health_checks.check_dependencies()
        self._node.start()
        threading.Thread(target=self._run_health_checks, name="watchdog", daemon=True).start()
        if not self._await_users():
            self._clients.remove_unix_socket()
            self._health_checks.stop()
            if not self._abandon_snapshot():
                self._close()
            return self._exit_status
        self._stop_keeping_data()
        if self._http is not None:
            self._http.service = self._service
        self._clients.serve(self._service, self._crash)
        self._backups.start()
        # The loaded objects are long-lived, so exempt them from garbage collection.
        gc.freeze()
        self._service.machine.local.system_key_hooks.add(gc.freeze)
        settings = self._settings
        log.info(
            "serving clients=%s peers=%d node=%s member=%s",
            Address(settings.host, settings.port) if settings.port else settings.unix_socket,
            settings.peer_port,
            self._node.identity.node_id,
            self._node.identity.member_id,
        )
        daemon.announce_ready(settings)
        while (number := signal.sigwait((*STOP_SIGNALS, *OTHER_SIGNALS))) not in STOP_SIGNALS:
            name = signal.Signals(number).name
            log.info(
                "%s has no effect: this node keeps running, with the same log file (SIGTERM stops it)",
                name,
            )
        self._stop()
        return self._exit_status

    def _await_users(self) -> bool:
        """Keep clients out until the ACL users are set up (see ``UserFiles``).

        Returns False if a stop signal arrives first.
        """
        settings = self._settings
        # A standalone node needs only a moment to set up its users. Leave early clients waiting in
        # the listen queue for that long, instead of answering them with an error.
        grace = RealDeadline(SINGLE_NODE_GRACE_S if settings.redis.is_single_node else 0.0)
        while (reason := self._user_files.prepare()) and grace.left_s:
            time.sleep(CATCH_UP_POLL_S)
        if not reason:
            return True
        me = joining_member(self._node.identity, settings)
        listener = UnjoinedNodeListener(me, settings, self._clock)
        listener.waits_for, listener.has_log = reason, self._node.status().last_index > 0
        listener.progress = partial(running_step, self._service)
        if self._http is not None:
            self._http.startup_status = lambda: listener.waits_for
        listener.open(*self._clients.sockets)
        try:
            while reason := self._user_files.prepare():
                time.sleep(CATCH_UP_POLL_S)
                listener.set_waiting_reason(reason)
                if signal.sigpending() & set(STOP_SIGNALS):
                    return False
        finally:
            listener.close()
        return True

    def _stop_keeping_data(self) -> None:
        """Make an existing store disposable, if this node was told to keep nothing."""
        settings, service = self._settings, self._service
        is_due = disposable_store.keeps_nothing(settings) and service.is_only_member
        if is_due and not disposable_store.is_disposable(settings) and self._await_catch_up():
            if find_changed_users(service) or service.runtime_config.cluster_values:
                log.warning(
                    'despite `save ""`, this node keeps the store that it has, because commands have '
                    "changed users or settings in it, which a dump can't hold"
                )
            else:
                service.rdb_saver.make_store_disposable(self._node.identity)

    def _await_catch_up(self) -> bool:
        """Wait briefly for the node to apply its log, and return whether it has."""
        deadline = RealDeadline(CATCH_UP_WAIT_S)
        while not self._service.has_caught_up and deadline.left_s:
            time.sleep(CATCH_UP_POLL_S)
        return self._service.has_caught_up

    def _run_health_checks(self) -> None:
        try:
            self._health_checks.run()
        except BaseException as error:
            self._crash(error)
            raise

    def _stop(self) -> None:
        log.info("stopping")
        notify("STOPPING=1")
        service = self._clients.service
        service.is_stopping = True
        show_status("Stopping")
        service.stopping_nodes.announce()
        if self._abandon_snapshot():
            self._clients.remove_unix_socket()
            return
        service.feeds.changes.send_final_progress()
        if self._http is not None:
            self._http.shutdown()
        self._health_checks.stop()
        self._backups.stop()
        with suppress(RaftError):
            # Transfer the leadership first, so that clients don't have to wait for an election.
            self._node.transfer_leadership(None)
        if self._clients.move_clients():
            service.feeds.changes.send_final_progress()
        service.feeds.subscribers.renew_positions()
        self._clients.server_close()
        self._clients.close_clients()
        self._clients.await_clients()
        # This stops the periodic tasks. The last requests still need them: for example, they send
        # a script to the primary again if it has not answered.
        self._clients.shutdown()
        service.pop_acks.drain()
        service.feeds.drain()
        if not (self._exit_status or self._settings.in_memory):
            service.rdb_saver.save_at_shutdown(self._explain_missing_writes)
        if service.rdb_saver.handover.is_due:
            warn_of_changes_left_behind(service)
        self._close()
        with suppress(OSError):  # The next start tries again.
            disposable_store.delete_if_disposable(self._settings)

    def _explain_missing_writes(self) -> str:
        """Return why a dump of this stopping node may lack writes, or "" if it will have all."""
        if len(self._node.membership.members) > 1:
            return "the cluster has other nodes, which may take more writes"
        # A node that is stopped right after its start may still be applying its log.
        if self._service.rdb_saver.handover.is_due:
            self._await_catch_up()
        return "" if self._service.has_caught_up else "the node has not applied its whole log yet"

    def _abandon_snapshot(self) -> bool:
        """Return True if a received snapshot is being loaded, so that the process should just exit.

        A load can take minutes, and the other steps of a stop would wait for it. Nothing is lost:
        the old state and the log stay on disk until the load has ended.
        """
        if self._service.machine.forbid_installs():
            return False
        log.info("stopped while loading a snapshot: the node asks for a new one at its next start")
        return True

    def _close(self) -> None:
        self._node.stop()
        self._state.close()
        self._disk.close()

    def _request_exit(self, exit_status: int) -> None:
        """Make ``main`` stop the node and exit with this status. Any thread may call this."""
        self._exit_status = exit_status
        self._health_checks.stop()
        os.kill(os.getpid(), signal.SIGTERM)

    def _on_app_message(self, message: bytes) -> None:
        self._service.on_app_message(message)

    def _crash(self, error: BaseException) -> None:
        """Exit at once: a thread has died, so the node's replies can't be trusted."""
        if isinstance(error, FileNotFoundError) and (path := self._disk.missing_file()):
            error = DataFilesDeletedError(path)
        if isinstance(error, DataDirError):
            log.critical("the process exits: %s", _with_manual_link(error))
        elif isinstance(error, OSError) and error.errno in (*RECOVERABLE_DISK_ERRORS, errno.EIO):
            log.critical("the process exits: %s", _explain_os_error(error, self._settings.data_dir))
        else:
            log.critical("the process exits: a thread died of %r", error, exc_info=error)
        logging.shutdown()
        os._exit(EXIT_FAULT)


def node_config(settings: Settings) -> NodeConfig:
    """Build the Raft library's configuration from the node's settings."""
    return NodeConfig(
        heartbeat_interval_s=settings.heartbeat_interval_s,
        election_timeout_min_s=settings.election_timeout_min_s,
        election_timeout_max_s=settings.election_timeout_max_s,
        async_replication=settings.replication == "async",
        lease_reads=settings.read_mode == "lease",
        log_bytes_max=settings.log_bytes_max,
        program=PROGRAM,
        level_min=OLDEST_PEER.level,
        early_failover=settings.early_failover,
        silence_timeout_min_s=settings.silence_timeout_min_s,
        preferred_leader=settings.preferred_primary or "",
        refuse_when_stalled=True,
    )


def _remove_stale_memory_dir(directory: Path) -> None:
    """Remove a leftover in-memory data directory, unless a running process has locked it."""
    with suppress(FileNotFoundError), (directory / "lock").open("rb") as lock:
        try:
            fcntl.flock(lock, fcntl.LOCK_EX | fcntl.LOCK_NB)
        except BlockingIOError:
            return  # The directory is in use. Startup reports that later, when it opens the log.
        shutil.rmtree(directory)


# ---- Waiting for host resources ------------------------------------------------------------------


def wait_for_host(attempt: Callable[[], T]) -> T:
    """Call ``attempt`` until the host has the resource that it needs, and return its result.

    While the host boots, an IP address or a host name may appear arbitrarily late, so there is no
    timeout for those. A port or a directory may be held by a process that is about to exit. In that
    case the error is raised after IN_USE_TIMEOUT_S.
    """
    deadline = RealDeadline(IN_USE_TIMEOUT_S)
    last_logged = ""
    while True:
        try:
            return attempt()
        except AddressNotAvailableError as error:
            text = f"waiting until this host has the address: {error}. If it never will, correct --host"
        except IN_USE_ERRORS as error:
            if not deadline.left_s:
                raise
            text = f"waiting for up to {IN_USE_TIMEOUT_S:g} s: {_with_port_owner(error)}"
        if text != last_logged:
            log.info("%s", text)
            show_status(f"Starting: {text}")
            last_logged = text
        _pause()


def _pause() -> None:
    """Sleep before the next attempt. Raises SystemExit if this process should stop."""
    # Don't use sigtimedwait here. If the process is suspended (SIGSTOP) beyond the timeout, that
    # call returns as if a signal had arrived.
    time.sleep(PAUSE_S)
    _exit_if_stopped()


def _exit_if_stopped() -> None:
    """Raises SystemExit if a signal has told this process to stop before it serves."""
    if signal.sigpending() & set(STOP_SIGNALS):
        raise SystemExit(0)  # nothing runs yet that has to be stopped


def _with_port_owner(error: Exception) -> str:
    """Return the error's text. If a port is in use, add which process uses it."""
    if isinstance(error, PortTakenError):
        return f"{error} by {port_owner(error.port)}"
    return str(error)


def _with_manual_link(error: Exception) -> str:
    """Return the error's text. If this node's Raft log is lost, add a link to the manual."""
    is_lost = isinstance(error, (CorruptLogError, DataFilesDeletedError))
    return f"{error} See {manual_links.REBUILD}" if is_lost else str(error)


def _explain_os_error(error: OSError, data_dir: Path) -> str:
    """Return the error's text, with advice for a full or broken disk or for another user's files."""
    if data_dir.is_file():
        return f"--data-dir: {data_dir} is not a directory"
    if error.errno and (hint := foreign_files_hint(data_dir)):
        return f"{hint} ({error})"
    if error.errno == errno.EIO:
        return (
            f"the disk has failed ({data_dir}). Start the node again. If it fails once more, replace "
            "the disk and start the node with the same command: it copies all data from the other "
            f"nodes ({error})"
        )
    why = RECOVERABLE_DISK_ERRORS.get(error.errno or 0)
    if why is None:
        return str(error)
    return (
        f"{why} ({data_dir}). Solve this, then start the node again: see {manual_links.DISK_FULL} "
        f"({error})"
    )


if __name__ == "__main__":
    sys.exit(main())
