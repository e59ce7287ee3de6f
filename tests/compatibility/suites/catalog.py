"""The suites, each divided into parts. A part is what runs on one new cluster.

Before you add a suite, read its configuration: which addresses it uses, and which files it writes.
It finds the server at 127.0.0.1:6379, and may flush or reconfigure it.
"""

from collections.abc import Mapping
from dataclasses import dataclass, field
from typing import Final, NamedTuple

from tests.compatibility.suites.downloads import BOTTLENECK, REDIS_TESTS, Download, python_source
from tests.compatibility.suites.frameworks import Framework, Mocha, Pytest, RedisTcl
from tests.support.sampling import run_seed


class Edit(NamedTuple):
    """A replacement in one of the unpacked files of a suite."""

    file: str
    old: str
    new: str


@dataclass(frozen=True)
class Suite:
    name: str
    source: Download
    # What is unpacked from the source archive. A Python library itself comes from its wheel.
    members: tuple[str, ...]
    framework: Framework
    # The arguments that select the tests of each part, separated by blanks.
    parts: Mapping[str, str]
    variables: Mapping[str, str] = field(default_factory=dict)
    edits: tuple[Edit, ...] = ()


class Part(NamedTuple):
    name: str
    suite: Suite
    files: list[str]


def _modules(directory: str, names: str) -> str:
    return " ".join(f"{directory}/test_{name}.py" for name in names.split())


_CANVAS: Final = "t/integration/test_canvas.py"
_KOMBU_EXPIRY: Final = "t/integration/test_redis.py::test_RedisQueueExpiration"
_REDIS_PY_DATA: Final = "commands encoding function hash pipeline scripting"
_REDIS_PY_CLIENTS: Final = "connection_pool lock monitor pubsub"
# The other units start their own servers, or are about Redis' memory.
_REDIS_UNITS: Final = """
    bitfield bitops dump expire functions geo hyperloglog info-command introspection introspection-2
    keyspace latency-monitor multi other pause protocol pubsub quit scan scripting slowlog sort
    tracking type/hash type/incr type/list type/list-3 type/set type/stream type/stream-cgroups
    type/string type/zset
"""

SUITES: Final = (
    Suite(
        "celery",
        python_source("celery"),
        ("t", "pyproject.toml"),
        Pytest("-p", "celery.contrib.pytest"),
        {
            "chords": f"{_CANVAS}::test_chord -k not((error)or(errback)or(large))",
            "chord-errors": f"{_CANVAS}::test_chord -k (error)and(not(errback))",
            "chord-errbacks": f"{_CANVAS}::test_chord -k errback",
            "large-chords": f"{_CANVAS}::test_chord -k large",
            "groups": f"{_CANVAS}::test_group {_CANVAS}::test_result_set",
            "chains": f"{_CANVAS}::test_chain {_CANVAS}::test_link_error t/integration/test_group_chains.py",
            "signatures": f"{_CANVAS}::test_signature_serialization {_CANVAS}::test_xmap_xstarmap {_CANVAS}::test_stamping_mechanism",
            "tasks": _modules("t/integration", "tasks inspect"),
            "backend": _modules("t/integration", "redis_backend connection_recovery"),
        },
        {"TEST_BROKER": "redis://", "TEST_BACKEND": "redis://", "C_FORCE_ROOT": "1"},
    ),
    Suite(
        "kombu",
        python_source("kombu"),
        ("t", "setup.cfg"),
        Pytest("--timeout=60"),
        {
            "transport": f"{_modules('t/integration', 'redis redis_brpop_qos')} --deselect={_KOMBU_EXPIRY}",
            "expiry": _KOMBU_EXPIRY,
        },
    ),
    Suite(
        "channels_redis",
        python_source("channels_redis"),
        ("tests", "setup.cfg"),
        Pytest(),
        {"layers": _modules("tests", "core pubsub")},
    ),
    Suite(
        "redis-py",
        python_source("redis"),
        ("tests", "pyproject.toml"),
        Pytest("-m", "not (onlycluster or redismod or ssl or replica or cp_integration)"),
        {
            "data": _modules("tests", _REDIS_PY_DATA),
            "clients": _modules(
                "tests", f"{_REDIS_PY_CLIENTS} cache keyspace_notifications multiprocessing"
            ),
            "asyncio-data": _modules("tests/test_asyncio", _REDIS_PY_DATA),
            "asyncio-clients": _modules("tests/test_asyncio", f"{_REDIS_PY_CLIENTS} cwe_404"),
        },
    ),
    Suite(
        "limits",
        python_source("limits"),
        ("tests", "pytest.ini"),
        # Its own options need plugins for Docker and coverage, and turn warnings into errors.
        Pytest("-oaddopts=", "-ofilterwarnings=", "--timeout=60", "-mredis", "-knot uds"),
        {
            "threads": _modules("tests", "strategy storage") + " tests/integration",
            "asyncio": _modules("tests/aio", "strategy storage"),
        },
        edits=(
            # The suite would look for the machine's address, and start its servers with Docker.
            Edit(
                "tests/conftest.py",
                "(host_ip_env, docker_services):\n    return docker_services",
                "():\n    from unittest.mock import Mock\n    return Mock()",
            ),
            *(
                Edit(f"tests/{module}.py", "7379", "6379")
                for module in ("conftest", "utils", "test_storage", "aio/test_storage")
            ),
        ),
    ),
    Suite(
        "bottleneck",
        BOTTLENECK,
        ("lib", "test", "package.json"),
        Mocha(),
        {
            "cluster": "test/cluster.js test/ioredis.js",
            "limiter": "test/general.js test/group.js test/priority.js test/promises.js "
            "test/retries.js test/stop.js",
        },
        {
            "DATASTORE": "ioredis",
            "REDIS_HOST": "127.0.0.1",
            "REDIS_PORT": "6379",
        },
    ),
    Suite(
        "redis",
        REDIS_TESTS,
        ("tests",),
        RedisTcl(),
        {unit.removeprefix("type/"): unit for unit in _REDIS_UNITS.split()},
        edits=(
            # The suite has no option for the seed of its random tests.
            Edit("tests/test_helper.tcl", "set dir ", f"expr srand({run_seed()}); set dir "),
            # Two collections are filled outside of any test, with three requests for each element.
            Edit("tests/unit/sort.tcl", " 10000 ", " 2000 "),
        ),
    ),
)
PARTS: Final = {
    f"{suite.name}/{name}": Part(f"{suite.name}/{name}", suite, files.split())
    for suite in SUITES
    for name, files in suite.parts.items()
}
# The parts that CI runs. They take about five minutes on two cores, with their downloads.
IN_CI: Final = (
    *("celery/backend", "kombu/transport", "channels_redis", "redis-py/data", "redis-py/clients"),
    *("redis/list", "redis/multi", "redis/pubsub", "redis/stream-cgroups"),
)
