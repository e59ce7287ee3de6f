"""Rules for the code and its pages: layers, purity, names, documentation.

Nothing here runs the product: modules are read as syntax trees. The exceptions of a rule are listed
beside it, each with its reason.
"""

import ast
import re
import sys
from collections import Counter
from collections.abc import Sequence
from functools import cache
from graphlib import TopologicalSorter
from pathlib import Path
from typing import Final

import pytest

from tests.support.program import ROOT, sources

# The layers, from top to bottom, are the programs, these packages of ``kvstore``, the top-level
# modules of ``kvstore``, and ``raft``. No module may import from a higher layer.
NODE_PACKAGES: Final = """
    http connections execution daemon watchdog bootstrap server_commands client_state service
    backups in_place_of_redis peers memory overload statistics scripts feeds access persistence
"""
PACKAGES: Final = (
    *("cli", "testing", "manager"),
    *("node", *(f"node.{name}" for name in NODE_PACKAGES.split())),
    *("django", "redis", "proxy", "client", "failover"),
    *("store", "store.state", "store.commands", "store.data"),
    *("health", "system", "settings", "protocol", "text"),
)
LAYERS: Final = ("programs", *(f"kvstore.{name}" for name in PACKAGES), "kvstore", "raft")
# These modules re-export names of the client library, so they belong to the top layer.
FACES: Final = ("kvstore", "kvstore.lock", "kvstore.login")

# TOOLS reach nodes only by sockets and signals. SHARED code runs both in tools and in nodes.
TOOLS: Final = (
    *("kvstore.cli", "kvstore.manager", "kvstore.django", "kvstore.redis", "kvstore.testing"),
    *("kvstore.proxy", "kvstore.failover", "cluster_manager", "example_client"),
)
SHARED: Final = (
    "kvstore.node.access.open_clusters",
    "kvstore.system.private_files",
    "kvstore.system.process_arguments",
    *("kvstore.node.access.acl_file", "kvstore.node.access.users"),  # for ACL files
    *("kvstore.client", "kvstore.settings", "kvstore.store.commands", "kvstore.protocol"),
    *(
        "kvstore.errors",
        "kvstore.health",
        "kvstore.text",
        "kvstore.system.keepalive",
        "kvstore.protocol.timeouts",
        "kvstore.system.journal",
        "kvstore.system.listen_queues",
        "kvstore.system.log_limit",
        "kvstore.system.sd_notify",
        "kvstore.text.progress_reports",
        "kvstore.startup",
        "kvstore.version",
        "kvstore.node.peers.cluster_secret",
        "kvstore.system.host_checks",
        "kvstore.node.daemon.last_flags",
        "kvstore.node.persistence.load_progress",
        "kvstore.node.bootstrap.unused_data_dirs",
    ),
    *(
        "kvstore.node.persistence.snapshots",
        "kvstore.node.persistence.state_schema",
        "kvstore.node.backups.log_replay",
        "kvstore.system.background_process",
    ),  # for backups
    *(
        "kvstore.node.backups.mass_deletions",
        "kvstore.node.backups.point_in_time",
        "kvstore.store.state.store",
        "kvstore.store.data.engine.keyspace",
    ),  # for restores
    *(
        "kvstore.store.data.rdb_value_conversion",
        "kvstore.store.data.dump",
        "kvstore.store.data.packed_values",
        "kvstore.store.data.rdb",
    ),  # for exports of backups, and imports from Redis
)

