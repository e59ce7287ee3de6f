"""Generates the manual's tables that derive from the code, and the file list: ``make tables``.

Each table goes into a page between two markers: ``<!-- table: commands -->`` and ``<!-- end of
table -->``.
"""

import re
import subprocess
from collections.abc import Iterable, Sequence
from pathlib import Path
from typing import Final

from kvstore.health.codes import Code
from kvstore.node.http import metrics as node_metrics
from kvstore.proxy import health as proxy_metrics
from kvstore.settings import redis_directives
from kvstore.settings.config import GROUPS
from kvstore.store.commands.registry import COMMANDS
from kvstore.text.manual_links import MESSAGES_SECTION

DOCS: Final = Path(__file__).resolve().parent
ROOT: Final = DOCS.parent
# Commands that do less than in Redis, or something else.
_DIFFERENT_FROM_REDIS: Final = {"CLUSTER", "SENTINEL"}
# What folders are for, unless their ``__init__.py`` says so, and root files without a docstring.
_PURPOSES: Final = {
    ".ci/": "What continuous integration runs",
    "deploy/": "Examples for systemd, Docker, Kubernetes, monitoring and load balancers",
    "docs/": "The manual, and the program that writes its tables",
    "examples/": "Tested programs that connect to a cluster, in five languages",
    "packaging/": "A smaller distribution for pip, with only `kvstore.redis` and `kv-proxy`",
    "tests/": "All tests: [their map](../tests/README.md) explains each kind",
    ".gitignore": "What git ignores",
    ".python-version": "The Python version, for pyenv and uv",
    "CHANGELOG.md": "What changed in each release, and how to upgrade",
    "CONTRIBUTING.md": "How to change the code",
    "LICENSE": "The MIT licence",
    "Makefile": "Checks, tests and benchmarks: `make` lists them",
    "README.md": "What KV Store is, and how to run it",
    "pyproject.toml": "The package, and settings of pytest, ruff and mypy",
    "requirements.txt": "What the programs need",
    "requirements-test.txt": "What the README's test command needs",
    "requirements-dev.txt": "What all checks and tests need",
}
# The groups of commands in the order of the page, with what readers may look for.
_GROUPS: Final = {
    "generic": "any key: delete, expire, scan, rename",
    "string": "text, JSON, counters, [rate limits](#rate-limits)",
    "hash": "objects with fields",
    "list": "lists and [queues](QUEUES.md)",
    "set": "sets, tags",
    "sorted-set": "leaderboards, priority queues",
    "stream": "event logs, consumer groups",
    "geo": "geospatial data: places nearby",
    "bitmap": "bits and small integers",
    "hyperloglog": "count distinct elements",
    "transactions": "[transactions](#transactions-multi-exec-and-watch)",
    "scripting": "[Lua scripts and functions](#lua-scripts-and-functions)",
    "pubsub": "[pub/sub](#pubsub-and-keyspace-notifications), [change feed](#change-feed)",
    "session": "exactly-once writes",
    "connection": "login, database, protocol",
    "server": "figures, settings, users, replicas",
}
# Commands that only the project's own tools and libraries need. The page just names them.
_FOR_TOOLS: Final = ("HANDOVER", "MRESTORE", "ONCE", "TOP")


def insert_into_page(kind: str, name: str, text: str) -> tuple[Path, str]:
    """Return the page with this table's markers, and its content with ``text`` between them."""
    begin, end = f"<!-- {kind}: {name} -->\n", f"<!-- end of {kind} -->\n"
    pages = (ROOT / "README.md", *DOCS.rglob("*.md"))
    (page,) = (page for page in pages if begin in page.read_text(encoding="utf-8"))
    before, _, rest = page.read_text(encoding="utf-8").partition(begin)
    return page, f"{before}{begin}{text}\n{rest[rest.index(end) :]}"


def render_tables() -> dict[str, str]:
    """All tables by their name."""
    return {
        "settings": _settings_table(),
        "redis.conf": _redis_conf_table(),
        "commands": _commands_tables(),
        "problems": _problem_list(),
        "metrics": _metrics_table(),
        "decisions": _decisions_table(),
        "files": _manifest(),
        "pages": _pages_table(),
    }


