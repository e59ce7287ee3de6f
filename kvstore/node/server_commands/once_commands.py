"""The ONCE subcommands that concern the connection, for this project's clients and kv-proxy.

ONCE makes requests safe to retry. A client sends its requests in numbered *batches* within a
*session*, so the cluster can recognize a batch that is sent again.
``kvstore/node/client_state/batch_session.py`` explains batches and sessions. This module has the helper
commands:

    ONCE ID                          return a token that identifies this connection
    ONCE PROBE READ|LOCAL token...   check this node, and describe the connections with these tokens
    ONCE PROBE STATE [token...]      describe the connections and the node's state, without waiting
    ONCE NODES                       return the cluster's id, and the addresses of the data nodes
    ONCE FROM token                  make WAIT cover the writes of that earlier connection too
    ONCE POSITIONS                   make this connection's subscriptions resumable
    ONCE RESUBSCRIBE position count attempt [kind name]...
                                     continue the subscriptions of an earlier connection
    ONCE PROXY [host:port]           declare that a proxy opened this connection, for that client
    ONCE FENCE session batch...      cancel these batches of clients that have disconnected
    ONCE SCRIPTS sha...              return 1 for each script that this node has, else 0
    ONCE SCRIPT text                 cache a script as EVAL does, without running it

A *token* identifies a connection, and begins with the cluster's id and a colon. If FROM gets a
token of another cluster, as after a restore, WAIT treats the earlier connection's writes as lost.

After POSITIONS, a subscriber gets frames ``+POSITION position`` among its messages. It gives the
last one to RESUBSCRIBE, with the count of messages that it has read since, a number that grows with
each attempt, and its confirmed subscriptions. A kind is SUBSCRIBE, PSUBSCRIBE or SSUBSCRIBE. The
reply is OK, followed by the missed messages, or the error GONE. ``pubsub_commands.py`` has both.

FENCE answers ``OK``, followed by a word for each batch: how many of its first requests may have been
executed, or ``?`` if the cluster no longer knows.

NODES returns each address as ``host:port``, this node's first.

PROBE lets a client that is waiting for a reply find out, over a second connection, whether the node
is still working on it. It takes up to 10,000 tokens. For each, it returns ``[is_executing,
bytes_received, bytes_sent, ms since the last push or -1]``. It returns ``[]`` if the connection has
ended, and nil if it belongs to another node. ``is_executing`` is 1 while the node owes a reply that
it has not produced yet, and 2 if the request is blocked, as in BLPOP or by CLIENT PAUSE. PROBE READ
first checks that the node can serve a linearizable read. PROBE LOCAL skips that check.

PROBE STATE appends one of the following words to that reply. A client should stay at the node in
the first two cases, and move to another in the others.

    SERVING       the node serves, however busy it is
    ELECTING      it has no primary just now, but no other node would be better
    UNAVAILABLE   it is cut off, or refuses requests
    STOPPING      it is shutting down, and serves until it has moved its clients

PROBE and PROXY need no login. Otherwise a revoked password, or the rate limit on failed logins,
would make a healthy node look dead. That is safe because a token can't be guessed.

PROXY returns a list with these items. A node of level 11 may leave out the last two.

1. The connection's token.
2. The value of --max-request-bytes.
3. Whether the connection is logged in.
4. Whether the node is serving.
5. The seconds until a silent client counts as gone.
6. Whether a new connection would have the same user without logging in.

On a connection that has sent ONCE PROXY, the node describes itself as a standalone master. If the
node later closes that connection on purpose, PROBE returns CLOSED for it, or IDLE if the reason was
the setting ``timeout``. The proxy then keeps a client that is waiting for a reply.

If PROXY gives the client's address, the node shows that address in place of the proxy's. The
connection then counts as remote and without a certificate, even if the proxy is local or has one.
The address itself grants no access, because anybody can claim one.

These subcommands run on the event loop unless they have to wait. There they never take the store
lock, because a busy node must answer them too.
"""

