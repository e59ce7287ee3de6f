"""Lists the Python names that each release offered, by reflection, in ``names.txt``.

    python -m tests.compatibility.releases.make_names

The roots are the names in each ``__all__``, and those of ``offered.txt``. A root class offers its public
members. So does the class of every object that a call or a field gives, and so on from there. A row has
the first release that offered the thing, and one of these:

    module.Class.member                 a field, a property or a constant
    module.Class.method(a, b=, *, c=)   a call; the arguments with = may be left out
    module.Class.method->member         a member of what the method returns, or of its elements
    pickle module.Class                 the name under which a value or an error is pickled

Up to 0.12.0, every such name was offered. In a later release, a new name is internal unless
``offered.txt`` has it, so only those get a row.

This file also runs inside the tree of each release, so it imports only the standard library at its top.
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

# The parts of a node. All their members count, but only those in offered.txt lead to further classes:
# the others would lead to all of the server.
INTERNAL: Final = {"KeyValueStore", "RaftNode", "ReplicationLog", "TCPServer"}
_PROTOCOLS: Final = re.compile(
    r"__(a?enter|a?exit|a?iter|a?next|len|bool|call|contains|(get|set|del)item)__"
)
_OURS: Final = re.compile(r"kv|raft|cluster_|example_client|replication_log|state_db")


def resolve(path: str) -> Any:
    """The module, or the object in one, that has this dotted name. Raises AttributeError."""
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
    """The fields that a class declares or assigns to ``self``, with their annotations if any."""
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
    """The public members of a class and of its instances, each with the class that defines it.

    What is behind ``internal`` is not offered.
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
    """Our classes that an annotation names."""
    known = vars(sys.modules[module])
    names = re.findall(r"\w+", str(annotation))
    return [cls for name in names for cls in _classes_in(known.get(name))]


def returned(function: object) -> list[type]:
    """Our classes among what a function returns, by its annotation."""
    if not inspect.isfunction(function := inspect.unwrap(typing.cast(Any, function))):
        return []
    return _annotated(function.__annotations__.get("return"), function.__module__)


def given_by(cls: type, name: str) -> list[type]:
    """Our classes among what a method returns, or what a field or a property holds."""
    owner = members(cls).get(name, cls)
    member = inspect.getattr_static(owner, name, None)
    if isinstance(member, property | cached_property):
        return returned(member.fget if isinstance(member, property) else member.func)
    if inspect.isroutine(member) and (found := returned(getattr(cls, name))):
        return found
    return _annotated(_fields(owner).get(name), owner.__module__)


def parameters(function: Any, owner: type | None = None) -> inspect.Signature | None:
    """How a function, a method or a class of ours is called; None for anything else."""
    if isinstance(function, type):
        defines = any({"__init__", "__new__"} & {*vars(c)} for c in function.__mro__ if is_ours(c))
        if not defines or issubclass(function, enum.Enum) or vars(function).get("_is_protocol"):
            return None
    elif not (inspect.isfunction(function) or inspect.ismethod(function)):
        return None
    elif _PROTOCOLS.fullmatch(function.__name__):
        return None  # Python passes their arguments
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
    """The rows of the tree in the working directory. A class's members come under its shortest path.

    ``listed`` are the dotted names in ``offered.txt``.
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
    """The public names of the tree in the working directory, and those of ``listed`` that it has."""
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
    """Print the rows of the tree in the working directory."""
    sys.stdout.write("\n".join(offered(listed)))


def listed_names() -> list[tuple[str, str]]:
    """The dotted names in ``offered.txt``, each after the commit that first offered it."""
    text = NAMES.with_name("offered.txt").read_text()
    return re.findall(r"(?m)^(\w+) +(?:name|call) +([\w.]+)", text)


def without_internal(rows: Iterable[str], known: Collection[str]) -> list[str]:
    """Keep the rows whose name is ``known``, as a row of an earlier release or a name in ``offered.txt``.

    A known call stays even if it has new arguments, and a known class even if it has moved.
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
    """The text of ``names.txt``, from the releases in the git history."""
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
