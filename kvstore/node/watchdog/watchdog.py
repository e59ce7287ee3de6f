"""Periodic health checks, on the thread ``watchdog``.

1. If the state file was deleted, the process exits, because later saves would go to the deleted
   file and be lost.
2. If the TLS certificate is about to expire, that is reported. If the password file has changed,
   it is reloaded.
3. If this node has a new address, it tells the cluster. If all addresses have changed, the nodes
   find each other through --join.
4. If --join leads to another cluster, that is reported. While our own cluster is empty, writes are
   also refused.
5. If the node was removed from the cluster while it was down, the process exits.
6. Once the log says that peers must authenticate, that is enforced, and the cluster secret is saved
   in the data directory.
7. If --databases asks for more databases than there are, the increase is proposed.
8. If the archived log takes disk space that the node needs, its oldest segments are deleted.
9. If a ``save`` point is reached, a thread writes ``dump.rdb``.
10. If the nodes' passwords or protections differ, or the users do not match the ACL file, that is
    reported.
11. If a member has no Raft connection, it is asked whether it is still loading its data.
12. If Python or its packages have changed, the node checks again that it has what it needs.

The checks query other nodes through ``kvstore/node/bootstrap/admin_client.py``. During a network
partition each query waits for its timeout, which delays all later checks. So periodic work that
must be punctual belongs in ``kvstore/node/connections/cron.py``.
"""

import logging
import threading
import time
from collections.abc import Callable
from contextlib import suppress
from typing import Final

from kvstore.errors import KVError, NoPrimaryError, NotPrimaryError
from kvstore.health.codes import Code
from kvstore.node.bootstrap.admin_client import AdminClient
from kvstore.node.bootstrap.joining import joining_member
from kvstore.node.peers.cluster_secret import PeerAuthPolicy, SecretFile
from kvstore.node.persistence.state_db import StateDb
from kvstore.node.server_commands import admin_commands
from kvstore.node.server_commands.admin_commands import NodeRole
from kvstore.node.service.service import Service
from kvstore.node.watchdog.dependency_checks import DependencyChecks
from kvstore.node.watchdog.loading_peers import LoadingPeers
from kvstore.node.watchdog.password_checks import PasswordChecks
from kvstore.node.watchdog.protection_checks import ProtectionChecks
from kvstore.node.watchdog.user_files import UserFiles
from kvstore.settings.address import Address
from kvstore.settings.config import EXIT_CONFIG, EXIT_REMOVED
from kvstore.settings.passwords import PasswordFileError
from kvstore.store.state.system_keys import PEER_AUTH_REQUIRED
from kvstore.text import manual_links
from raft.core.errors import RaftError
from raft.core.membership import Member
from raft.storage.wal_format import DataFilesDeletedError

log = logging.getLogger(__name__)

INTERVAL_S: Final = 0.5
OTHER_CLUSTERS_INTERVAL_S: Final = 2.0
FILES_INTERVAL_S: Final = 2.0  # between two checks of the certificate and the installation
# A newly added node sets an alarm if it has heard nothing from the primary after this long.
FIRST_CONTACT_S: Final = 5.0