import math
import re
import secrets
from contextlib import suppress
from typing import Final, NamedTuple

from kvstore.errors import BadRequestError, KVError, TooLargeError
from kvstore.node.client_state.batch_session import BatchHeader, BatchSessionMode
from kvstore.node.client_state.client import Client, local_clients
from kvstore.node.persistence.state_machine import write_results
from kvstore.node.server_commands.registration import SUBCOMMAND_HANDLERS, handles
from kvstore.node.server_commands.subcommands import check_max_args
from kvstore.node.service.service import Service
from kvstore.protocol.arguments import parse_int
from kvstore.protocol.limits import SESSION_BATCH_ATTEMPTS_MAX
from kvstore.protocol.replies import OK, Argv, Reply, SimpleString
from kvstore.settings.address import Address
from kvstore.store.commands import registry
from kvstore.store.state.entry_payload import NO_ENVELOPE
from kvstore.store.state.transactions import Watched
from raft.status import Availability

# The most request batches that one ONCE FENCE command may cancel. A proxy of level 11 may cancel
# all its batches with one command, which is one batch for each connection at most.
FENCES_MAX: Final = 50_000
_CLOSED: Final = SimpleString("CLOSED")
_IDLE: Final = SimpleString("IDLE")
_AFTER_ALL_ATTEMPTS: Final = b"%d" % (SESSION_BATCH_ATTEMPTS_MAX + 1)
_IP_AND_PORT: Final = re.compile(rb"([\d.]{7,15}|\[[\da-f:.]{2,45}\]):\d{1,5}")


class _Token(NamedTuple):
    """An id for a client connection that is unique across clusters and restarts.

    A client gets it with the command ONCE ID.
    """

    cluster_id: str
    member_id: str
    client_id: int
    # A random value, so that other clients can't guess this connection's id. It also keeps the id
    # unique if ``client_id`` is reused after a restart.
    nonce: str

    def encode(self) -> bytes:
        return ":".join(map(str, self)).encode()

    @classmethod
    def parse(cls, text: bytes) -> _Token:
        """The inverse of ``encode``. Raises BadRequestError."""
        with suppress(ValueError):
            cluster_id, member_id, client_id, nonce = text.decode().split(":")
            return cls(cluster_id, member_id, int(client_id), nonce)
        raise BadRequestError("invalid token: use the reply to ONCE ID")


@handles("ONCE")
def once(client: Client, argv: Argv) -> Reply:
    """Dispatch a ONCE subcommand to its handler.

    Valid uses of BATCH, RESUME, ACK and NACK are handled before this function is reached. So if one
    of them arrives here, it is refused.
    """
    subcommand = argv[1].upper()
    if client.parser is None or client.wire_protocol != "resp":
        raise BadRequestError("ONCE needs a connection in Redis' protocol")
    if handler := SUBCOMMAND_HANDLERS["ONCE"].get(subcommand):
        return handler(client, argv)
    raise BadRequestError(
        f"ONCE {subcommand.decode()} must be in upper case, after ONCE HELLO and outside a batch"
    )


@handles("ONCE HELLO")
def _hello(client: Client, argv: Argv) -> int:
    """ONCE HELLO: switch the connection to exactly-once mode, which uses numbered request batches.

    Return the lowest batch number that the client may use. That number is based on the cluster's
    clock, so it is higher than those of sessions that the cluster has forgotten.
    """
    service = client.service
    client.session_mode = client.session_mode or BatchSessionMode(service.scripts.cache.added_count)
    store = service.store
    now_ms = max(service.node.cluster_clock.now_ms(), store.last_stamp_ms)
    return max(now_ms * 10**6, store.sessions.batches.floor) + 1


