"""Keeps the test commands in the manuals of earlier releases working, although their files have moved.

``tests/__init__.py`` installs the finder for ``python -m``, and ``tests/conftest.py`` translates
the arguments of pytest. Only programs keep their old names: import a module by its present name.
"""

from __future__ import annotations

from importlib.machinery import ModuleSpec
from importlib.util import spec_from_file_location
from pathlib import Path
from typing import Final

TESTS: Final = Path(__file__).resolve().parents[1]

# Maps each module name that ``python -m`` used to run to its present file below ``tests/``.
PROGRAMS: Final = {
    "tests.chaos.__main__": "cluster/chaos/__main__.py",
    "tests.differential.__main__": "compatibility/redis_replies/__main__.py",
    "tests.differential.newer": "compatibility/redis_replies/newer.py",
    "tests.differential.redis_suite": "compatibility/redis_replies/redis_suite.py",
    "tests.fuzz": "fuzzing/__main__.py",
    "tests.guides.__main__": "project/guides/__main__.py",
    "tests.kubernetes.__main__": "project/lab/__main__.py",
    "tests.limits.redis_verdicts": "cluster/limits/redis_verdicts.py",
    "tests.mutants.__main__": "project/mutants/__main__.py",
    "tests.offered.make_names": "compatibility/releases/make_names.py",
    "tests.project.kubernetes.__main__": "project/lab/__main__.py",
    "tests.sim_batch": "simulated/consensus/batch.py",
    "tests.simulation.__main__": "simulated/consensus/__main__.py",
    "tests.simulation.batch": "simulated/consensus/batch.py",
    "tests.whole_system.__main__": "simulated/whole_system/__main__.py",
}
_OLD_PACKAGES: Final = {name.rpartition(".")[0] for name in PROGRAMS} - {"tests"}

# Maps old pytest path arguments to the present paths. Both are relative to ``tests/``.
PATHS: Final = {
    "kvstore/test_keys_of_requests.py": "kvstore/commands/test_key_specs.py",
    "libraries": "compatibility/libraries",
    "offered": "compatibility/releases",
    "raft/test_core.py": "raft/core/test_paper_rules.py",
    "raft/test_scenarios.py": "raft/core/test_scenarios.py",
    "request_paths": "cluster/request_paths",
    "roads": "cluster/request_paths",
    "test_raft_core.py": "raft/core/test_paper_rules.py",
    "test_raft_scenarios.py": "raft/core/test_scenarios.py",
}


class OldProgramFinder:
    """Finds each of ``PROGRAMS`` by its old name, for ``sys.meta_path``."""

    @staticmethod
    def find_spec(name: str, path: object = None, target: object = None) -> ModuleSpec | None:
        if name in PROGRAMS:
            return spec_from_file_location(name, TESTS / PROGRAMS[name])
        if name in _OLD_PACKAGES:
            return ModuleSpec(name, loader=None, is_package=True)
        return None


def translate_argument(argument: str, directory: Path) -> str:
    """Rewrite an old path in a pytest argument, relative to ``directory``, to the present path."""
    file, separator, test = argument.partition("::")
    path = (directory / file).resolve()
    for old, new in PATHS.items():
        if path.is_relative_to(TESTS / old):
            return f"{TESTS / new / path.relative_to(TESTS / old)}{separator}{test}"
    return argument
