"""``kv-cluster manual``: lists, shows and searches the pages of the manual.

In a source checkout, the pages are read where they are. For an installed package,
``manual_build.py`` copies them into ``kvstore/manual/``, keeping their relative paths.
"""

import pydoc
import re
import shutil
import sys
from collections.abc import Iterator, Sequence
from contextlib import closing
from dataclasses import dataclass
from functools import cache
from itertools import pairwise
from pathlib import Path
from textwrap import fill
from typing import Final

from kvstore.cli.manual_codes import explain_alert, explain_problem
from kvstore.cli.manual_files import manual_files
from kvstore.cli.manual_vocabulary import TextIndex, query_terms, significant_words, tokens
from kvstore.client.terminal_output import print_text
from kvstore.text.manual_links import CLUSTER, MANUAL_ROOT
from kvstore.text.progress_reports import ManagerError

_ROOT: Final = Path(MANUAL_ROOT)
# Pages that rank lower in a search than the user guides: developer documentation, the changelog,
# ADRs, examples and deployment files.
_SECONDARY: Final = re.compile(
    r"changelog|adr/|examples/|deploy/(?!readme)|file_m|impl|archit|testing_g|tests/|bench"
)
# The heading of a section that is meant for users, although it is on a developer page. Searches
# don't rank it lower, as they do the rest of that page.
_FOR_USERS: Final = "Test your application"
# An HTML comment, which marks a generated or tested block. It is not shown to the reader.
_COMMENT: Final = re.compile(r"^<!-- .* -->$\n?", re.MULTILINE)
_SECONDARY_WEIGHT: Final = 0.3
_HEADING_WEIGHT: Final = 1.4
_HEADING_WORD_PENALTY: Final = 0.045
_PHRASE_WEIGHT: Final = 0.3
_SYNONYM_WEIGHT: Final = 0.9
SHOWN_SECTIONS_MAX: Final = 3
OTHER_SECTIONS_MAX: Final = 6


@dataclass(frozen=True, slots=True)
class Section:
    """One heading of a page, with its text.

    ``text`` ends at the next heading. ``with_subsections`` is ``text`` plus all subsections. For
    the page's title, the two are the same.
    """

    page: str
    heading: str
    text: str
    with_subsections: str


@cache
def pages() -> dict[str, Path]:
    """Return the manual's files by page name, such as ``quickstart`` or ``deploy/alerts.yml``."""
    return {_page_name(path): _ROOT / path for path in manual_files(_ROOT)}


def _page_name(path: str) -> str:
    # The name "readme" belongs to the README in the root.
    if path.lower().removesuffix(".md") == "docs/readme":
        return "index"
    return path.lower().removeprefix("../").removeprefix("docs/").removesuffix(".md")


def show_manual(arguments: Sequence[str]) -> None:
    """Print the contents, a page, or search results. Raises ManagerError if nothing matches."""
    if not pages():
        raise ManagerError(f"this copy has no manual: README.md and docs/ are missing in {_ROOT}")
    if not arguments:
        print_text(_contents())
        return
    page, query = _parse_page_and_query(arguments)
    if text := explain_problem(query) or explain_alert(query, pages().get("deploy/alerts.yml")):
        print_text(text)
        return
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
    # Remove duplicates, because the changelog repeats the same headings for each release.
    commands = dict.fromkeys(map(_command_for, found))
    others = [each for each in commands if each not in map(_command_for, shown)]
    lines = ["\n\n".join(f"From the page {s.page}:\n\n{s.with_subsections}" for s in shown)]
    if others:
        lines += ["", "See also:", *(f"  {each}" for each in others[:OTHER_SECTIONS_MAX])]
    _page_through("\n".join(lines))


def _parse_page_and_query(arguments: Sequence[str]) -> tuple[str | None, str]:
    """Return the page that the first argument names, if any, and the words to search for."""
    # Accept a link as it appears in the manual, such as CLUSTERING.md#high-availability.
    first, _, anchor = arguments[0].partition("#")
    page = _find_page(first)
    query = " ".join((anchor, *arguments[1:])).strip()
    if page is None:
        return None, " ".join(arguments).strip()
    return page, _find_heading(query, page) or query


def _find_heading(query: str, page: str) -> str:
    """Return the page's heading that equals the query, or else ""."""
    text = pages()[page].read_text(encoding="utf-8")
    for heading in re.findall(r"^##+ (.+)", text, re.MULTILINE):
        # Compare without spaces and punctuation, because a link's anchor has "cant" for "can't".
        if "".join(tokens(query)) == "".join(tokens(heading)):
            return str(heading)
    return ""


def _best_of_each_meaning(found: Sequence[Section], query: str) -> list[Section]:
    """Choose the sections to show: the best match, and up to two more from other pages.

    A query such as "sessions" or "cache" has several meanings, and the best match may have the
    wrong one. So sections of other pages are shown too, if their heading has every significant word
    of the query. There, a section is preferred to its own subsection.
    """
    by_page = {found[0].page: found[0]}
    with closing(TextIndex(section.heading for section in found)) as headings:
        matches = [headings.score(word) for word in significant_words(query)]
    for at, section in enumerate(found):
        if not _is_secondary(section) and all(at in match for match in matches):
            shown = by_page.setdefault(section.page, section)
            if shown is not found[0] and shown.with_subsections in section.with_subsections:
                by_page[section.page] = section
    return [*by_page.values()][:SHOWN_SECTIONS_MAX]


