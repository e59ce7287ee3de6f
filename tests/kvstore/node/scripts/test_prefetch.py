"""Prefetching lets scripts iterate over keys in few round trips, and fetches few unused keys."""

import random
from collections.abc import Iterable, Iterator, Sequence
from uuid import UUID

import pytest

from kvstore.node.scripts.prefetch import AccessPattern, Prefetcher
from kvstore.protocol.replies import Double, Pairs, Reply, SetReply

IDS = [b"%d" % number for number in range(3000, 0, -1)]
RNG = random.Random(1)
UUIDS = [str(UUID(int=RNG.getrandbits(128))).encode() for _ in range(3000)]


class Script:
    """A model of a script that reads keys. It counts the worker's round trips to the server."""

    def __init__(self, *replies: Reply, ahead: Prefetcher | None = None) -> None:
        """``replies`` are the replies that the script has already received."""
        self.ahead = ahead or Prefetcher()
        for reply in replies:
            self.ahead.observe_reply(reply)
        self.came: dict[bytes, AccessPattern] = {}  # the prefetched keys that are still unused
        self.known: set[bytes] = set()
        self.questions_count = 0

    def need(self, *keys: bytes) -> None:
        lacking = []
        for key in set(keys) - self.known:
            if key in self.came:
                self.came.pop(key).used += 1
            else:
                lacking.append(key)
            self.known.add(key)
        for key in lacking:
            new = self.ahead.predict_keys(key, lambda e: e not in self.known and e not in self.came)
            for walk in new.values():
                walk.prefetched += 1
            self.came |= new
        self.questions_count += bool(lacking)

    def take(self, queue: Sequence[bytes], at: int) -> None:
        """Simulate one script that pops the job id ``queue[at]`` and reads that job's key."""
        self.ahead.observe_pop(queue[at], iter(queue[at + 1 : at + 64]))
        self.need(b"job:" + queue[at])
        self.ahead.end_script()

    def go(self, names: Iterable[bytes]) -> Script:
        for name in names:
            self.need(name)
        return self


@pytest.mark.slow
@pytest.mark.parametrize(
    "reply, elements",
    [
        (IDS, IDS),
        (IDS, IDS[::-1]),
        (UUIDS, UUIDS),
        (UUIDS, [each for at, each in enumerate(UUIDS) if at % 10]),
        (SetReply(UUIDS), UUIDS),
        (Pairs((each, Double(7)) for each in UUIDS), UUIDS),
        ([arg for each in UUIDS for arg in (each, b"17.5")], UUIDS),
        ({b"field %d" % at: each for at, each in enumerate(UUIDS)}, UUIDS),
        ([[b"%d-0" % at, [b"name", b"mail", b"id", each]] for at, each in enumerate(UUIDS)], UUIDS),
        ([b"0", UUIDS], UUIDS),
        ([b"repeat:%b:%d" % (each, at) for at, each in enumerate(UUIDS)],) * 2,
        ([b"https://example.com/%b/" % each for each in UUIDS],) * 2,
    ],
    ids=[
        "list",
        "falling",
        "uuids",
        "most",
        "set",
        "pairs",
        "scores",
        "hash",
        "stream",
        "scan",
        "colons",
        "urls",
    ],
)
@pytest.mark.parametrize("name", [b"bull:queue1:%b", b"{q}/%b:logs", b"%b", b"%b.v2"])
def test_script_that_looks_up_a_list_of_ids_needs_few_fetches(
    reply: Reply, elements: Sequence[bytes], name: bytes
) -> None:
    script = Script(reply)

    script.go(name % element for element in elements)

    assert script.questions_count < 30  # without prefetching there would be 3,000
    assert len(script.came) < len(elements) / 9


@pytest.mark.parametrize("elements", [IDS, UUIDS], ids=["numbers", "uuids"])
def test_script_needs_few_fetches_even_if_key_names_have_no_separator(
    elements: Sequence[bytes],
) -> None:
    script = Script(elements).go(b"job%b" % element for element in elements)

    assert script.questions_count < 30


@pytest.mark.parametrize(
    "numbers", [range(1, 3000), range(3000, 0, -1), range(0, 300_000, 100)], ids=str
)
def test_script_that_reads_consecutively_numbered_keys_needs_few_fetches(
    numbers: Iterable[int],
) -> None:
    script = Script().go(b"job:%d:data" % number for number in numbers)

    assert script.questions_count < 30
    assert len(script.came) <= 256


