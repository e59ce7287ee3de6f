"""Prints the flags and the public Python names of the checkout in the working directory.

``test_examples.py`` runs this file in the last release and in today's code, so it uses only what
the user docs show. Each line ends with the word by which a page would mention the name.
"""

import inspect
import io
import re
import runpy
import sys
from annotationlib import Format
from collections.abc import Iterator
from contextlib import redirect_stdout, suppress
from importlib import import_module
from typing import Final

PROGRAMS: Final = ("kv_store_server", "cluster_manager", "example_client", "kvstore.proxy")
MODULES: Final = (
    *("kvstore", "kvstore.errors", "kvstore.lock", "kvstore.login", "kvstore.testing"),
    *("kvstore.redis", "kvstore.redis.asyncio", "raft", "raft.testing"),
)


def read_help(program: str, *arguments: str) -> str:
    """Return what the program prints for ``--help``."""
    sys.argv[1:] = *arguments, "--help"
    output = io.TextIOWrapper(io.BytesIO(), "utf-8")
    with redirect_stdout(output), suppress(SystemExit):
        runpy.run_module(program, run_name="__main__")
    output.seek(0)
    return output.read()


def list_flags() -> Iterator[str]:
    subcommands = re.findall(r"(?m)^  ([a-z]+) ", read_help("cluster_manager"))
    commands = [(each,) for each in PROGRAMS] + [("cluster_manager", each) for each in subcommands]
    for command in commands:
        for flag in re.findall(r"--[a-z][a-z-]+", read_help(*command)):
            yield " ".join((*command, flag))


def list_names(path: str, value: object) -> Iterator[str]:
    """Yield the name of a class or function, with its parameters and its public members."""
    yield path
    if not getattr(value, "__module__", "").startswith(("kvstore", "raft")):
        return
    with suppress(TypeError, ValueError):
        signature = inspect.signature(value, annotation_format=Format.STRING)
        yield from (f"{path} {name}=" for name in signature.parameters)
    if inspect.isclass(value):
        for name, member in inspect.getmembers_static(value):
            if not name.startswith("_") and not inspect.isclass(member):
                yield from list_names(f"{path} {name}", member)


def main() -> None:
    sys.path[0] = ""
    lines = set(list_flags())
    for module in map(import_module, MODULES):
        own = (
            n for n, v in vars(module).items() if getattr(v, "__module__", "") == module.__name__
        )
        for name in getattr(module, "__all__", own):
            lines.update(list_names(f"{module.__name__} {name}", getattr(module, name)))
    sys.stdout.write("\n".join(sorted(lines)))


if __name__ == "__main__":
    main()
