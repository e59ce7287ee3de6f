"""Generates the manual's tables that derive from the code, and the file list: ``make tables``.

Each table goes into a page between two markers: ``<!-- table: commands -->`` and ``<!-- end of
table -->``.
"""

from __future__ import annotations

import re
import subprocess
from collections.abc import Iterable, Sequence
from fnmatch import fnmatch
from pathlib import Path
from typing import Final

from kvstore.commands.registry import COMMANDS
from kvstore.settings.config import GROUPS

DOCS: Final = Path(__file__).resolve().parent
ROOT: Final = DOCS.parent
# Commands that do less than in Redis, or something else.
_DIFFERENT_FROM_REDIS: Final = {"CLUSTER", "SENTINEL"}
# What folders are for, and files that do not begin with a sentence that says so.
_PURPOSES: Final = {
    "(root)": "The programs; settings of tools",
    ".ci/": "What continuous integration runs",
    "benchmarks/results/": "Measured figures, from which the charts and tables of the pages are made",
    "deploy/": "Examples for systemd, Docker, Kubernetes, monitoring and load balancers",
    "docs/": "The manual, and the program that writes its tables",
    "docs/adr/": "Decisions, each with its costs and what was rejected",
    "docs/monitoring/": "Alerts for Prometheus, a dashboard for Grafana",
    "kvstore/django/management/commands/": "Commands of `manage.py`",
    "tests/": "Tests of pages, packages and alerts, and rules for the code",
    "tests/chaos/": "Real nodes under load, with injected faults",
    "tests/crash_points/": "Nodes that crash between any two disk writes",
    "tests/differential/": "Differential tests: the same requests to this store and to Redis",
    "tests/dumps/": "RDB files written by Redis and Valkey, and round trips of keys",
    "tests/fuzzing/": "Fuzzing of all inputs",
    "tests/kvstore/": "The store, its commands, client library and servers",
    "tests/kvstore/cluster/": "Tests that span packages, on real nodes",
    "tests/kvstore/redis_client/": "Tests of `kvstore/redis/`",
    "tests/libraries/": "Redis' client libraries in several languages",
    "tests/libraries/queues/": "Task queues with real workers",
    "tests/libraries/queues/programs/": "The tasks and producers of a project that uses such a queue",
    "tests/manager/": "The manager, on fake and real nodes",
    "tests/mutants/": "Mutation tests: deliberate bugs that the tests must catch",
    "tests/offered/": "Backward compatibility: released interfaces, and data of earlier versions",
    "tests/raft/": "Tests of the Raft library: core, storage, transport, driver",
    "tests/raft/scenarios/": "Raft scenarios, with their expected traces",
    "tests/raft/support/": "Helpers that need only the library: servers, disks, a small state machine",
    "tests/request_paths/": "Each rule for requests, on each request path",
    "tests/simulation/": "Whole clusters in one process, with faults drawn from a seed",
    "tests/support/": "Test helpers: nodes, clusters, a linearizability checker",
    "tests/support/mac/": "Makes Python on Linux behave as on macOS",
    ".gitignore": "What git ignores",
    "*LICENSE": "The MIT licence",
    "Makefile": "Checks, tests, benchmarks: `make` lists them",
    "README.md": "What the store is, and how to run it",
    "*/grafana.json": "The dashboard for Grafana",
    "*/page.html": "The status page",
    "*/page-failover.png": "The status page during a failover",
    "*/py.typed": "Tells type checkers that the package has types",
    "benchmarks/results/*": "Figures of the benchmark with this name",
    "docs/*.svg": "A chart, drawn from `benchmarks/results/`",
    "tests/differential/chosen.txt": "Requests that random generation misses",
    "tests/differential/redis.jsonl.xz": "Recorded replies of Redis 7.0.15",
    "tests/differential/redis-8.8.json.xz": "Recorded replies of Redis 8.8",
    "tests/dumps/*.rdb.xz": "An RDB file written by this version",
    "tests/kvstore/feeds/blocking/blocking_cases.txt": "Scenarios for blocked clients",
    "tests/libraries/package.json": "The libraries for Node.js",
    "tests/raft/scenarios/*.txt": "A Raft scenario, with its expected trace",
    "tests/offered/*.log.xz": "A log written at this commit, with the state after each entry",
    "tests/offered/*.tar.xz": "Data directories written at this commit",
}
# The groups of commands in the order of the page, with what readers may look for.
_GROUPS: Final = {
    "generic": "any key: delete, expire, scan, rename",
    "string": "text, JSON, counters, [rate limits](#common-tasks)",
    "hash": "objects with fields",
    "list": "lists and [queues](QUEUES.md)",
    "set": "sets, tags",
    "sorted-set": "leaderboards, priority queues",
    "stream": "event logs, consumer groups",
    "geo": "geospatial data: places nearby",
    "bitmap": "bits and small integers",
    "hyperloglog": "count distinct elements",
    "transactions": "[transactions](#transactions)",
    "scripting": "[Lua scripts and functions](#lua-scripts-and-functions)",
    "pubsub": "[pub/sub](#pubsub-and-keyspace-notifications), [change feed](#change-feed)",
    "session": "exactly-once writes",
    "connection": "login, database, protocol",
    "server": "figures, settings, users, replicas",
}


