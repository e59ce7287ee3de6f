"""Backward compatibility: keeps the old names of renamed modules, attributes and arguments working.

The tables for this package are below. A module with an old name is created when it is first
imported, and forwards attribute lookups to the module that replaced it.
"""

from __future__ import annotations

import sys
from collections.abc import Callable, Mapping
from functools import partial, wraps
from importlib import import_module
from importlib.machinery import ModuleSpec
from operator import attrgetter
from types import CodeType, ModuleType
from typing import Any, Final, TypeVar, cast

MethodT = TypeVar("MethodT", bound=Callable[..., Any])

# The modules of version 0.6.0 that define public names or are needed to build a RaftNode, and the
# module that replaced each.
MOVED_MODULES: Final = {
    "raft.config": "raft.core.config",
    "raft.core": "raft.core.consensus",
    "raft.disk_format": "raft.storage.wal_format",
    "raft.disk_log": "raft.storage.wal",
    "raft.driver": "raft.driver.driver",
    "raft.entries": "raft.core.entries",
    "raft.errors": "raft.core.errors",
    "raft.founding": "raft.driver.bootstrap",
    "raft.listener": "raft.transport.listener",
    "raft.machine": "raft.core.state_machine",
    "raft.membership": "raft.core.membership",
    "raft.messages": "raft.core.messages",
    "raft.parts": "raft.core.chunks",
    "raft.ready": "raft.core.ready",
    "raft.sockets": "raft.transport.sockets",
    "raft.state": "raft.apply.file_state",
    "raft.tls": "raft.transport.tls",
    "raft.trust": "raft.transport.peer_auth",
    "raft.version": "raft.core.version",
    "raft.waiting": "raft.requests.pending",
    "raft.witness": "raft.apply.witness",
}
# Old name -> new name, for the functions, classes and constants of the modules in MOVED_MODULES.
RENAMED: Final[Mapping[str, str]] = {
    "ACCEPT_LOOK_S": "ACCEPT_TIMEOUT_S",
    "ANY_PROGRAM": "DEFAULT_VERSION",
    "AUTHORITY_RENEWED_BEFORE_S": "CA_RENEWAL_S_MAX",
    "BEGUN_BYTES_MAX": "INCOMPLETE_BYTES_MAX",
    "BROUGHT_BY": "MESSAGES_BY_PROTOCOL",
    "FIRST_PROGRAM": "FIRST_VERSION",
    "Listening": "ListeningSocket",
    "NAME_BYTES": "CHUNK_KEY_BYTES",
    "NUMBER": "NUMBER_PATTERN",
    "NUMBER_BYTES": "NONCE_BYTES",
    "Notice": "AppMessage",
    "Outcome": "ChunkOutcome",
    "PARTS_PROTOCOL": "CHUNKS_PROTOCOL",
    "Part": "EntryChunk",
    "Parts": "ChunkAssembler",
    "PayloadPiece": "LegacyChunk",
    "PayloadReply": "LegacyChunkReply",
    "Pending": "PendingRequest",
    "Program": "PeerVersion",
    "RENEWED_BEFORE": "RENEWAL_FRACTION",
    "Receiver": "SocketReader",
    "Recovered": "RecoveredLog",
    "Refusal": "RejectReason",
    "Room": "DiskSpace",
    "RoomReport": "DiskSpaceReport",
    "StrangerError": "PeerAuthError",
    "Trust": "PeerAuth",
    "UNTOLD_PROTOCOL_MAX": "IMPLICIT_PROTOCOL_MAX",
    "begin_log_after": "reset_log_after",
    "check": "validate_chunk",
    "configure": "configure_socket",
    "cut": "split_commands",
    "drop": "drop_marker",
    "ended": "with_error",
    "fit_log": "reconcile_log",
    "found_cluster": "bootstrap_cluster",
    "has_closed": "is_closed_by_peer",
    "has_ended": "is_at_eof",
    "is_cut_short": "is_incomplete_segment",
    "is_of_witness": "is_witness_identity",
    "kept_path": "archived_path",
    "reason": "describe_error",
    "recovered_core": "recover_core",
    "scan": "scan_records",
    "send_without_waiting": "send_nonblocking",
    "sends_no_more": "has_hung_up",
    "unreadable": "decode_error",
    "with_time": "with_timestamp",
    "without_state": "encode_position_only",
}
# The old names of RaftNode's members and keyword arguments.
NODE_MEMBERS: Final = {
    "call_each_turn": "call_each_iteration",
    "outdate": "reject_older_than",
    "stands_still": "halt_reason",
}
NODE_KEYWORDS: Final = {
    "acl_index": "admitted_index",
    "basis": "admitted_index",
    "blind": "ack_before_apply",
    "keeps_place": "preserve_order",
    "may_follow": "forward_to_leader",
    "needs_stamp": "needs_timestamp",
}
NODE_INIT_KEYWORDS: Final = {"on_notice": "on_app_message", "upkeep": "cron"}
# The old keyword arguments of Replica.
REPLICA_KEYWORDS: Final = {"look": "query"}
# Old field name -> new name, for PendingRequest. That class is public, because RaftNode returns it.
REQUEST_FIELDS: Final = {
    **NODE_KEYWORDS,
    "last": "last_index",
    "next": "next_index",
    "ticket": "read_round",
}
# Old name -> new name, for PeerListener and PeerAuth. Both classes are public, because an
# application needs them to construct a RaftNode.
LISTENER_MEMBERS: Final = {"introduce": "start_accepting"}
LISTENER_FIELDS: Final = {"on_question": "on_admin_request", "trust": "auth"}
LISTENER_KEYWORDS: Final = {"program": "own_version", "trust": "auth"}
AUTH_MEMBERS: Final = {
    "answer": "server_handshake",
    "greet": "client_handshake",
    "speaks_tls": "uses_tls",
    "trouble": "certificate_alarm",
}
AUTH_KEYWORDS: Final = {"must_prove": "require_auth"}
BOOTSTRAP_KEYWORDS: Final = {"founder": "first_member"}
# The following tables map old names to new names, for other types that the public API exposes.
# CONFIG_FIELDS is for RaftConfig.
CONFIG_FIELDS: Final = {
    "ask_all_ticks": "startup_prevote_ticks",
    "long_bytes": "chunk_threshold_bytes",
    "part_bytes": "chunk_bytes",
}
MEMBERSHIP_MEMBERS: Final = {
    "found_anew": "added_or_moved",
    "objection_to": "reason_not_to_add",
    "objection_to_leaving": "reason_not_to_remove",
}
VERSION_MEMBERS: Final = {"is_first": "is_protocol_1", "knows": "supports"}
ASSEMBLER_MEMBERS: Final = {"joined": "reassemble"}
ASSEMBLER_KEYWORDS: Final = {"stamped": "set_timestamp"}


