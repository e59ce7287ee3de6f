"""The build step that puts the manual into the wheel and the sdist.

``pyproject.toml`` registers it, and only setuptools loads it. It runs in the root of the source
tree, and can't import ``kvstore`` at that point.
"""

import runpy
import shutil
from pathlib import Path

from setuptools.command.build_py import build_py


def _manual_files() -> list[str]:
    module = runpy.run_path(str(Path(__file__).with_name("manual_files.py")))
    return list(module["manual_files"](Path()))


class BuildWithManual(build_py):
    """The ``build_py`` command, extended to copy the manual to ``kvstore/manual/``."""

    def run(self) -> None:
        super().run()
        target = Path(self.build_lib, "kvstore", "manual")
        # An earlier build may have left pages that have since been deleted.
        shutil.rmtree(target, ignore_errors=True)
        for name in _manual_files():
            (target / name).parent.mkdir(parents=True, exist_ok=True)
            shutil.copyfile(name, target / name)

    def get_source_files(self) -> list[str]:
        """Return the files for the sdist, including those of the manual."""
        return [*super().get_source_files(), *_manual_files()]
