"""The rows of the manual's tables about the default settings of client libraries behind kv-proxy."""

from collections.abc import Iterable, Mapping, Sequence
from typing import Any, Final, NamedTuple

Run = Mapping[str, Any]  # the counts of a library with some settings, for one kind of fault


class Defaults(NamedTuple):
    """What a library's source or documentation says about its default settings."""

    timeout: str  # for a reply, and how often a write is then sent again
    cure: str = ""  # the setting that makes it outlast a failover
    detail: str = ""  # follows the library's name


# One that has no figures in the results gets no row.
LIBRARY_DEFAULTS: Final = {
    "redis-py": Defaults("5 s, then 10 retries", "socket_timeout=None"),
    "valkey-glide": Defaults("0.25 s", "request_timeout=35_000", " for Python"),
    "ioredis": Defaults("none"),
    "node-redis": Defaults("none"),
    "BullMQ": Defaults("none", detail=", with flows"),
    "redis-rb": Defaults("1 s, then 1 retry", "timeout: 35"),
    "Sidekiq": Defaults("3 s, then 1 retry", "timeout: 35"),
    "phpredis": Defaults("60 s", detail=", a connection for each request"),
    "go-redis": Defaults("3 s, then 3 retries", "ReadTimeout: 35 * time.Second"),
}
FAULTS: Final = {
    "kill": "the proxy's node, the primary, is killed",
    "primary": "the proxy's node, the primary, hangs",
    "secondary": "the proxy's node, a secondary, hangs",
    "behind": "the primary hangs, and the proxy is at a secondary",
    "majority": "both secondaries hang",
    "restart": "all nodes restart in turn",
}
ONE_NODE_HANGS: Final = ("primary", "secondary", "behind")
_NOUNS: Final = {
    "errors": ("error", "errors"),
    "lost": ("lost", "lost"),
    "twice": ("duplicate", "duplicates"),
    "overwritten": ("overwritten", "overwritten"),
}

DEFAULTS_HEADS: Final = (
    "library",
    "default timeout",
    "one node hangs",
    "two nodes hang",
    "the cure",
)
FAULTS_HEADS: Final = ("", "default settings", "with the cures", "a subscriber")


def _cost(runs: Iterable[Run]) -> str:
    """Say what went wrong in these runs, in all."""
    if not (runs := list(runs)):
        return "not measured"
    totals = {name: sum(run[name] for run in runs) for name in _NOUNS}
    parts = [f"{count:,} {_NOUNS[name][count > 1]}" for name, count in totals.items() if count]
    return ", ".join(parts) or "no harm"


def defaults_rows(runs: Sequence[Run]) -> list[list[str]]:
    """Return for each library its timeout, what that costs in a hang, and the cure."""
    rows = []
    for name, facts in LIBRARY_DEFAULTS.items():
        own = [run for run in runs if run["library"] == name]
        if not own:
            continue
        default = [run for run in own if run["settings"] == "default"]
        version = " " + ".".join(own[0]["version"].split(".")[:2])
        one = _cost(run for run in default if run["fault"] in ONE_NODE_HANGS)
        two = _cost(run for run in default if run["fault"] == "majority")
        cure = f"`{facts.cure}`" if facts.cure else "none is needed"
        rows.append([name + version + facts.detail, facts.timeout, one, two, cure])
    return rows


def faults_rows(runs: Sequence[Run]) -> list[list[str]]:
    """Return for each fault what it costs all libraries together, and a subscriber."""
    rows = []
    for fault, title in FAULTS.items():
        own = [run for run in runs if run["fault"] == fault]
        writers = [run for run in own if run["library"] in LIBRARY_DEFAULTS]
        cured = [
            run
            for run in writers
            if run["settings"] == "patient" or not LIBRARY_DEFAULTS[run["library"]].cure
        ]
        default = _cost(run for run in writers if run["settings"] == "default")
        subscriber = _cost(run for run in own if run["library"] == "subscriber")
        rows.append([title, default, _cost(cured), subscriber])
    return rows
