"""Imports the server once, and forks a node for each request. ``node_forks.py`` starts it.

    python -P node_fork_server.py SERVER_SCRIPT BLANKS

Each line of the input is a request, as JSON. ``["fork", command, environ, directory, log]`` is
answered with a pid, and ``["poll", pid]`` with an exit status or null. An empty line ends it.
"""

import ctypes
import gc
import json
import os
import secrets
import sys
import time
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Final

# Values that the server generates at import time, and that each fork must generate again.
OF_ONE_PROCESS: Final = {
    ("kvstore.node.server_commands.info", "_RUN_ID"): lambda: secrets.token_hex(20)
}


def main() -> None:
    script = sys.argv[0] = sys.argv[1]
    sys.path.insert(0, os.path.dirname(script))  # as Python does when it runs a script
    code = compile(Path(script).read_bytes(), script, "exec", dont_inherit=True)
    __import__(Path(script).stem)
    gc.freeze()  # otherwise garbage collection in each fork would copy all memory pages
    if serve():
        exec(code, {"__name__": "__main__", "__file__": script})


def serve() -> bool:
    """Answer requests. Return True in each fork, and False in the parent when the input ends."""
    exit_statuses: dict[int, int] = {}
    while line := sys.stdin.readline().strip():
        match json.loads(line):
            case ["poll", pid]:
                if pid not in exit_statuses and (ended := os.waitpid(pid, os.WNOHANG))[0]:
                    exit_statuses[pid] = os.waitstatus_to_exitcode(ended[1])
                reply(exit_statuses.get(pid))
            case ["fork", command, environ, directory, log]:
                os.chdir(directory)
                with open(log, "ab") as output:
                    if (pid := os.fork()) == 0:
                        become_node(command, environ, output.fileno())
                        return True
                exit_statuses.pop(pid, None)  # forget an earlier process that had this pid
    return False


def reply(value: int | None) -> None:
    os.write(1, f"{json.dumps(value)}\n".encode())


def become_node(command: Sequence[str], environ: Mapping[str, str], output: int) -> None:
    """Set up this fork like a node that the manager started, and only then report its pid."""
    os.setsid()
    set_command_line(command)
    sys.argv = [*command[1:]]
    os.environ.clear()
    os.environ.update(environ)
    time.tzset()
    for (module, name), make_up in OF_ONE_PROCESS.items():
        setattr(sys.modules[module], name, make_up())
    with open(os.devnull, "rb") as null:
        os.dup2(null.fileno(), 0)
    os.dup2(output, 2)
    reply(os.getpid())
    os.dup2(output, 1)


def set_command_line(command: Sequence[str]) -> None:
    """Overwrite the command line in /proc. Its length is fixed, so spaces pad the first word.

    Source: proc(5), fields 48 and 49 of stat.
    """
    fields = Path("/proc/self/stat").read_bytes().rpartition(b")")[2].split()
    start, end = int(fields[48 - 3]), int(fields[49 - 3])
    rest = b"".join(b"\0" + os.fsencode(arg) for arg in command[1:]) + b"\0"
    ctypes.memmove(
        start, os.fsencode(command[0]).ljust(end - start - len(rest)) + rest, end - start
    )


if __name__ == "__main__":
    main()