def test_script_that_reads_several_keys_per_job_needs_few_fetches() -> None:
    """BullMQ deletes several such keys with each job."""
    script = Script(UUIDS)

    for element in UUIDS:
        script.need(b"q:" + element)
        script.need(*(b"q:%b:%b" % (element, part) for part in (b"logs", b"lock", b"processed")))

    assert script.questions_count < 50
    assert not script.came


def test_script_that_alternates_between_two_job_lists_needs_few_fetches() -> None:
    others = [b"mail-" + each for each in UUIDS]
    script = Script(UUIDS, others)

    script.go(b"job:" + each for both in zip(UUIDS, others, strict=True) for each in both)

    assert script.questions_count < 50
    assert not script.came


def test_script_needs_few_fetches_even_with_other_commands_between_its_lookups() -> None:
    script = Script(UUIDS)

    for element in UUIDS:
        script.need(b"job:" + element)
        script.ahead.observe_reply([b"name", b"mail", b"to", element])

    assert script.questions_count < 30


def test_second_script_with_the_same_access_pattern_needs_almost_no_fetches() -> None:
    first = Script(UUIDS).go(b"job:" + each for each in UUIDS[:100])
    first.ahead.end_script()

    second = Script(UUIDS[200:300], ahead=first.ahead).go(b"job:" + each for each in UUIDS[200:300])

    assert second.questions_count < 4


def test_scripts_need_few_fetches_again_when_their_key_access_becomes_predictable() -> None:
    ahead = Prefetcher()
    for at in range(0, 500, 50):  # other consumers have taken the jobs in between
        Script(ahead=ahead).take(UUIDS, at)
    script = Script(ahead=ahead)

    for at in range(1000, 2000):
        script.take(UUIDS, at)

    assert script.questions_count < 50


# ---- Wrong guesses -----------------------------------------------------------------------------


@pytest.mark.parametrize("elements", [[], UUIDS, IDS], ids=["no list", "uuids", "numbers"])
def test_script_that_reads_random_keys_fetches_almost_no_unneeded_keys(
    elements: Sequence[bytes],
) -> None:
    rng = random.Random(3)

    script = Script(elements).go(b"job:" + each for each in rng.sample(elements or IDS, 1000))

    assert len(script.came) < 30


def test_prefetching_stops_if_scripts_never_use_the_prefetched_keys() -> None:
    ahead = Prefetcher()
    for at in range(0, 3000, 10):
        script = Script(UUIDS[at : at + 10], ahead=ahead).go([b"job:" + UUIDS[at]])
        ahead.end_script()
        assert at == 0 or not script.came


@pytest.mark.parametrize("seed", range(20))
@pytest.mark.slow
def test_script_fetches_at_most_about_two_unneeded_keys_per_key_used(seed: int) -> None:
    rng = random.Random(seed)
    script = Script(UUIDS, IDS)
    for _ in range(100):
        elements, start = rng.choice((UUIDS, IDS)), rng.randrange(3000)
        stop, step = start + rng.choice((1, 3, 30, 300)), rng.choice((1, 1, 2, 7))
        name = rng.choice((b"job:%b", b"job:%b:logs", b"q1:%b"))
        script.go(name % element for element in elements[start:stop:step])

    assert len(script.came) < 2 * len(script.known) + 50


def test_script_predicts_its_next_keys_without_scanning_a_whole_long_reply() -> None:
    class Long(list[bytes]):
        seen = 0

        def __iter__(self) -> Iterator[bytes]:
            for each in super().__iter__():
                self.seen += 1
                yield each

    elements = Long(UUIDS)
    script = Script(elements)
    assert elements.seen == 0

    script.go([b"config"])

    assert elements.seen <= 500


@pytest.mark.parametrize(
    "name", [b":" * 60_000, b"1a" * 30_000, b"", b"\xff:\x00", b"::1::"], ids=len
)
def test_unusual_key_names_cause_little_prefetching(name: bytes) -> None:
    script = Script(UUIDS, [b"", b":", b"1", b"\x00"])

    script.go([name, name + b"1", b"1" + name])

    assert len(script.came) < 20


def test_scripts_that_each_pop_one_numbered_job_need_few_fetches() -> None:
    script = Script()

    for number in range(1, 200):
        script.take([b"%d" % number], 0)

    assert script.questions_count < 15