# Deterministic packages and modules without I/O. A new module in them must be pure too.
PURE: Final = (
    *(
        "kvstore.store.commands",
        "kvstore.store.data",
        "kvstore.protocol",
        "kvstore.errors",
        "kvstore.health",
    ),
    *("kvstore.store.state", "raft.core", "raft.apply", "raft.requests"),
    *(
        "kvstore.node.persistence.disk_budget",
        "kvstore.node.persistence.rewrites",
        "kvstore.node.memory.eviction",
    ),
    *("kvstore.node.feeds.pubsub", "kvstore.node.scripts.prefetch"),
    *("kvstore.node.bootstrap.bootstrap", "kvstore.node.bootstrap.bootstrap_answers"),
    "raft.transport.frames",
)
NOT_PURE: Final = (
    # These store state on disk.
    *("raft.apply.file_state", "raft.apply.halt_file", "raft.apply.witness"),
    # These read the files of a Redis. No command calls them.
    *("kvstore.store.data.rdb.aof_reader", "kvstore.store.data.rdb.rdb_file_reader"),
    # These wrap the pure code with threads and locks.
    "kvstore.store.state.replica_stream",
    *("raft.apply.applier", "raft.requests.pending"),
    # This does socket I/O, but sits in a low layer because both tools and nodes use it.
    "kvstore.protocol.line_client",
    # These track one process: its memory, its timings, and request ids seeded by its boot id.
    *(
        "kvstore.store.state.memory_budget",
        "kvstore.store.state.local.slow_log",
        "raft.requests.tracker",
    ),
)
IMPURE_IMPORTS = {
    *("asyncio", "concurrent", "multiprocessing", "queue", "sched", "subprocess", "threading"),
    *("select", "selectors", "signal", "socket", "socketserver", "ssl"),
    *("io", "os", "pathlib", "shutil", "sqlite3", "sys", "tempfile"),
    *("datetime", "time", "random", "secrets", "uuid"),
}
IMPURE_ALLOWED = {
    ("kvstore.store.data.engine.lru_lfu_tracking", "threading"),  # locks node-local records
    ("kvstore.store.state.local.local_state", "threading"),  # locks node-local subscriptions
    ("kvstore.health.node_checks", "datetime"),  # to format a given time
    ("raft.core.membership", "secrets"),  # for new_id(), which no pure module may call (see below)
    ("kvstore.store.state.entry_payload", "io"),  # for BytesIO, which cuts bytes into pieces in C
    ("raft.core.consensus", "random"),  # only for type annotations
    ("kvstore.node.memory.eviction", "random"),
    ("raft.core.election_timer", "random"),
    ("raft.requests.chunked_writes", "random"),
    ("raft.core.state_machine", "sys"),  # for maxsize
}
# ``hash`` is listed because it differs between processes, which would make nodes diverge.
IMPURE_CALLS = {"open", "input", "print", "exec", "eval", "__import__", "hash", "id", "new_id"}

SOURCES = list(sources())
ALL_SOURCES = sorted([*SOURCES, *ROOT.glob("tests/**/*.py"), *ROOT.glob("benchmarks/**/*.py")])
PAGES = sorted([*ROOT.glob("*.md"), *ROOT.glob("docs/**/*.md"), *ROOT.glob("kvstore/*.md")])
SETTINGS = [ROOT / name for name in ("pyproject.toml", "Makefile", ".ci/run", ".gitignore")]


def _name(path: Path) -> str:
    return path.relative_to(ROOT).as_posix()


def _module(path: Path) -> str:
    """Return a file's module name, such as ``raft.core.consensus`` or ``raft``."""
    return ".".join(path.relative_to(ROOT).with_suffix("").parts).removesuffix(".__init__")


MODULES: Final = {_module(path): path for path in SOURCES}


@cache
def _tree(path: Path) -> ast.Module:
    return ast.parse(path.read_text(), filename=str(path))


@cache
def _imports(path: Path) -> set[str]:
    """Return the names of all modules that ``path`` imports, anywhere in the file."""
    names: set[str] = set()
    for node in ast.walk(_tree(path)):
        if isinstance(node, ast.Import):
            names.update(alias.name for alias in node.names)
        elif isinstance(node, ast.ImportFrom):
            assert node.module and not node.level, f"{_name(path)}: relative import"
            parts = {f"{node.module}.{alias.name}" for alias in node.names} & set(MODULES)
            names |= parts or {node.module}
    return names


def _top(names: set[str]) -> set[str]:
    return {name.partition(".")[0] for name in names}


def _is_in(module: str, packages: Sequence[str]) -> bool:
    """Return whether ``module`` is one of ``packages`` or lies inside one of them."""
    return any(f"{module}.".startswith(f"{package}.") for package in packages)


def _layer(module: str) -> int:
    if module in FACES:
        return 0
    return LAYERS.index(max((x for x in LAYERS if _is_in(module, [x])), key=len, default=LAYERS[0]))


