"""CLIENT TRACKING, CACHING, GETREDIR and TRACKINGINFO.

The handlers follow the conventions of ``kvstore/node/server_commands/server_commands.py``, with Redis' error
texts. ``kvstore/node/feeds/tracking/tracker.py`` sends the invalidations.
"""

from collections.abc import Sequence
from typing import Final

from kvstore.errors import BadRequestError, NotPrimaryError
from kvstore.node.client_state.client import Client, local_clients
from kvstore.node.feeds.tracking.tracking_table import TrackingMode
from kvstore.node.peers.cluster_query import ClusterQuery, unanswered_error
from kvstore.node.server_commands.registration import handles
from kvstore.node.service.service import Service
from kvstore.protocol.arguments import parse_int, printable, syntax_error
from kvstore.protocol.replies import OK, Argv, Reply, SetReply
from raft.core.membership import MemberId


@handles("CLIENT TRACKING")
def client_tracking(client: Client, argv: Argv) -> Reply:
    """CLIENT TRACKING ON|OFF."""
    mode = _parse_mode(argv)
    match argv[2].upper():
        case b"ON":
            _check_mode(client, mode)
            _check_session_can_stay(client)
            _check_redirect_target(client.service, mode.redirect)
        case b"OFF":
            client.service.feeds.tracking.stop(client)
            return OK
        case _:
            raise syntax_error()
    if mode.broadcasts:
        old = client.cache.mode.prefixes if client.cache else ()
        mode = mode._replace(prefixes=tuple(sorted({*old, *(mode.prefixes or (b"",))})))
    client.open_output_buffer()
    client.service.feeds.tracking.start(client, mode)
    client.service.commit_waiters.renew()
    if (target := local_clients(client.service).get(mode.redirect)) is not None:
        target.wake_for_pushes()
    return OK


def _parse_mode(argv: Argv) -> TrackingMode:
    mode = TrackingMode()
    args = iter(argv[3:])
    for arg in args:
        match arg.upper():
            case b"BCAST":
                mode = mode._replace(broadcasts=True)
            case b"OPTIN":
                mode = mode._replace(opts_in=True)
            case b"OPTOUT":
                mode = mode._replace(opts_out=True)
            case b"NOLOOP":
                mode = mode._replace(no_loop=True)
            case b"PREFIX" if (prefix := next(args, None)) is not None:
                mode = mode._replace(prefixes=(*mode.prefixes, prefix))
            case b"REDIRECT" if (text := next(args, None)) is not None:
                if mode.redirect:
                    raise BadRequestError("A client can only redirect to a single other client")
                mode = mode._replace(redirect=parse_int(text))
                if mode.redirect <= 0:
                    raise _no_target_error()
            case _:
                raise syntax_error()
    return mode


def _check_session_can_stay(client: Client) -> None:
    """Raise a redirect to the primary if this secondary would not serve the client's reads.

    This applies only to clients that fail over by themselves, which they declare with ONCE HELLO.
    Such a client follows a redirect by opening a new connection, which loses its client-side cache.
    So redirect it before it starts to cache.
    """
    service = client.service
    is_served = client.is_readonly or client.is_served_by_any_node
    if client.session_mode is None or is_served or service.node.is_leader:
        return
    if (primary := service.node.status().leader) is not None:
        raise NotPrimaryError(primary.node_id, primary.host, primary.port)


def _check_redirect_target(service: Service, client_id: int) -> None:
    """Raise an error if no node has the REDIRECT target."""
    if not client_id or client_id in service.clients:
        return

    def ask(name: bytes) -> MemberId | None:
        me = service.node.identity.member_id.encode()
        found, missing = service.cluster_queries.query_all(_TARGET_QUERY, name, me, own=())
        if not any(found) and missing:
            raise unanswered_error(missing)
        return next((args[0].decode() for args in found if args), None)

    if not service.feeds.tracking.redirects.connect(client_id, ask):
        raise _no_target_error()


def _no_target_error() -> BadRequestError:
    return BadRequestError("The client ID you want redirect to does not exist")


