"""``Service``: the state and subsystems that all connections of a node share.

Command handlers receive the calling ``Client`` (``kvstore/node/client_state/client.py``) and reach the
``Service`` through it.
"""

import logging
import math
import threading
from collections.abc import Callable, Iterable, Mapping, Sequence
from functools import partial
from typing import Final, Protocol

from kvstore.errors import KVError, NoPrimaryError, NoSpaceError, OutOfMemoryError
from kvstore.health.codes import Code
from kvstore.node.access.access_control import AccessControl, AclClient
from kvstore.node.access.protections import Protection
from kvstore.node.backups.backup_state import BACKUPS_MESSAGE, BackupState, PeerBackups
from kvstore.node.feeds.blocking.blocked_client import BlockedClient
from kvstore.node.feeds.blocking.blocked_clients import BlockedClients
from kvstore.node.feeds.blocking.pop_acks import PopAcks
from kvstore.node.feeds.feeds import Feeds
from kvstore.node.feeds.migration_changes import ChangedKeys
from kvstore.node.feeds.output_buffers import ReplySender
from kvstore.node.feeds.psync.full_sync import RdbSnapshots
from kvstore.node.feeds.psync.replica_server import ReplicaServer
from kvstore.node.feeds.pubsub import Subscriber
from kvstore.node.feeds.subscriber_proposals import Propose, SubscriberProposals
from kvstore.node.feeds.tracking.redirects import RedirectTarget
from kvstore.node.in_place_of_redis.rdb_saves import RdbSaver
from kvstore.node.memory.access_gossip import KEY_ACCESS_MESSAGE, KeyAccessGossip
from kvstore.node.memory.consumer_reserve import ConsumerReserve
from kvstore.node.memory.defragmenter import Defragmenter
from kvstore.node.memory.memory_limit import MemoryLimit
from kvstore.node.memory.resident_memory import HeapTrimmer
from kvstore.node.overload.client_memory import TLS_BYTES, ClientMemory, MeasuredClient
from kvstore.node.overload.fair_queue import FairQueue
from kvstore.node.overload.request_budget import RequestBudget
from kvstore.node.peers.advertised_topology import ROUTING_MESSAGE, Routing
from kvstore.node.peers.client_ids import ClientIdGenerator
from kvstore.node.peers.cluster_query import (
    ANSWER_MESSAGE,
    QUERY_MESSAGE,
    ClusterQueries,
    ClusterQuery,
)
from kvstore.node.peers.dependency_monitor import DEPENDENCIES_MESSAGE, DependencyMonitor
from kvstore.node.peers.health_monitor import HEALTH_MESSAGE, HealthMonitor
from kvstore.node.peers.member_memory import MEMORY_MESSAGE, MemberMemory
from kvstore.node.peers.stopping_nodes import STOPPING_MESSAGE, StoppingNodes
from kvstore.node.peers.time_command_clock import UniqueClock
from kvstore.node.persistence.rewrites import rewrite_error
from kvstore.node.persistence.snapshots import SnapshotReader
from kvstore.node.persistence.state_machine import StoreMachine
from kvstore.node.scripts.forwarded import ScriptForwarder
from kvstore.node.scripts.scheduler import ScriptScheduler
from kvstore.node.scripts.script_request import ScriptRequest
from kvstore.node.scripts.speculative_reads import SpeculativeRunner
from kvstore.node.scripts.worker_process import SCRIPT_S_MAX
from kvstore.node.service.active_clients import ActiveClients, IndexedClient
from kvstore.node.service.admin_changes import CHANGE_MESSAGE, AdminChanges
from kvstore.node.service.barriers import Barrier
from kvstore.node.service.client_pause import ClientPause
from kvstore.node.service.closed_tokens import ClosedTokens
from kvstore.node.service.commit_waiters import CommitWaiters
from kvstore.node.service.proposals import CommittedTerms, Proposer
from kvstore.node.service.runtime_config import RuntimeConfig
from kvstore.node.statistics.script_call_stats import ScriptStats
from kvstore.node.statistics.stats import Statistics
from kvstore.protocol.arguments import printable
from kvstore.protocol.replies import Argv
from kvstore.protocol.subscription_kind import SubscriptionKind
from kvstore.settings.config import LOG_LEVELS, ROWS, Settings
from kvstore.settings.rows import Setting
from kvstore.store.state.entry_payload import decode_argvs, encode_payload
from kvstore.store.state.memory_budget import (
    default_limit_bytes,
    memory_warnings,
    recent_bytes_max,
    requests_bytes_max,
    scripts_bytes_max,
    subscriptions_bytes_max,
    tracking_bytes_max,
)
from kvstore.store.state.migration import MIGRATION_KEY
from kvstore.store.state.node_numbers import decode_node_numbers
from kvstore.store.state.pause import PAUSE_KEY, Pause
from kvstore.store.state.store import KeyValueStore
from kvstore.store.state.system_keys import NODE_NUMBERS, USER
from kvstore.version import (
    REDIS_VERSION,
)
from raft.core.errors import RaftError
from raft.core.membership import Member
from raft.node import RaftNode
from raft.transport.tls import Certificates

