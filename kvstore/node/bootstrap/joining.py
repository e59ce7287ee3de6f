"""The first start of a node, in which it joins a cluster, creates one, or restores a backup.

``kvstore/node/bootstrap/bootstrap.py`` makes the decision, and this module does the I/O for it. It reads
the node's files, asks the other nodes, and writes the first log entries of a new cluster.

It runs on thread ``main``, for ``kv_store_server.py``. Meanwhile
``kvstore/node/bootstrap/unjoined_listener.py`` answers clients and other nodes.
"""

import hashlib
import logging
import os
import secrets
import threading
import time
from collections.abc import Callable, Mapping, Sequence
from dataclasses import replace
from functools import partial
from pathlib import Path
from typing import Final

from kvstore.errors import AccessError, BadRequestError
from kvstore.node.access import open_clusters
from kvstore.node.access.protections import REQUIRED, Protection
from kvstore.node.access.users import User
from kvstore.node.bootstrap import unused_data_dirs
from kvstore.node.bootstrap.admin_client import AdminClient, request_as_client
from kvstore.node.bootstrap.bootstrap import (
    Ask,
    Bootstrap,
    Disk,
    Found,
    Join,
    LocalFiles,
    Refuse,
    RequestJoin,
    Restore,
    Wait,
    restored_cluster_id,
)
from kvstore.node.bootstrap.bootstrap_answers import (
    Admission,
    Answer,
    ClusterMember,
    Silence,
    UnidentifiedNode,
    UnjoinedNode,
)
from kvstore.node.bootstrap.unjoined_listener import UnjoinedNodeListener
from kvstore.node.in_place_of_redis import disposable_store
from kvstore.node.persistence.load_progress import own_load_step, report_load_progress
from kvstore.node.persistence.snapshots import check_backup_is_complete
from kvstore.node.persistence.state_db import StateDb
from kvstore.node.persistence.state_loading import LoadProgress
from kvstore.node.persistence.state_machine import restore_backup
from kvstore.node.persistence.state_schema import StateDbError, StateHeader
from kvstore.protocol.arguments import encode_arg
from kvstore.settings.address import Address
from kvstore.settings.config import LOCAL_PORTS, ConfigError, Settings
from kvstore.settings.validation import check_file
from kvstore.store.state.entry_payload import encode_payload
from kvstore.store.state.internal_entries import bootstrap_payloads
from kvstore.store.state.system_keys import USER
from kvstore.system.host_checks import is_being_restored, recorded_ports
from kvstore.text.manual_links import NamedCluster, cluster_command
from raft.core.membership import Identity, Member, new_id
from raft.driver.bootstrap import bootstrap_cluster, reset_log_after
from raft.storage.wal import ReplicationLog
from raft.storage.wal_format import IDENTITY_NAME, decode_identity, is_witness_identity

log = logging.getLogger(__name__)

_BAD_BACKUP_ADVICE: Final = "Nothing was restored: give --restore-from another backup"
# The largest random gap between a backup's last revision (write number) and the restored cluster's
# first one. ``_restored_revision_base_ns`` says when and why there is such a gap. Revisions start
# at the Unix time in microseconds, so this is like setting the clock eleven days ahead.
REVISION_JITTER_US: Final = 10**12


class JoinError(Exception):
    """This node can never join a cluster with these settings. The message says what to do."""


# ---- Checks before the ports are open ------------------------------------------------------------


def load_or_create_identity(
    disk: ReplicationLog, node_id: str, *, may_be_renamed: bool = False
) -> Identity:
    """Load the data directory's identity, or create one with a new member id if it has none.

    A node that has lost its disk may come back under the same name. So votes and log entries belong
    to the member id, which is chosen at random once for each directory.

    Raises JoinError if the stored name differs from ``node_id``. With ``may_be_renamed``, the
    stored name is changed to ``node_id`` instead.
    """
    if disk.identity is None:
        disk.save_identity(Identity("", new_id(), node_id))
    identity = disk.identity
    assert identity is not None
    if identity.node_id != node_id and may_be_renamed:
        identity = identity._replace(node_id=node_id)
        disk.save_identity(identity)
    _check_name(identity, node_id)
    return identity


def read_identity(settings: Settings) -> Identity:
    """Like ``load_or_create_identity``, but without locking or changing the data directory.

    Raises JoinError, DataDirError or OSError.
    """
    path = settings.data_dir / IDENTITY_NAME
    if settings.in_memory or not path.exists():
        return Identity("", new_id(), settings.node_id)
    content = path.read_bytes()
    identity = decode_identity(path, content)
    if is_witness_identity(content) != settings.witness:
        raise wrong_role_error(settings)
    if not settings.may_be_renamed:
        _check_name(identity, settings.node_id)
    return identity