TEXTS = [*ALL_SOURCES, *PAGES, *SETTINGS]


# ---- Layers ------------------------------------------------------------------------------------


@pytest.mark.slow
def test_no_module_imports_from_a_higher_layer() -> None:
    upwards = [
        f"{module} imports {name}"
        for module, path in MODULES.items()
        for name in _imports(path) & set(MODULES)
        if _layer(name) < _layer(module)
    ]
    assert not upwards


@pytest.mark.slow
def test_modules_import_each_other_without_a_cycle() -> None:
    """Imports for type checking count too."""
    graph = {module: _imports(path) & set(MODULES) for module, path in MODULES.items()}

    TopologicalSorter(graph).prepare()  # raises CycleError, which names the cycle


@pytest.mark.slow
def test_packages_import_each_other_without_a_cycle() -> None:
    graph: dict[Path, set[Path]] = {}
    for module, path in MODULES.items():
        if module not in FACES:
            imported = {MODULES[name].parent for name in _imports(path) & set(MODULES)}
            graph.setdefault(path.parent, set()).update(imported - {path.parent})

    TopologicalSorter(graph).prepare()


@pytest.mark.slow
def test_clients_import_nothing_from_a_node() -> None:
    """Only the tools that work on a node's files, such as its backups, may use its code."""
    allowed = ("kvstore.node", "kvstore.manager", "kvstore.cli", "kv_store_server")
    assert not [
        f"{module} imports {name}"
        for module, path in MODULES.items()
        if not _is_in(module, (*allowed, "test_replication"))
        for name in _imports(path)
        if _is_in(name, ["kvstore.node"])
    ]


@pytest.mark.slow
def test_client_tools_import_no_server_only_modules() -> None:
    inside = [
        f"{module} imports {name}"
        for module, path in MODULES.items()
        if _is_in(module, TOOLS)
        for name in _imports(path)
        if _is_in(name, ["kvstore"]) and not _is_in(name, (*TOOLS, *SHARED))
    ]
    assert not inside


@pytest.mark.slow
def test_nodes_import_nothing_of_the_client_library() -> None:
    """Code that nodes and clients both need, such as the RDB format, belongs in a lower layer."""
    for_clients = (*TOOLS, "kvstore.client")
    imported = [
        f"{module} imports {name}"
        for module, path in MODULES.items()
        if module == "kv_store_server" or (_layer(module) and not _is_in(module, for_clients))
        for name in _imports(path)
        if _is_in(name, for_clients)
    ]
    assert not imported


def test_store_uses_raft_only_through_the_raft_node_api() -> None:
    """If the store needs more than ``RaftNode`` offers, add it to ``raft/internal.py``."""
    store = [path for module, path in MODULES.items() if not _is_in(module, ("raft", *TOOLS))]
    reaches_in = re.compile(r"\.driver\b(?!\.bootstrap import)|\bnode\._[a-z]")

    assert not _lines_with(reaches_in, store)


def test_raft_tests_import_nothing_from_kvstore_or_its_tests() -> None:
    """A copy of ``raft/`` and ``tests/raft/`` runs by itself: see ``tests/project/test_raft_alone.py``."""
    allowed = ("raft", "tests.raft", "pytest", "hypothesis", "trustme", *sys.stdlib_module_names)
    allowed += ("cryptography",)  # a dependency of trustme
    allowed += ("raft_frames",)  # imported by an embedded script that runs against 0.1.0
    files = sorted(ROOT.glob("tests/raft/**/*.py"))
    # Use a regular expression, because parsing all files is too slow for a fast test.
    imported = re.compile(r"^ *(?:from ([\w.]+) import|import ([\w.]+))", re.MULTILINE)

    foreign = [
        f"{_name(path)} imports {source or module}"
        for path in files
        for source, module in imported.findall(path.read_text())
        if not _is_in(source or module, allowed)
    ]

    assert files
    assert not foreign


# ---- Private members ---------------------------------------------------------------------------

# These modules use private members of redis-py and Celery that have the same names as some of ours.
USES_PRIVATES_OF_LIBRARIES: Final = ("kvstore.redis.celery_tools", "kvstore.redis.prober")
# These members of named tuples are public despite their underscore.
NAMED_TUPLE_MEMBERS: Final = {"_asdict", "_fields", "_make", "_replace"}