class OldModules:
    """A finder and loader for ``sys.meta_path`` that creates the modules of earlier releases."""

    def __init__(self, moved: Mapping[str, str], renamed: Mapping[str, str]) -> None:
        self._moved = moved  # old module name -> new module name
        self._renamed = renamed  # old attribute name -> new attribute name

    def install(self) -> None:
        """Let the old import paths work."""
        sys.meta_path.append(self)

    def attribute(self, old_module: str, name: str) -> object:
        """Return the object that was ``old_module.name``. Raises AttributeError."""
        if name.startswith("__"):
            raise AttributeError(f"module {old_module!r} has no attribute {name!r}")
        module = import_module(self._moved[old_module])
        return getattr(module, name if hasattr(module, name) else self._renamed.get(name, name))

    def find_spec(self, name: str, *_: object) -> ModuleSpec | None:
        if name not in self._moved:
            return None
        is_package = any(old.startswith(f"{name}.") for old in self._moved)
        return ModuleSpec(name, self, is_package=is_package)  # type: ignore[arg-type]

    def get_code(self, name: str) -> CodeType:
        """Return code that runs the module under its new name, so ``python -m <old name>`` works.

        A node that is still running an old version starts its child processes by the old names,
        even after its files were upgraded.
        """
        source = f"import runpy; runpy.run_module({self._moved[name]!r}, run_name='__main__', alter_sys=True)"
        return compile(source, name, "exec")

    def create_module(self, spec: ModuleSpec) -> None:
        """Return None, which tells the import system to create an ordinary module object."""

    def exec_module(self, module: ModuleType) -> None:
        names = vars(import_module(self._moved[module.__name__]))
        public = [name for name in names if not name.startswith("_")]  # for ``import *``
        vars(module).update(__all__=public, __getattr__=partial(self.attribute, module.__name__))


