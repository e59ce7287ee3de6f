"""Other versions of the server, so that a simulated cluster can be upgraded: the next one, and
older ones.

The level of a program says which commands it understands.

Rule 1: another program is a copy of the modules that depend on the level. It has the same mistakes
as the present source.
Rule 2: the next program has one more command. The older ones are the present program with a lower
level.

Used by ``tests/simulated/consensus/cluster.py`` and ``tests/simulated/consensus/clients.py``.
"""

from __future__ import annotations

import sys
from collections.abc import Mapping
from functools import cache
from types import ModuleType
from typing import Any, Final

import kvstore.commands.dispatch
import kvstore.commands.registry
import kvstore.state.internal_entries
import kvstore.state.store
from kvstore.data.engine.keyspace import Keyspace
from kvstore.protocol.command_spec import ONE_KEY, CommandSpec
from kvstore.protocol.replies import Argv, Reply
from kvstore.version import PROGRAM
from raft.core.messages import FIRST_VERSION, PeerVersion
from raft.core.version import PINGS_PROTOCOL
from tests.support.program import ROOT

NEXT: Final = PeerVersion(PROGRAM.level + 1, "next")
# The modules that are copied, in the order in which they import each other.
_MODULES: Final = (
    *("kvstore.version", "kvstore.commands.registry", "kvstore.commands.dispatch"),
    *("kvstore.state.unacked_pops", "kvstore.state.store", "kvstore.state.internal_entries"),
)


class SimProgram:
    """The parts of a program that depend on its level."""

    def __init__(self, program: PeerVersion, modules: Mapping[str, ModuleType]) -> None:
        self.program = program
        self.level = program.level
        self.commands: Any = modules["kvstore.commands.registry"]
        self.functions: Any = modules["kvstore.commands.dispatch"]
        self.cron: Any = modules["kvstore.state.internal_entries"]
        store = modules["kvstore.state.store"]
        self.store: type[kvstore.state.store.KeyValueStore] = store.KeyValueStore


@cache
def program_of(level: int) -> SimProgram:
    """The program of this level."""
    if level == PROGRAM.level:
        return SimProgram(PROGRAM, sys.modules)
    older = FIRST_VERSION._replace(level=level, protocol=min(level, PINGS_PROTOCOL))
    program = NEXT if level == NEXT.level else older
    copies = {name: ModuleType(name) for name in _MODULES}
    originals = {name: sys.modules[name] for name in _MODULES}
    sys.modules.update(copies)
    try:
        for name, module in copies.items():
            path = ROOT / f"{name.replace('.', '/')}.py"
            exec(compile(path.read_text(), path, "exec"), module.__dict__)
            if name == "kvstore.version":
                module.__dict__["PROGRAM"] = program
    finally:
        sys.modules.update(originals)
    if level == NEXT.level:
        _add_prepend_command(*(copies[name] for name in _MODULES[1:3]))
    return SimProgram(program, copies)


def _add_prepend_command(commands: Any, functions: Any) -> None:
    """Add ``PREPEND key value``."""
    row = CommandSpec(
        "string", "PREPEND key value", 3, "write", ONE_KEY, "next", "", level=NEXT.level
    )
    commands.SPECS_BY_NAME[b"PREPEND"] = row
    functions.ENTRY_HANDLERS[b"PREPEND"] = functions.NESTED_HANDLERS[b"PREPEND"] = (
        row.arity,
        _prepend,
    )


def _prepend(keys: Keyspace, argv: Argv) -> Reply:
    value = argv[2] + keys.string_bytes(keys.get(argv[1]) or b"")
    keys.put(argv[1], value)
    return len(value)
