"""What people can see of requests as soon as they are there, however long they take. Each comes here once."""

from __future__ import annotations

import time
from collections.abc import Sequence

from kvstore.commands import registry
from kvstore.protocol.parser import Item
from kvstore.protocol.plain_runs import PLAIN
from kvstore.service.client import Client


def arrived(client: Client, requests: Sequence[Item]) -> None:
    """This client has sent these."""
    client.unread.read()
    last = client.last
    if type(requests) in PLAIN:
        last.command = requests.name  # type: ignore[attr-defined]
    elif type(item := requests[-1]) is list:
        last.command = registry.full_name_of(item)
    last.at_s = time.monotonic()
    last.leader_changes = client.service.node.driver.leader_changes
