"""Every Python name that a release offered is still there, and takes the same arguments.

``make_names.py`` has derived ``names.txt`` from the releases. To rename something in it, add the old
name to ``kvstore/aliases.py`` or ``raft/util/aliases.py``.
"""

from __future__ import annotations

import inspect
import re
from collections.abc import Iterator
from inspect import Parameter
from typing import Any, Final

import pytest

from kvstore.manager.status import ClusterStatus, NodeReport
from tests.compatibility.releases.make_names import (
    NAMES,
    all_rows,
    given_by,
    is_ours,
    listed_names,
    members,
    parameters,
    resolve,
    returned,
    without_internal,
)
from tests.raft.support.released import RELEASED
from tests.raft.support.root import ROOT

ROWS: Final = NAMES.read_text().splitlines()[1:]
NEEDS_LIBRARIES: Final = re.compile(r"kvstore\.(django|redis\.celery|redis\.rq)")
# Names that were removed before this test existed, and why. The manual never mentioned them.
GONE: Final = {
    r"0\.1\.0 pickle (cluster_nodes|kv_types|raft_status|raft_types)\.": "0.1.0 had no packages",
    r"0\.[45]\.0 pickle kvstore\.(replies\.|protocol\.replies\.Repeated)": "these replies never leave a node",
    r"0\.[145]\.0 kv_store_server\.KeyValueStore\.(adopt|expiring_count|read|read_stale|expect"
    r"\(.*commands|read_run\(.*bytes_max)\b": "the store of 0.5.0 works differently",
    r"0\.4\.0 kv_store_server\.ReplicationLog\.write_ahead": "chunks replaced it",
    r"0\.[45]\.0 raft\.RaftNode(\(.*clock=|\.(agreed_level|bytes_free|disk_writes|is_alive|is_removed"
    r"|leader_changes|log_bytes|meet|other_programs|phases|room_trouble|runs|taken_bytes"
    r"|tell_others|unproved_members|who_listens)\b)": "its interface was fixed in 0.6.0",
}
FOR_CONTRIBUTORS: Final = (
    "ARCHITECTURE_VISUAL_GUIDE.md",
    "IMPLEMENTATION_SUMMARY.md",
    "TESTING_GUIDE.md",
)
_STARRED: Final = (Parameter.VAR_POSITIONAL, Parameter.VAR_KEYWORD)


def accepts(function: Any, owner: type | None, arguments: str) -> bool:
    """Return whether every call that the old ``arguments`` allowed still binds correctly."""
    if (signature := parameters(function, owner)) is None:
        return False
    current = signature.parameters
    renamed = getattr(function, "old_keywords", {})
    offered = inspect.signature(eval(f"lambda {arguments.replace('=', '=0')}: 0")).parameters
    old = [
        each.replace(name=new) if (new := renamed.get(each.name)) in current else each
        for each in offered.values()
        if renamed.get(each.name) not in offered  # Skip a name that was already an alias then.
    ]
    if {each.kind for each in old} & {*_STARRED} - {each.kind for each in current.values()}:
        return False
    old = [each for each in old if each.kind not in _STARRED]
    try:
        for given in (old, [each for each in old if each.default is each.empty]):
            for last_kind in (Parameter.POSITIONAL_ONLY, Parameter.POSITIONAL_OR_KEYWORD):
                by_position = [each.name for each in given if each.kind <= last_kind]
                by_name = {each.name: each.name for each in given if each.kind > last_kind}
                bound = signature.bind(*by_position, **by_name).arguments
                if any(bound.get(name, name) != name for name in by_position):
                    return False
    except TypeError:
        return False
    return True


def targets(path: str) -> Iterator[tuple[Any, type | None]]:
    """Yield each object that the path can refer to, with its class. May raise AttributeError."""
    first, *steps = path.split("->")
    parent, _, name = first.rpartition(".")
    if isinstance(owner := resolve(parent), type):
        classes, steps = [owner], [name, *steps]
    elif steps:
        classes = returned(resolve(first))
    else:
        yield resolve(first), None
        return
    *steps, name = steps
    for step in steps:
        classes = [each for cls in classes for each in given_by(cls, step)]
    for cls in classes:
        if hasattr(cls, name) or name in members(cls):
            yield getattr(cls, name, None), cls