def _accept_local_target(service: Service, args: Argv) -> Sequence[bytes]:
    name, member_id = args
    has_it = service.feeds.tracking.redirects.accept(name, member_id.decode())
    return [service.node.identity.member_id.encode()] if has_it else []


_TARGET_QUERY: Final = ClusterQuery("TARGET", _accept_local_target)


def _check_mode(client: Client, mode: TrackingMode) -> None:
    """Raise an error if the options conflict with each other or with the client's current mode."""
    if client.wire_protocol == "lines":
        raise BadRequestError("CLIENT TRACKING needs Redis' protocol: use redis-cli")
    if mode.prefixes and not mode.broadcasts:
        raise BadRequestError("PREFIX option requires BCAST mode to be enabled")
    old = client.cache.mode if client.cache else None
    if old and old.broadcasts != mode.broadcasts:
        raise BadRequestError(
            "You can't switch BCAST mode on/off before disabling tracking for this client, and then "
            "re-enabling it with a different mode."
        )
    if mode.broadcasts and (mode.opts_in or mode.opts_out):
        raise BadRequestError("OPTIN and OPTOUT are not compatible with BCAST")
    if mode.opts_in and mode.opts_out:
        raise BadRequestError("You can't specify both OPTIN mode and OPTOUT mode")
    if old and ((mode.opts_in and old.opts_out) or (mode.opts_out and old.opts_in)):
        raise BadRequestError(
            "You can't switch OPTIN/OPTOUT mode before disabling tracking for this client, and then "
            "re-enabling it with a different mode."
        )
    _check_prefixes(mode.prefixes, old.prefixes if old else ())


def _check_prefixes(new: Sequence[bytes], old: Sequence[bytes]) -> None:
    """Reject overlapping prefixes, which would invalidate a key twice."""
    for at, prefix in enumerate(new):
        for others, text in (
            (old, "an existing prefix"),
            (new[at + 1 :], "another provided prefix"),
        ):
            for other in others:
                if prefix.startswith(other) or other.startswith(prefix):
                    raise BadRequestError(
                        f"Prefix '{printable(prefix)}' overlaps with {text} '{printable(other)}'. "
                        "Prefixes for a single client must not overlap."
                    )


@handles("CLIENT CACHING")
def client_caching(client: Client, argv: Argv) -> Reply:
    """CLIENT CACHING YES|NO."""
    cache = client.cache
    if cache is None:
        raise BadRequestError(
            "CLIENT CACHING can be called only when the client is in tracking mode with OPTIN or OPTOUT "
            "mode enabled"
        )
    match argv[2].upper():
        case b"YES":
            if not cache.mode.opts_in:
                raise BadRequestError(
                    "CLIENT CACHING YES is only valid when tracking is enabled in OPTIN mode."
                )
        case b"NO":
            if not cache.mode.opts_out:
                raise BadRequestError(
                    "CLIENT CACHING NO is only valid when tracking is enabled in OPTOUT mode."
                )
        case _:
            raise syntax_error()
    cache.has_caching_override = True
    return OK


@handles("CLIENT GETREDIR")
def client_getredir(client: Client, argv: Argv) -> Reply:
    return client.cache.mode.redirect if client.cache else -1


@handles("CLIENT TRACKINGINFO")
def client_trackinginfo(client: Client, argv: Argv) -> Reply:
    cache = client.cache
    flags = [b"on" if cache else b"off"]
    mode = cache.mode if cache else TrackingMode()
    if cache:
        choice = {
            b"bcast": mode.broadcasts,
            b"optin": mode.opts_in,
            b"caching-yes": mode.opts_in and cache.has_caching_override,
            b"optout": mode.opts_out,
            b"caching-no": mode.opts_out and cache.has_caching_override,
            b"noloop": mode.no_loop,
            b"broken_redirect": cache.has_lost_target,
        }
        flags += [name for name, is_set in choice.items() if is_set]
    return {
        b"flags": SetReply(flags),
        b"redirect": client_getredir(client, argv),
        b"prefixes": [*mode.prefixes],
    }
