"""Estimates of the processor time that a request will take, for ``kvstore/overload/fair_queue.py``.

A command costs a fixed amount, something for each argument and byte, and the time that it executes.
The arguments do not tell that time, so it is measured. For a write or script, it is the node's recent
mean for that command. For a read, it is what this client's last reads have taken:
one client's HGETALL may return three fields, and another's a thousand.

The constants are those of a slow core. Only their order of magnitude matters.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Final

from kvstore.client_state.client import Client
from kvstore.execution.request import Request
from kvstore.protocol.command import Command
from kvstore.protocol.command_spec import CommandSpec
from kvstore.protocol.fast_path import FAST_PATH_TYPES
from kvstore.protocol.parser import ParsedRequest
from kvstore.protocol.replies import Argv

COMMAND_S: Final = 45e-6  # to parse it, admit it, log it, count it and answer it
SIMPLE_COMMAND_S: Final = 12e-6  # if it shares its admission with others
COLUMNAR_COMMAND_S: Final = 5e-6  # a plain SET or GET on the fast path, with its execution
ARGUMENT_S: Final = 1e-6
BYTE_S: Final = 2e-9
# A secondary does not run the scripts that write, and so does not know their time.
UNMEASURED_SCRIPT_S: Final = 500e-6
# Of a script's time. It runs in the worker process, where it delays only writes and other scripts.
# And a script batch has a fixed cost of several commits, so a short one would waste most of its time.
SCRIPT_WEIGHT: Final = 0.4
# Up to this cost, a request needs no turn. The second limit is for a single write or script, whose
# estimate may be that of other clients' calls.
SHORT_S: Final = 0.0003
SHORT_WRITE_S: Final = 0.002
# An input of this size is short whatever it holds, so its lines need not be counted.
SHORT_INPUT_BYTES: Final = int(SHORT_S / ARGUMENT_S)


def parse_cost_s(client: Client, data: bytes) -> float:
    """The estimate for parsing received bytes. A line is a command in plain text, and less in RESP."""
    return data.count(b"\n") * (SIMPLE_COMMAND_S if client.wire_protocol == "lines" else ARGUMENT_S)


def command_cost_s(client: Client, spec: CommandSpec, argv: Argv, size_bytes: int) -> float:
    """The estimate for one command, whose arguments have ``size_bytes`` in all."""
    means_s = client.service.machine.slow_log.command_times.means_s
    if "read" in spec.flags:
        executes_s = client.flow.read_s
    elif "script" in spec.flags:
        executes_s = SCRIPT_WEIGHT * means_s.get(argv[0], UNMEASURED_SCRIPT_S)
    else:
        executes_s = means_s.get(argv[0], 0.0)
    return COMMAND_S + ARGUMENT_S * len(argv) + BYTE_S * size_bytes + executes_s


def first_quantum(
    client: Client, commands: Sequence[ParsedRequest], kind: str
) -> tuple[int, float]:
    """How many of these simple commands make the client's next request, and what they cost.

    It ends before an invalid one.
    """
    quantum_s = client.service.fair_queue.quantum_for(client.flow) if len(commands) > 1 else 0.0
    mean_s = client.service.machine.slow_log.command_times.means_s.get
    fixed_s = SIMPLE_COMMAND_S + (client.flow.read_s if kind == "read" else 0.0)
    count, cost_s = 0, 0.0
    for argv in commands:
        if type(argv) is not Command:
            break
        cost_s += fixed_s + ARGUMENT_S * len(argv) + mean_s(argv[0], 0.0)
        count += 1
        if cost_s >= quantum_s:
            break
    return count, cost_s


def request_cost_s(request: Request) -> float:
    """The estimate for a request. That of a pipeline was made while it was split."""
    if not request.cost_s:
        if type(request.argvs) in FAST_PATH_TYPES:
            request.cost_s = COLUMNAR_COMMAND_S * request.size
        else:
            for spec, argv in request.commands_with_specs():
                request.cost_s += command_cost_s(request.client, spec, argv, sum(map(len, argv)))
    return request.cost_s


def is_short(request: Request) -> bool:
    """Whether a request may go without a turn. Afterwards it has its ``cost_s``."""
    cost_s = request.cost_s or request_cost_s(request)
    is_one_write = request.kind != "read" and len(request.argvs) == 1
    return cost_s <= (SHORT_WRITE_S if is_one_write else SHORT_S)
