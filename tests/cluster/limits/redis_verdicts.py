"""The verdicts of Redis 7.0 on the rows of the limits matrix. To record them again:

python -m tests.cluster.limits.redis_verdicts
"""

import tempfile
from collections.abc import Sequence
from functools import cache
from pathlib import Path
from typing import Final

from tests.cluster.limits.cells import Runner
from tests.cluster.limits.columns import REDIS_COLUMNS
from tests.cluster.limits.rows import ROWS
from tests.cluster.limits.servers import Redis, running_redis

RECORDED: Final = Path(__file__).with_name("redis_verdicts.tsv")
_NO_CELL: Final = "-"

Verdicts = dict[str, dict[str, str]]  # Maps a row name and a column name to a verdict.


def ask_redis(redis: Redis, columns: Sequence[str] = REDIS_COLUMNS) -> Verdicts:
    """Run the rows that Redis supports under these limits, and return Redis' verdicts."""
    runner, found = Runner(redis), {}
    for row in ROWS:
        if not row.like:
            replies = str(runner.unlimited(row)[1].replies)
            assert "unknown" not in replies and "wrong number" not in replies, (row.name, replies)
            cells = {column: runner.cell(row, column) for column in columns}
            found[row.name] = {at: cell.verdict if cell else _NO_CELL for at, cell in cells.items()}
    return found


@cache
def recorded() -> Verdicts:
    (*columns, _), *rows = (line.split("\t") for line in RECORDED.read_text().splitlines())
    return {name: dict(zip(columns, verdicts, strict=True)) for *verdicts, name in rows}


def main() -> None:
    with tempfile.TemporaryDirectory() as directory, running_redis(Path(directory)) as redis:
        version, verdicts = redis.info("server")["redis_version"], ask_redis(redis)
    lines = [(*REDIS_COLUMNS, f"Redis {version}")]
    lines += [(*by_column.values(), name) for name, by_column in verdicts.items()]
    RECORDED.write_text("".join("\t".join(line) + "\n" for line in lines))


if __name__ == "__main__":
    main()
