"""The vocabulary of the manual's search: stopwords, synonyms, and the full-text index."""

import re
import sqlite3
from collections.abc import Iterable
from contextlib import closing
from typing import Final

_STOPWORDS: Final = frozenset(
    """a after all am an and any are as at be been by can could did do does everything for from get got
    has have how i if in into is it its many me much my of on or our ran s should so some somebody
    someone still t that the there this to too use very was we were what when which who why will
    with won would you""".split()  # noqa: SIM905
)
_VERSION: Final = re.compile(r"(?<![\d.])\d+\.\d+\.\d+(?!\.?\d)")
# Maps a term of the manual to the comma-separated words and phrases that users may type for it.
_SYNONYMS: Final = {
    "backup": "snapshot",
    "big": "huge, large",
    "certificate": "cert",
    "change": "edit, modify, rotate",
    "copy": "clone",
    "corrupt": "broken, checksum, damaged, malformed",
    "create": "add",
    "dead": "crash, die, died, down, for good, offline, unreachable",
    "delete": "clear, drop, purge, remove, wipe",
    "disk": "ssd, storage, volume",
    "elections": "flapping, keeps switching, unstable",
    "failover": "election, leader",
    "full": "exhausted, no space, oom, out of",
    "gui": "desktop, ui, viewer",
    "hang": "freeze, frozen, hung, not responding, stall, stuck, timeout, unresponsive",
    "ioredis": "nodejs",
    "job": "task",
    "kubernetes": "k8s",
    "lag": "behind, out of sync",
    "leak": "open connections, too many connections",
    "lost": "forget, forgot, forgotten, reset",
    "maximum": "biggest, largest, max",
    "memory": "oom, oomkilled, ram",
    "missing": "disappear, gone, vanish",
    "node": "instance, server",
    "overloaded": "cpu, high load",
    "password": "auth, authentication, credentials, login",
    "pattern": "matching, prefix, wildcard",
    "point-in-time": "accident, accidentally, flushall, mistake, oops, undo",
    "primary": "leader, master",
    "pub": "pubsub",
    "quorum": "majority, most nodes, two nodes, two of three nodes, two servers",
    "remove": "shrink",
    "secondary": "follower, replica, slave",
    "settings": "config, configuration, flags",
    "sizing": "scaling",
    "slow": "latency, sluggish, spike",
    "status page": "dashboard, web page",
    "stop": "shut down, shutdown",
    "tls": "encryption, https, ssl",
    "twice": "double, duplicate",
    "users": "acl, permissions",
}


class TextIndex:
    """A full-text index in SQLite's FTS5. It stems words, so that "sizing" matches "size"."""

    def __init__(self, texts: Iterable[str]) -> None:
        self._db = sqlite3.connect(":memory:")
        self._db.execute("CREATE VIRTUAL TABLE texts USING fts5(text, tokenize=porter)")
        self._db.executemany("INSERT INTO texts(rowid, text) VALUES (?, ?)", enumerate(texts))

    def score(self, phrase: str) -> dict[int, float]:
        """Map the position of each text that has the phrase to its BM25 score; higher is better."""
        return dict(self._db.execute("SELECT rowid, -bm25(texts) FROM texts(?)", [f'"{phrase}"']))

    def close(self) -> None:
        self._db.close()


def significant_words(text: str) -> list[str]:
    """Return the text's distinct words, without stopwords and version numbers.

    Those are kept if nothing else would be left.
    """
    words = [*dict.fromkeys(tokens(_VERSION.sub("", text)) or tokens(text))]
    return [word for word in words if word not in _STOPWORDS] or words


def query_terms(query: str) -> dict[str, set[str]]:
    """Map each significant word of the query to its synonyms in the manual.

    The words of a phrase share its synonym: for "shut down", both words map to "stop".
    """
    words = significant_words(query)
    terms: dict[str, set[str]] = {word: set() for word in words}
    with closing(TextIndex([" ".join(tokens(query))])) as whole, closing(TextIndex(words)) as each:
        for synonym, phrases in _SYNONYMS.items():
            for word in tokens(" ".join(filter(whole.score, phrases.split(",")))):
                for position in each.score(word):
                    terms[words[position]].add(synonym)
    return terms


def tokens(text: str) -> list[str]:
    return re.findall(r"[a-z0-9]+", text.lower())
