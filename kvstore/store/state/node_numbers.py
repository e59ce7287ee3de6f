"""Node numbers: a small number for each member, which makes client ids unique in the cluster.

A system key holds all numbers. The primary assigns one to each member that has none yet
(``kvstore/store/state/internal_entries.py``). ``kvstore/node/peers/client_ids.py`` builds ids from them.

Rule: the number of a removed member is reused only when all other numbers are taken. By then that
member's last clients are long gone, even if it kept running for a while after its removal.
"""

import json
from collections.abc import Mapping, Set
from functools import lru_cache
from typing import Final

from raft.core.membership import MemberId
from raft.util.json_input import parse_json

NODE_NUMBERS_MAX: Final = 256


@lru_cache(maxsize=1)  # cached, because it is called for every new connection
def decode_node_numbers(text: bytes | None) -> Mapping[MemberId, int]:
    """Decode the stored JSON that maps each member to a small number, used in client ids.

    The order matters: removed members stay in the mapping, and their numbers are reused in this
    order.
    """
    numbers: Mapping[MemberId, int] = parse_json(text or b"{}")
    return numbers


def encode_node_numbers(numbers: Mapping[MemberId, int]) -> bytes:
    return json.dumps(numbers).encode()


def assign_node_numbers(
    numbers: Mapping[MemberId, int], members: Set[MemberId]
) -> Mapping[MemberId, int]:
    """Return ``numbers``, extended with a node number for each member that has none.

    There are only NODE_NUMBERS_MAX numbers, so members beyond that many get none.
    """
    newcomers = sorted(members - numbers.keys())
    if not newcomers:
        return numbers
    # Move the removed members to the front, because the loop below reuses the first member's number
    # when no number is free. The sort is stable, so the member that left first stays first.
    changed = dict(sorted(numbers.items(), key=lambda each: each[0] in members))
    for newcomer in newcomers:
        number = len(changed)
        if number == NODE_NUMBERS_MAX:
            longest_gone = next(iter(changed))
            if longest_gone in members:
                break
            number = changed.pop(longest_gone)
        changed[newcomer] = number
    return changed
