"""The build step that puts the manual into the wheel and the sdist. ``pyproject.toml`` names it.

Only setuptools loads this module, in the root of the source code, where ``kvstore`` can't be imported.
"""

from __future__ import annotations

import runpy
import shutil
from pathlib import Path

from setuptools.command.build_py import build_py


def _manual_files() -> list[str]:
    module = runpy.run_path(str(Path(__file__).with_name("manual_files.py")))
    return list(module["manual_files"](Path()))


class BuildWithManual(build_py):
    """Also copies the manual to ``kvstore/manual/``."""

    def run(self) -> None:
        super().run()
        target = Path(self.build_lib, "kvstore", "manual")
        shutil.rmtree(target, ignore_errors=True)  # an earlier build may have left deleted pages
        for name in _manual_files():
            (target / name).parent.mkdir(parents=True, exist_ok=True)
            shutil.copyfile(name, target / name)

    def get_source_files(self) -> list[str]:
        """The files for the sdist."""
        return [*super().get_source_files(), *_manual_files()]
