"""Applies CONFIG SET on all nodes, by storing the values in the replicated state.

Rule 1: a value from CONFIG SET overrides the value that each node was started with, until
``CONFIG SET NAME default`` removes it. Nodes that join later get it too.
Rule 2: only the node that receives the command validates the value. Another node may be unable to
use it, for example because it runs another version. That node logs a warning, and uses the value
that it was started with.

``apply_changes`` runs on the apply thread, the rest on client threads.
"""

import logging
from collections.abc import Mapping
from functools import partial

from kvstore.node.server_commands.config_parameters import (
    SCOPES,
    current_value,
    prepare_change,
)
from kvstore.node.service.service import Service
from kvstore.protocol.arguments import printable
from kvstore.settings.config import BY_REDIS_NAME
from kvstore.store.state.entry_payload import decode_argvs, encode_argvs
from kvstore.store.state.system_keys import SETTINGS
from raft.core.errors import AskAgainError, NoLeaderError

log = logging.getLogger(__name__)


def _encode(values: Mapping[str, bytes]) -> bytes:
    """Encode the CONFIG SET values for the replicated state. Returns b"" if there are none."""
    rows = [(name.encode(), value) for name, value in sorted(values.items())]
    return encode_argvs(0, rows) if rows else b""


def _decode(text: bytes) -> dict[str, bytes]:
    return {name.decode(): value for name, value in decode_argvs(text)[1]} if text else {}


def start(service: Service) -> None:
    """Apply the cluster-wide settings, now and on every change. Called before the node starts."""
    service.runtime_config.startup_values = {name: current_value(service, name) for name in SCOPES}
    service.machine.local.system_key_hooks.add(partial(apply_changes, service), SETTINGS)
    apply_changes(service)
    # Log the values from earlier CONFIG SETs, because the operator may not expect them. They may
    # have come with a restored backup, for example.
    if cluster_values := service.runtime_config.cluster_values:
        values = " ".join(f"{name}={printable(value)!r}" for name, value in cluster_values.items())
        log.info("CONFIG SET has set for all nodes: %s", values)


def apply_changes(service: Service) -> None:
    """Apply the replicated CONFIG SET values that have changed since the last call."""
    config = service.runtime_config
    with config.lock:
        with service.machine.lock:
            cluster_values = _decode(service.store.system_value(SETTINGS) or b"")
        before, config.cluster_values = config.cluster_values, cluster_values
        for name in sorted({*before, *cluster_values}):
            if before.get(name) != cluster_values.get(name):
                _apply_value(service, name, cluster_values.get(name))


def _apply_value(service: Service, name: str, value: bytes | None) -> None:
    """Apply a cluster-wide value, or this node's startup value if it is None."""
    own = service.runtime_config.startup_values.get(name)
    if own is None:
        log.warning("CONFIG SET %s has no effect here: this version does not know it", name)
        return
    had_effect = current_value(service, name) == own
    try:
        prepare_change(service, name, own if value is None else value)()
    except ValueError as error:
        log.warning("CONFIG SET %s is invalid at this node: %s", name, error)
        prepare_change(service, name, own)()
    # Catch even unexpected exceptions. The value is in the Raft log, so an exception would crash
    # every node, and again after each restart.
    except Exception:
        log.exception("CONFIG SET %s has failed at this node", name)
    # Warn if CONFIG SET now overrides a value from this node's flags or configuration file. A
    # starting node may replay many old CONFIG SETs of one setting, so warn only when the override
    # begins. The warning omits the new value, which a later CONFIG SET may replace.
    origin = name in BY_REDIS_NAME and service.settings.origins.get(BY_REDIS_NAME[name].name)
    if origin and had_effect and current_value(service, name) != own:
        log.warning(
            "%s has no effect: CONFIG SET %s holds at all nodes. To undo that: CONFIG SET %s default",
            origin,
            name,
            name,
        )
    elif origin and not had_effect and value is None:
        # The node's flag or configuration file is in effect again. Log this, to supersede the
        # warning above that CONFIG SET overrides it.
        log.info("%s has effect again: CONFIG SET %s was undone", origin, name)


def set_cluster_wide(service: Service, new: Mapping[str, bytes | None]) -> bool:
    """Set validated values on all nodes, and return whether any has changed.

    A value of None restores each node's startup value. The call returns once the values apply on
    this node. Raises a RaftError.
    """

    def changed(text: bytes) -> bytes | None:
        values: dict[str, bytes | None] = {**_decode(text), **new}
        new_text = _encode({name: each for name, each in values.items() if each is not None})
        return None if new_text == text else new_text

    try:
        return service.proposer.update_system_key(SETTINGS, changed, forward_to_leader=True)
    except AskAgainError:
        raise
    except NoLeaderError as error:
        raise NoLeaderError(
            f"{error.reason or 'no primary is known'}. Nothing was changed: CONFIG SET is for all nodes, so it "
            "needs a majority of them. Bring back the missing nodes, then try again"
        ) from None


def unpersisted_names(service: Service) -> list[str]:
    """Return the settings changed on this node only, which a restart would lose."""
    config = service.runtime_config
    return [
        name
        for name, own in sorted(config.startup_values.items())
        if name not in config.cluster_values and current_value(service, name) != own
    ]
