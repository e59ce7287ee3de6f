"""Checks that a proxy's watchdog will visit each connection that has a deadline or must change
nodes.

That need is derived here from the connection's own fields, and not from the watchdog's lists.
"""

from collections.abc import Iterator

from kvstore.proxy.client_states import OPEN
from kvstore.proxy.server import Proxy
from kvstore.proxy.upstream_states import CLOSED, CONNECTING, DISCONNECTED, READY
from tests.simulated.whole_system.history import history


def check_each_tick() -> None:
    """Patch ``Proxy``, so that the check runs before each tick of its watchdog."""
    make_proxy = Proxy.__init__

    def make_checked_proxy(proxy: Proxy, shared, **options) -> None:
        make_proxy(proxy, shared, **options)
        tick = proxy.watchdog.tick

        def checked_tick(**options) -> None:
            for text in {*_find_forgotten(proxy)}:
                history.fail("forgotten", f"kv-proxy would not visit {text}")
            tick(**options)

        proxy.watchdog.tick = checked_tick

    Proxy.__init__ = make_checked_proxy


def _find_forgotten(proxy: Proxy) -> Iterator[str]:
    watched, pool = proxy.shared.watched, proxy.shared.pool
    for client in proxy.clients:
        if _has_deadline(client) and client not in watched.clients:
            yield "a client that has a deadline"
        yield from _check_upstream(client.upstream, watched)
    for group in () if pool is None else pool._groups.values():
        if group.has_queue and group not in pool.active:
            yield "a group with waiting clients"
        for holder in group.holders:
            yield from _check_upstream(holder, watched)
    for account in () if pool is None else pool._accounts.values():
        if account.anchor is not None:
            yield from _check_upstream(account.anchor, watched)


def _has_deadline(client) -> bool:
    has_input = client._input or client._backlog or client._scanner.has_rest
    has_output = client._is_output_full or client._deliveries or client._transit_watch.has_suspended
    session = client.upstream.session
    return bool(
        client._state is not OPEN or has_input or has_output or session.in_flight or session.queued
    )


def _check_upstream(upstream, watched) -> Iterator[str]:
    session, state = upstream.session, upstream._state
    is_pooled = getattr(upstream, "_member_of", None) is not None
    if state is CLOSED or upstream in watched.upstreams:
        return
    if state is CONNECTING or session.in_flight or session.queued or upstream.relay.is_listening:
        yield "a connection that waits for a node"
    elif upstream in watched.to_move:
        return
    elif state is READY:
        resting = watched._resting.get(upstream._node)
        if resting is None or upstream not in resting.upstreams:
            yield "an idle connection after a verdict on its node"
        elif resting.epoch is upstream._node.epoch and upstream._is_outdated():
            yield "a connection that a verdict has told to leave"
    elif state is DISCONNECTED and upstream._has_connected and not is_pooled:
        yield "a connection that has lost its node"
