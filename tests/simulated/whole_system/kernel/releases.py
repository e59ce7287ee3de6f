"""Imports released versions of the product beside the current one, to simulate upgrades.

Their packages get a suffix, as in ``kvstore_0_10_0``. Their source is unchanged: each of their
modules has its own ``__import__``, which adds the suffix.
"""

import builtins
import sys
from contextlib import suppress
from importlib.machinery import ModuleSpec, PathFinder
from pathlib import Path
from types import ModuleType

import pytest

from tests.raft.support.released import LAST_RELEASE, cached_tree
from tests.simulated.whole_system.kernel.instrumentation import PRODUCT, InstrumentingLoader

# The oldest release that can be a peer, and the newest. The first is spelled out, because the product
# must not be imported before the kernel is installed.
VERSIONS = ["0.10.0", LAST_RELEASE]

trees: dict[str, Path] = {}  # The source tree of each version. Empty without the Git history.


def unpack_releases() -> None:
    """Fill ``trees``. This runs real processes, so call it before the kernel is installed."""
    with suppress(pytest.skip.Exception):
        trees.update({version: cached_tree(version) for version in VERSIONS})


def name_in_release(module: str, version: str) -> str:
    """Return the import name of a module in a release. The version "" is the current one."""
    package, dot, rest = module.partition(".")
    if not version or package not in PRODUCT:
        return module
    return f"{package}_{version.replace('.', '_')}{dot}{rest}"


class ReleaseFinder:
    """Finds the modules of one release, for ``sys.meta_path``."""

    def __init__(self, version: str) -> None:
        self._tree = trees[version]
        self._packages = {name_in_release(name, version): name for name in PRODUCT}

        def import_own(name: str, *args: object) -> ModuleType:
            return builtins.__import__(name_in_release(name, version), *args)

        self._builtins = vars(builtins) | {"__import__": import_own}

    def find_spec(self, name: str, path=None, target=None) -> ModuleSpec | None:
        if name.partition(".")[0] not in self._packages:
            return None
        found = PathFinder.find_spec(self._packages.get(name, name), path or [str(self._tree)])
        if found is None:
            return None
        loader = _Loader(name, found.origin)
        loader.builtins = self._builtins
        spec = ModuleSpec(name, loader, origin=found.origin)
        spec.submodule_search_locations, spec.has_location = found.submodule_search_locations, True
        return spec

    def install(self) -> None:
        sys.meta_path.insert(0, self)


class _Loader(InstrumentingLoader):
    builtins: dict[str, object]

    def exec_module(self, module: ModuleType) -> None:
        module.__builtins__ = self.builtins
        super().exec_module(module)