def insert_into_page(kind: str, name: str, text: str) -> tuple[Path, str]:
    """Return the page with this table's markers, and its content with ``text`` between them."""
    begin, end = f"<!-- {kind}: {name} -->\n", f"<!-- end of {kind} -->\n"
    pages = (ROOT / "README.md", *DOCS.glob("*.md"))
    (page,) = (page for page in pages if begin in page.read_text(encoding="utf-8"))
    before, _, rest = page.read_text(encoding="utf-8").partition(begin)
    return page, f"{before}{begin}{text}\n{rest[rest.index(end) :]}"


def render_tables() -> dict[str, str]:
    """All tables by their name."""
    return {
        "settings": _settings_table(),
        "commands": _commands_tables(),
        "decisions": _decisions_table(),
        "files": _manifest(),
    }


def _settings_table() -> str:
    """List the flags by group, with their defaults. ``--help`` explains them."""
    rows = (
        (group, ", ".join(f"`{row.flag}`{_default(row.default)}" for row in settings))
        for group, settings in GROUPS.items()
    )
    return _table(("group", "flags, with their defaults"), rows)


def _default(text: str | None) -> str:
    return f" ({text})" if text and text != "false" else ""


def _commands_tables() -> str:
    """List by name the commands that work as in Redis, and all others with a summary."""
    as_redis: list[Sequence[str]] = []
    others: list[Sequence[str]] = []
    assert _GROUPS.keys() == {command.group for command in COMMANDS.values()}
    for group, topics in _GROUPS.items():
        members = [command for command in COMMANDS.values() if command.group == group]
        known = [
            each
            for each in members
            if each.since[0].isdigit() and each.name not in _DIFFERENT_FROM_REDIS
        ]
        if known:
            as_redis.append((f"`@{group}`", topics, " ".join(f"`{each.name}`" for each in known)))
        others += ((f"`{each.usage}`", each.summary) for each in members if each not in known)
    return "\n\n".join(
        (
            _table(("group", "for", "commands that work as in Redis"), as_redis),
            _table(("only here, or different from Redis", "what it does"), others),
        )
    )


def _decisions_table() -> str:
    """The ADRs, each with its title and its state."""
    rows = []
    for path in sorted(DOCS.glob("adr/*.md")):
        found = re.match(r"# (\d+)\. (.+)\n\nState: (.+)\n", path.read_text(encoding="utf-8"))
        assert found, f"{path.name} begins with neither its number and title nor its state"
        number, title, state = found.groups()
        rows.append((f"[{number}](adr/{path.name})", title, state.replace("](", "](adr/")))
    return _table(("ADR", "decision", "state"), rows)


def list_files() -> list[str]:
    """The files of this tree, as paths from its root: those that git knows, and new ones."""
    asked = ["git", "ls-files", "-z", "--cached", "--others", "--exclude-standard"]
    listed = subprocess.run(asked, cwd=ROOT, capture_output=True, text=True, check=True).stdout
    return sorted(name for name in {*listed.split("\0")} if name and (ROOT / name).is_file())


def _manifest() -> str:
    """All folders, and below them a table for each with its files."""
    folders: dict[str, list[str]] = {}
    for path in list_files():
        folders.setdefault(path[: path.rfind("/") + 1] or "(root)", []).append(path)
    rows = [
        (f"[`{folder}`](#{re.sub(r'[^a-z_-]', '', folder)})", _purpose(folder))
        for folder in sorted(folders)
    ]
    tables_of_files = (_folder_table(folder, paths) for folder, paths in sorted(folders.items()))
    return "\n\n".join((_table(("folder", "holds"), rows), *tables_of_files))


def _folder_table(folder: str, paths: Iterable[str]) -> str:
    """The files of one folder, below its name."""
    rows = ((f"[`{path.removeprefix(folder)}`](../{path})", _purpose(path)) for path in paths)
    return f"### `{folder}`\n\n{_table(('file', 'holds'), rows)}"


def _purpose(path: str) -> str:
    """What a file or folder is for: as _PURPOSES says, or else as the file itself begins."""
    for pattern, purpose in _PURPOSES.items():
        if fnmatch(path, pattern):
            return purpose
    if path.endswith("/"):
        package = f"{path}__init__.py"
        if (ROOT / package).exists():
            return _purpose(package)
        source = path.removeprefix("tests/")
        return f"Tests of `{source}`" if (ROOT / source).is_dir() else ""
    text = " ".join(
        _opening_paragraph((ROOT / path).read_text(encoding="utf-8", errors="replace")).split()
    )
    return re.split(r"(?<=[.?])\s", text, maxsplit=1)[0].replace("``", "`").rstrip(":.")


def _opening_paragraph(text: str) -> str:
    """The first paragraph of a file's docstring or comment, or the title of a page."""
    if docstring := re.match(r'(?:"""|/\* )(.+?)(?:\n\n|"""|\*/)', text, re.DOTALL):
        return docstring[1]
    comment = re.match(r"(?:(?:#!|<).*\n|\n)*((?:(?:#|//|--) .*\n)+)", text)
    return (
        re.sub(r"^(?:#|//|--) (?:\d+\. )?", "", comment[1], flags=re.MULTILINE) if comment else ""
    )


def _table(heads: Sequence[str], rows: Iterable[Sequence[str]]) -> str:
    cells = ([cell.replace("|", r"\|") for cell in row] for row in rows)
    lines = [f"| {' | '.join(row)} |" for row in (heads, *cells)]
    return "\n".join([lines[0], "|---" * len(heads) + "|", *lines[1:]])


if __name__ == "__main__":
    for name, text in render_tables().items():
        page, content = insert_into_page("table", name, text)
        page.write_text(content, encoding="utf-8")