def _check_name(identity: Identity, node_id: str) -> None:
    if identity.node_id != node_id:
        raise JoinError(
            f"the data directory belongs to {identity.node_id}, not to {node_id}: give "
            f"--node-id {identity.node_id}, or another --data-dir"
        )


def wrong_role_error(settings: Settings) -> JoinError:
    """Return the error for a witness started on a data node's directory, or the other way round."""
    its, flag = ("a node with data", "without") if settings.witness else ("a witness", "with")
    return JoinError(
        f"{settings.data_dir} belongs to {its}: start it {flag} --witness. Nothing was changed. To give "
        "this node the other role, move that directory away first: it then joins as a new member"
    )


def check_restore(settings: Settings, identity: Identity) -> None:
    """Check for an unfinished restore, and for a --restore-from that can't be followed.

    Raises JoinError if ``kv-cluster`` is in the middle of restoring this cluster, unless this node
    is the one that loads the backup.

    Raises JoinError if the node has data that does not come from its backup. It would otherwise
    serve that data to somebody who expects the backup's.

    Raises ConfigError if this node has --primary, but can't read its backup.
    """
    data_dir = settings.data_dir
    if (identity.cluster_id or settings.restore_from is None) and is_being_restored(data_dir):
        home = data_dir.absolute().parent
        start = cluster_command("start", cluster=NamedCluster.in_directory(home))
        raise JoinError(
            f"a restore of the cluster in {home} is running, or was interrupted. If it was "
            f"interrupted, this command finishes or undoes it: {start}"
        )
    if settings.restore_from is None:
        return
    if identity.cluster_id:
        if _is_from_other_source(identity.cluster_id, settings.restore_from):
            raise JoinError(
                f"{data_dir} has the data of cluster {identity.cluster_id}, which was not restored "
                f"from {settings.restore_from}. Nothing was changed. To keep that data, remove "
                "--restore-from (restore.file in the Helm chart). To restore the backup, stop all "
                "nodes and move their data away first"
            )
        log.warning(
            "--restore-from has no effect: %s already has the data of cluster %s",
            data_dir,
            identity.cluster_id,
        )
    elif settings.primary:
        # A node with --primary restores the backup itself, so it must be able to read the file.
        # With --bootstrap-expect, another node may do the restore instead.
        check_file("--restore-from", settings.restore_from)


def _is_from_other_source(cluster_id: str, backup: Path) -> bool:
    """Whether the cluster's id shows that it was not restored from this file.

    A file that is missing or unreadable shows nothing, because only one node needs it for a restore.
    """
    if not (backup.is_file() and os.access(backup, os.R_OK)):
        return False
    with backup.open("rb") as file:
        digest = hashlib.file_digest(file, "sha256").hexdigest()
    return cluster_id != restored_cluster_id(cluster_id, digest)


def check_address_unchanged(settings: Settings) -> None:
    """Raise JoinError if the node would start empty only because its address has changed.

    The default name, and with it the default data directory, can be derived from the address.
    """
    if found := unused_data_dirs.data_of_former_address(settings):
        raise JoinError(unused_data_dirs.explain_empty_start_refusal(settings, found))


def check_first_start(settings: Settings) -> None:
    """Predict from the local files whether ``enter_cluster`` would fail, for ``--check-config``.

    It asks no other node, and does not read the data in a backup. Raises JoinError, ConfigError or
    StateDbError.
    """
    may_join = settings.join_is_given and settings.join
    if (path := settings.restore_from) is not None and not path.is_fifo():
        try:
            check_file("--restore-from", path)
        except ConfigError as error:
            if settings.bootstrap_expect == 1 and not may_join:
                raise
            log.warning("%s. This node waits for another one to restore the backup", error)
        else:
            check_backup_is_complete(path)
    if not (settings.primary or settings.bootstrap_expect):
        return
    if unused := unused_data_dirs.unused_data_beside(settings):
        refusal = unused_data_dirs.explain_empty_start_refusal(settings, unused)
        if not may_join:
            raise JoinError(refusal)
        log.warning("unless a node in --join has a cluster: %s", refusal)


# ---- Entering a cluster --------------------------------------------------------------------------


def joining_member(identity: Identity, settings: Settings) -> Member:
    """This node as a ``Member``, for its request to join."""
    return Member(
        member_id=identity.member_id,
        node_id=identity.node_id,
        host=settings.advertise_host,
        port=settings.advertise_port,
        peer_port=settings.advertise_peer_port,
        voter=False,
        stays_learner=settings.learner,
        witness=settings.witness,
    )