def _pages_table() -> str:
    """Return the table of the manual's index, with links that work from the README."""
    index = (DOCS / "README.md").read_text(encoding="utf-8")
    return index[index.index("| ") :].strip().replace("](", "](docs/").replace("docs/../", "")


def _settings_table() -> str:
    """List the flags by group, with their defaults. ``--help`` explains them."""
    rows = (
        (group, ", ".join(f"`{row.flag}`{_default(row.default)}" for row in settings))
        for group, settings in GROUPS.items()
    )
    return _table(("group", "flags, with their defaults"), rows)


def _default(text: str | None) -> str:
    return f" ({text})" if text and text != "false" else ""


def _redis_conf_table() -> str:
    """List the most common directives of each kind."""
    rows = (
        (", ".join(f"`{name}`" for name in row.shown) + ", ..." * bool(row.others), row.meaning)
        for row in redis_directives.TABLE
    )
    return _table(("`redis.conf`", "KV Store"), rows)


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
        others += (
            (f"`{each.usage}`", each.summary)
            for each in members
            if each not in known and each.name not in _FOR_TOOLS
        )
    for_tools = ", ".join(f"`{COMMANDS[name].name}`" for name in _FOR_TOOLS)
    others.append((for_tools, "Used by KV Store's own tools and libraries."))
    return "\n\n".join(
        (
            _table(("group", "for", "commands that work as in Redis"), as_redis),
            _table(("only here, or different from Redis", "what it does"), others),
        )
    )


def _problem_list() -> str:
    """List the problem codes that have no section of their own. The status gives their cures."""
    return ", ".join(f"`{code}`" for code in Code if code.section == MESSAGES_SECTION) + "."


def _metrics_table() -> str:
    """List the metrics of a node and of the proxy, with their labels. ``/metrics`` explains them."""
    rows = (
        (owner, ", ".join(f"`{name}{_labels(module.LABELS.get(name))}`" for name in module.METRICS))
        for owner, module in (("a node", node_metrics), ("`kv-proxy`", proxy_metrics))
    )
    return _table(("of", "metrics, with their labels"), rows)


def _labels(names: Sequence[str] | None) -> str:
    return f"{{{','.join(names)}}}" if names else ""


def _decisions_table() -> str:
    """The ADRs, each with its title."""
    rows = []
    for path in sorted(DOCS.glob("adr/[0-9]*.md")):
        found = re.match(r"# (\d+)\. (.+)\n\nState: .+\n", path.read_text(encoding="utf-8"))
        assert found, f"{path.name} begins with neither its number and title nor its state"
        number, title = found.groups()
        rows.append(f"- [{int(number)}. {title}]({path.name})")
    return "\n".join(rows)


def list_files() -> list[str]:
    """The files of this tree, as paths from its root: those that git knows, and new ones."""
    asked = ["git", "ls-files", "-z", "--cached", "--others", "--exclude-standard"]
    listed = subprocess.run(asked, cwd=ROOT, capture_output=True, text=True, check=True).stdout
    return sorted(name for name in {*listed.split("\0")} if name and (ROOT / name).is_file())


def _manifest() -> str:
    """List the files and folders of the top level."""
    files = list_files()
    folders = sorted({path[: path.find("/") + 1] for path in files} - {""})
    sections = {"root file": [path for path in files if "/" not in path], "folder": folders}
    return "\n\n".join(
        _table((head, "holds"), ((f"[`{path}`](../{path})", _purpose(path)) for path in paths))
        for head, paths in sections.items()
    )


def _purpose(path: str) -> str:
    """What a file or folder is for: as _PURPOSES says, or else as its first sentence does."""
    if path in _PURPOSES:
        return _PURPOSES[path]
    source = ROOT / (f"{path}__init__.py" if path.endswith("/") else path)
    assert source.exists(), f"say in _PURPOSES of docs/tables.py what {path} is for"
    text = " ".join(_opening_paragraph(source.read_text(encoding="utf-8")).split())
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
