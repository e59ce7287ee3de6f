"""Lists the functions of libraries in a child process, for a node that has no script worker yet."""

import subprocess
import sys
from collections.abc import Sequence
from typing import Final

from kvstore.errors import BadRequestError, KVError
from kvstore.node.scripts.worker_process import check_lupa
from kvstore.store.state.entry_payload import decode_argvs, encode_argvs
from kvstore.store.state.function_libraries import Library, library_from_report, library_name
from kvstore.system.background_process import start_module

# The time limit for loading all libraries together. Each library also has its own limit, which is
# half a second as in Redis.
TIMEOUT_S: Final = 60.0


def load_libraries(codes: Sequence[bytes], redis_version: str) -> list[Library]:
    """Run each library's code, and return what it registers. Raises BadRequestError or OSError."""
    check_lupa()
    pipe = subprocess.PIPE
    with start_module(__name__, [redis_version], stdin=pipe, stdout=pipe, stderr=pipe) as child:
        try:
            output, errors = child.communicate(encode_argvs(0, [codes]), TIMEOUT_S)
        except subprocess.TimeoutExpired:
            child.kill()
            raise BadRequestError(f"they did not load within {TIMEOUT_S:g} s") from None
    if child.returncode:
        raise BadRequestError(errors.decode(errors="replace").strip() or "their process died")
    (reports,) = decode_argvs(output)[1]
    return [library_from_report(code, report) for code, report in zip(codes, reports, strict=True)]


def main() -> None:
    """Read libraries from stdin, and write a description of each one's functions to stdout."""
    from kvstore.node.scripts.runner import ScriptRunner

    runner = ScriptRunner(lambda _: (), lambda _: None, sys.argv[1])
    (codes,) = decode_argvs(sys.stdin.buffer.read())[1]
    reports = []
    for code in codes:
        try:
            reports.append(runner.describe_library(code))
        except KVError as error:
            sys.exit(f"library {library_name(code).decode()}: {error}")
    sys.stdout.buffer.write(encode_argvs(0, [reports]))


if __name__ == "__main__":
    main()
