"""Builds ``kvstore.redis`` and kv-proxy as a distribution of their own, from the project's source code.

It shares no module with kv-store-server, because pip would delete such a file with either of them.
So the code goes to ``kv_store_redis/kvstore/``, and ``kvstore.py`` points there. Type checkers and
editors don't run that module, and find the code through a ``.pth`` file.

The script ``kv-proxy`` is the one file that both install, so it goes when either is uninstalled.
``python -m kvstore.proxy`` still works then.
"""

import re
import shutil
from pathlib import Path

from setuptools import setup
from setuptools.command.build_py import build_py
from setuptools.command.editable_wheel import editable_wheel
from setuptools.command.sdist import sdist

ROOT = Path("source") if Path("source").is_dir() else Path("../..")  # an sdist has a copy
VERSION_FILE = "kvstore/version.py"
MODULES = (
    *("kvstore/failover/*.py", "kvstore/redis/*.py", "kvstore/proxy/*.py"),
    *("kvstore/protocol/__init__.py", "kvstore/protocol/inline.py", "kvstore/protocol/timeouts.py"),
    *("kvstore/protocol/limits.py", "kvstore/system/keepalive.py", "kvstore/system/sd_notify.py"),
    *("kvstore/system/__init__.py", "kvstore/settings/__init__.py", "kvstore/settings/address.py"),
    *(
        "kvstore/protocol/error_kinds.py",
        "kvstore/settings/endpoints.py",
        "kvstore/system/journal.py",
        "kvstore/system/log_limit.py",
        "kvstore/system/process_arguments.py",
        "kvstore/system/listen_queues.py",
    ),
)


def copy_client(target: Path, *others: str) -> None:
    """Copy the client's modules and the other files, with their paths from the project's root."""
    shutil.rmtree(target, ignore_errors=True)  # an earlier build may have left deleted modules
    modules = [path.relative_to(ROOT) for pattern in MODULES for path in ROOT.glob(pattern)]
    for name in (*modules, "kvstore/py.typed", "LICENSE", *others):
        (target / name).parent.mkdir(parents=True, exist_ok=True)
        shutil.copyfile(ROOT / name, target / name)


class Build(build_py):
    """Also copies the client into the wheel."""

    def run(self) -> None:
        super().run()
        copy_client(Path(self.build_lib, "kv_store_redis"))
        Path(self.build_lib, "kv_store_redis.pth").write_text("kv_store_redis\n")


class SourceDistribution(sdist):
    """Also copies the client into the sdist."""

    def make_release_tree(self, base_dir: str, files: list[str]) -> None:
        super().make_release_tree(base_dir, files)
        copy_client(Path(base_dir, "source"), VERSION_FILE)


class RefuseEditable(editable_wheel):
    """An editable installation would have ``kvstore.py``, but not the client."""

    def run(self) -> None:
        raise SystemExit("the client alone can't be editable: leave out -e, or install '.[redis]'")


setup(
    version=re.findall(
        r'^VERSION\b.*= "(.+?)"', (ROOT / VERSION_FILE).read_text("utf-8"), re.MULTILINE
    )[0],
    cmdclass={"build_py": Build, "sdist": SourceDistribution, "editable_wheel": RefuseEditable},
)
