"""The special modes of redis-cli, such as --scan, --bigkeys and --pipe."""

import shutil
import subprocess

import pytest

from kvstore.protocol.resp import encode_request
from kvstore.settings.address import Address
from tests.support.processes.cluster import WAIT_TIMEOUT_S

pytestmark = [
    pytest.mark.cluster,
    pytest.mark.slow,
    pytest.mark.skipif(not shutil.which("redis-cli"), reason="redis-cli is not installed"),
]


def run(primary: Address, *args: str, stdin: bytes = b"") -> str:
    host, port = primary
    done = subprocess.run(
        ["redis-cli", "-h", host, "-p", str(port), *args],
        input=stdin,
        capture_output=True,
        timeout=WAIT_TIMEOUT_S,
    )
    assert done.returncode == 0, done.stderr
    return done.stdout.decode()


@pytest.fixture
def filled(primary: Address) -> Address:
    """Load a hundred keys with ``redis-cli --pipe``, and return the primary's address."""
    requests = [[b"SET", b"key:%d" % number, b"x" * number] for number in range(100)]
    output = run(primary, "--pipe", stdin=b"".join(map(encode_request, requests)))
    assert "errors: 0, replies: 100" in output
    return primary


def test_redis_cli_scan_lists_each_matching_key_once(filled: Address) -> None:
    lines = run(filled, "--scan", "--pattern", "key:1*").split()

    assert sorted(lines) == sorted(f"key:{n}" for n in range(100) if str(n)[0] == "1")


@pytest.mark.parametrize(
    ("option", "output"),
    [("--bigkeys", """'"key:99"' has 99 bytes"""), ("--memkeys", """'"key:99"' has""")],
)
def test_redis_cli_finds_the_largest_keys(option: str, output: str, filled: Address) -> None:
    summary = run(filled, option).partition("summary")[2]

    assert output in summary


def test_redis_cli_works_with_the_json_and_eval_flags(primary: Address) -> None:
    assert run(primary, "SET", "k", "1") == "OK\n"
    assert run(primary, "-3", "--json", "CONFIG", "GET", "databases") == '{"databases":"16"}\n'
    assert (
        run(primary, "--eval", "/dev/stdin", "k", ",", "2", stdin=b"return KEYS[1]..ARGV[1]")
        == "k2\n"
    )
