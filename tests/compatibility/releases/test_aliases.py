"""Released names that were renamed or moved work as before."""

import importlib
import subprocess
import sys
from unittest.mock import MagicMock, Mock

import pytest

from cluster_manager import ClusterManager
from kv_store_server import KeyValueStore
from kvstore import aliases
from kvstore.aliases import STORE_FIELDS
from kvstore.errors import NotPrimaryError
from kvstore.manager.migration import migrate
from raft import Replica
from raft.requests.pending import PendingRequest
from raft.util.aliases import MOVED_MODULES, NODE_KEYWORDS, RENAMED, REQUEST_FIELDS, old_keywords
from tests.support.program import ROOT

# These modules have become packages, which export only their main class.
PACKAGES = {"raft.core": "RaftCore", "raft.driver": "Driver"}


@pytest.mark.parametrize(("old", "new"), {**MOVED_MODULES, **aliases.MOVED_MODULES}.items())
def test_moved_module_can_still_be_imported_by_its_old_path(old, new):
    old_module, new_module = map(importlib.import_module, (old, new))
    names = [PACKAGES[old]] if old in PACKAGES else [n for n in vars(new_module) if n[0] != "_"]
    # Submodules have their own test cases.
    names = [n for n in names if f"{old}.{n}" not in aliases.MOVED_MODULES]

    assert names or hasattr(new_module, "__path__")
    assert [n for n in names if getattr(old_module, n) is not getattr(new_module, n)] == []


@pytest.mark.parametrize("name", RENAMED)
def test_renamed_symbol_is_still_importable_from_an_old_module(name):
    assert any(hasattr(importlib.import_module(old), name) for old in MOVED_MODULES)


@pytest.mark.parametrize(
    ("module", "old", "new"),
    [
        ("kvstore.failover.nodes", "Cluster", "KnownCluster"),
        ("kvstore.failover.nodes", "Node", "KnownNode"),
        ("kvstore.health.top_report", "Node", "NodeSummary"),
        ("kvstore.proxy.client", "Client", "ProxyClient"),
        ("kvstore.server.connection", "Connection", "ClientConnection"),
        ("kvstore.state.internal_entries", "Node", "PrimaryNode"),
    ],
)
def test_renamed_class_is_still_available_under_its_old_name(module, old, new):
    assert getattr(importlib.import_module(module), old).__name__ == new


def test_fresh_interpreter_can_import_a_moved_module_by_its_old_path():
    code = "from raft.errors import BusyError; import raft; assert raft.BusyError is BusyError"

    subprocess.run([sys.executable, "-c", code], cwd=ROOT, check=True)


def test_old_module_path_runs_as_a_program():
    argv = [sys.executable, "-m", "kvstore.node.backup_process", *"abc", "0", "0"]

    done = subprocess.run(argv, cwd=ROOT, capture_output=True, text=True, check=False)

    assert done.stderr == "the node has exited\n"


def test_old_keyword_argument_maps_to_the_renamed_parameter():
    @old_keywords(NODE_KEYWORDS)
    def propose(*, forward_to_leader=False, ack_before_apply=False):
        return forward_to_leader, ack_before_apply

    assert propose(may_follow=True) == (True, False)
    assert propose(blind=True, forward_to_leader=True) == (True, True)


def test_alias_of_a_renamed_method_respects_an_override_in_a_subclass():
    class Manager(ClusterManager):
        def health(self):
            return "overridden"

    assert Manager.__new__(Manager).judged_status() == "overridden"


@pytest.mark.parametrize(("old", "new"), STORE_FIELDS.items())
def test_renamed_attributes_of_the_store_still_work_under_their_old_names(old, new):
    store, value = KeyValueStore(), object()
    assert getattr(store, old) is getattr(store, new)

    setattr(store, old, value)

    assert getattr(store, new) is value


def test_store_still_accepts_add_follower_with_its_old_keyword_argument():
    store, observer = KeyValueStore(), object()

    store.add_follower(follower=observer)

    assert list(store.observers) == [observer]


def test_old_attribute_names_of_the_pending_request_class_still_exist():
    assert set(REQUEST_FIELDS.values()) <= set(PendingRequest.__slots__)
    assert all(hasattr(PendingRequest, old) for old in REQUEST_FIELDS)


def test_peer_listener_accepts_the_constructor_arguments_of_0_6_0():
    trust = importlib.import_module("raft.trust").Trust()
    listener = importlib.import_module("raft.listener").PeerListener(
        "127.0.0.1",
        0,
        boot_id="0" * 16,
        lease_reads=False,
        on_fatal=print,
        program=importlib.import_module("raft.messages").ANY_PROGRAM,
        trust=trust,
    )
    try:
        assert listener.trust is trust
        assert trust.speaks_tls is False
    finally:
        listener.close()


def test_redirect_error_still_supports_its_old_method_name():
    class RedirectError(NotPrimaryError):
        def address_for_slot(self, slot):
            return f"host:{slot}"

    assert RedirectError.__new__(RedirectError).place(7) == "host:7"


def test_renamed_keyword_arguments_still_work_under_their_old_names(monkeypatch):
    replica, migrate_keys = MagicMock(), Mock()
    replica._use_running_node().__enter__().is_outdated.return_value = False
    monkeypatch.setattr(migrate, "migrate_keys", migrate_keys)

    assert Replica.read(replica, look=lambda: 7) == 7
    ClusterManager.move(Mock(), "redis://target", only_look=True)

    assert migrate_keys.call_args.kwargs == {"dry_run": True}
