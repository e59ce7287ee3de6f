"""Writes ``names.txt``, the public Python API of each release, by reflection.

    python -m tests.compatibility.releases.make_names

The search starts from each ``__all__`` and from ``offered.txt``. It lists the public members of
those classes, and follows return types and field types to further classes. Each line has the first
release with that name, and one of these forms:

    module.Class.member                 a field, a property or a constant
    module.Class.method(a, b=, *, c=)   a call; the arguments with = are optional
    module.Class.method->member         a member of what the method returns, or of its elements
    pickle module.Class                 the name under which a value or an error is pickled

Up to 0.12.0, every such name was public. Since then, a new name is public only if it is in
``offered.txt``.

This file also runs in each release's checkout, so at the top it imports only the standard library.
"""

from __future__ import annotations

import ast
import dataclasses
import enum
import inspect
import re
import subprocess
import sys
import tempfile
import typing
from collections import deque
from collections.abc import Collection, Iterable, Iterator
from functools import cache, cached_property
from importlib import import_module
from pathlib import Path
from typing import Any, Final

NAMES: Final = Path(__file__).with_name("names.txt")
HEADER: Final = "# Written by make_names.py, which explains the rows. Nothing here may go.\n"

LAST_TO_OFFER_ALL_PUBLIC_NAMES: Final = (0, 12, 0)

# These classes are a node's internals. All their members are listed, but only those in offered.txt
# are followed to further classes. Following all would pull in the whole server.
INTERNAL: Final = {"KeyValueStore", "RaftNode", "ReplicationLog", "TCPServer"}
_PROTOCOLS: Final = re.compile(
    r"__(a?enter|a?exit|a?iter|a?next|len|bool|call|contains|(get|set|del)item)__"
)
_OURS: Final = re.compile(r"kv|raft|cluster_|example_client|replication_log|state_db")


def resolve(path: str) -> Any:
    """Import and return the module or object with this dotted name, or raise AttributeError."""
    first, *names = path.split(".")
    try:
        found = import_module(first)
    except ModuleNotFoundError as error:
        raise AttributeError(path) from error
    for name in names:
        if inspect.ismodule(found) and not hasattr(found, name):
            try:
                import_module(f"{found.__name__}.{name}")
            except ModuleNotFoundError as error:
                raise AttributeError(path) from error
        found = getattr(found, name)
    return found


def is_ours(thing: object) -> bool:
    return isinstance(thing, type) and bool(_OURS.match(thing.__module__))


@cache
def _source(module: str) -> ast.Module:
    return ast.parse(inspect.getsource(sys.modules[module]))


@cache
def _fields(cls: type) -> dict[str, str]:
    """Map the fields that a class declares or assigns to ``self`` to their annotations."""
    fields: dict[str, str] = {}
    for definition in _source(cls.__module__).body:
        if not (isinstance(definition, ast.ClassDef) and definition.name == cls.__name__):
            continue
        for node in ast.walk(definition):
            if isinstance(node, ast.AnnAssign):
                name = ast.unparse(node.target)
                if node in definition.body or name.startswith("self."):
                    fields[name.removeprefix("self.")] = ast.unparse(node.annotation)
            elif (
                isinstance(node, ast.Attribute)
                and isinstance(node.ctx, ast.Store)
                and ast.unparse(node.value) == "self"
            ):
                fields.setdefault(node.attr, "")
    return fields


def members(cls: type) -> dict[str, type]:
    """Map each public member of a class or its instances to the class that defines it.

    The attribute ``internal`` is not public API, and is left out.
    """
    return {
        name: owner
        for owner in filter(is_ours, reversed(cls.__mro__))
        for name in (*vars(owner), *_fields(owner), *getattr(owner, "__members__", ()))
        if name.isidentifier() and (name[0] != "_" or _PROTOCOLS.fullmatch(name))
        if name != "internal"
    }


def _classes_in(hint: object) -> Iterator[type]:
    if is_ours(origin := typing.get_origin(hint) or hint):
        yield typing.cast(type, origin)
    for argument in typing.get_args(hint):
        yield from _classes_in(argument)


def _annotated(annotation: object, module: str) -> list[type]:
    """Return this project's classes that an annotation mentions."""
    known = vars(sys.modules[module])
    names = re.findall(r"\w+", str(annotation))
    return [cls for name in names for cls in _classes_in(known.get(name))]


def returned(function: object) -> list[type]:
    """Return this project's classes that a function's return annotation mentions."""
    if not inspect.isfunction(function := inspect.unwrap(typing.cast(Any, function))):
        return []
    return _annotated(function.__annotations__.get("return"), function.__module__)


def given_by(cls: type, name: str) -> list[type]:
    """Return this project's classes in a method's return type, or in a field's type."""
    owner = members(cls).get(name, cls)
    member = inspect.getattr_static(owner, name, None)
    if isinstance(member, property | cached_property):
        return returned(member.fget if isinstance(member, property) else member.func)
    if inspect.isroutine(member) and (found := returned(getattr(cls, name))):
        return found
    return _annotated(_fields(owner).get(name), owner.__module__)