log = logging.getLogger(__name__)

# The type of the app message that announces a compaction on the sending node.
_COMPACTING: Final = b"COMPACTING"
# The most backups that this node sends at the same time. Each needs a copy of the state on disk
# until it has been sent.
BACKUPS_MAX: Final = 2


class ConnectedClient(
    AclClient, RedirectTarget, IndexedClient, MeasuredClient, Subscriber, Protocol
):
    """A client in ``Service.clients``. See ``kvstore/node/client_state/client.py`` for its fields."""

    def pass_barrier(self, barrier: Barrier) -> None: ...
    @property
    def blocked(self) -> BlockedClient | None: ...


class RequestBatch(Protocol):
    """What a client's thread needs of ``kvstore/node/execution/batch.py``."""

    @property
    def submit(self) -> Callable[..., None]: ...
    @property
    def call_in_order(self) -> Callable[..., None]: ...
    @property
    def cancel_reservation(self) -> Callable[..., None]: ...


class CronTask(Protocol):
    """A subsystem whose ``cron`` has to run only while its ``needs_cron`` is true."""

    @property
    def needs_cron(self) -> bool: ...

    def cron(self) -> None: ...


class Service:
    """Owns a node's subsystems, and coordinates the work that spans several of them."""

    # True once a shutdown has begun. The node still serves, but its clients should move to another.
    is_stopping = False
    # True if --max-memory has ever been set. The periodic memory check keeps running even after the
    # limit is removed, because the check may still have to clear a health alarm, for example.
    _had_memory_limit = False
    http_clients_count = 0  # How many of ``clients`` use --http-port.
    # The earliest Unix time for a point-in-time restore; None if there is none.
    restorable_since_ms: int | None = None
    batch: RequestBatch  # ``ClientReader`` sets it, before any client is served.

    def __init__(self, settings: Settings, node: RaftNode, machine: StoreMachine) -> None:
        self.settings, self.node, self.machine, self.clock = settings, node, machine, node.clock
        assert machine.clock is node.clock
        self.clients: dict[int, ConnectedClient] = {}  # The connected clients, by id.
        self.active_clients, self.closed_tokens = ActiveClients(self.clients), ClosedTokens()
        self.client_ids = ClientIdGenerator(node.cluster_clock, self._node_number)
        # The clients in a blocking command, WAIT or CLIENT PAUSE.
        self.blocked: dict[int, ConnectedClient] = {}
        self.statistics = Statistics(node)
        self.health = HealthMonitor(node)
        self.dependencies = DependencyMonitor(node, machine, lambda: self.scripts.has_worker)
        self.member_memory = MemberMemory(node)
        self.unique_clock = UniqueClock(node)
        self.routing = Routing(node, machine)
        self.runtime_config = RuntimeConfig(ignored=dict(settings.redis.ignored))
        self.backup_state: BackupState | None = None  # It is None without --backup-every.
        self.peer_backups = PeerBackups(node)
        self.backups = threading.Semaphore(BACKUPS_MAX)
        self.certificates: Certificates | None = None  # for TLS with clients
        # Sends a plain-text command to a member's peer port. Returns None if it does not answer.
        self.query_member: Callable[[Member, str], Mapping[str, object] | None] = lambda *_: None
        self.replies = ReplySender(node.clock, traffic=self.statistics.traffic)
        self.client_memory = ClientMemory(self.clients, self.replies, self.statistics)
        self.request_budget = RequestBudget(node.loop)
        self.fair_queue = FairQueue(node.loop, lambda: node.has_leader)
        self._heap_trimmer = HeapTrimmer()
        self.defragmenter = Defragmenter(machine, self.statistics.recent)
        self.stopping_nodes = StoppingNodes(node, self.dependencies.on_stopping)
        self.access = AccessControl(
            machine, settings, lambda: self.has_caught_up, lambda: self.is_only_member
        )
        self._attach_to_machine()
        self.pause = ClientPause(machine, node.cluster_clock.now_ms)
        self.memory = MemoryLimit(node, machine, lambda: self.has_caught_up)
        self.reserve = ConsumerReserve(machine, self.memory, node)
        self.access_gossip = KeyAccessGossip(node, machine)
        self.proposer = Proposer(
            node,
            machine,
            self.memory,
            self.pause,
            forward_to_leader=lambda: self.serves_as_secondary,
            defer_if_closed=self._defer_if_closed,
        )
        self.committed_terms = CommittedTerms(node)
        # Even a secondary that refuses clients' writes makes some internal writes. It logs its
        # subscriptions, that a client has received a popped element, and which Redis replicas are
        # attached. Always forward these writes to the primary.
        propose_anywhere = partial(self.proposer.propose_later, forward_to_leader=True)
        self.feeds = self._create_feeds(propose_anywhere)
        script_calls = ScriptStats(machine, self.statistics, self.feeds.monitors)
        self.scripts = ScriptScheduler(
            node,
            machine,
            self.write_rejection,
            self.memory.with_evictions,
            self.memory.pending.mark_proposed,
            self.feeds.broadcast,
            forward_to_leader=lambda: self.serves_as_secondary,
            ceilings=self.reserve.script_ceilings,
            find_room_bytes=self.memory.find_request_room_bytes,
            find_user=self.access.find_user,
            observer=script_calls,
            next_time_us=self.unique_clock.next_us,
            redis_version=REDIS_VERSION,
            explain_worker_failure=self.dependencies.explain_worker_failure,
        )
        self.forwarded_scripts = ScriptForwarder(
            node,
            machine,
            self.scripts.cache,
            propose=self.proposer.propose_later,
            submit=self.scripts.submit,
            kill=self.scripts.kill,
            script_s_max=lambda: self.scripts.script_s_max,
            find_user=self.access.find_user,
            observer=script_calls,
        )
        self.speculative_runner = SpeculativeRunner(
            node,
            self.scripts.cache,
            machine.slow_log,
            run=self.scripts.submit_speculative,
            forward=self._run_at_primary,
            has_sent_script=self.forwarded_scripts.has_sent_script,
            observer=script_calls,
        )
        self.pop_acks = PopAcks(
            node,
            machine,
            propose=propose_anywhere,
            defer_if_closed=self.scripts.gate.defer_if_closed,
            owner_timeout_s=settings.election_timeout_min_s,
        )
        self.blocked_clients = BlockedClients(
            node,
            machine,
            propose=lambda writes, end, acl_revision, user: self.proposer.propose_later(
                writes, end, acl_revision=acl_revision, user=user
            ),
            defer_if_closed=self.scripts.gate.defer_if_closed,
            pop_acks=self.pop_acks,
            forward_to_leader=lambda: self.serves_as_secondary,
            pause=self.pause,
            tracking=self.feeds.tracking,
        )
        self.changed_keys = ChangedKeys(machine)
        rdb_snapshots = RdbSnapshots(self._open_snapshot, machine, node.clock)
        self.redis_replicas = ReplicaServer(
            node,
            machine,
            rdb_snapshots,
            propose=propose_anywhere,
            defer_if_closed=self.scripts.gate.defer_if_closed,
        )
        self.commit_waiters = CommitWaiters(node, self.blocked, self.feeds, self.redis_replicas)
        self.rdb_saver = RdbSaver(
            machine,
            self._open_snapshot,
            settings,
            has_caught_up=lambda: self.has_caught_up,
        )
        self.redis_replicas.default_dialect = self.rdb_saver.dialect
        rdb_snapshots.on_written = self.rdb_saver.record_sent_copy
        self._set_up_peer_messages()
        # Apply all settings except the log level, which the process has already set.
        self._apply(row for row in ROWS if row.field != "log_level")

    def _create_feeds(self, propose: Propose) -> Feeds:
        node, machine = self.node, self.machine
        proposals = SubscriberProposals(node, machine, propose, self._defer_if_closed)
        return Feeds(node, machine, self.clients.get, recent_bytes_max(0), proposals)

    def _defer_if_closed(self, propose: Callable[[], None]) -> bool:
        return self.scripts.gate.defer_if_closed(propose)

    def _set_up_peer_messages(self) -> None:
        """Create the subsystems that query other nodes, and register all handlers of messages."""
        node = self.node
        self.cluster_queries: ClusterQueries[Service] = ClusterQueries(self, node)
        self.admin_changes = AdminChanges(
            node,
            self.machine,
            self.proposer.brief_barrier,
            query_peers=partial(self.cluster_queries.query_all, _APPLIED_QUERY, own=()),
        )
        # WAITAOF needs to know which members sync their logs. For each member id, this holds the
        # boot id of its process, and whether that process syncs.
        self.syncing_processes: dict[str, tuple[str, bool]] = {}
        self.message_handlers = self._collect_message_handlers()

    def _attach_to_machine(self) -> None:
        """Install the callbacks through which the state machine reaches this service."""
        machine, node, log_bytes_max = self.machine, self.node, self.settings.log_bytes_max
        machine.disk.measure_log = lambda: (node.disk.size_bytes, log_bytes_max)
        notice = encode_payload(0, [_COMPACTING])
        machine.compactions.notify_others = lambda: node.peers.broadcast(notice)
        hooks = machine.local.system_key_hooks
        hooks.add(self.on_acl_change, USER, *(each.key for each in Protection))
        hooks.add(self._on_migration_change, MIGRATION_KEY)

    def _collect_message_handlers(self) -> dict[bytes, Callable[..., object]]:
        """The handlers of app messages from peers, by message type."""
        feeds = self.feeds
        return {
            KEY_ACCESS_MESSAGE: self.access_gossip.on_message,
            ROUTING_MESSAGE: self.routing.on_message,
            HEALTH_MESSAGE: self.health.on_message,
            DEPENDENCIES_MESSAGE: self.dependencies.on_message,
            MEMORY_MESSAGE: self.member_memory.on_message,
            BACKUPS_MESSAGE: self.peer_backups.on_message,
            _COMPACTING: self.machine.compactions.on_notice,
            STOPPING_MESSAGE: self.stopping_nodes.on_message,
            CHANGE_MESSAGE: self.admin_changes.on_notice,
            QUERY_MESSAGE: self.cluster_queries.on_query,
            ANSWER_MESSAGE: self.cluster_queries.on_answer,
            **self.forwarded_scripts.message_handlers,
            **feeds.tracking.redirects.message_handlers,
            **{kind.value: partial(feeds.on_peer_message, kind) for kind in SubscriptionKind},
        }

    def _node_number(self) -> int | None:
        node_numbers = decode_node_numbers(self.store.system_value(NODE_NUMBERS))
        return node_numbers.get(self.node.identity.member_id)

    def _open_snapshot(self) -> SnapshotReader:
        self.node.save_state()
        return self.machine.open_snapshot()

    def apply_settings(self, settings: Settings) -> None:
        """Replace the settings, and call the ``apply`` method of each setting that has changed."""
        old, self.settings = self.settings, settings
        self._apply(row for row in ROWS if getattr(old, row.field) != getattr(settings, row.field))

    def _apply(self, rows: Iterable[Setting]) -> None:
        for method in dict.fromkeys(row.apply for row in rows if row.apply):
            getattr(self, method)()
        # Wake an idle node, because the new settings may give the periodic tasks work.
        self.node.internal.note_activity()
        self.commit_waiters.renew()

    def _apply_memory_limit(self) -> None:
        host_bytes = self.memory.host_bytes = self.member_memory.share_bytes
        limit = given = self.settings.memory_bytes_max
        for warning in memory_warnings(limit or 0, host_bytes):
            log.warning("%s", warning)
        if limit is None:
            limit = 0 if self.settings.witness else default_limit_bytes(host_bytes)
            if limit != self.memory.bytes_max:
                log.info(
                    "--max-memory is %d MiB, of the node's %d MiB", limit >> 20, host_bytes >> 20
                )
        self._had_memory_limit |= limit > 0
        self.memory.configure(limit, self.settings.memory_policy, is_default=given is None)
        self.request_budget.set_limit(requests_bytes_max(limit))
        self.feeds.changes.set_history_limit(recent_bytes_max(limit))
        self.feeds.subscribers.backlog.bytes_max = recent_bytes_max(limit)
        self.feeds.subscribers.table_bytes_max = subscriptions_bytes_max(limit)
        self.feeds.tracking.table.memory_bytes_max = tracking_bytes_max(limit)
        self.scripts.cache.set_memory_limit(scripts_bytes_max(limit))
        self.redis_replicas.set_memory_limit(limit)

    def _apply_keyspace_events(self) -> None:
        self.machine.local.event_classes = self.settings.notify_keyspace_events

    def _apply_log_level(self) -> None:
        logging.getLogger().setLevel(LOG_LEVELS[self.settings.log_level])

    def _apply_slow_log(self) -> None:
        slow_log, us = self.machine.slow_log, self.settings.slow_us_min
        slow_log.slower_than_s = us / 1e6 if us >= 0 else math.inf
        slow_log.resize(self.settings.slow_commands_max)

    def _apply_spike_threshold(self) -> None:
        self.statistics.set_spike_threshold(self.settings.spike_ms_min / 1000 or math.inf)

    def _apply_tracking_limit(self) -> None:
        self.feeds.tracking.limit_keys(self.settings.tracked_keys_max)

    def _apply_script_limit(self) -> None:
        ms = self.settings.busy_ms
        self.scripts.script_s_max = max(ms / 1000, SCRIPT_S_MAX) if ms else math.inf

    def _apply_save_points(self) -> None:
        self.rdb_saver.points = self.settings.save_points

    def collect_command_times(self) -> None:
        """Add the command execution times measured since the last call to the statistics."""
        times = self.machine.slow_log.command_times
        if times.counts_applied and not self.node.is_leader:
            # This node has just stopped being the primary, so it no longer runs the scripts that
            # write. Its mean execution times are therefore outdated.
            times.means_s.clear()
        times.counts_applied = self.node.is_leader
        for name, took_s in times.take():
            self.statistics.record_cpu_time(name, took_s)

    def _due_cron_tasks(self) -> list[CronTask]:
        tasks: Sequence[CronTask] = (
            self.machine.compactions,
            self.admin_changes,
            self.forwarded_scripts,
            self.pop_acks,
            self.redis_replicas,
            self.feeds.tracking.redirects,
        )
        return [each for each in tasks if each.needs_cron]

    @property
    def needs_cron(self) -> bool:
        """Whether background work is pending, so that ``cron`` must not slow down when idle."""
        return bool(
            self._due_cron_tasks()
            or self.machine.local.lazy_free.has_work
            or self.access_gossip.is_resending
            or self.defragmenter.is_running
            or self.feeds.subscribers.proposals.needs_cron
        )

    def cron(self) -> None:
        """Run the subsystems' periodic tasks. ``kvstore/node/connections/cron.py`` says how often."""
        self._measure_load()
        self.machine.drop_unwatched()
        self.machine.local.lazy_free.step()
        self.reserve.cron()
        self.member_memory.cron()
        if self.member_memory.share_bytes != self.memory.host_bytes:
            with self.runtime_config.lock:
                self._apply_memory_limit()
        if self._had_memory_limit:
            self._watch_memory()
        if not self.settings.witness:
            self.access_gossip.cron()
        self.routing.send_to_witness()
        self.dependencies.cron()
        self.committed_terms.refresh()
        self.feeds.subscribers.cron()
        for task in self._due_cron_tasks():
            task.cron()
        self.commit_waiters.renew()
        if self.settings.buffer_limits["pubsub"].soft_bytes:
            for output_buffer in self.replies.backlogged.copy():
                output_buffer.enforce_limit()

    def _measure_load(self) -> None:
        self.collect_command_times()
        self.machine.slow_log.command_times.expire_means(self.clock.now_s())
        self.statistics.sample(self.memory.used_bytes, has_excess=self.memory.excess_bytes > 0)
        sync_s = self.statistics.recent.probes.least_sync_s
        self.fair_queue.set_latency(self.node.network_delay_s + sync_s)
        self.machine.background.update(self.node.loop.busy_s)

    def _watch_memory(self) -> None:
        self._heap_trimmer.cron(self.memory.bytes_max)
        problem = self.defragmenter.cron(self.memory.bytes_max)
        self.health.set_alarm(Code.MEMORY_EXCEEDED, problem)
        self.memory.cron()
        self.client_memory.measure(self.active_clients.ids())
        other_bytes = self.store.subscriptions.size_bytes + self.scripts.cache.local_bytes
        other_bytes += self.feeds.tracking.table.memory_bytes
        if self.certificates is not None:
            other_bytes += len(self.clients) * TLS_BYTES
        self.client_memory.cron(self.memory.bytes_max, self.store.memory_bytes, other_bytes)

    @property
    def store(self) -> KeyValueStore:
        """The current store. Don't keep a reference: installing a snapshot replaces it."""
        return self.machine.store

    @property
    def has_caught_up(self) -> bool:
        """Whether this node has applied everything that was committed before it started."""
        return self.node.internal.has_caught_up_once

    @property
    def is_only_member(self) -> bool:
        """Whether the cluster consists of this node alone."""
        member_ids = [each.member_id for each in self.node.membership.members]
        return member_ids == [self.node.identity.member_id]

    @property
    def serves_as_secondary(self) -> bool:
        """Whether this node serves RESP clients even when it is not the primary.

        If not, it redirects them to the primary.
        """
        return self.settings.secondaries == "serve" and not self.settings.witness

    @property
    def full_nodes_serve_as_secondaries(self) -> bool:
        """Whether this cluster's secondaries serve clients, instead of redirecting them.

        Unlike ``serves_as_secondary``, this can also be true on a witness (a voter without data).
        """
        return self.settings.secondaries == "serve"

    # ---- Admission ----

    def write_rejection(self, *, needs_memory: bool = True) -> KVError | None:
        """Return the error for writes that add data, if any: usually out of memory or disk space."""
        reason = self.health.alarms.get(Code.TWO_CLUSTERS)
        if reason and self.node.is_leader and not len(self.store):
            return NoPrimaryError(reason)
        if needs_memory and self.memory.may_be_reached and self.memory.is_out_of_memory:
            return OutOfMemoryError("command not allowed when used memory > 'maxmemory'.")
        if alarm := self.node.internal.disk_space_alarm:
            return NoSpaceError(alarm)
        return None

    def rewrite_error(self, commands: Iterable[tuple[int, Argv]]) -> KVError | None:
        """Return an error if the disk lacks the space to save all keys that these commands change.

        The space needed is added up over all the commands, as for a transaction.
        """
        return rewrite_error(self.store, self.machine.disk.last, commands)

    def run_scripts(self, requests: Sequence[ScriptRequest]) -> None:
        """Run script requests here or on the primary.

        A pop for a client in BLPOP may be in flight on one of the scripts' keys. The scripts wait
        for that pop, or they could see an element that is already taken.
        """
        commands = (
            (envelope.database, argv) for request in requests for envelope, argv in request.commands
        )
        self.blocked_clients.call_after_pops(commands, partial(self._route_scripts, requests))

    def _route_scripts(self, requests: Sequence[ScriptRequest]) -> None:
        if self.node.is_leader or not self.serves_as_secondary:
            self._run_at_primary(requests)
        else:
            self.speculative_runner.submit(requests)

    def _run_at_primary(self, requests: Sequence[ScriptRequest]) -> None:
        if self.serves_as_secondary:
            try:
                self.node.check_leading()
            except RaftError:
                self.forwarded_scripts.forward(requests)
                return
        self.scripts.submit(requests)

    def log_in(self, client: ConnectedClient, name: bytes, password: bytes) -> None:
        """Authenticate a client. This may block, and raises WrongPasswordError.

        The node catches up with the log first, because the user may just have been created on
        another node.
        """
        # Wait for the Raft log before every password check, not only after a failed one. Otherwise
        # a fast reply would reveal a correct guess, and so bypass the rate limit on failed logins.
        if not self.proposer.is_up_to_date:
            client.pass_barrier(self.proposer.brief_barrier)
        self.access.log_in(client, name, password)

    # ---- All clients ----

    def add_client(self, client: ConnectedClient) -> None:
        """Register a client that has connected. Any thread."""
        self.clients[client.id] = client
        self.active_clients.mark(client.id)

    def remove_client(self, client: ConnectedClient) -> None:
        """Forget a client that has disconnected. Any thread may call this."""
        del self.clients[client.id]
        self.active_clients.mark(client.id)

    def on_acl_change(self) -> None:
        """Apply the current ACL to all clients."""
        self.access.on_users_changed(list(self.clients.values()))

    def _on_migration_change(self) -> None:
        if self.store.migrated_error:
            # All keys have moved to another store, so subscribers and blocked clients would wait
            # here for ever.
            self.disconnect_waiting_clients()

    def disconnect_waiting_clients(self, *, is_sure: bool = True) -> None:
        """Disconnect waiting clients so that they move to another node: this one has no primary.

        Blocked clients, and subscribers that get their messages from the log, lose nothing by
        waiting. They are disconnected only if ``is_sure``. Pass True if no new primary is expected
        soon. Other listeners are always disconnected.

        Client-side caches are invalidated too, because they may be stale.
        """
        self.feeds.tracking.invalidate_all()
        ids = self.active_clients.listener_ids()
        if is_sure:
            ids.update(self.blocked.copy())
        for client in filter(None, map(self.clients.get, ids)):
            blocked = client.blocked
            # A client in BLPOP or the like counts as waiting only after its first attempt to pop
            # has found nothing. Only a waiting client must be disconnected to make it move to
            # another node. The first attempt fails with an error reply if there is no primary, like
            # any other request.
            waits = blocked is not None and bool(blocked.wait_entries)
            can_wait = not is_sure and self.feeds.subscribers.is_registered(client)
            if (client.is_listening and not can_wait) or (waits and is_sure):
                client.socket.disconnect("this node has no primary", on_purpose=False)

    def on_app_message(self, message: bytes) -> None:
        """Dispatch a peer's app message. Unknown types from other versions are ignored.

        Exceptions are only logged: every node gets the same message, so a bug would crash them all.
        """
        kind = b""
        try:
            _, [(kind, *args)] = decode_argvs(message)
            if (handler := self.message_handlers.get(kind)) is not None:
                handler(*args)
        except Exception:
            log.exception("dropped an app message from a peer kind=%s", printable(kind))

    # ---- CLIENT PAUSE ----

    def pause_clients(
        self, duration_ms: int | None, *, only_writes: bool = False, origin: str = ""
    ) -> None:
        """Pause the clients of all nodes for ``duration_ms``. None ends the pause.

        Returns once that is committed. Raises a RaftError.
        """

        def change(text: bytes) -> bytes | None:
            if duration_ms is None:
                return b"" if text else None
            now_ms = self.node.cluster_clock.now_ms()
            pause = Pause.decode(text)
            return pause.extended(
                now_ms, duration_ms, only_writes=only_writes, origin=origin
            ).encode()

        self.proposer.update_system_key(PAUSE_KEY, change, forward_to_leader=True)


def _answer_when_applied(service: Service, args: Argv) -> Sequence[bytes]:
    service.admin_changes.wait_until_applied()
    return []


_APPLIED_QUERY: Final = ClusterQuery("APPLIED", _answer_when_applied)
