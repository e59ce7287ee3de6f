"""Counts how many of the product's functions the simulated runs have called."""

import ast
from collections.abc import Collection, Iterator

from tests.simulated.whole_system.kernel.instrumentation import ROOT, list_functions

PACKAGES = (
    *(f"kvstore/node/{name}" for name in ("connections", "execution", "client_state", "service")),
    *(f"kvstore/{name}" for name in ("node/feeds", "node/scripts", "proxy", "failover")),
    *(f"raft/{name}" for name in ("core", "driver", "storage", "transport")),
)


def list_package_functions(package: str) -> set[str]:
    """Return a package's functions as ``file:qualified name``, except those of Protocols."""
    found = set()
    for path in (ROOT / package).rglob("*.py"):
        tree = ast.parse(path.read_bytes())
        tree.body = [node for node in tree.body if not _is_protocol(node)]
        found |= {f"{path.relative_to(ROOT)}:{name}" for name, _ in list_functions(tree)}
    return found


def _is_protocol(node: ast.stmt) -> bool:
    bases = node.bases if isinstance(node, ast.ClassDef) else []
    return any(ast.unparse(base).startswith("Protocol") for base in bases)


def describe_reach(reached: Collection[str], *, names_the_rest: bool) -> Iterator[str]:
    for package in PACKAGES:
        functions = list_package_functions(package)
        missed = sorted(functions.difference(reached))
        count = len(functions) - len(missed)
        yield f"{package:17} {count:4} of {len(functions):3} functions called ({count / len(functions):.0%})"
        yield from (f"    {name}" for name in missed if names_the_rest)