def enter_cluster(
    disk: ReplicationLog,
    state: StateDb,
    listener: UnjoinedNodeListener,
    admin_client: AdminClient,
    pause: Callable[[], None],
    users: Sequence[User],
    load: Callable[[], StateHeader] | None = None,
    check_stop: Callable[[], None] = lambda: None,
) -> Identity:
    """Join, create or restore a cluster, and return the node's identity with the cluster id.

    The cluster id is saved last, so no other node learns of a cluster whose creation was
    interrupted.

    If this node creates a cluster without a backup, it first calls ``load``, if given. That
    function saves the initial state, such as keys imported from Redis' data files. The node then
    writes its first log entries atomically, with ``users`` as the first ACL users.

    ``check_stop`` is called often during a restore, and may raise an exception to abort it.

    Raises JoinError, ConfigError, StateDbError, or whatever ``load`` raises.
    """
    me, settings = listener.me, listener.settings
    is_half_restored = disk.first_index > 1 or state.saved_index() > 0
    has_log = disk.last_index > 0
    found = Disk.HALF_RESTORED if is_half_restored else Disk.HALF_FOUNDED if has_log else Disk.EMPTY
    match await_decision(listener, admin_client, found, pause):
        case Join(address, cluster_id, is_earlier_restore):
            log.info("joined cluster=%s through=%s:%d", cluster_id, *address)
            if is_earlier_restore:
                log.warning(
                    "nothing is restored here: that cluster was restored from this backup earlier, "
                    "and keeps its later writes. To go back to the backup, stop all nodes and move "
                    "their data away before you start any"
                )
            elif settings.restore_from is not None:
                log.info("another node has restored the backup, and this node copies its data")
        case Restore(backup, without):
            if without:
                log.warning("restoring without %s: no answer", ", ".join(map(str, without)))
            listener.waits_for = "this node restores a backup"
            listener.progress = partial(own_load_step, settings.data_dir)
            with report_load_progress(settings.data_dir, listener.clock, check_stop) as progress:
                _restore(disk, state, me, settings, progress)
            cluster_id = restored_cluster_id(new_id(), backup)
        case Found():
            open_clusters.check_first_users(settings, users)
            if load:
                header = load()
                reset_log_after(disk, header.applied_index, header.applied_term)
            if load or not has_log:
                first = _first_payloads(settings, users)
                bootstrap_cluster(disk, me._replace(voter=True), first)
            cluster_id = disposable_store.find_last_cluster_id(settings) or new_id()
            log.info("bootstrapped cluster=%s", cluster_id)
            if warning := unused_data_dirs.data_dir_naming_warning(settings):
                log.warning("%s", warning)
    identity = Identity(cluster_id, me.member_id, me.node_id)
    disk.save_identity(identity)
    return identity


def await_decision(
    listener: UnjoinedNodeListener, admin_client: AdminClient, disk: Disk, pause: Callable[[], None]
) -> Join | Found | Restore:
    """Ask the other nodes repeatedly until this node can join, create or restore a cluster.

    ``pause`` is called between the rounds of requests. Raises JoinError or ConfigError if the node
    can never enter a cluster.
    """
    me, settings, clock = listener.me, listener.settings, listener.clock
    if settings.founds_without_join and not settings.join and disk is Disk.EMPTY:
        _check_no_member_nearby(admin_client, me)
    files = _FileReader(settings, disk)
    bootstrap = Bootstrap(
        settings, me.member_id, admin_client.boot_id, files.read(), _neighbors(settings)
    )
    lock = threading.Lock()  # guards ``bootstrap``

    def on_join_request(member_id: str, address: Address) -> UnjoinedNode:
        with lock:
            return bootstrap.on_request(member_id, address)

    listener.on_join_request, began_s = on_join_request, clock.now_s()
    while True:
        with lock:
            action = bootstrap.next_action()
        match action:
            case Ask(address):
                answer = _ask(admin_client, address, me)
                if settings.founds_without_join:
                    answer = _with_listing(answer, admin_client, address, me)
            case RequestJoin(address, member):
                answer = _with_admission(member, admin_client.request_join(address, me))
            case Wait(reason, old_member):
                listener.old_member = old_member
                alarm = admin_client.auth.certificate_alarm(time.time())
                listener.set_waiting_reason("; ".join(filter(None, (alarm, reason))))
                pause()
                found = files.read()
                with lock:
                    bootstrap.begin_round(clock.now_s() - began_s, found)
                continue
            case Refuse(reason, is_wrong_setting):
                raise (ConfigError if is_wrong_setting else JoinError)(reason)
            case _:
                listener.old_member = None
                return action
        with lock:
            bootstrap.on_answer(address, answer)