@handles("ONCE FAILWATCH")
def _fail_watch(client: Client, argv: Argv) -> Reply:
    """ONCE FAILWATCH [position key...]: fail the next EXEC, or only if one of the keys has changed."""
    if len(argv) == 2:
        client.fail_watch()
        return OK
    client.require_thread()
    machine, versions = client.service.machine, client.watched.versions
    names = ((client.database, key) for key in argv[3:])
    watched = Watched(
        {name: versions[name] for name in names if name in versions}, parse_int(argv[2])
    )
    with machine.lock:
        machine.touch_if_changed_locked(client.watched, watched)
    return OK


@handles("ONCE ID")
def _id(client: Client, argv: Argv) -> bytes:
    if not client.activity.token:
        identity = client.service.node.identity
        token = _Token(identity.cluster_id, identity.member_id, client.id, secrets.token_hex(8))
        client.activity.token = token.encode()
    return client.activity.token


@handles("ONCE FROM")
def _from(client: Client, argv: Argv) -> Reply:
    if _Token.parse(argv[2]).cluster_id == client.service.node.identity.cluster_id:
        client.writes.has_inherited = True
    # The client's earlier connection was to another cluster, for example before a restore from
    # backup. Its writes there may be lost, so WAIT must not confirm them. Record an uncommitted
    # write in term 0, which WAIT will always find to be lost.
    else:
        client.writes.uncommitted[0] = 1
    return OK


@handles("ONCE FENCE")
def _fence(client: Client, argv: Argv) -> Reply:
    """ONCE FENCE: keep the remaining commands of the given request batches from executing.

    A proxy sends this for clients that have disconnected, so that their writes can't take effect
    late. It learns from the reply which of them have taken effect already.
    """
    pairs = [*zip(argv[2::2], argv[3::2], strict=True)]
    if len(pairs) > FENCES_MAX:
        raise TooLargeError(f"ONCE FENCE takes {FENCES_MAX} batches at most")
    if not all(BatchHeader(int(session), int(batch), 0, 0, 1).is_valid for session, batch in pairs):
        raise BadRequestError("a session or a batch is out of range")
    fences = [(NO_ENVELOPE, [b"FENCE", *pair, _AFTER_ALL_ATTEMPTS]) for pair in pairs]
    for reply, _ in write_results(client.service.proposer.propose(fences), len(fences)):
        # The errors EXPIRED and RESUME mean that the cluster already refuses the batch's commands.
        # That is the purpose of ONCE FENCE, so these errors count as success.
        if isinstance(reply, KVError) and reply.resp_code not in ("EXPIRED", "RESUME"):
            raise reply
    with client.service.machine.lock:
        batches = client.service.store.sessions.batches
        counts = [batches.count_done(int(session), int(batch)) for session, batch in pairs]
    return SimpleString(" ".join(["OK", *("?" if each is None else str(each) for each in counts)]))


@handles("ONCE SCRIPTS")
def _scripts(client: Client, argv: Argv) -> Reply:
    cache = client.service.scripts.cache
    return [int(cache.get(sha.lower()) is not None) for sha in argv[2:]]


@handles("ONCE SCRIPT")
def _script(client: Client, argv: Argv) -> Reply:
    """ONCE SCRIPT: cache a script without running it.

    A user who may run EVAL, EVAL_RO or SCRIPT LOAD can already cache scripts, so any of these
    permissions is enough.
    """
    service, text = client.service, argv[2]
    ways = [b"EVAL", text, b"0"], [b"EVAL_RO", text, b"0"], [b"SCRIPT", b"LOAD", text]
    errors = [service.access.permission_error(client, registry.lookup(way), way) for way in ways]
    if errors[0] is not None and None not in errors:
        raise errors[0]
    return service.scripts.cache.add_local(text)


