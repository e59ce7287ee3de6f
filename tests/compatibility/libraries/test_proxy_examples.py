"""The programs in examples/proxy and examples/agents, run through a real proxy.

Those of examples/proxy are skipped without their library.
"""

import os
import shlex
import shutil
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path

import pytest
import redis

from benchmarks.harness.libraries import build_go, go_path
from benchmarks.harness.library_tables import LIBRARY_DEFAULTS
from kvstore.testing import Cluster
from tests.compatibility.releases.examples import example_files
from tests.support.processes.cluster import WAIT_TIMEOUT_S
from tests.support.processes.proxy import ProxyProcess
from tests.support.program import run_program

FILES = {
    "redis-py": "redis_py.py",
    "ioredis": "ioredis.mjs",
    "redis-rb": "redis_rb.rb",
    "Sidekiq": "sidekiq.rb",
    "phpredis": "phpredis.php",
    "go-redis": "go_redis.go",
}
LANGUAGES = {".py": "python", ".mjs": "javascript", ".rb": "ruby", ".php": "php", ".go": "go"}
PROGRAMS = example_files("proxy")
EXAMPLES = {library: PROGRAMS[file] for library, file in FILES.items()}
# Commands that succeed if the library is installed.
PROBES = {
    "ioredis": ["npm", "--version"],
    "redis-rb": ["ruby", "-e", "gem 'redis'"],
    "Sidekiq": ["ruby", "-e", "gem 'sidekiq'"],
    "phpredis": ["php", "--ri", "redis"],
    "go-redis": ["go", "version"],
}


def test_each_proxy_example_is_tested_and_uses_the_settings_that_the_manual_advises() -> None:
    assert {*PROGRAMS} == {*FILES.values()}
    for library, text in EXAMPLES.items():
        assert LIBRARY_DEFAULTS[library].cure in text, library


@pytest.fixture(scope="module")
def proxy() -> Iterator[ProxyProcess]:
    with Cluster(1) as cluster, ProxyProcess([f"127.0.0.1:{cluster.nodes[0].port}"]) as running:
        yield running


def is_installed(library: str) -> bool:
    if (probe := PROBES.get(library)) is None:
        return True
    if not shutil.which(probe[0]) or subprocess.run(probe, capture_output=True).returncode:
        return False
    source = Path("src", "github.com", "redis", "go-redis")
    return library != "go-redis" or any((path / source).exists() for path in go_path())


@pytest.mark.cluster
@pytest.mark.slow
@pytest.mark.proof
@pytest.mark.parametrize(
    "library",
    # Go compiles its standard library first, which can take a minute.
    [pytest.param(name, marks=[pytest.mark.exhaustive] * (name == "go-redis")) for name in FILES],
)
def test_each_proxy_example_increments_the_counter_exactly_once(
    library: str, request: pytest.FixtureRequest, tmp_path: Path
) -> None:
    if not is_installed(library):
        pytest.skip(f"{library} is not installed")
    proxy = request.getfixturevalue("proxy")
    language = LANGUAGES[Path(FILES[library]).suffix]
    assert EXAMPLES[library].count("6379") == 1
    source = EXAMPLES[library].replace("6379", str(proxy.port))
    if language == "go":
        command = [str(build_go(source, tmp_path))]
    elif language == "javascript":
        (tmp_path / "node_modules").symlink_to(request.getfixturevalue("node_modules"))
        command = ["node", "--input-type=module"]
    else:
        command = [sys.executable if language == "python" else language]

    with redis.Redis(*proxy.address, socket_timeout=None) as client:
        client.set("visits", 41)
        done = subprocess.run(
            command,
            input=source,
            cwd=tmp_path,
            capture_output=True,
            text=True,
            timeout=WAIT_TIMEOUT_S,
        )

        assert done.returncode == 0, done.stderr
        assert done.stdout.splitlines()[-1] == "42"  # Sidekiq prints log lines first.
        assert client.get("visits") == b"42"


@pytest.mark.cluster
@pytest.mark.slow
@pytest.mark.proof
@pytest.mark.exhaustive
@pytest.mark.timeout(600)
def test_langgraph_example_continues_its_conversation_in_a_second_run(
    proxy: ProxyProcess, tmp_path: Path
) -> None:
    source = example_files("agents")["langgraph_app.py"]
    packages = shlex.split(source.partition("\n")[0].removeprefix("# pip install "))
    pip = (sys.executable, "-m", "pip", "install", "--quiet", "--no-compile", "--target=.")
    run_program((*pip, *packages), tmp_path, os.environ)
    (tmp_path / "app.py").write_text(source.replace("6379", str(proxy.port)))

    outputs = [run_program((sys.executable, "app.py"), tmp_path, os.environ) for _ in range(2)]

    turn = ["hello", "You said: hello"]
    assert [output.splitlines()[-1] for output in outputs] == [str(turn), str(turn * 2)]
