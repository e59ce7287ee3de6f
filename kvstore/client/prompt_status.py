"""The short table that a terminal shows for a node's reply to STATUS."""

from collections.abc import Mapping
from typing import Any

from kvstore.settings.address import Address
from kvstore.text.manual_links import cluster_command
from kvstore.text.units import format_bytes, format_duration


def format_status(status: Mapping[str, Any]) -> str:
    """Format the main fields of STATUS. Fields that the node does not send are omitted."""
    primary, memory_bytes = status["primary"], status.get("memory_bytes")
    rows = [
        ("health", status.get("headline") or status.get("trouble")),
        *(("problem", problem["text"]) for problem in status.get("problems", ())),
        ("node", _describe_node(status)),
        ("role", status["role"]),
        ("primary", _describe_node(primary) if primary else "none is known"),
        ("term", status["term"]),
        ("keys", "not counted yet" if status.get("has_data") else f"{status['keys']:,}"),
        ("memory", None if memory_bytes is None else format_bytes(memory_bytes)),
        ("uptime", format_duration(status["uptime_seconds"])),
        ("version", status.get("version")),
    ]
    lines = [f"{name:<8} {value}" for name, value in rows if value is not None]
    more = (
        f"CLUSTER shows every field.\nTo see all nodes, run in a shell: {cluster_command('status')}"
    )
    return "\n".join([*lines, "", more])


def _describe_node(fields: Mapping[str, Any]) -> str:
    return f"{fields['node_id']} at {Address(fields['host'], fields['port'])}"