def _private_members(cls: ast.ClassDef) -> set[str]:
    """Return the private methods and fields that a class defines itself."""
    names = {node.name for node in cls.body if hasattr(node, "name")}
    for node in ast.walk(cls):
        match node:
            case (
                ast.Attribute(value=ast.Name(id="self"), attr=name, ctx=ast.Store())
                | ast.AnnAssign(target=ast.Name(id=name))
                | ast.Assign(targets=[ast.Name(id=name)])
            ):
                names.add(name)
    return {name for name in names if name.startswith("_") and not name.endswith("__")}


@pytest.mark.slow
def test_no_class_uses_private_members_of_another() -> None:
    """A class may use its own private members and those of its bases, also on other instances.

    Code outside classes may use those of the classes in its module. Members are matched by name.
    """
    members: dict[str, set[str]] = {}
    bases: dict[str, set[str]] = {}
    for node in (node for path in SOURCES for node in ast.walk(_tree(path))):
        if isinstance(node, ast.ClassDef):
            members.setdefault(node.name, set()).update(_private_members(node))
            names = (ast.unparse(base).partition("[")[0] for base in node.bases)
            bases.setdefault(node.name, set()).update({*names} - {node.name})
    ours = set().union(*members.values()) - NAMED_TUPLE_MEMBERS

    def inherited(name: str) -> set[str]:
        return members.get(name, set()).union(*map(inherited, bases.get(name, ())))

    foreign = []
    for module, path in MODULES.items():
        classes = [node for node in _tree(path).body if isinstance(node, ast.ClassDef)]
        for statement in () if module in USES_PRIVATES_OF_LIBRARIES else _tree(path).body:
            owners = [statement] if statement in classes else classes
            allowed = set().union(*(inherited(each.name) for each in owners))
            foreign += [
                f"{_name(path)}:{node.lineno}: {ast.unparse(node)}"
                for node in ast.walk(statement)
                if isinstance(node, ast.Attribute)
                and node.attr in ours
                and node.attr not in allowed
                if ast.unparse(node.value) not in ("self", "super()")
            ]

    assert not foreign


# ---- Purity ------------------------------------------------------------------------------------


@pytest.mark.slow
def test_pure_modules_import_no_io_time_or_threading_modules() -> None:
    """Pure code must give the same output for the same input, on every node and in simulations."""
    impure = {
        (module, name)
        for module, path in MODULES.items()
        if _is_in(module, PURE) and module not in NOT_PURE
        for name in _top(_imports(path)) & IMPURE_IMPORTS
    }
    assert impure == IMPURE_ALLOWED
    assert all(_top(_imports(MODULES[module])) & IMPURE_IMPORTS for module in NOT_PURE)


def _impurity(node: ast.AST) -> bool:
    """Return whether ``node`` calls an impure builtin or uses global randomness.

    A pure module gets its random generator from its caller, so ``Random`` may only be a type.
    """
    if isinstance(node, ast.Call):
        return ast.unparse(node.func) in {*IMPURE_CALLS, "random.Random", "Random"}
    if isinstance(node, ast.ImportFrom) and node.module == "random":
        return any(alias.name != "Random" for alias in node.names)
    return (
        isinstance(node, ast.Attribute)
        and ast.unparse(node.value) == "random"
        and node.attr != "Random"
    )


@pytest.mark.slow
def test_pure_modules_call_no_io_or_nondeterministic_builtins() -> None:
    impure = [
        f"{_name(path)}:{getattr(node, 'lineno', 0)}: {ast.unparse(node)}"
        for module, path in MODULES.items()
        if _is_in(module, PURE) and module not in NOT_PURE
        for node in ast.walk(_tree(path))
        if _impurity(node)
    ]
    assert not impure


# ---- One clock -----------------------------------------------------------------------------------

