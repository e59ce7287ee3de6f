"""What a node needs of its machine beyond the standard library, and when a lack is a problem.

Rule 1: packages are optional, so a missing one is a problem only if another node has it, or if the
cluster uses it. A cluster that does without Lua altogether is healthy.
Rule 2: a node of level 11 may report no dependencies, and nothing is concluded from that.

``kvstore/node/watchdog/dependency_checks.py`` finds out what a node has.
"""

from collections.abc import Collection, Iterable, Iterator, Mapping
from typing import Final

from kvstore.health.codes import Code
from kvstore.health.problems import Problem

LUA: Final = "lua"  # runs scripts and functions
METRICS: Final = "prometheus_client"  # serves /metrics, so only a node with --http-port needs it
PYTHON: Final = "python"  # runs the child processes for scripts, backups, uploads and dump.rdb
OK: Final = "ok"

# Maps each dependency that a node needs to OK, or to a sentence that says what is wrong with it.
type Dependencies = Mapping[str, str]


def list_missing(dependencies: Dependencies) -> dict[str, str]:
    """Return the dependencies that don't work, each with the reason."""
    return {name: text for name, text in dependencies.items() if text != OK}


def dependency_problems(
    node_id: str, own: Dependencies, others: Iterable[Dependencies], used: Collection[str] = ()
) -> Iterator[Problem]:
    """Yield the problems of a node that lacks dependencies. ``used`` names those that clients need."""
    expected = {PYTHON, *used, *(name for each in others for name in each if each[name] == OK)}
    missing = {name: text for name, text in list_missing(own).items() if name in expected}
    if text := missing.pop(LUA, ""):
        yield Problem.of(Code.LUA_MISSING, text, node_id)
    if missing:
        yield Problem.of(Code.DEPENDENCY_MISSING, "; ".join(missing.values()), node_id)


def parse_dependencies(value: object) -> Dependencies:
    """Read the field ``dependencies`` of a reply to STATUS, which level 11 may leave out."""
    return {str(name): str(text) for name, text in value.items()} if isinstance(value, dict) else {}
