"""Imports the product with a call counter at the top of each function, as a coverage tool does.

The counts determine the simulated CPU time, and show which functions a run has reached. A function
whose name ends in ``_locked`` also checks that its caller holds the lock, and each class gets a
hash that does not depend on addresses. No source file changes: the bytecode is cached under a
separate name.
"""

import ast
import sys
from collections.abc import Iterator
from importlib.machinery import ModuleSpec, PathFinder, SourceFileLoader
from pathlib import Path
from types import CodeType
from zlib import crc32

ROOT = Path(__file__).resolve().parents[4]
PRODUCT = ("kvstore", "raft", "kv_store_server", "cluster_manager")
# The names of the builtins that the inserted lines call.
COUNT_CALL, CHECK_LOCK, FIX_HASH = "__count_call__", "__check_lock__", "__fix_hash__"

_PRODUCT_PATHS = tuple(str(ROOT / name) for name in PRODUCT)
# In these files, ``_locked`` refers to a file lock.
_FILE_LOCK_USERS = ("kvstore/manager/manager.py",)
_CACHE_SUFFIX = f".counted-{crc32(Path(__file__).read_bytes()):x}.pyc"

Function = ast.FunctionDef | ast.AsyncFunctionDef

# Source text with a planted bug, by relative path. It is imported in place of the file on disk.
replaced_sources: dict[str, str] = {}


def is_product_file(path: str) -> bool:
    return path.startswith(_PRODUCT_PATHS)


def short_path(text: str) -> str:
    """Remove the project's root from a text's paths, so that it is the same in each clone."""
    return text.replace(f"{ROOT}/", "")


def list_functions(node: ast.AST, prefix: str = "") -> Iterator[tuple[str, Function]]:
    """Yield each function under ``node``, with its qualified name."""
    for child in ast.iter_child_nodes(node):
        if isinstance(child, Function):
            yield prefix + child.name, child
        if isinstance(child, Function | ast.ClassDef):
            yield from list_functions(child, f"{prefix}{child.name}.")
        elif isinstance(child, ast.stmt | ast.excepthandler | ast.match_case):
            yield from list_functions(child, prefix)


def _instrument(source: bytes, path: str) -> CodeType:
    tree, file = ast.parse(source, path), short_path(path)
    for name, function in [*list_functions(tree)]:
        lines = [f"{COUNT_CALL}({f'{file}:{name}'!r})"]
        needs_lock = name.endswith("_locked") and not name.endswith("is_locked")
        if needs_lock and function.name != "_locked" and file not in _FILE_LOCK_USERS:
            lines.append(f"{CHECK_LOCK}({function.args.args[0].arg}, {name!r})")
        inserted = ast.parse("\n".join(lines)).body
        for node in (each for statement in inserted for each in ast.walk(statement)):
            node.lineno = node.end_lineno = function.lineno
        at = 0 if ast.get_docstring(function) is None else 1
        function.body[at:at] = inserted
    for node in ast.walk(tree):
        if isinstance(node, ast.ClassDef):
            node.decorator_list.insert(0, ast.copy_location(ast.Name(FIX_HASH, ast.Load()), node))
    return compile(tree, path, "exec", dont_inherit=True)


class InstrumentingLoader(SourceFileLoader):
    def get_code(self, fullname: str) -> CodeType | None:
        source = replaced_sources.get(short_path(self.path))
        return (
            super().get_code(fullname)
            if source is None
            else _instrument(source.encode(), self.path)
        )

    def source_to_code(self, data: bytes, path: str, fullname: str | None = None) -> CodeType:
        return _instrument(data, path)

    def get_data(self, path: str) -> bytes:
        return super().get_data(path.replace(".pyc", _CACHE_SUFFIX))

    def set_data(self, path: str, data: bytes, **options: object) -> None:
        super().set_data(path.replace(".pyc", _CACHE_SUFFIX), data, **options)


class _Finder:
    @staticmethod
    def find_spec(name: str, path=None, target=None) -> ModuleSpec | None:
        if name.partition(".")[0] not in PRODUCT:
            return None
        spec = PathFinder.find_spec(name, path or [str(ROOT)])
        if spec is not None and spec.origin is not None:
            spec.loader = InstrumentingLoader(name, spec.origin)
        return spec


def instrument_imports() -> None:
    """Instrument each module of the product that is imported from now on."""
    imported = [name for name in sys.modules if name.partition(".")[0] in PRODUCT]
    assert not imported, f"{imported[0]} was imported before the simulated kernel was installed"
    sys.meta_path.insert(0, _Finder)
