"""How the memory report groups keys by prefix, and which prefixes get their own row."""

from collections.abc import Iterable
from random import Random
from string import ascii_letters
from uuid import UUID

import pytest

from kvstore.store.commands.key_prefixes import (
    PREFIX_CHARS_MAX,
    Usage,
    UsageTable,
    choose_significant,
    compact,
    nest,
    prefix_of,
)


def tally(names: Iterable[str]) -> UsageTable:
    prefixes = UsageTable()
    for name in names:
        prefixes.add(prefix_of(name), Usage(1, 100))
    return prefixes


def counts(prefixes: UsageTable) -> dict[str, float]:
    return {row.prefix: row.usage.keys for row in nest(prefixes, choose_significant(prefixes, 20))}


@pytest.mark.parametrize(
    ("name", "prefix"),
    [
        ("session:abc", "session:"),
        ("bull:mail:123", "bull:mail:"),
        ("bull:mail:123:logs", "bull:mail:"),
        ("celery-task-meta-6f1c02aa-13b4-4c1d-9e55-0123456789ab", "celery-task-meta-"),
        (":1:django.contrib.sessions.cache0k3x9q7w", ":1:django.contrib.sessions."),
        ("v2/oauth2/token/77", "v2/oauth2/token/"),
        ("größe:1", "größe:"),
        ("user123", "user"),
        ("tenant123:orders", "tenant"),
        ("celery", ""),
        ("a94a8fe5ccb19ba6", ""),
        ("", ""),
        (":" * 1000, ":" * PREFIX_CHARS_MAX),
    ],
)
def test_memory_report_ignores_ids_when_grouping_keys_by_prefix(name: str, prefix: str) -> None:
    assert prefix_of(name) == prefix


@pytest.mark.slow
@pytest.mark.parametrize(
    ("form", "prefix"),
    [
        ("celery-task-meta-{uuid}", "celery-task-meta-"),
        ("rq:job:{uuid}", "rq:job:"),
        ("user:{number}:profile", "user:"),
        ("user:{word}:profile", "user:"),
        ("mail:{word}@example.com", "mail:"),
        ("token:{word}-{word}_x", "token:"),
        ("tenant{number}:plan", "tenant"),
        ("{word}:{word}", ""),
    ],
)
def test_memory_report_groups_keys_that_differ_only_by_id_into_one_row(
    form: str, prefix: str
) -> None:
    rng = Random(1)
    names = (
        form.format(
            uuid=UUID(int=rng.getrandbits(128)),
            number=number,
            word="".join(rng.choices(ascii_letters, k=8)),
        )
        for number in range(2000)
    )

    assert counts(tally(names)) == {prefix: 2000}


def test_memory_report_groups_keys_by_their_longest_common_prefix() -> None:
    names = ["bull:mail:1", "bull:mail:2", "user:1:name", "user:2:name", "counter"]

    assert counts(tally(names)) == {"bull:mail:": 2, "user:": 2, "": 1}


def test_memory_report_gives_a_prefix_its_own_row_if_it_uses_much_memory() -> None:
    prefixes = tally([*(f"app:cache:{n}" for n in range(1000)), "app:a:1", "app:b:1", "app:c"])
    prefixes.add("app:queue:", Usage(1, 100_000))

    found = counts(prefixes)

    assert found == {"app:cache:": 1000, "app:queue:": 1, "app:": 1004}


def test_memory_report_merges_small_prefixes_into_their_parent_prefix() -> None:
    names = (
        f"shop:{letter}:{n}" for at, letter in enumerate(ascii_letters) for n in range(50 + at)
    )

    assert counts(tally(names)) == {"shop:": sum(range(50, 50 + len(ascii_letters)))}


def test_row_of_a_prefix_is_followed_by_the_rows_that_it_includes() -> None:
    sizes = {"a:x:": 40, "a:y:m:": 30, "a:y:n:": 20, "b:": 60, "": 70}
    prefixes = tally(f"{prefix}{n}" for prefix, count in sizes.items() for n in range(count))

    rows = nest(prefixes, choose_significant(prefixes, 5))

    assert [(row.depth, row.prefix, row.usage.keys) for row in rows] == [
        (0, "a:", 90),
        (1, "a:y:", 50),
        (2, "a:y:m:", 30),
        (1, "a:x:", 40),
        (0, "", 70),
        (0, "b:", 60),
    ]


def test_shortened_memory_report_still_counts_every_key() -> None:
    rare = (f"{a}:{b}:x" for a in ascii_letters for b in ascii_letters)
    prefixes = tally([*rare, *(f"job:{n}" for n in range(500))])

    compact(prefixes, 10)

    assert {prefix: usage.keys for prefix, usage in prefixes.items()} == {"job:": 500, "": 52 * 52}
