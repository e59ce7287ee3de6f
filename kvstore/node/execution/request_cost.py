"""Estimates the processor time that a request will take, for ``kvstore/node/overload/fair_queue.py``.

A command costs a fixed amount, a little for each argument and byte, and its execution time. The
execution time can't be told from the arguments, so it is measured. For a write or a script, the
estimate is this node's recent mean for that command. For a read, it is the time of this client's
last reads, because one client's HGETALL may return three fields, and another's a thousand.

The constants fit a slow core. Only their order of magnitude matters.
"""

from typing import Final

from kvstore.node.client_state.client import Client
from kvstore.node.execution.request import Request
from kvstore.protocol.command_spec import CommandSpec
from kvstore.protocol.fast_path import FAST_PATH_TYPES
from kvstore.protocol.replies import Argv
from kvstore.store.state.transactions import queued_commands_size_bound

# The fixed processor time of an ordinary command, in seconds: to parse, check, log, count and
# answer it.
COMMAND_S: Final = 45e-6
# The fixed processor time of a command that skips checks such as the ACL (see ``Shortcut``).
SIMPLE_COMMAND_S: Final = 12e-6
# The total processor time of a plain SET or GET that is executed in bulk.
COLUMNAR_COMMAND_S: Final = 5e-6
ARGUMENT_S: Final = 1e-6
BYTE_S: Final = 2e-9
VISITED_BYTE_S: Final = 20e-9  # The time for each byte of a collection that a read goes through.
# The time that is assumed for a script without a measurement. A secondary does not run scripts that
# write, so it never learns their time.
UNMEASURED_SCRIPT_S: Final = 500e-6
# Only this fraction of a script's time counts toward a request's cost, for two reasons:
#
# - Scripts run in a separate process, so they don't delay reads.
# - A message to that process takes as long as several commits. A lower cost lets more scripts share
#   one message.
SCRIPT_WEIGHT: Final = 0.4
# A request that is estimated to take at most SHORT_S runs at once, without waiting for other
# clients. For a single write or script, the limit is SHORT_WRITE_S. Its estimate is a mean over all
# clients, which other clients' expensive calls may have inflated, so that limit is higher.
SHORT_S: Final = 0.0003
SHORT_WRITE_S: Final = 0.002
# An input of at most this size is cheap to parse whatever it holds, so it needs no estimate.
SHORT_INPUT_BYTES: Final = int(SHORT_S / ARGUMENT_S)


def parse_cost_s(client: Client, data: bytes) -> float:
    """Estimate the time to parse received bytes, from their number of lines.

    A line costs more in the plain-text protocol than in RESP, because it is a whole command.
    """
    return data.count(b"\n") * (SIMPLE_COMMAND_S if client.wire_protocol == "lines" else ARGUMENT_S)


def command_cost_s(client: Client, spec: CommandSpec, argv: Argv, size_bytes: int) -> float:
    """Estimate the time for one command, whose arguments have ``size_bytes`` in all."""
    means_s = client.service.machine.slow_log.command_times.means_s
    if "read" in spec.flags:
        executes_s = client.flow.read_s
    elif "script" in spec.flags:
        executes_s = SCRIPT_WEIGHT * means_s.get(argv[0], UNMEASURED_SCRIPT_S)
    else:
        executes_s = means_s.get(argv[0], 0.0)
    return COMMAND_S + ARGUMENT_S * len(argv) + BYTE_S * size_bytes + executes_s


def request_cost_s(request: Request) -> float:
    """Return the estimated time for a request, and store it in ``cost_s`` if that is not set yet."""
    if not request.cost_s:
        if type(request.argvs) in FAST_PATH_TYPES:
            request.cost_s = COLUMNAR_COMMAND_S * request.size
        else:
            for spec, argv in request.commands_with_specs():
                request.cost_s += command_cost_s(request.client, spec, argv, sum(map(len, argv)))
    return request.cost_s


def measure_size(request: Request) -> int:
    """Set ``request.size_bytes`` for a write or a script, with any watched keys, and return it."""
    size_bytes = request.size_bytes or queued_commands_size_bound(request.argvs)
    request.size_bytes = size_bytes + (request.client.watched.size_bytes if request.watched else 0)
    return request.size_bytes


def is_short(request: Request) -> bool:
    """Whether a request is cheap enough to bypass the fair queue. This also sets its ``cost_s``."""
    cost_s = request.cost_s or request_cost_s(request)
    is_one_write = request.kind != "read" and len(request.argvs) == 1
    return cost_s <= (SHORT_WRITE_S if is_one_write else SHORT_S)
