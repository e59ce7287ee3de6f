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
# Unrelated projects install packages with the same names as these. Each name maps to the first
# characters of our own ``__init__.py``, which tell our package from theirs.
PACKAGES = {"raft": '"""Raft: a state'}
PACKAGES_OF_TOOLS = ("psutil", "rich")
# The top-level names that this project installs. On PyPI these names are unclaimed or belong to
# other people, so no error message may advise installing them by name.
OWN_NAMES = (
    *("raft", "kvstore", "kv_store_server", "cluster_manager", "example_client"),
    *("tests", "benchmarks"),
)
_ROOT = os.path.dirname(os.path.dirname(os.path.abspath(__file__)))


def check_python() -> None:
    """Raise ImportError if this Python is too old or has no ``raft`` package.

    In this project's own programs, also install the hook that explains such errors.
    """
    if os.path.basename(sys.argv[0]) in PROGRAMS:
        import atexit
        import gc

        install_startup_excepthook()
        # Skip the garbage collection at exit. For a short command, it would take a fifth of the run
        # time.
        atexit.register(gc.freeze)
    if sys.version_info < (3, 11):  # noqa: UP036
        version = ".".join(map(str, sys.version_info[:3]))
        raise ImportError(f"Python 3.11 or newer is needed, and {sys.executable} is {version}")
    from importlib.util import find_spec

    # After pip has removed a package, its directory may remain with only a __pycache__. Python
    # finds that as a namespace package, which has no origin.
    if "raft" not in sys.modules and getattr(find_spec("raft"), "origin", None) is None:
        raise ImportError(_reinstall_advice("raft"))


def install_startup_excepthook() -> None:
    """Report a missing package or program in one sentence instead of a traceback.

    A program calls this before its other imports.
    """
    sys.excepthook = _excepthook


def _excepthook(
    kind: type[BaseException], error: BaseException, trace: TracebackType | None
) -> None:
    """Print a one-sentence explanation of a missing package or program, else the traceback."""
    text = ""
    if isinstance(error, ImportError):
        text = explain_import_error(error)
    elif isinstance(error, FileNotFoundError):
        text = _explain_missing_program(error)
    if text:
        folder, name = os.path.split(sys.argv[0])
        name = os.path.basename(folder) if name == "__main__.py" else name
        sys.stderr.write(f"{name}: {text}\n")
    else:
        sys.__excepthook__(kind, error, trace)


def _explain_missing_program(error: FileNotFoundError) -> str:
    """Return advice if the error means that a subprocess's program is not installed; else ""."""
    import traceback

    name = error.filename
    if not isinstance(name, str) or os.path.basename(name) != name:
        return ""
    if traceback.extract_tb(error.__traceback__)[-1].name != "_execute_child":
        return ""  # the error was not raised while starting a subprocess
    return f"this needs the program {name}: install it, or add its directory to PATH"


def explain_import_error(error: ImportError) -> str:
    """Return advice if the import failed because of the installation; "" if it may be a bug."""
    if error.name is None:
        return str(error)  # the message is already an explanation
    # Import these only when needed, because every ``import kvstore`` loads this module and should
    # be fast.
    import traceback
    from importlib.util import find_spec

    name = error.name.partition(".")[0]
    files = [frame.filename for frame in traceback.extract_tb(error.__traceback__)]
    for ours, beginning in PACKAGES.items():
        file = getattr(find_spec(ours), "origin", None)
        if file and (name == ours or file in files) and not _file_starts_with(file, beginning):
            return (
                f"{file} is another package named {ours}, and hides the one that belongs here. Rename "
                "it, or install this program into a virtual environment of its own"
            )
    if name == "raft" and not _is_source_checkout():
        # The installed ``raft`` package is not the version that this program needs.
        return _reinstall_advice(error.name)
    if find_spec(name) is not None:
        return ""
    if name in OWN_NAMES:
        return _reinstall_advice(name)
    return (
        f"this Python has no {name}: pip install {_pip_install_target(name)}, or use the Python that has it, "
        "as .venv/bin/python"
    )


def _is_source_checkout() -> bool:
    """Whether this program runs from its source directory, and was not installed by pip."""
    return os.path.exists(os.path.join(_ROOT, "kv_store_server.py")) and os.path.exists(
        os.path.join(_ROOT, "requirements.txt")
    )


def _reinstall_advice(name: str) -> str:
    """Return advice on how to restore a missing module or package of this project."""
    if _is_source_checkout():
        return f"{name} is a part of this project, and is missing in {_ROOT}: copy or clone all of it again"
    why = ""
    if name.partition(".")[0] == "raft":
        why = " Installing or uninstalling durable-raft in the same environment does that."
    return (
        f"{name} is a part of kv-store-server, and was removed or replaced.{why} To repair it, run this in "
        f"a clone of the project: {sys.executable} -m pip install --force-reinstall --no-deps ."
    )


def _pip_install_target(name: str) -> str:
    """Return the arguments for ``pip install`` that install this package."""
    try:
        with open(os.path.join(_ROOT, "requirements.txt"), encoding="utf-8") as file:
            is_for_users = any(line.startswith(name) for line in file)
    except FileNotFoundError:
        return " ".join(PACKAGES_OF_TOOLS if name in PACKAGES_OF_TOOLS else (name,))
    return "-r requirements.txt" if is_for_users else "-r requirements-dev.txt"


def _file_starts_with(file: str, beginning: str) -> bool:
    with open(file, encoding="utf-8", errors="replace") as source:
        return source.read(len(beginning)) == beginning