# The server modules that may read the real monotonic clock directly.
READS_REAL_TIME: Final = {
    "raft.util.clock",  # the default of ``Clock``, and ``RealDeadline``
    "kvstore.system.child_process",  # runs as a supervisor, with only the standard library
    "kvstore.node.scripts.runner",  # runs in the script worker, a process without a node
    "kvstore.node.scripts.worker_process",  # kills a script worker that exceeds its CPU time
}
# The modules that may use ``REAL_CLOCK`` as the default of a parameter or a field.
DEFAULTS_TO_REAL_CLOCK: Final = {
    *(
        "kvstore.node.daemon.log_output",
        "kvstore.node.persistence.state_db",
    ),  # set up before the node
    *("kv_store_server", "raft.replica"),  # the two ways to start a node
    *("raft.transport.listener", "kvstore.node.connections.listener"),  # public constructors
    *(
        "raft.apply.file_state",
        "kvstore.node.persistence.state_machine",
    ),  # these can load a state without a node
    "kvstore.store.state.local.slow_log",  # every store has one, also outside a node
    "kvstore.system.thread_limit",  # the host checks use it before a node exists
}


def _modules_of_a_node_with(pattern: str) -> set[str]:
    elsewhere = (*TOOLS, "kvstore.client", "kvstore.text.progress_reports", "test_replication")
    return {
        module
        for module, path in MODULES.items()
        if not _is_in(module, elsewhere) and re.search(pattern, path.read_text())
    }


@pytest.mark.slow
def test_server_code_reads_time_only_through_the_injected_clock() -> None:
    """Tests can't control a timer that reads the real clock. See ``raft/util/clock.py``."""
    reads = r"\btime\.(monotonic|perf_counter|thread_time|clock_gettime)|from time import|\bClock\("

    assert _modules_of_a_node_with(reads) == READS_REAL_TIME
    assert _modules_of_a_node_with(r"import .*\bREAL_CLOCK\b") == DEFAULTS_TO_REAL_CLOCK


# ---- What must not land ------------------------------------------------------------------------


def _lines_with(pattern: re.Pattern[str], texts: Sequence[Path]) -> list[str]:
    """Return the lines that match the pattern, each prefixed with its file."""
    return [
        f"{_name(path)}: {line}"
        for path in texts
        for line in path.read_text().splitlines()
        if pattern.search(line)
    ]


@pytest.mark.slow
def test_size_limit_constants_have_unique_names_across_modules() -> None:
    """A limit is defined once, and related limits derive from it, as in ``raft/core/limits.py``."""
    names = Counter(
        name
        for path in SOURCES
        for name in re.findall(r"^([A-Z]\w*_BYTES_MAX)\b.* = ", path.read_text(), re.MULTILINE)
    )

    assert names
    assert not [name for name, count in names.items() if count > 1]


@pytest.mark.slow
def test_no_module_imports_pickle() -> None:
    """Bytes from a socket or a disk must never run as code."""
    unsafe = re.compile(r"^\s*(import|from) (pickle|marshal|shelve|dill)\b")

    assert not _lines_with(unsafe, ALL_SOURCES)


# These modules may call ``json.loads``, because they parse only JSON that this program wrote.
READS_OWN_JSON: Final = {
    *(
        "raft.storage.wal_format",
        "kvstore.manager.local_node_registry",
        "kvstore.manager.processes",
    ),
    "kvstore.client.loader",  # its progress file
    "kvstore.node.in_place_of_redis.known_files",
    "kvstore.store.commands.text_protocol",  # replies that this process produced
}


@pytest.mark.slow
def test_untrusted_json_is_parsed_only_by_the_depth_limited_parser() -> None:
    """With ``json.loads``, 20 KB of nested brackets raise RecursionError, and not ValueError."""
    wrong = [
        f"{_name(path)}:{node.lineno}"
        for module, path in MODULES.items()
        if module not in {*READS_OWN_JSON, "test_replication"}
        for node in ast.walk(_tree(path))
        if isinstance(node, ast.Call) and ast.unparse(node.func) in {"json.loads", "json.load"}
    ]
    assert not wrong


# These modules check whether a platform-specific call exists, and have a fallback.
ASKS_FIRST: Final = {
    "kvstore/system/keepalive.py",
    *(
        "raft/storage/disk.py",
        "raft/util/libc.py",
        "raft/transport/event_loop.py",
        "raft/transport/poll.py",
        "raft/transport/sockets.py",
    ),
}


