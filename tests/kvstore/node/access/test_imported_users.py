"""Users imported from Redis by the manual's recipe keep their permissions.

ACL DRYRUN compares random users with each installed Redis or Valkey, and with OTHER_SERVERS.
"""

import random
import re
import shutil
import subprocess
import sys
from collections.abc import Iterator, Sequence
from pathlib import Path
from typing import Any, Final

import pytest
import redis

from kvstore.errors import KVError
from kvstore.store.commands import registry
from kvstore.store.commands.dispatch import validate
from kvstore.testing import Cluster
from tests.compatibility.redis_files.make_dumps import running
from tests.compatibility.redis_files.test_servers import PROGRAMS
from tests.compatibility.redis_replies.histories import HistoryGenerator
from tests.support.program import ROOT

pytestmark = [
    *(pytest.mark.cluster, pytest.mark.proof),
    pytest.mark.skipif(not shutil.which("redis-cli"), reason="redis-cli is not installed"),
]

USERS: Final = 40
# The permissions of these commands may differ from Redis'.
EXCEPTIONS: Final = {"wait", "hgetex", "psync", "sync"}
KEY_PATTERNS: Final = ["a*", "[a-h]*", "?", "*s*", "{*", "*e*", "it's*", '"*', "\\*"]
CHANNEL_PATTERNS: Final = ["a", "a*", "?", "b*"]


def ask(client: redis.Redis, *requests: Sequence[str | bytes]) -> list[Any]:
    """Send a pipeline and return the raw replies, without redis-py's conversions."""
    client.response_callbacks.clear()
    pipeline = client.pipeline(transaction=False)
    for request in requests:
        pipeline.execute_command(*request)  # type: ignore[no-untyped-call]
    return pipeline.execute(raise_on_error=False)


def command_arities(client: redis.Redis) -> dict[str, int]:
    """Return the arity of each command and subcommand."""
    [rows] = ask(client, ["COMMAND"])
    return {each[0].decode().lower(): each[1] for row in rows for each in (row, *row[9])}


def random_rules(rng: random.Random, targets: Sequence[Sequence[str]]) -> list[str]:
    rules = [rng.choice(("+@all", "-@all"))]
    rules += [rng.choice("+-") + rng.choice(rng.choice(targets)) for _ in range(rng.randrange(12))]
    rules += rng.sample(["+select|1", "+get|A", "+publish|b"], rng.randrange(2))
    keys = [rng.choice(("~", "%R~", "%W~")) + each for each in rng.sample(KEY_PATTERNS, 5)]
    rules += rng.choice((keys, keys, [*keys, "%R~*"], ["allkeys"]))
    channels = [f"&{each}" for each in rng.sample(CHANNEL_PATTERNS, rng.randrange(3))]
    return rules + rng.choice((channels, ["allchannels"]))


def requests_to_try(arities: dict[str, int]) -> Iterator[list[bytes]]:
    """Yield valid requests for the commands that both servers have."""
    writer = HistoryGenerator(1, for_redis=False)
    candidates = [writer.random_args() for _ in range(1000)]
    candidates += [
        line.split()
        for line in (b"SELECT 1", b"GET a", b"PSUBSCRIBE a*", b"SUBSCRIBE a bc", b"EVAL x 2 a b")
    ]
    for name, arity in arities.items():
        args = name.encode().split(b"|")
        candidates.append(args + [b"b"] * (abs(arity) - len(args)))
    for argv in candidates:
        name = registry.full_command_name(argv).lower()
        try:
            command = validate(argv)
        except KVError:
            continue
        if name == "pfmerge" and len(argv) == 2:
            continue  # without a source, Redis forgets the flags of the destination
        # In Redis the pattern * does not match the empty key.
        is_comparable = name in arities and name not in EXCEPTIONS and b"" not in argv
        if is_comparable and ("|" in name or not command.subcommands):
            yield argv


def import_users(source_port: int, port: int, directory: Path) -> None:
    command = [sys.executable, str(ROOT / "cluster_manager.py"), "import"]
    command += [f"redis://127.0.0.1:{source_port}", f"--endpoints=127.0.0.1:{port}"]
    # The second import must find that all users are equal.
    first, second = (subprocess.check_output(command, cwd=directory, text=True) for _ in range(2))
    assert len(re.findall(r"\bu\d+[,.]", first)) == USERS, first
    assert "user" not in second


@pytest.mark.parametrize("program", PROGRAMS)
def test_users_imported_from_redis_keep_their_permissions(program: str, tmp_path: Path) -> None:
    rng = random.Random(1)
    with (
        running(program, tmp_path) as source,
        Cluster(nodes=1) as cluster,
        redis.Redis(port=source.address.port, protocol=2) as there,
        redis.Redis(port=(port := cluster.nodes[0].port), protocol=2) as here,
    ):
        arities = command_arities(there)
        subcommands = [name for name in arities if "|" in name]
        containers = [name.partition("|")[0] for name in subcommands]
        categories = [f"@{name.decode()}" for name in ask(there, ["ACL", "CAT"])[0]]
        targets = [sorted(arities), sorted(subcommands), sorted(containers), categories, categories]
        for number in range(USERS):
            selectors = [f"({' '.join(random_rules(rng, targets))})" for _ in range(number % 3)]
            rules = ["on", ">pw", *random_rules(rng, targets), *selectors]
            there.execute_command("ACL", "SETUSER", f"u{number}", *rules)

        import_users(source.address.port, port, tmp_path)

        here.execute_command("ACL", "SETUSER", "all", *(f"+{name}" for name in arities))
        requests = list(requests_to_try(arities))
        different = {}
        for number in range(USERS):
            sample = rng.sample(requests, 300)
            dry_runs = [[b"ACL", b"DRYRUN", b"u%d" % number, *argv] for argv in sample]
            replies = zip(dry_runs, ask(there, *dry_runs), ask(here, *dry_runs), strict=True)
            for request, theirs, ours in replies:
                if not isinstance(theirs, Exception) and (theirs == b"OK") != (ours == b"OK"):
                    different[request[3].upper()] = request, theirs, ours
        assert not different, "\n".join(map(str, different.values()))
