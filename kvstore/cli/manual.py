"""``kv-cluster manual``: lists, shows and searches the pages of the manual.

``manual_build.py`` copies the pages into ``kvstore/manual/`` with the paths that they have in the source code,
where they are read in place.
"""

from __future__ import annotations

import math
import pydoc
import re
import shutil
import sys
from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from functools import cache
from pathlib import Path
from textwrap import fill
from typing import Final

from kvstore.cli.manual_files import manual_files
from kvstore.client.terminal_output import print_text
from kvstore.progress_reports import ManagerError
from kvstore.text.manual_links import CLUSTER, MANUAL_ROOT

_ROOT: Final = Path(MANUAL_ROOT)
# Pages for developers, history and files to copy are found only where a user's page says less.
_SECONDARY: Final = re.compile(
    r"changelog|adr/|deploy/(?!readme)|file_m|impl|archit|testing_g|raft_t|bench"
)
_FOR_USERS: Final = "Test your application"  # a section of such a page
_SECONDARY_WEIGHT: Final = 0.3
_HEADING_WEIGHT: Final = 3.0
_STOPWORDS: Final = frozenset(
    "a an and are can do does how i in is it my of the to use what when which with".split()  # noqa: SIM905
)
# What people type, and what the manual calls it.
_SYNONYMS: Final = {
    **dict.fromkeys(("auth", "authentication", "credentials", "login"), "password"),
    **dict.fromkeys(("config", "configuration", "flags"), "settings"),
    **dict.fromkeys(("encryption", "https", "ssl"), "tls"),
    **dict.fromkeys(("acl", "permissions"), "users"),
    **dict.fromkeys(("election", "leader"), "failover"),
    **dict.fromkeys(("persistence", "replication"), "durability"),
    "k8s": "kubernetes",
    "nodejs": "ioredis",
    "oom": "memory",
    "pubsub": "pub",
    "scaling": "sizing",
    "snapshot": "backup",
    "ttl": "expiry",
}
# Released pages name ADRs that were merged or superseded since. Each leads to its successor.
_ADR_SUCCESSORS: Final = {5: 18, 7: 18, 8: 3, 10: 28, 11: 18, 14: 19, 16: 9}
SHOWN_SECTIONS_MAX: Final = 3
OTHER_SECTIONS_MAX: Final = 6


@dataclass(frozen=True, slots=True)
class Section:
    """A heading with the text up to the next heading. ``with_subsections`` goes on below deeper ones."""

    page: str
    heading: str
    text: str
    with_subsections: str


@cache
def pages() -> dict[str, Path]:
    """The files of the manual by their names: ``quickstart``, ``adr/0001-...``, ``deploy/alerts.yml``."""
    return {_page_name(path): _ROOT / path for path in manual_files(_ROOT)}


def _page_name(path: str) -> str:
    return path.lower().removeprefix("../").removeprefix("docs/").removesuffix(".md")


def show_manual(arguments: Sequence[str]) -> None:
    """Print the list of pages, a page, or the best sections. Raises ManagerError if nothing matches."""
    if not pages():
        raise ManagerError(f"this copy has no manual: README.md and docs/ are missing in {_ROOT}")
    if not arguments:
        print_text(_contents())
        return
    # A link of the manual works as it stands: CLUSTERING.md#high-availability.
    first, _, anchor = arguments[0].partition("#")
    page = _find_page(first)
    query = " ".join((anchor, *arguments[1:]) if page else arguments).strip()
    if page and not query:
        _page_through(pages()[page].read_text(encoding="utf-8"))
        return
    found = (page and search(query, [page])) or search(" ".join(arguments), list(pages()))
    if not found:
        raise ManagerError(
            f"the manual has nothing on {' '.join(arguments)!r}. Try another word, or list the "
            f"pages: {CLUSTER} manual"
        )
    shown = _best_of_each_meaning(found, query)
    others = [section for section in found if section not in shown][:OTHER_SECTIONS_MAX]
    lines = ["\n\n".join(f"From the page {s.page}:\n\n{s.with_subsections}" for s in shown)]
    if others:
        lines += ["", "See also:", *(f"  {_command_for(section)}" for section in others)]
    _page_through("\n".join(lines))


def _best_of_each_meaning(found: Sequence[Section], query: str) -> list[Section]:
    """The best section, and from other pages the best ones whose headings have the whole query.

    A word may mean several things, as "sessions" and "cache" do. No ranking can tell which is meant.
    """
    by_page = {found[0].page: found[0]}
    for section in found:
        if not _is_secondary(section) and _query_stems(query) <= {*_stems(section.heading)}:
            by_page.setdefault(section.page, section)
    return [*by_page.values()][:SHOWN_SECTIONS_MAX]


