"""CONFIG SET for all nodes: one text of the state has what was set, so new nodes have it too.

Rule 1: the text wins over what a node was started with. That holds again when the name is taken out of the text,
by ``CONFIG SET NAME default``.
Rule 2: a value is checked at the node that is asked. Another one may run another version, or have less memory: if
it can't use the value, it says so in its log, and goes on with its own.

``follow`` runs on the thread that applies entries, the rest on those of clients.
"""

from __future__ import annotations

import logging
from collections.abc import Collection, Mapping
from functools import partial
from typing import Final

from kvstore.handlers.config_parameters import FOR_ALL_NODES, FOR_THIS_NODE, checked, value_of
from kvstore.protocol.arguments import printable
from kvstore.service.service import Service
from kvstore.state.entry_payload import decode_words, encode_words
from kvstore.state.store import SETTINGS
from kvstore.version import SETTINGS_LEVEL
from raft.core.errors import AskAgainError, NoLeaderError

log = logging.getLogger(__name__)

# The flags that are overruled by a setting of another name.
_FLAGS: Final = {
    "maxmemory": "max-memory",
    "maxmemory-policy": "max-memory-policy",
    "notify-keyspace-events": "notify-keyspace-events",
}


def _encode(values: Mapping[str, bytes]) -> bytes:
    """Their text; "" if there are none."""
    rows = [(name.encode(), value) for name, value in sorted(values.items())]
    return encode_words(0, rows) if rows else b""


def _decode(text: bytes) -> dict[str, bytes]:
    return {name.decode(): value for name, value in decode_words(text)[1]} if text else {}


def begin(service: Service) -> None:
    """Put in force what holds at all nodes, now and whenever it changes. Called before the node starts."""
    names = FOR_ALL_NODES | FOR_THIS_NODE
    service.live_settings.own = {name: value_of(service, name) for name in names}
    service.machine.on_settings = partial(follow, service)
    follow(service)
    if agreed := service.live_settings.agreed:  # also those of a backup that was restored
        values = " ".join(f"{name}={printable(value)!r}" for name, value in agreed.items())
        log.info("CONFIG SET has set for all nodes: %s", values)


def follow(service: Service, names: Collection[str] = ()) -> None:
    """Put in force what has changed in the text, and what it says of these."""
    live = service.live_settings
    with live.changing:
        with service.machine.lock:
            agreed = _decode(service.store.system_text(SETTINGS) or b"")
        before, live.agreed = live.agreed, agreed
        for name in sorted({*before, *agreed, *names}):
            if before.get(name) != agreed.get(name) or name in names:
                _put(service, name, agreed.get(name))


def _put(service: Service, name: str, value: bytes | None) -> None:
    """Use the value on which all nodes have agreed; None: the one with which this node was started."""
    own = service.live_settings.own.get(name)
    if own is None:
        log.warning("CONFIG SET %s has no effect here: this version does not know it", name)
        return
    had_effect = value_of(service, name) == own
    try:
        checked(service, name, own if value is None else value)()
    except ValueError as error:
        log.warning("this node can't use what CONFIG SET says of %s: %s", name, error)
        checked(service, name, own)()
    except Exception:  # a bug: all nodes would end of it, and again after each restart
        log.exception("CONFIG SET %s has failed at this node", name)
    # Once, and without the value: a node that starts may go through all that were set.
    origin = service.settings.origins.get(_FLAGS.get(name, ""))
    if origin and had_effect and value_of(service, name) != own:
        log.warning(
            "%s has no effect: CONFIG SET %s holds at all nodes. To undo that: CONFIG SET %s default",
            *(origin, name, name),
        )
    elif origin and not had_effect and value is None:
        # A node that starts may also warn of what was undone since, so the last line has to be true.
        log.info("%s has effect again: CONFIG SET %s was undone", origin, name)


def change(service: Service, new: Mapping[str, bytes | None]) -> bool:
    """Let these checked values hold at all nodes; None: each node's own. False: they do already.

    Returns when they are in force at this one. Raises NotYetKnownError as long as a member runs an older version,
    or a RaftError.
    """

    def changed(text: bytes) -> bytes | None:
        values: dict[str, bytes | None] = {**_decode(text), **new}
        new_text = _encode({name: each for name, each in values.items() if each is not None})
        return None if new_text == text else new_text

    try:
        is_new = service.proposals.change_text(SETTINGS, SETTINGS_LEVEL, changed, may_follow=True)
    except AskAgainError:
        raise
    except NoLeaderError as error:
        raise NoLeaderError(
            f"{error.reason or 'no primary is known'}. Nothing was changed: CONFIG SET is for all nodes, so it "
            "needs a majority of them. Start the missing nodes, then try again"
        ) from None
    if not is_new:  # but this node may have another value since a member ran an older version
        follow(service, new)
    return is_new


def forgotten_names(service: Service) -> list[str]:
    """What CONFIG SET has changed at this node alone: it holds until the node stops."""
    live = service.live_settings
    return [
        name
        for name, own in sorted(live.own.items())
        if name not in live.agreed and value_of(service, name) != own
    ]