class HealthChecks:
    """Runs a node's periodic health checks until ``stop``."""

    def __init__(
        self,
        service: Service,
        files: StateDb,
        admin_client: AdminClient,
        auth_policy: PeerAuthPolicy,
        secret: SecretFile,
        user_files: UserFiles,
        request_exit: Callable[[int], None],
    ) -> None:
        """``request_exit`` makes the process exit with the given status."""
        self._service = service
        self._settings = service.settings
        self._node = service.node
        self._files = files
        self._admin_client = admin_client
        self._auth_policy = auth_policy
        self._secret = secret
        self._user_files = user_files
        self._dependency_checks = DependencyChecks(service.settings)
        self._password_checks = PasswordChecks(service, secret.secrets)
        self._protection_checks = ProtectionChecks(service)
        self._request_exit = request_exit
        self._stopping = threading.Event()
        self._loading_peers = LoadingPeers(service)
        self._databases_message = ""
        self._next_files_check_s = 0.0  # a monotonic time, like the next three fields
        # The time of the last query to the --join addresses for their cluster id.
        self._asked_for_clusters_s = -OTHER_CLUSTERS_INTERVAL_S
        # When this node last had a leader and was itself listed as a member.
        self._heard_s = self._service.clock.now_s()
        # When this node last seemed to be a member. This time stops advancing while a primary
        # reports that the node was removed from the cluster.
        self._unremoved_s = self._heard_s

    def stop(self) -> None:
        """Stop the checks. Any thread."""
        self._stopping.set()

    # ---- Thread watchdog ----

    def run(self) -> None:
        """Run all checks periodically. Raises DataFilesDeletedError."""
        while not self._stopping.wait(INTERVAL_S):
            if path := self._files.missing_file():
                raise DataFilesDeletedError(path)
            self._check_databases()
            self._reload_passwords()
            self._password_checks.check()
            self._protection_checks.check()
            self._user_files.check()
            if (now_s := self._service.clock.now_s()) >= self._next_files_check_s:
                self._next_files_check_s = now_s + FILES_INTERVAL_S
                self._check_certificate()
                self.check_dependencies()
            self._loading_peers.check()
            self._files.disk.reclaim()
            self._service.rdb_saver.cron()
            if self._service.store.system_value(PEER_AUTH_REQUIRED):
                self._auth_policy.require()
            # Save the cluster secret in the data directory, but only once it is known to be right.
            # Having a leader proves that, because peers must authenticate. Skip this with
            # --in-memory, where the directory does not outlive the process.
            if (
                self._node.has_leader
                and self._auth_policy.is_required()
                and not self._settings.in_memory
            ):
                self._secret.record_in_data_dir()
            me = self._node.membership.get(self._node.identity.member_id)
            self._check_address(me)
            self._check_for_other_clusters()
            self._check_membership(me)

    def _check_databases(self) -> None:
        """Raise the number of databases to --databases."""
        if not self._node.has_leader or not self._service.has_caught_up or self._settings.witness:
            return
        wanted, count = self._settings.databases, self._service.store.databases.count
        message = ""
        if wanted < count:
            message = f"the cluster keeps its {count} databases: --databases {wanted} can't lower their number"
        elif wanted > count:
            with suppress(KVError, RaftError):  # the next check tries again
                self._service.proposer.add_databases(wanted)
        if message and message != self._databases_message:
            log.info("%s", message)
        self._databases_message = message

    def _reload_passwords(self) -> None:
        """Reload the password file. If that fails, the old passwords stay until they expire."""
        access, alarm = self._service.access, ""
        try:
            has_changed = access.reload_password_file()
        except PasswordFileError as error:
            alarm, has_changed = str(error), access.refresh_passwords()
        if has_changed:
            log.info("the password file has changed, or a password in it has expired")
            self._service.on_acl_change()
        self._service.health.set_alarm(Code.PASSWORD_FILE, alarm)

    def _check_certificate(self) -> None:
        if (certificates := self._service.certificates) is not None:
            self._service.health.set_alarm(Code.CERTIFICATE, certificates.alarm(time.time()))

    def check_dependencies(self) -> None:
        """Find out what this machine lacks. The thread ``main`` calls this once before ``run``."""
        monitor = self._service.dependencies
        has_failed, monitor.has_worker_failed = monitor.has_worker_failed, False
        monitor.set_own(self._dependency_checks.check(has_worker_failed=has_failed))

    # ---- Addresses ----

    def _check_address(self, me: Member | None) -> None:
        """Tell the cluster this node's address, if the membership lacks it or has another one.

        ``me`` is this node's entry in the membership, or None if it has none.
        """
        here = joining_member(self._node.identity, self._settings)
        alarm = ""
        if me is not None:
            here = here._replace(voter=me.voter, stays_learner=me.stays_learner)
            if here != me:
                alarm = self._report_address(here)
        elif not (self._node.has_leader or self._node.membership.members):
            # This node has joined a cluster, but no member has contacted it yet. The members may
            # have a wrong address for it, so tell them the address again. Raise an alarm if they
            # can't be told, or if nobody makes contact within FIRST_CONTACT_S.
            alarm = self._report_address(here)
            if not alarm and self._service.clock.now_s() - self._heard_s > FIRST_CONTACT_S:
                alarm = (
                    "it has joined the cluster, but has not received anything from the primary yet"
                )
        self._service.health.set_alarm(Code.ADDRESS_UNKNOWN, alarm)

    def _report_address(self, here: Member) -> str:
        """Report the new address to the cluster. Returns why that failed; "" on success."""
        # A leader proposes its new address directly. Asking another node would not work: that node
        # would redirect the request to the leader's old address.
        if self._node.is_leader:
            with suppress(KVError, RaftError):
                admin_commands.update_member_address(self._node, here)
            return ""
        others = [m for m in self._node.membership.members if m.member_id != here.member_id]
        addresses = dict.fromkeys(
            (*(Address(m.host, m.port) for m in others), *self._settings.join)
        )
        unknown = "the cluster does not know the address of this node"
        alarm = f"{unknown}: no node of its cluster answers"
        for address in addresses:
            if self._query_cluster_id(address) != self._node.identity.cluster_id:
                continue
            answer = self._admin_client.request_join(address, here) or {}
            if answer.get("status") == "OK":
                log.info("the cluster knows the address of this node")
                return ""
            if answer.get("code") in (NotPrimaryError.code, NoPrimaryError.code):
                alarm = "this node is reporting its address: this clears once it reaches a primary"
            elif answer:
                alarm = f"{unknown}: {answer.get('message')}"
            if answer.get("code") == "BAD_REQUEST":
                log.error("this node exits: %s", answer.get("message"))
                self._request_exit(EXIT_CONFIG)
                break
        return alarm

    def _query_cluster_id(self, address: Address) -> object:
        return (self._admin_client.request(address, "STATUS") or {}).get("cluster_id")

    def _discover_moved_members(self) -> None:
        """Look for other members at the addresses in --join, and connect to those found.

        If all nodes have changed their addresses at once, the addresses in the log are useless.
        --join may have the new ones.
        """
        identity = self._node.identity
        for address in self._settings.join:
            answer = self._admin_client.request(address, "STATUS") or {}
            known = self._node.membership.get(str(answer.get("member_id")))
            if known is None or known.member_id == identity.member_id:
                continue
            if answer.get("cluster_id") == identity.cluster_id:
                port, peer_port = int(str(answer["port"])), int(str(answer["peer_port"]))
                host = str(answer["host"])
                self._node.peers.connect_to(
                    known._replace(host=host, port=port, peer_port=peer_port)
                )

    # ---- Other clusters ----

    def _check_for_other_clusters(self) -> None:
        """Set an alarm if a node in --join belongs to another cluster.

        Then two clusters were bootstrapped by mistake, and they must not both take writes.
        """
        if self._service.clock.now_s() - self._asked_for_clusters_s < OTHER_CLUSTERS_INTERVAL_S:
            return
        self._asked_for_clusters_s = self._service.clock.now_s()
        identity = self._node.identity
        members = {
            (member.host, member.port)
            for member in self._node.membership.members
            if self._node.peers.is_alive(member.member_id)
        }
        named = self._settings.join if self._settings.join_is_given else ()
        found = ""
        for address in named:
            answer = None if address in members else self._admin_client.request(address, "STATUS")
            if answer is not None and answer.get("cluster_id") is None:
                # The node at ``address`` belongs to no cluster yet. A join request is how it learns
                # that our cluster exists, so send one, although we are not really joining.
                self._admin_client.request_join(address, joining_member(identity, self._settings))
            elif answer is None or answer["cluster_id"] == identity.cluster_id:
                continue
            elif answer.get("role") == "WITNESS":
                found = found or (
                    f"the witness {address} in --join belongs to another cluster. If that one is gone, stop "
                    "the witness, move its data directory away, and start it again"
                )
            else:
                found = (
                    f"there are two clusters: {address} in --join belongs to the other one. Stop all nodes of "
                    "one cluster, move their data directories away, and start them again: they join the "
                    f"other cluster. While this one is empty, it takes no writes. See {manual_links.SPLIT_BRAIN}"
                )
        self._service.health.set_alarm(Code.TWO_CLUSTERS, found)

    # ---- Removal ----

    def _check_membership(self, me: Member | None) -> None:
        """Exit if the node was removed from the cluster."""
        # This node counts as a member only if it has a leader and is listed in the membership.
        # Having a leader proves nothing alone, because a removed node may still hear from one now
        # and then.
        if self._node.has_leader and me is not None:
            self._heard_s = self._unremoved_s = self._service.clock.now_s()
        timeout_s = self._settings.election_timeout_max_s
        silent_s = self._service.clock.now_s() - self._heard_s
        # Long enough for an election that has to be repeated once.
        is_cut_off = silent_s > 2 * timeout_s
        if silent_s > timeout_s:
            self._discover_moved_members()
        if not is_cut_off or not self._primary_reports_removal():
            self._unremoved_s = self._service.clock.now_s()
        # Exit at once if our own log says that this node was removed. If we have merely heard it
        # from a primary, wait for an election timeout first. That primary may lose its leadership
        # before the removal is committed.
        if (
            self._node.internal.is_removed
            or self._service.clock.now_s() - self._unremoved_s > timeout_s
        ):
            log.error(
                "this node was removed from the cluster, so it stops. To let it join again, move its "
                "data directory away first"
            )
            self._request_exit(EXIT_REMOVED)

    def _primary_reports_removal(self) -> bool:
        """Ask the primary for its members, and return True if this node is not among them.

        A node that was down when it was removed never gets that log entry, so it has to ask.
        """
        identity = self._node.identity
        for member in self._node.membership.members:
            answer = self._admin_client.request(Address(member.host, member.port), "CLUSTER")
            if answer is not None and isinstance(primary := answer.get("primary"), dict):
                # The reply names the primary, so ask the primary next. Our own member list may lack
                # the primary, if it joined while this node was down.
                answer = self._admin_client.request(
                    Address(primary["host"], primary["port"]), "CLUSTER"
                )
            if (
                answer is not None
                and answer.get("cluster_id") == identity.cluster_id
                and answer.get("role") == NodeRole.PRIMARY
                and isinstance(members := answer.get("members"), list)
            ):
                return all(m["member_id"] != identity.member_id for m in members)
        return False
