"""Checks that a node's timeout scan visits every client that has a deadline.

Whether a client needs a visit is derived here from its connection, and not from the node's own
index.
"""

from kvstore.node.connections.client_timeouts import ClientTimeouts
from kvstore.node.connections.connection_states import BATCHED, IDLE
from tests.simulated.whole_system.checks.wakeups import _is_being_changed
from tests.simulated.whole_system.history import history
from tests.simulated.whole_system.kernel.scheduler import kernel


def check_each_round() -> None:
    """Patch ``ClientTimeouts``, so that the run fails if a scan skips a client that needs a visit."""
    check, visit = ClientTimeouts.check, ClientTimeouts._visit
    # During a scan: why each remaining client needs a visit, by client id.
    unvisited: dict[ClientTimeouts, dict[int, str]] = {}

    def checked_check(timeouts):
        _check_resting_clients(timeouts)
        unvisited[timeouts] = _list_needs(timeouts)
        check(timeouts)
        for client_id, need in unvisited.pop(timeouts).items():
            _fail(client_id, f"{need}, but was not visited")

    def recorded_visit(timeouts, client_id, now_s):
        unvisited[timeouts].pop(client_id, None)
        return visit(timeouts, client_id, now_s)

    ClientTimeouts.check, ClientTimeouts._visit = checked_check, recorded_visit


def _list_needs(timeouts: ClientTimeouts) -> dict[int, str]:
    clients, connections = timeouts._service.clients, timeouts._connections
    needs = {each.id: _need_of(each, connections.get(each.id)) for each in clients.values()}
    return {client_id: need for client_id, need in needs.items() if need}


def _need_of(client, connection) -> str:
    """Return why the timeout scan must visit this client, or "" if it need not."""
    service, pops = client.service, client.unacked_pops
    if pops._transit_watch.has_suspended:
        return "has a socket whose timeout is suspended"
    if client.delivery is not None or any(not each.is_settled for each, _ in pops._unacked[-1:]):
        return "has a popped element on its way"
    if pops._latest is not None:
        delivery = pops._latest[0]
        if not delivery.is_settled and delivery.name in service.store.deliveries:
            return "has not acknowledged its popped element"
    if connection is None:
        return ""
    if connection.state is not IDLE:
        is_waiting = connection.state is BATCHED and client.blocked is not None
        return "" if is_waiting else "has a request in progress"
    if connection.has_partial_request and not _is_being_changed(connection):
        return "has sent part of a request"
    if client.receives_pushes:
        return ""
    if 0 < service.settings.idle_s_max < service.clock.now_s() - client.last_request.at_s:
        return "has been idle for the setting timeout"
    return ""


def _check_resting_clients(timeouts: ClientTimeouts) -> None:
    """Check that the node's cached facts about its inactive clients are still true."""
    index = timeouts._service.active_clients
    clients, active_ids = timeouts._service.clients, index.ids()
    for client_id in {*index._groups_by_id, *timeouts._idle._times_s} - {*clients} - active_ids:
        _fail(client_id, "has left, but is remembered")
    for client_id in {*clients} - active_ids:
        client, connection = clients[client_id], timeouts._connections.get(client_id)
        queued_s = timeouts._idle._times_s.get(client_id)
        is_queued = queued_s is not None and queued_s <= client.last_request.at_s
        is_idle = connection is not None and connection.state is IDLE and not client.receives_pushes
        if is_idle and not is_queued:
            _fail(client_id, "is idle, but the setting timeout would not end it")
        remembered = index._groups_by_id.get(client_id), client_id in index._listener_ids
        is_stale = remembered != (client.group, client.is_listening)
        # Skip a client whose ACL user was deleted, because it is about to be closed.
        if is_stale and client.user is not None and not _is_being_changed(connection):
            _fail(client_id, f"is {client.group}, but is remembered as {remembered}")


def _fail(client_id: int, text: str) -> None:
    history.fail("client deadline", f"client {client_id} of {kernel.task.process.name} {text}")
