"""The limit on the nesting of untrusted JSON."""

import json
import random

import pytest

from raft.util.json_input import parse_json


def random_value(rng: random.Random, depth_max: int) -> object:
    def text() -> str:
        return "".join(rng.choices('"\\[]{} \u00e9\ud800', k=rng.randrange(5)))

    if not depth_max or rng.random() < 0.2:
        return text()
    items = [random_value(rng, depth_max - 1) for _ in range(rng.randrange(4))]
    return items if rng.random() < 0.5 else {text(): each for each in items}


def depth_of(value: object) -> int:
    items = [*value.values()] if isinstance(value, dict) else value
    return 1 + max(map(depth_of, items)) if isinstance(items, list) and items else 0


def test_depth_counts_neither_brackets_in_strings_nor_empty_containers() -> None:
    rng = random.Random(1)
    for _ in range(500):
        value = random_value(rng, 5)
        text = json.dumps(value, ensure_ascii=rng.random() < 0.5, indent=rng.choice([None, 1]))
        depth = depth_of(value)

        assert parse_json(text, depth_max=depth) == value
        if depth:
            with pytest.raises(ValueError, match="nested more than"):
                parse_json(text, depth_max=depth - 1)