@handles("ONCE PROBE")
def _probe(client: Client, argv: Argv) -> Reply:
    """ONCE PROBE: report whether this node is still working on the given connections' requests.

    The arguments are a mode, and connection ids from ONCE ID. Mode READ first checks that this node
    could serve a linearizable read. Mode STATE adds the node's state to the reply, such as SERVING
    or STOPPING.
    """
    service, mode = client.service, argv[2].upper()
    client.is_probing = True
    state: list[Reply] = []
    if mode == b"STATE":
        state.append(SimpleString(_describe_state(service)))
    elif mode == b"READ":
        client.require_thread()
        forward_to_leader = client.is_readonly or client.is_served_by_any_node
        service.node.read_barrier(forward_to_leader=forward_to_leader)
    return [_describe_connection(service, text) for text in argv[3:]] + state


def _describe_state(service: Service) -> str:
    """Return this node's state, from which a client decides whether to switch to another node.

    Even a healthy node is UNAVAILABLE if it would only redirect the client to the primary. A witness
    always is, because it has no data. Clients wait for a STOPPING node to move them, so a node that
    can't serve them meanwhile does not say that.
    """
    found = service.node.internal.availability()
    if service.is_stopping and found is not Availability.UNAVAILABLE:
        return "STOPPING"
    is_redirecting = not (service.node.is_leader or service.serves_as_secondary)
    has_no_service = service.settings.witness or service.access.explain_closure()
    if has_no_service or (is_redirecting and found is Availability.SERVING):
        return Availability.UNAVAILABLE.name
    return found.name


def _describe_connection(service: Service, text: bytes) -> Reply:
    """Return ONCE PROBE's report on the connection whose id (from ONCE ID) is ``text``.

    - For an open connection: [is executing, bytes received, bytes sent, ms since the last push].
    - CLOSED if it was a proxy's connection, and this node closed it on purpose.
    - IDLE instead, if the reason for that was the setting ``timeout``.
    - [] if it has ended in any other way.
    - None if it belongs to another node.
    """
    token = _Token.parse(text)
    if token.member_id != service.node.identity.member_id:
        return None
    found = local_clients(service).get(token.client_id)
    if found is None or found.activity.token != text:
        was_idle = service.closed_tokens.was_idle(text)
        return [] if was_idle is None else _IDLE if was_idle else _CLOSED
    if found.is_proxied and found.socket.is_closed_on_purpose:
        return _IDLE if found.socket.is_closed_as_idle else _CLOSED
    activity = found.activity
    pushed_s = activity.pushed_s
    push_age_ms = -1 if pushed_s is None else math.ceil((service.clock.now_s() - pushed_s) * 1000)
    # Read ``is_executing`` before ``sent_bytes``. In the other order, a request that finishes in
    # between would appear as not executing and not answered. The client would think it was lost.
    is_executing = 2 if found.is_blocked else int(activity.is_executing())
    return [is_executing, activity.received_bytes, activity.sent_bytes, push_age_ms]


@handles("ONCE PROXY")
def _proxy(client: Client, argv: Argv) -> Reply:
    check_max_args(argv, 3)
    service = client.service
    if len(argv) == 3:
        if not _IP_AND_PORT.fullmatch(argv[2]):
            raise BadRequestError("give the client's address as IP:port or [IPv6]:port")
        client.socket.set_remote_client(argv[2].decode())
        service.access.log_in_as_default(client)
    client.is_proxied = True
    is_logged_in = client.user is not None
    is_serving = service.node.internal.availability() is Availability.SERVING and not (
        service.is_stopping or service.access.explain_closure()
    )
    return [
        *(_id(client, argv), service.settings.request_bytes_max),
        *(int(is_logged_in), int(is_serving), service.settings.dead_peer_timeout_s),
        int(service.access.would_log_in_by_default(client)),
    ]


@handles("ONCE NODES")
def _nodes(client: Client, argv: Argv) -> Reply:
    """Return the cluster's id, then the addresses of this node, the other voters and the learners."""
    node = client.service.node
    own_id = node.identity.member_id
    members = sorted(node.membership.members, key=lambda m: (m.member_id != own_id, not m.voter))
    addresses = [str(Address(each.host, each.port)) for each in members if not each.witness]
    return [text.encode() for text in (node.identity.cluster_id, *addresses)]