@pytest.mark.slow
def test_platform_specific_calls_appear_only_in_modules_with_a_fallback() -> None:
    """Python on macOS lacks many Linux calls, and conda-forge's Linux builds lack some."""
    mac = ast.parse((ROOT / "tests/support/mac/sitecustomize.py").read_text())
    (table,) = (
        node.value
        for node in mac.body
        if isinstance(node, ast.Assign) and ast.unparse(node.targets[0]) == "MISSING"
    )
    assert isinstance(table, ast.Dict)
    names = [
        rf"{ast.unparse(module)}\.{name}"
        for module, text in zip(table.keys, table.values, strict=True)
        if module is not None
        for name in ast.literal_eval(text).split()
    ]
    missing = re.compile(rf"\b({'|'.join(names)})\b")

    assert _lines_with(missing, SOURCES)
    assert not [
        line for line in _lines_with(missing, SOURCES) if line.split(":")[0] not in ASKS_FIRST
    ]


def test_only_the_disk_module_calls_fsync() -> None:
    """On macOS, a plain ``os.fsync`` leaves the data in the drive's cache."""
    own = _lines_with(re.compile(r"\bos\.f(data)?sync\b"), SOURCES)

    assert {line.split(":")[0] for line in own} == {"raft/storage/disk.py"}


@pytest.mark.slow
def test_sources_and_docs_contain_no_machine_specific_paths() -> None:
    machine_path = re.compile(r"(?<![\w.~$})-])/(work|root|home|tmp|Users)\b")

    assert not _lines_with(
        machine_path, [path for path in TEXTS if not path.is_relative_to(ROOT / "tests")]
    )


# ---- Documentation -----------------------------------------------------------------------------


def _thread_names(path: Path) -> set[str]:
    """Return the names that ``path`` gives to threads, with ``<>`` for the parts that vary."""
    names: set[str] = set()
    for statement in ast.walk(_tree(path)):
        if not isinstance(statement, ast.Assign | ast.AnnAssign | ast.Expr | ast.Return):
            continue
        for node in ast.walk(statement):
            if isinstance(node, ast.Call) and ast.unparse(node.func).endswith("Thread"):
                value = next((k.value for k in node.keywords if k.arg == "name"), None)
                assert value is not None, f"{path.name}:{node.lineno}: a thread without a name"
                if isinstance(value, ast.Constant):
                    names.add(str(value.value).replace("?", "<>"))
                else:  # a computed name: collect the string literals that it may come from
                    names |= _literals(statement if isinstance(value, ast.Name) else value)
        if isinstance(statement, ast.Assign) and re.search(
            r"thread(\(\))?\.name = ", ast.unparse(statement)
        ):
            names |= _literals(statement.value)
    return names


def _literals(node: ast.AST) -> set[str]:
    """Return the string literals in ``node`` that may be thread names."""
    if isinstance(node, ast.JoinedStr):
        parts = (p.value if isinstance(p, ast.Constant) else "<>" for p in node.values)
        return {"".join(map(str, parts))}
    if isinstance(node, ast.Constant):
        is_name = isinstance(node.value, str) and re.fullmatch(r"[a-z]+(-[a-z?]+)+", node.value)
        return {str(node.value).replace("?", "<>")} if is_name else set()
    return set().union(*(_literals(child) for child in ast.iter_child_nodes(node)))


@pytest.mark.slow
def test_documented_thread_names_match_the_code() -> None:
    """The guide's table of threads is complete, and each row is a thread that exists.

    A row's first cell holds the name in backticks: `raft-timer`, `client-<n>`.
    """
    in_code: set[str] = set()
    for path in SOURCES:
        if not _is_in(_module(path), (*TOOLS, "test_replication")):
            in_code |= _thread_names(path)
    guide = (ROOT / "kvstore" / "CALL_BY_CALL.md").read_text()
    table = re.search(
        r"^\| *thread\b.*\n\|[-:| ]+\n((?:\|.*\n)+)", guide, re.IGNORECASE | re.MULTILINE
    )
    assert table, "the guide has no table whose first column is 'thread'"
    first_column = " ".join(row.split("|")[1] for row in table[1].splitlines())
    cells = re.findall(r"`([^`]+)`", first_column)
    in_guide = {re.sub(r"<[^>]*>|\b[A-Z]+$", "<>", cell) for cell in cells}

    assert in_code
    assert in_guide - {"main"} == in_code