# ---- Asking other nodes --------------------------------------------------------------------------


def _neighbors(settings: Settings) -> list[Address]:
    """Return the addresses at which an old cluster may still run, to ask before a restore.

    They come from the ``cluster.json`` beside the data directory. The result is empty if the node
    has no --restore-from, or if --join already names the nodes to ask.
    """
    if settings.restore_from is None or settings.join_is_given:
        return []
    return [Address(settings.advertise_host, port) for port in recorded_ports(settings.data_dir)]


def _ask(admin_client: AdminClient, address: Address, me: Member) -> Answer:
    """Find out which node is at ``address``, and whether it belongs to a cluster.

    If that node has no cluster, also send it MEMBER JOIN, so that it learns about us.
    """
    public = request_as_client(address, "STATUS")
    if isinstance(public, Silence):
        return public
    # A node probably has a cluster if it reports a cluster id or demands a password. A node that is
    # still waiting for a cluster does neither.
    may_have_cluster = bool(public.get("cluster_id")) or public.get("code") == AccessError.code
    if public.get("status") not in ("OK", "ERROR"):
        return Silence.UNREACHABLE  # The answer is from a program that is not a node.
    reply = admin_client.request_at(address, public, "STATUS") or {}
    if isinstance(member_id := reply.get("member_id"), str):
        if cluster_id := reply.get("cluster_id"):
            return ClusterMember(member_id, str(cluster_id))
        reply = admin_client.request_join(address, me, redirects=0) or {}
        if node := UnjoinedNode.from_reply(reply, member_id):
            return node
        if reply.get("status") == "OK":
            # The other node has entered a cluster between our STATUS and our MEMBER JOIN, and has
            # admitted us to that cluster.
            return _with_admission(ClusterMember(member_id, ""), reply)
    if not reply and "peer_port" in public:
        reply = {"message": "nothing on its peer port: let that port through the firewall"}
    return UnidentifiedNode(str((reply or public).get("message")), may_have_cluster)


def _with_listing(
    answer: Answer, admin_client: AdminClient, address: Address, me: Member
) -> Answer:
    """If ``answer`` comes from a member of a cluster, add whether that cluster lists this node."""
    if not isinstance(answer, ClusterMember) or answer.admission is not Admission.NOT_ASKED:
        return answer
    lists_us = _is_listed_at(admin_client, address, me)
    if lists_us is None:
        return UnidentifiedNode("nothing, when asked for its members", may_have_cluster=True)
    return replace(answer, lists_us=lists_us)


def _is_listed_at(admin_client: AdminClient, address: Address, me: Member) -> bool | None:
    """Return whether the cluster at ``address`` has a member with our name and port.

    Returns None if no node there names any members.
    """
    members = (admin_client.request(address, "CLUSTER") or {}).get("members")
    if not isinstance(members, list) or not members:
        return None
    return any((each["node_id"], each["port"]) == (me.node_id, me.port) for each in members)


def _check_no_member_nearby(admin_client: AdminClient, me: Member) -> None:
    """Raise JoinError if a cluster on the default ports lists this node, which is on another port.

    The node has then probably lost its data, and must not found a second cluster.
    """
    for address in (Address(me.host, port) for port in LOCAL_PORTS):
        if _is_listed_at(admin_client, address, me):
            raise JoinError(
                f"this node has no data, but the cluster at {address} has a member {me.node_id} on "
                f"port {me.port}. To return to that cluster, add --join {address}. To create a "
                f"second one, add --join {Address(me.host, me.port)}"
            )


def _with_admission(member: ClusterMember, reply: Mapping[str, object] | None) -> ClusterMember:
    """Return a copy of ``member``, updated with the outcome of our request to join its cluster.

    ``reply`` is the reply to that request (MEMBER JOIN), or None if there was no answer.
    """
    if reply is None:
        return replace(member, admission=Admission.DEFERRED, message="nothing, when asked to join")
    if reply.get("status") == "OK":
        return replace(member, cluster_id=str(reply["cluster_id"]), admission=Admission.GRANTED)
    is_final = reply.get("code") == BadRequestError.code
    admission = Admission.DENIED if is_final else Admission.DEFERRED
    return replace(member, admission=admission, message=str(reply.get("message")))


# ---- This node's files ---------------------------------------------------------------------------