def _find_page(typed: str) -> str | None:
    """The page with this path or name, also in the singular. Of an ADR, only the number counts."""
    name = _page_name(typed)
    if adr := re.match(r"adr/([0-9]{1,4})\b", name):
        number = int(adr[1])
        prefix = f"adr/{_ADR_SUCCESSORS.get(number, number):04}-"
        return next((page for page in pages() if page.startswith(prefix)), None)
    spellings = (name, f"{name}s", name.replace("-", "_"))
    return next((page for page in pages() if page in spellings), None)


def _contents() -> str:
    lines = ["The manual of KV Store. Begin with quickstart.", ""]
    lines += [f"  {name:<27} {next(sections(name)).heading}" for name in pages() if "/" not in name]
    files = " ".join(name for name in pages() if name.startswith("deploy/"))
    lines += [
        f"  {'adr/0001, adr/0002, ...':<27} Design decisions",
        "",
        fill(f"Deployment: {files}", 80, subsequent_indent="  ", break_on_hyphens=False),
        "",
        f"Show one: {CLUSTER} manual PAGE",
        f"Search:   {CLUSTER} manual WORDS",
        f"They are in {_ROOT}",
    ]
    return "\n".join(lines)


def _command_for(section: Section) -> str:
    return f"{CLUSTER} manual {section.page} {' '.join(_tokens(section.heading))}".rstrip()


def _page_through(text: str) -> None:
    """Show the text in the pager if it is longer than the terminal, else print it."""
    if sys.stdout.isatty() and text.count("\n") >= shutil.get_terminal_size().lines:
        pydoc.pager(text)
    else:
        print_text(text.removesuffix("\n"))


# ---- Search --------------------------------------------------------------------------------------


def sections(page: str) -> Iterator[Section]:
    """The sections of a page. A file that is not Markdown is one section."""
    path = pages()[page]
    text = path.read_text(encoding="utf-8")
    # A comment in a block of code is no heading.
    marks = re.finditer(r"^ *```.*?^ *```|^(#+) ([^\n]+)", text, re.MULTILINE | re.DOTALL)
    headings = [(m.start(), len(m[1]), m[2]) for m in marks if m[1] and path.suffix == ".md"]
    headings = [*(headings or [(0, 1, "")]), (len(text), 0, "")]
    for index, (start, level, heading) in enumerate(headings[:-1]):
        later = headings[index + 1 :]
        end = next(at for at, depth, _ in later if depth <= level or level == 1)
        yield Section(page, heading, text[start : later[0][0]], text[start:end].rstrip())


def search(query: str, page_names: Sequence[str]) -> list[Section]:
    """The sections that have words of the query, the best first.

    A heading that is the query comes first. The others are ranked by BM25, with more weight for a word
    in the heading and for sections that have all words. A word brings in its synonym.
    """
    tokens = _tokens(query)
    stems = _query_stems(query)
    stems |= {_stem(synonym) for typed, synonym in _SYNONYMS.items() if _stem(typed) in stems}
    candidates = [section for page in page_names for section in sections(page)]
    texts = {section: _stems(section.text) for section in candidates}
    mean_length = sum(map(len, texts.values())) / len(texts)
    rarity = {
        stem: math.log(1 + len(texts) / (1 + sum(stem in text for text in texts.values())))
        for stem in stems
    }

    def rank(section: Section) -> tuple[bool, float]:
        text, heading = texts[section], _tokens(section.heading)
        saturation = 0.6 + 0.6 * len(text) / mean_length
        counts = {stem: text.count(stem) for stem in stems if stem in text}
        score = len(counts) * sum(
            rarity[stem] * (n / (n + saturation) + _HEADING_WEIGHT * (stem in map(_stem, heading)))
            for stem, n in counts.items()
        )
        if _is_secondary(section):
            return heading == tokens and len(page_names) == 1, score * _SECONDARY_WEIGHT
        return heading == tokens, score

    matching = (section for section in candidates if not stems.isdisjoint(texts[section]))
    return sorted(matching, key=rank, reverse=True)


def _is_secondary(section: Section) -> bool:
    return bool(_SECONDARY.match(section.page)) and section.heading != _FOR_USERS


def _query_stems(query: str) -> set[str]:
    tokens = _tokens(query)
    return {_stem(token) for token in set(tokens) - _STOPWORDS or tokens}


def _stems(text: str) -> list[str]:
    return [*map(_stem, _tokens(text))]


def _tokens(text: str) -> list[str]:
    return re.findall(r"[a-z0-9]+", text.lower())


@cache
def _stem(token: str) -> str:
    """A word without its ending: "sizing" finds "size", "logs" "logging", "migrate" "migration"."""
    stem = re.sub(r"(?<=...)((at)?(ing|ed|es|e|ions?)|ies|y|(?<!s)s)$", "", token)
    return re.sub(r"(?<=..)([a-z])\1$", r"\1", stem)