def test_kvstore_readme_lists_every_package() -> None:
    named = set(re.findall(r"`(\w+)/`", (ROOT / "kvstore/README.md").read_text()))

    folders = ("kvstore", "kvstore/node", "kvstore/store")
    packages = {path.parent.name for each in folders for path in ROOT.glob(f"{each}/*/__init__.py")}

    assert named - {"raft", "kvstore"} == packages


def test_architecture_guide_lists_the_packages_in_layer_order() -> None:
    guide = (ROOT / "docs" / "ARCHITECTURE_VISUAL_GUIDE.md").read_text()
    picture = guide.partition("\n kvstore/ ")[2].partition("\n\n")[0]
    packages = re.findall(r" (\w+)/", picture)

    assert packages == [name.rpartition(".")[2] for name in PACKAGES]


@pytest.mark.slow
def test_testing_guide_names_tests_and_code_that_exist() -> None:
    pages = ("docs/TESTING_GUIDE.md", "tests/raft/README.md", "CONTRIBUTING.md")
    guide = "\n".join((ROOT / page).read_text() for page in pages)
    files = [*SOURCES, *ROOT.glob("tests/**/*.py")]
    text = "\n".join(path.read_text() for path in files)
    modules = {name for path in files for name in (path.stem, path.parent.name)}
    tests = set(re.findall(r"`(test_\w+)`", guide))
    code = re.findall(r"`([A-Za-z]\w*)\.(?!(?:py|txt|md|c|db|jsonl)`)(\w+)(?:\.(\w+))?`", guide)

    unknown = sorted(t for t in tests if t not in modules and f"def {t}(" not in text)
    for owner, *names in code:
        if owner not in modules and f"class {owner}" not in text:
            unknown.append(owner)
        unknown += [n for n in names if n and not re.search(rf"\b{n}\b(?:\(|:| =)", text)]

    assert len(tests) > 100
    assert unknown == []


def test_comments_name_modules_that_exist() -> None:
    paths = "".join(f"/{_name(path)}\n" for path in ALL_SOURCES)

    unknown = [
        f"{_name(path)}: {name}"
        for path in ALL_SOURCES
        for name in re.findall(r"``([\w/]+\.py)``", path.read_text())
        if f"/{name}\n" not in paths
    ]

    assert unknown == []


@cache
def _definitions(path: Path) -> set[str]:
    """Return the names of a module's classes, functions, parameters, variables and attributes."""
    found: set[str] = set()
    for node in ast.walk(_tree(path)):
        match node:
            case (
                ast.Name(id=name, ctx=ast.Store())
                | ast.Attribute(attr=name, ctx=ast.Store())
                | ast.arg(arg=name)
                | ast.FunctionDef(name=name)
                | ast.AsyncFunctionDef(name=name)
                | ast.ClassDef(name=name)
            ):
                found.add(name)
    return found


@pytest.mark.slow
def test_class_members_named_in_comments_exist() -> None:
    """Each ``Class.member`` must be defined in the module of that class or of one of its bases."""
    members: dict[str, set[str]] = {}
    bases: dict[str, set[str]] = {}
    for path in SOURCES:
        names = _definitions(path)
        for node in _tree(path).body:
            if isinstance(node, ast.ClassDef):
                members.setdefault(node.name, set()).update(names)
                bases.setdefault(node.name, set()).update(map(ast.unparse, node.bases))

    assert not [
        f"{_name(path)}: {owner}.{member}"
        for path in SOURCES
        for owner, member in re.findall(r"``([A-Z]\w+)\.(\w+)", path.read_text())
        if owner in members
        if not any(member in members.get(each, ()) for each in (owner, *bases[owner]))
    ]


def test_file_paths_named_in_the_docs_exist() -> None:
    path = re.compile(r"`((?:raft|kvstore|tests|benchmarks|docs|deploy)/[\w/.-]*)`")
    named = {(_name(page), name) for page in PAGES for name in path.findall(page.read_text())}

    assert named
    assert not [(page, name) for page, name in named if not (ROOT / name).exists()]