def holds(row: str) -> bool:
    path, is_call, arguments = row.split(maxsplit=1)[1].removeprefix("pickle ").partition("(")
    try:
        return any(not is_call or accepts(*each, arguments[:-1]) for each in targets(path))
    except AttributeError:
        return False


def last_name(path: str) -> str:
    return re.split(r"\.|->", path)[-1]


def owners(path: str) -> list[type]:
    """Return this project's classes that have the member which the path names."""
    try:
        return [cls for _, cls in targets(path) if cls is not None and is_ours(cls)]
    except AttributeError:  # The name is listed in GONE.
        return []


@pytest.mark.slow
@pytest.mark.parametrize("needs_libraries", [False, True])
def test_public_python_names_of_all_releases_still_exist(needs_libraries: bool) -> None:
    for library in ("django", "celery", "rq") if needs_libraries else ():
        pytest.importorskip(library)
    rows = [row for row in ROWS if bool(NEEDS_LIBRARIES.search(row)) == needs_libraries]

    assert rows
    assert [row for row in rows if holds(row) == any(re.match(each, row) for each in GONE)] == []


@pytest.mark.parametrize(
    ("cls", "name", "replacement"),
    [
        (ClusterStatus, "row", None),
        (NodeReport, "address", None),
        (ClusterStatus, "member", lambda self, name: None),
        (ClusterStatus, "member", lambda self, node_id, more: None),
        (ClusterStatus, "member", lambda self, *, node_id: None),
        (ClusterStatus, "missing", lambda self, committed, node_ids: None),
        (ClusterStatus, "missing", lambda self, node_ids=None, committed=0: None),
    ],
)
def test_api_compatibility_check_notices_when_a_returned_object_loses_an_attribute(
    cls: type, name: str, replacement: object, monkeypatch: pytest.MonkeyPatch
) -> None:
    rows = [row for row in ROWS if re.search(rf"Manager\.await_ready->(nodes->)?{name}(\(|$)", row)]
    assert all(map(holds, rows))

    monkeypatch.delattr(cls, name)
    if replacement:
        monkeypatch.setattr(cls, name, replacement, raising=False)

    assert not all(map(holds, rows))


@pytest.mark.proof
@pytest.mark.exhaustive
def test_recorded_python_api_of_each_release_matches_its_source_code() -> None:
    assert NAMES.read_text() == all_rows()


def test_new_python_method_is_not_public_api_unless_it_is_listed() -> None:
    known = ["kv.Client.get(key)", "pickle kv.old.Reply", "kv.Client.listed"]
    kept = ["kv.Client.get(key, default=)", "pickle kv.new.Reply", "kv.Client.listed()"]
    internal = ["kv.Client.helper()", "kv.Client.helper->field", "pickle kv.new.Helper"]

    assert without_internal([*kept, *internal], known) == kept


@pytest.mark.slow
def test_every_class_member_named_in_the_manual_is_listed_as_public_api() -> None:
    """An unlisted member counts as internal, so no test would notice its removal."""
    manual = "\n".join(
        page.read_text()
        for page in (ROOT / "README.md", ROOT / "raft/README.md", *ROOT.glob("docs/*.md"))
        if page.name not in FOR_CONTRIBUTORS
    )
    for library in ("django", "celery", "rq"):
        pytest.importorskip(library)
    listed = [path for _, path in listed_names() if "." in path]
    known = {*listed, *(row.split()[1].partition("(")[0] for row in ROWS)} - {"pickle"}
    known_members = {(cls, last_name(path)) for path in known for cls in owners(path)}

    assert (
        sorted(
            f"{cls.__name__}.{name}"
            for cls in {cls for cls, _ in known_members}
            for name, owner in members(cls).items()
            if re.search(rf"\b{cls.__name__}\.{name}\b", manual)
            if not any(name == known and owner in of.__mro__ for of, known in known_members)
        )
        == []
    )


def test_python_api_of_the_latest_release_has_been_recorded() -> None:
    assert [*RELEASED][-1] in {row.split()[0] for row in ROWS}
