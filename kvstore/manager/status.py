"""Collects the status of a cluster from its nodes' client ports.

A node's reply to ``CLUSTER`` has its own state, the other members, and which of them it can reach.
``kvstore/health/cluster_checks.py`` assesses the replies, and ``kvstore/manager/status_table.py``
displays the result.
"""

import socket
from collections.abc import Collection, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from dataclasses import replace
from typing import Final

from kvstore.health.cluster_checks import ClusterStatus, find_primary, summarize
from kvstore.health.reports import MemberReport, NodeReport
from kvstore.manager.node_client import LoginError, OverloadedError, query_node
from kvstore.settings.address import Address

# The longer timeout for fetching the member list, and for asking an overloaded node again.
PATIENT_TIMEOUT_S: Final = 3.0


def collect_status(seen: Sequence[NodeReport], cluster_id: str | None = None) -> ClusterStatus:
    """Return the status of the whole cluster, given the reports of some of its nodes.

    Members that are missing from ``seen``, such as those on other hosts, are queried here.
    """
    rows, has_waited = list(seen), False
    while True:
        primary = find_primary(rows, cluster_id)
        informed = primary or max(
            (node for node in rows if node.role),
            key=lambda node: (node.term or 0, node.commit_index or 0),
            default=None,
        )
        members = _members_known_to(informed.address) if informed else ()
        named = {node.node_id for node in rows}
        others = [(m.address, m.node_id) for m in members if m.node_id not in named]
        if others:
            rows += query_nodes(others)
        elif primary or has_waited or not any(node.overloaded for node in rows):
            return summarize(rows, primary, members if primary else ())
        else:
            rows, has_waited = retry_overloaded(rows), True


def retry_overloaded(rows: Sequence[NodeReport]) -> list[NodeReport]:
    """Ask the overloaded nodes again with a longer timeout, and return all reports, updated."""

    def retry(node: NodeReport) -> NodeReport:
        if node.overloaded:
            with suppress(OSError, ValueError):
                return node.with_status_reply(
                    query_node(node.address, "CLUSTER", PATIENT_TIMEOUT_S)
                )
        return node

    with ThreadPoolExecutor(len(rows) or 1, thread_name_prefix="ask") as pool:
        return list(pool.map(retry, rows))


def query_nodes(targets: Collection[tuple[Address, str]]) -> list[NodeReport]:
    """Query these nodes in parallel, and return a report for each.

    A target is an address and the name of the node expected there. An empty name accepts any node.
    """
    with ThreadPoolExecutor(len(targets), thread_name_prefix="ask") as pool:
        return list(pool.map(lambda target: _query_node(*target), targets))


def _query_node(address: Address, node_id: str) -> NodeReport:
    seen = NodeReport(node_id, address[1], host=address[0])
    where = f" at {address}" if node_id else ""
    try:
        return seen.with_status_reply(query_node(address, "CLUSTER"))
    except OSError as error:
        problem = f"does not answer{where}: {error.strerror or error}"
        if isinstance(error, socket.gaierror):
            is_unknown = error.errno in (socket.EAI_NONAME, socket.EAI_NODATA)
            return replace(seen, problem=problem, dns="unknown name" if is_unknown else "fails")
        return replace(seen, problem=problem, overloaded=isinstance(error, OverloadedError))
    except LoginError as error:
        problem = f"refuses access{where}: {error}"
        return replace(seen, alive=True, locked=True, problem=problem)
    except ValueError as error:
        return replace(seen, problem=f"does not report its status{where}: {error}")


def _members_known_to(address: Address) -> tuple[MemberReport, ...]:
    """Ask the node at this address for the cluster's members. Return () if it does not answer."""
    with suppress(OSError, ValueError):
        members = query_node(address, "CLUSTER", PATIENT_TIMEOUT_S).get("members")
        if isinstance(members, list):
            return tuple(
                MemberReport(
                    m["node_id"],
                    m["member_id"],
                    m["host"],
                    m["port"],
                    m["voter"],
                    snapshot=m.get("snapshot"),
                    stays_learner=bool(m.get("stays_learner")),
                    witness=bool(m.get("witness")),
                    link=str(m.get("link")),
                )
                for m in members
            )
    return ()
