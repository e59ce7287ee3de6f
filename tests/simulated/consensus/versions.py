"""Builds older and newer versions of the server, so that a simulated cluster can be upgraded.

A version's feature level says which commands it supports. Each version is a copy of the current
modules that depend on that level, so it has the current source's bugs. The next version has one
more command. The version before only has a lower level.
"""

import sys
from collections.abc import Mapping
from functools import cache
from types import ModuleType
from typing import Any, Final

import kvstore.store.commands.dispatch
import kvstore.store.commands.registry
import kvstore.store.state.internal_entries
import kvstore.store.state.store
from kvstore.protocol.command_spec import ONE_KEY, CommandSpec
from kvstore.protocol.replies import Argv, Reply
from kvstore.store.data.engine.keyspace import Keyspace
from kvstore.version import OLDEST_PEER, PROGRAM
from raft.core.messages import PeerVersion
from tests.support.program import ROOT

NEXT: Final = PeerVersion(PROGRAM.level + 1, "next")
# The modules that are copied for each version, in dependency order.
_MODULES: Final = (
    *("kvstore.version", "kvstore.store.commands.registry", "kvstore.store.commands.dispatch"),
    *(
        "kvstore.store.state.unacked_pops",
        "kvstore.store.state.store",
        "kvstore.store.state.internal_entries",
    ),
)


class SimProgram:
    """The parts of one version of the server that depend on its feature level."""

    def __init__(self, program: PeerVersion, modules: Mapping[str, ModuleType]) -> None:
        self.program = program
        self.level = program.level
        self.commands: Any = modules["kvstore.store.commands.registry"]
        self.functions: Any = modules["kvstore.store.commands.dispatch"]
        self.cron: Any = modules["kvstore.store.state.internal_entries"]
        store = modules["kvstore.store.state.store"]
        self.store: type[kvstore.store.state.store.KeyValueStore] = store.KeyValueStore


@cache
def program_of(level: int) -> SimProgram:
    if level == PROGRAM.level:
        return SimProgram(PROGRAM, sys.modules)
    program = NEXT if level == NEXT.level else OLDEST_PEER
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
    """Add the command ``PREPEND key value``, which only the simulated next version has."""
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