OLD_MODULES: Final = OldModules(MOVED_MODULES, RENAMED)


def alias_members(
    cls: type, renamed: Mapping[str, str], keywords: Mapping[str, str] | None = None
) -> None:
    """Make methods and properties of ``cls`` available under their old names too.

    The old name looks up the new one on each use, so it also reaches a subclass's override.
    ``keywords`` maps old argument names to new ones. It applies only to calls by a method's old
    name.
    """
    for old, new in renamed.items():
        member = getattr(cls, new)
        if isinstance(member, property):
            setattr(cls, old, property(attrgetter(new)))
        else:
            setattr(cls, old, _delegate(member, keywords or {}))


def _delegate(method: Callable[..., object], renamed: Mapping[str, str]) -> Callable[..., object]:
    @wraps(method)
    def call(self: object, *args: object, **keywords: object) -> object:
        return getattr(self, method.__name__)(*args, **_translate(keywords, renamed))

    vars(call)["old_keywords"] = renamed
    return call


def alias_fields(cls: type, renamed: Mapping[str, str]) -> None:
    """Give instance attributes their old names too, for reading and writing."""
    for old, new in renamed.items():
        setattr(cls, old, property(attrgetter(new), partial(_set_field, new)))


def _set_field(name: str, instance: object, value: object) -> None:
    setattr(instance, name, value)


def old_keywords(renamed: Mapping[str, str]) -> Callable[[MethodT], MethodT]:
    """A decorator that lets a method accept the old names of its keyword arguments.

    Normally a wrapper translates the names, which slows down every call. To avoid the wrapper, a
    method can declare ``**old_names`` and translate them itself.
    """
    import inspect

    def decorate(method: MethodT) -> MethodT:
        @wraps(method)
        def call(*args: Any, **keywords: Any) -> Any:
            if not renamed.keys().isdisjoint(keywords):
                keywords = _translate(keywords, renamed)
            return method(*args, **keywords)

        signature = inspect.signature(method)
        old = [
            inspect.Parameter(name, inspect.Parameter.KEYWORD_ONLY, default=None)
            for name, new in renamed.items()
            if new in signature.parameters
        ]
        parameters, is_optional = [], False
        for each in signature.parameters.values():
            if each.name == "old_names":
                continue
            # In the signature, a renamed parameter is optional, because it may be passed by its old
            # name. Python then requires defaults for all positional parameters after it.
            is_optional = is_optional or each.name in renamed.values()
            lacks_default = each.default is each.empty and each.kind == each.POSITIONAL_OR_KEYWORD
            parameters.append(each.replace(default=...) if is_optional and lacks_default else each)
        parameters += old
        offered = method if "old_names" in signature.parameters else cast(MethodT, call)
        vars(offered).update(
            __signature__=signature.replace(parameters=parameters), old_keywords=renamed
        )
        return offered

    return decorate


def _translate(keywords: Mapping[str, object], renamed: Mapping[str, str]) -> dict[str, object]:
    return {renamed.get(name, name): value for name, value in keywords.items()}
