"""Startup checks that explain a Python that is too old, or a missing package.

``kvstore/__init__.py`` runs these checks first, and each program imports ``kvstore`` before it uses
anything that an old Python lacks. So the programs, ``kvstore/__init__.py`` and this file must be
valid syntax for Python 3.8.
"""

from __future__ import annotations

import os
import sys
from types import TracebackType

PROGRAMS = (
    *("kv_store_server.py", "cluster_manager.py", "example_client.py", "test_replication.py"),
    *("kv-store-server", "kv-cluster", "kv-client", "kv-proxy"),  # as pip installs them
)


def check_python() -> None:
    """Raise ImportError if this Python is too old.

    In this project's own programs, also install the hook that reports an ImportError in one line.
    """
    if os.path.basename(sys.argv[0]) in PROGRAMS:
        import atexit
        import gc

        sys.excepthook = _excepthook
        # Skip the garbage collection at exit. For a short command, it would take a fifth of the run
        # time.
        atexit.register(gc.freeze)
    if sys.version_info < (3, 15):
        version = ".".join(map(str, sys.version_info[:3]))
        message = f"Python 3.15 or newer is needed, and {sys.executable} is {version}"
        if sys.argv[0] == "-m":  # as in ``python -m kvstore.proxy``, while Python finds the module
            sys.exit(message)
        raise ImportError(message)


def _excepthook(
    kind: type[BaseException], error: BaseException, trace: TracebackType | None
) -> None:
    if isinstance(error, ImportError):
        sys.stderr.write(f"{os.path.basename(sys.argv[0])}: {explain_import_error(error)}\n")
    else:
        sys.__excepthook__(kind, error, trace)


def explain_import_error(error: ImportError) -> str:
    """Return the error's message, with advice if it is about a module."""
    if error.name is None:
        return str(error)
    # Never advise to install a module by its name: on PyPI, ``raft`` belongs to another project.
    return (
        f"{error}: pip install -r requirements.txt, or install KV Store again in a virtual "
        "environment of its own"
    )
