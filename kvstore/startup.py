"""Startup checks that explain a Python that is too old, or a missing package.

``kvstore/__init__.py`` begins here, and each program imports something of ``kvstore`` before
anything that an old Python lacks. So the programs, that file and this one have to be readable for
Python 3.8.
"""

from __future__ import annotations

import os
import sys
from types import TracebackType

PROGRAMS = (
    *("kv_store_server.py", "cluster_manager.py", "example_client.py", "test_replication.py"),
    *("kv-store-server", "kv-cluster", "kv-client", "kv-proxy"),  # as pip installs them
)
# Other people's packages have these names too. This is how ours begin.
PACKAGES = {"raft": '"""Raft: a state'}
PACKAGES_OF_TOOLS = ("psutil", "rich")
# Top-level names that this project installs. On PyPI they belong to others, or to nobody yet, so no message
# may tell anybody to install them by name.
OWN_NAMES = (
    *("raft", "kvstore", "kv_store_server", "cluster_manager", "example_client"),
    *("kv_client", "kv_errors", "tests", "benchmarks"),
)
_ROOT = os.path.dirname(os.path.dirname(os.path.abspath(__file__)))


def check_python() -> None:
    """Raises ImportError if this Python is too old, or lacks ``raft``. Lets programs explain such errors."""
    if os.path.basename(sys.argv[0]) in PROGRAMS:
        import atexit
        import gc

        install_startup_excepthook()
        atexit.register(gc.freeze)  # collecting garbage at the exit takes a fifth of a short run
    if sys.version_info < (3, 11):  # noqa: UP036
        version = ".".join(map(str, sys.version_info[:3]))
        raise ImportError(f"Python 3.11 or newer is needed, and {sys.executable} is {version}")
    from importlib.util import find_spec

    # A directory without its files is left if pip has removed the package, but not its __pycache__.
    if "raft" not in sys.modules and getattr(find_spec("raft"), "origin", None) is None:
        raise ImportError(_reinstall_advice("raft"))


def install_startup_excepthook() -> None:
    """Let this process say in a sentence what is not installed. For programs, before other imports."""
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
    """What to do if a program could not be started because it is not there. Otherwise empty."""
    import traceback

    name = error.filename
    if not isinstance(name, str) or os.path.basename(name) != name:
        return ""
    if traceback.extract_tb(error.__traceback__)[-1].name != "_execute_child":
        return ""  # of subprocess: it was another file
    return f"this needs the program {name}: install it, or add its directory to PATH"


def explain_import_error(error: ImportError) -> str:
    """What to do about the error, if it is no fault of the program. Otherwise empty."""
    if error.name is None:
        return str(error)  # a sentence already
    # Imported here, so that a program that needs only the errors loads little.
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
        # pip has put another version of the library in its place.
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
    """How to get back a module or a package that is a part of this project."""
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
    """What to give pip for this package."""
    try:
        with open(os.path.join(_ROOT, "requirements.txt"), encoding="utf-8") as file:
            is_for_users = any(line.startswith(name) for line in file)
    except FileNotFoundError:
        return " ".join(PACKAGES_OF_TOOLS if name in PACKAGES_OF_TOOLS else (name,))
    return "-r requirements.txt" if is_for_users else "-r requirements-dev.txt"


def _file_starts_with(file: str, beginning: str) -> bool:
    with open(file, encoding="utf-8", errors="replace") as source:
        return source.read(len(beginning)) == beginning