def _find_page(typed: str) -> str | None:
    """Return the page with this path or name, or None.

    The name may lack a plural "s". An ADR is found by its number alone.
    """
    name = _page_name(typed)
    if adr := re.match(r"adr/([0-9]{1,4})\b", name):
        prefix = f"adr/{int(adr[1]):04}-"
        return next((page for page in pages() if page.startswith(prefix)), None)
    spellings = (name, f"{name}s", name.replace("-", "_"))
    return next((page for page in pages() if page in spellings), None)


def _contents() -> str:
    lines = ["The manual of KV Store. Begin with quickstart, and go on with production.", ""]
    listed = (name for name in pages() if "/" not in name or name.startswith("tests/"))
    lines += [f"  {name:<27} {next(sections(name)).heading}" for name in listed]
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
    return f"{CLUSTER} manual {section.page} {' '.join(tokens(section.heading))}".rstrip()


def _strip_markup(text: str) -> str:
    return _COMMENT.sub("", text)


def _page_through(text: str) -> None:
    """Show the text in the pager if it is longer than the terminal, else print it."""
    text = _strip_markup(text)
    if sys.stdout.isatty() and text.count("\n") >= shutil.get_terminal_size().lines:
        pydoc.pager(text)
    else:
        print_text(text.removesuffix("\n"))


# ---- Search --------------------------------------------------------------------------------------


def sections(page: str) -> Iterator[Section]:
    """The sections of a page. A file that is not Markdown is one section."""
    path = pages()[page]
    text = path.read_text(encoding="utf-8")
    # Match code blocks too, in order to skip them: a "# comment" inside one is not a heading.
    marks = re.finditer(r"^ *```.*?^ *```|^(#+) ([^\n]+)", text, re.MULTILINE | re.DOTALL)
    headings = [(m.start(), len(m[1]), m[2]) for m in marks if m[1] and path.suffix == ".md"]
    headings = [*(headings or [(0, 1, "")]), (len(text), 0, "")]
    for index, (start, level, heading) in enumerate(headings[:-1]):
        later = headings[index + 1 :]
        end = next(at for at, depth, _ in later if depth <= level or level == 1)
        yield Section(page, heading, text[start : later[0][0]], text[start:end].rstrip())


def search(query: str, page_names: Sequence[str]) -> list[Section]:
    """Return the sections that contain words of the query or their synonyms, best first.

    A section whose heading equals the query comes first, and ADRs come last. The rest is ranked by
    BM25. A section scores higher if a word is in its heading (especially a short heading), if it
    has more of the query's words, and if its heading is phrased like the query.
    """
    candidates = [section for page in page_names for section in sections(page)]
    words = tokens(query)
    # Leave out the targets of links. A target repeats the heading of another section, and that
    # section is the better match.
    plain = (re.sub(r"\]\(\S+?\)", "", _strip_markup(each.text)) for each in candidates)
    with (
        closing(TextIndex(plain)) as texts,
        closing(TextIndex(each.heading for each in candidates)) as headings,
    ):
        terms = [
            _score_term(word, synonyms, candidates, texts, headings)
            for word, synonyms in query_terms(query).items()
        ]
        # Stopwords count here, because they distinguish "how many nodes" from "a node is dead".
        pairs = [headings.score(" ".join(pair)) for pair in pairwise(words)]

    def rank(at: int) -> tuple[bool, bool, float]:
        section, scores = candidates[at], [term[at] for term in terms if at in term]
        is_named = tokens(section.heading) == words
        is_named &= len(page_names) == 1 or not _is_secondary(section)
        points = sum(scores) * len(scores)
        points *= 1 + _PHRASE_WEIGHT * sum(at in pair for pair in pairs) / max(len(pairs), 1)
        points *= _SECONDARY_WEIGHT if _is_secondary(section) else 1
        # When only one page is searched, all exact matches of a heading get the same score. That
        # keeps them in page order, which in the changelog is newest first.
        is_tied = is_named and len(page_names) == 1
        return is_named, not section.page.startswith("adr/"), 0 if is_tied else points

    matching = sorted({at for term in terms for at in term})
    return [candidates[at] for at in sorted(matching, key=rank, reverse=True)]


def _score_term(
    word: str,
    synonyms: set[str],
    candidates: Sequence[Section],
    texts: TextIndex,
    headings: TextIndex,
) -> dict[int, float]:
    """Map the position of each section that has the word or a synonym to its best score."""
    best: dict[int, float] = {}
    for phrase, weight in (dict.fromkeys(synonyms, _SYNONYM_WEIGHT) | {word: 1}).items():
        scores = texts.score(phrase)
        # BM25 gives almost 0 for a word that most sections have, but in a heading it still counts.
        bonus = _HEADING_WEIGHT * (1 + max(scores.values(), default=0))
        for at in headings.score(phrase):
            length = sum(not each.isdigit() for each in significant_words(candidates[at].heading))
            scores[at] = scores.get(at, 0) + bonus / (1 + _HEADING_WORD_PENALTY * length)
        best |= {at: max(best.get(at, 0), weight * score) for at, score in scores.items()}
    return best


def _is_secondary(section: Section) -> bool:
    return bool(_SECONDARY.match(section.page)) and section.heading != _FOR_USERS
