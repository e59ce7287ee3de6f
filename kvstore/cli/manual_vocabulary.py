"""The vocabulary of the manual's search: word stems, stopwords and synonyms."""

from __future__ import annotations

import re
from functools import cache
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


def significant_stems(text: str) -> set[str]:
    """Return the text's word stems, without stopwords and version numbers.

    Those are kept if nothing else would be left.
    """
    words = tokens(_VERSION.sub("", text)) or tokens(text)
    return {*map(_stem, set(words) - _STOPWORDS or words)}


def query_terms(query: str) -> dict[str, set[str]]:
    """Map each significant word of the query to its synonyms in the manual, all as word stems.

    The words of a phrase share its synonym: for "shut down", both words map to "stop".
    """
    terms: dict[str, set[str]] = {stem: set() for stem in significant_stems(query)}
    padded_query = f" {' '.join(stems(query))} "
    for synonym, phrases in _SYNONYMS.items():
        for phrase in map(stems, phrases.split(",")):
            if f" {' '.join(phrase)} " in padded_query:
                for stem in terms.keys() & phrase:
                    terms[stem].update(stems(synonym))
    return terms


def stems(text: str) -> list[str]:
    return [*map(_stem, tokens(text))]


def tokens(text: str) -> list[str]:
    return re.findall(r"[a-z0-9]+", text.lower())


@cache
def _stem(token: str) -> str:
    """Strip a word's ending, so that "sizing" matches "size", and "logs" matches "logging"."""
    stem = re.sub(r"(?<=...)((at)?(ing|ed|es|e|ions?)|ies|y|(?<!s)s)$", "", token)
    return re.sub(r"(?<=..)([a-z])\1$", r"\1", stem)