class _FileReader:
    """Reads a node's ``LocalFiles``. It hashes the backup again only if that file has changed."""

    def __init__(self, settings: Settings, disk: Disk) -> None:
        self._settings = settings
        self._disk = disk
        self._backup = self._backup_error = ""
        # the inode, size and mtime of the backup when last hashed
        self._hashed: tuple[int, ...] = ()

    def read(self) -> LocalFiles:
        """Return the current state of the --restore-from file, and of stopped nodes' data.

        Such data counts if it lies inside or beside this node's data directory. Raises ConfigError
        or OSError if the --restore-from file has become unreadable since an earlier call.
        """
        if (path := self._settings.restore_from) is not None and not self._backup_error:
            try:
                self._hash(path)
            except ConfigError as error:
                if self._backup:
                    raise
                self._backup_error = str(error)
                log.warning("%s. This node waits for another one to restore the backup", error)
        unused = unused_data_dirs.unused_data_beside(self._settings)
        refusal = unused and unused_data_dirs.explain_empty_start_refusal(self._settings, unused)
        return LocalFiles(self._disk, self._backup, self._backup_error, refusal or "")

    def _hash(self, path: Path) -> None:
        if path.is_fifo():
            # A pipe can be read only once, so it can't be hashed. Give it a random digest, which
            # matches no other node's backup.
            self._backup = self._backup or new_id()
            return
        check_file("--restore-from", path)
        with path.open("rb") as file:
            status = os.fstat(file.fileno())
            if (version := (status.st_ino, status.st_size, status.st_mtime_ns)) != self._hashed:
                self._backup = hashlib.file_digest(file, "sha256").hexdigest()
                self._hashed = version
                log.info("backup path=%s sha256=%s", path, self._backup)


# ---- The first entries ---------------------------------------------------------------------------


def _restore(
    disk: ReplicationLog, state: StateDb, me: Member, settings: Settings, progress: LoadProgress
) -> None:
    """Make the backup this node's state, and the node the only member of a cluster."""
    path = settings.restore_from
    assert path is not None
    try:
        header = restore_backup(path, state, progress)
    except StateDbError as error:
        # The error names our copy of the backup in the data directory. Name the user's file.
        raise StateDbError(path, error.reason, _BAD_BACKUP_ADVICE) from error
    # A backup that came through a pipe could not be checked before.
    store = state.restored_store
    assert store is not None
    open_clusters.check_backup(settings, header.cluster_level.level, store.system_value, os.environ)
    reset_log_after(disk, header.applied_index, header.applied_term)
    log.info("restored path=%s keys=%d", path, header.keys)
    first = bootstrap_payloads(
        _restored_revision_base_ns(header.revision), is_restored=True, databases=settings.databases
    )
    first += _protection_payloads(settings, store.system_version)
    bootstrap_cluster(disk, me._replace(voter=True), first)


def _protection_payloads(settings: Settings, find_version: Callable[[bytes], int]) -> list[bytes]:
    """Return the entries by which a new cluster requires the protections of its first node.

    ``find_version`` returns the version of a system key in a restored state, or 0.
    """
    payloads = []
    for each in Protection:
        version, text = find_version(each.key), REQUIRED if each.is_enforced(settings) else b""
        if version or text:
            payloads.append(encode_payload(0, [b"SYSTEM", each.key, b"%d" % version, text]))
    return payloads


def _first_payloads(settings: Settings, users: Sequence[User]) -> list[bytes]:
    """Return the first log entries of a new cluster that has these ACL users.

    The users and protections come before the entry that sets the internal key PEER_AUTH_REQUIRED.
    So a node that sees that key knows that it has them too, and can admit clients.
    """
    now_ns = time.time_ns()
    level, *others = bootstrap_payloads(now_ns, is_restored=False, databases=settings.databases)
    requests = (
        [b"SYSTEM", USER + encode_arg(u.name), b"0", encode_arg(u.stored_text)] for u in users
    )
    user_payloads = (encode_payload(now_ns // 1_000_000, argv) for argv in requests)
    return [level, *user_payloads, *_protection_payloads(settings, lambda _: 0), *others]


def _restored_revision_base_ns(revision: int) -> int:
    """Return the Unix time, in nanoseconds, from which a restored cluster counts revisions.

    Revisions number the writes. The first revision is this time, converted to microseconds.
    Normally the result is the current time.

    A slow clock could put the first revision below ``revision``, the backup's last one. But
    revisions must not be reused, or a watcher that resumes from one would miss changes. So the
    count then starts above ``revision``, by a large random amount. That avoids the numbers that the
    old cluster or another restore has used.
    """
    now_ns = time.time_ns()
    if now_ns // 1000 > revision:
        return now_ns
    log.warning("this machine's clock is slow: the backup contains later writes")
    return (revision + secrets.randbelow(REVISION_JITTER_US)) * 1000