def parameters(function: Any, owner: type | None = None) -> inspect.Signature | None:
    """Return the signature of a function, method or constructor, or None if none applies."""
    if isinstance(function, type):
        defines = any({"__init__", "__new__"} & {*vars(c)} for c in function.__mro__ if is_ours(c))
        if not defines or issubclass(function, enum.Enum) or vars(function).get("_is_protocol"):
            return None
    elif not (inspect.isfunction(function) or inspect.ismethod(function)):
        return None
    elif _PROTOCOLS.fullmatch(function.__name__):
        return None  # Only the interpreter calls dunder methods.
    signature = inspect.signature(function)
    is_static = isinstance(inspect.getattr_static(owner, function.__name__, None), staticmethod)
    takes_self = owner is not None and inspect.isfunction(function) and not is_static
    return signature.replace(parameters=[*signature.parameters.values()][takes_self:])


def _arguments(signature: inspect.Signature | None) -> str:
    if signature is None:
        return ""
    bare = [each.replace(annotation=each.empty) for each in signature.parameters.values()]
    short = [each if each.default is each.empty else each.replace(default=...) for each in bare]
    return str(inspect.Signature(short)).replace("Ellipsis", "")


def _is_value(cls: type) -> bool:
    return issubclass(cls, tuple | enum.Enum | BaseException) or dataclasses.is_dataclass(cls)


def offered(listed: Collection[str]) -> Iterator[str]:
    """Yield the ``names.txt`` rows for the checkout in the working directory.

    ``listed`` are the dotted names in ``offered.txt``. A class that can be reached in several ways
    has its members listed under the shortest path.
    """
    queue: deque[tuple[str, type]] = deque()
    results: list[tuple[str, type]] = []
    for path in dict.fromkeys(_roots(listed)):
        root = resolve(path)
        yield path + _arguments(parameters(root))
        if is_ours(root):
            queue.append((f"{path}.", root))
        elif callable(root):
            results += ((f"{path}->", cls) for cls in returned(root))
    queue += results
    seen = set()
    while queue:
        prefix, cls = queue.popleft()
        if cls in seen:
            continue
        seen.add(cls)
        if _is_value(cls):
            yield f"pickle {cls.__module__}.{cls.__qualname__}"
        for name in sorted(members(cls)):
            yield prefix + name + _arguments(parameters(getattr(cls, name, None), cls))
            if cls.__name__ not in INTERNAL or prefix + name in listed:
                queue += ((f"{prefix}{name}->", each) for each in given_by(cls, name))


def _roots(listed: Iterable[str]) -> Iterator[str]:
    """Yield each name in an ``__all__`` of this checkout, and the ``listed`` names that exist."""
    for file in sorted(Path().rglob("*.py"), key=lambda file: (len(file.parts), file)):
        if file.parts[0] != "tests" and re.search(r"(?m)^__all__\b", file.read_text()):
            module = ".".join(file.with_suffix("").parts).removesuffix(".__init__")
            yield from (f"{module}.{name}" for name in import_module(module).__all__)
    for path in listed:
        names = path.split(".")
        for count in range(2, len(names) + 1):
            try:
                if not inspect.ismodule(resolve(root := ".".join(names[:count]))):
                    yield root
                    break
            except AttributeError:
                break


def reflect(listed: Collection[str]) -> None:
    """Print the ``names.txt`` rows for the checkout in the working directory."""
    sys.stdout.write("\n".join(offered(listed)))


def listed_names() -> list[tuple[str, str]]:
    """Return (first commit, dotted name) for each Python name in ``offered.txt``."""
    text = NAMES.with_name("offered.txt").read_text()
    return re.findall(r"(?m)^(\w+) +(?:name|call) +([\w.]+)", text)


def without_internal(rows: Iterable[str], known: Collection[str]) -> list[str]:
    """Keep only the rows whose name is ``known`` from an earlier release or ``offered.txt``.

    A known function is kept even if it has new arguments, and a known class even if it has moved.
    """
    paths = {row.partition("(")[0] for row in known}
    classes = {path.rpartition(".")[2] for path in paths}
    return [
        row
        for row in rows
        if row.partition("(")[0] in paths
        or (row.startswith("pickle ") and row.rpartition(".")[2] in classes)
    ]


def all_rows() -> str:
    """Build the text of ``names.txt`` from the releases in the git history."""
    from tests.raft.support.released import RELEASED, older_tree

    rows = listed_names()
    since: dict[str, str] = {}
    for version, (commit, _) in RELEASED.items():
        history = subprocess.check_output(["git", "rev-list", commit], cwd=NAMES.parent, text=True)
        listed = [path for first, path in rows if f"\n{first}" in f"\n{history}"]
        with tempfile.TemporaryDirectory() as directory:
            code = f"import runpy; runpy.run_path({__file__!r})['reflect']({listed})"
            tree = older_tree(Path(directory), version)
            printed = subprocess.check_output([sys.executable, "-c", code], cwd=tree, text=True)
        found = printed.splitlines()
        if tuple(map(int, version.split("."))) > LAST_TO_OFFER_ALL_PUBLIC_NAMES:
            found = without_internal(found, [*since, *listed])
        for row in found:
            since.setdefault(row, version)
    return HEADER + "".join(f"{since[row]} {row}\n" for row in sorted(since))


if __name__ == "__main__":
    NAMES.write_text(all_rows())
