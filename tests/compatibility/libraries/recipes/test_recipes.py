"""Runs the recipes in examples/redis_py while one node is killed and then another is frozen.

Recipes run concurrently on one cluster, each in its own processes. The "secured" runs add TLS and
the ACL users from docs/REDIS_PY.md, and rewrite each URL as a list with one URL per node.
"""

import os
import re
import runpy
import shlex
import shutil
import sys
import time
from collections.abc import Callable, Mapping, Sequence
from contextlib import ExitStack
from dataclasses import dataclass
from functools import cache, partial
from pathlib import Path
from urllib.parse import quote

import pytest

from kvstore.redis import Redis
from kvstore.testing import Cluster, Node
from tests.compatibility.libraries.queues.projects import Process
from tests.compatibility.libraries.recipes.servers import secure_server
from tests.compatibility.releases.examples import example_files
from tests.support.program import run_program

ROOT = Path(__file__).parents[4]
PROGRAMS = Path(__file__).with_name("programs")
PAGE = (ROOT / "docs" / "REDIS_PY.md").read_text(encoding="utf-8").partition("\n## Recipes\n")[2]
FILES = example_files("redis_py")
STEPS = 3  # Each recipe must complete this many steps before and after each fault.
GIVE_UP_S = 120.0
PASSWORD = "p@ss,w;rd/"

pytestmark = [pytest.mark.cluster, pytest.mark.slow, pytest.mark.timeout(600)]
pytest.importorskip("celery")


@dataclass(frozen=True)
class Recipe:
    """A file in examples/redis_py, and how the test runs it."""

    file: str
    workload: str
    flags: Sequence[str] = ()  # Appended to the command that the file shows.
    packages: Sequence[str] = ()  # Installed only for this recipe, to pin older versions.
    has_jobs: bool = False
    subcommand: str = "worker"
    commands: Sequence[str] = ()  # Run instead of the command that the file shows.


def celery_recipe(*packages: str) -> Recipe:
    return Recipe("celery_app.py", "use_celery", ["--concurrency=1"], packages, has_jobs=True)


RECIPES = {
    "django": Recipe("settings.py", "use_django"),
    "django-redis": Recipe("settings.py", "use_django_redis"),
    "django-sessions": Recipe("settings.py", "use_django_sessions"),
    "secure": Recipe("secure.py", "use_secure"),
    "rq": Recipe("rq_app.py", "use_rq", has_jobs=True),
    # RQ's pool rebuilds the client from its arguments for each worker, and again for the scheduler.
    "rq-pool": Recipe("rq_app.py", "use_rq_scheduler", has_jobs=True, subcommand="worker-pool"),
    "dramatiq": Recipe("dramatiq_app.py", "use_dramatiq", ["--processes=1"], has_jobs=True),
    "arq": Recipe(
        "arq_app.py", "use_arq", packages=["arq>=0.26,<1", "redis==5.2.*"], has_jobs=True
    ),
    "celery-5.4": celery_recipe("celery==5.4.*", "kombu==5.4.*", "redis==5.2.*"),
    "celery-5.5": celery_recipe("celery==5.5.*", "kombu==5.5.*", "redis==5.2.*"),
    "celery-5.6": celery_recipe("celery==5.6.*", "kombu==5.6.*", "redis==6.4.*"),
    "celery-5.7": celery_recipe(),
    "tools-of-celery": Recipe(
        "celery_app.py",
        "use_celery_tools",
        has_jobs=True,
        commands=[
            "celery --app celery_tools_app worker --pool=solo --queues=celery",
            "celery --app celery_tools_app beat",
            "celery --app celery_tools_app --quiet beat --scheduler=redbeat.RedBeatScheduler",
            "celery --app celery_tools_app flower --unix_socket=http.sock",
        ],
    ),
    "limits": Recipe("rate_limits.py", "use_limits"),
    "lock": Recipe("accounts.py", "use_lock"),
    "fastapi": Recipe("web.py", "use_fastapi", ["--uds=http.sock"]),
}
# RUNS maps a run's name to its recipes, and to whether it uses TLS and ACL users.
_SECURED = {"secure", "django-sessions", "rq-pool", "celery-5.7", "tools-of-celery"}
RUNS = {
    "as-written": (RECIPES.keys() - _SECURED, False),
    "secured": (_SECURED, True),
    "rest-as-written": (_SECURED - {"secure"}, False),
    "rest-secured": (RECIPES.keys() - _SECURED, True),
}
CASES = [(run, name) for run, (names, _) in RUNS.items() for name in sorted(names)]


class Application:
    """Runs a recipe's workload and its worker or server, until ``stack`` closes."""

    def __init__(self, recipe: Recipe, code: str, directory: Path, stack: ExitStack) -> None:
        self._directory = shutil.copytree(PROGRAMS, directory, dirs_exist_ok=True)
        (directory / recipe.file).write_text(code)
        if recipe.packages:
            pip = (sys.executable, "-m", "pip", "install", "--quiet", "--no-deps", "--no-compile")
            run_program((*pip, "--target=.", *recipe.packages), directory, os.environ)
        environ = {**os.environ, "PYTHONPATH": f"{directory}{os.pathsep}{ROOT}"}
        environ |= {"REDIS_PASSWORD": PASSWORD, "FLOWER_UNAUTHENTICATED_API": "true"}
        # Other tests set this variable, and Celery would try to load those settings.
        environ.pop("DJANGO_SETTINGS_MODULE", None)
        commands = [["workloads", recipe.workload]]
        for line in recipe.commands or re.findall(r"^# \$ (.*)", code, re.MULTILINE):
            program, *args = shlex.split(line.replace(" worker ", f" {recipe.subcommand} "))
            commands.append([{"rq": "rq.cli"}.get(program, program), *args, *recipe.flags])
        self.workload, *self.servers = [
            stack.enter_context(
                Process([sys.executable, "-m", *command], directory, environ, directory / "log")
            )
            for command in commands
        ]

    def numbers(self, file: str) -> list[int]:
        path = self._directory / file
        return [int(token) for token in path.read_text().split()] if path.exists() else []

    def has_exited(self) -> bool:
        return self.workload.popen.poll() is not None


@dataclass(frozen=True)
class Outcome:
    steps: list[int]
    jobs: list[int]
    exit_statuses: list[int | None]  # The workload's comes first; None if still running.
    log: str


def for_cluster(code: str, nodes: Sequence[Node], first_database: int) -> str:
    """Rewrite a recipe to use the real addresses, and databases that no other recipe uses."""
    code = re.sub(r"(?<=:6379/)\d", lambda found: str(first_database + int(found[0])), code)
    code = re.sub(r"&failover_timeout=\d+", "", code)  # A busy machine may need longer.
    addresses = {name: f"{node.host}:{node.port}" for name, node in zip("abc", nodes, strict=True)}
    return re.sub(r"\b([abc]):6379", lambda found: addresses[found[1]], code)


def secured(code: str, authority: Path) -> str:
    """Rewrite a recipe to use TLS, an ACL user from the manual, and one URL per node."""
    user = "celery" if "celery" in code else "app"
    separator = '", "' if "LOCATION" in code else ";"

    def urls(found: re.Match[str]) -> str:
        login, rest = f"{user}:{quote(PASSWORD, safe='')}", f"{found[1]}&ssl_ca_certs=ca.pem"
        return separator.join(f"rediss://{login}@{node}:6379{rest}" for node in "abc")

    code = re.sub(r"redis://a:6379,b:6379,c:6379([^'\"]*)", urls, code)
    return code.replace("ca.pem", str(authority))


def create_users(cluster: Cluster) -> None:
    with Redis.from_url(cluster.url) as admin:
        for line in re.findall(r"^ACL SETUSER .*", PAGE, re.MULTILINE):
            admin.execute_command(*line.replace("PASSWORD", PASSWORD).split())


def wait_for_each(running: list[Application], is_done: Callable[[Application], bool]) -> None:
    """Wait until all are done. Drop those that time out or exit, so that only their tests fail."""
    until_s = time.monotonic() + GIVE_UP_S
    while time.monotonic() < until_s and not all(is_done(a) or a.has_exited() for a in running):
        time.sleep(0.1)
    running[:] = filter(is_done, running)


def wait_for_steps(running: list[Application]) -> None:
    goals = {each: len(each.numbers("steps")) + STEPS for each in running}
    wait_for_each(running, lambda each: len(each.numbers("steps")) >= goals[each])


@pytest.fixture(scope="module")
def outcomes(tmp_path_factory: pytest.TempPathFactory) -> Callable[[str], Mapping[str, Outcome]]:
    return cache(partial(run_recipes, tmp_path_factory))


def run_recipes(tmp_path_factory: pytest.TempPathFactory, run: str) -> Mapping[str, Outcome]:
    names, is_secured = RUNS[run]
    recipes = {name: recipe for name, recipe in RECIPES.items() if name in names}
    files, args = FILES, []
    if is_secured:
        authority, args = secure_server(tmp_path_factory.mktemp("tls"))
        files = {name: secured(code, authority) for name, code in FILES.items()}
    with Cluster(3, args=args) as cluster, ExitStack() as stack:
        create_users(cluster)
        primary = cluster.primary()
        nodes = sorted(cluster.nodes, key=lambda node: node is not primary)
        applications = {
            name: Application(
                recipe,
                for_cluster(files[recipe.file], nodes, 0 if name.startswith("django") else number),
                tmp_path_factory.mktemp(name),
                stack,
            )
            for number, (name, recipe) in enumerate(recipes.items())
        }
        running = list(applications.values())
        wait_for_steps(running)

        # Clients use the first healthy node in their URL, so each fault hits the node in use.
        for fault, node in ((cluster.kill, nodes[0]), (cluster.freeze, nodes[1])):
            fault(node)
            wait_for_steps(running)
            cluster.heal()
        wait_for_steps(running)  # The thawed node now reads the stale requests in its sockets.

        for each in running:
            each.workload.send([0])
        wait_for_each(running, Application.has_exited)
        return {
            name: Outcome(
                each.numbers("steps"),
                each.numbers("sent"),
                [process.popen.poll() for process in (each.workload, *each.servers)],
                "\n".join(each.workload.output_lines()),
            )
            for name, each in applications.items()
        }


@pytest.mark.parametrize(("run", "name"), CASES)
def test_each_redis_py_recipe_does_its_work_exactly_once_despite_a_node_failure(
    run: str, name: str, outcomes: Callable[[str], Mapping[str, Outcome]]
) -> None:
    outcome = outcomes(run)[name]
    workload_status, *server_statuses = outcome.exit_statuses

    assert workload_status == 0, outcome.log
    assert all(status is None for status in server_statuses), outcome.log
    assert not re.search("Error|Traceback|NotExactlyOnce|p@ss|p%40ss", outcome.log), outcome.log
    assert outcome.steps == list(range(1, len(outcome.steps) + 1))
    assert outcome.jobs == (outcome.steps if RECIPES[name].has_jobs else [])


def test_every_documented_redis_py_recipe_has_a_test() -> None:
    assert {recipe.file for recipe in RECIPES.values()} == set(FILES)
    assert {*re.findall(r"```python\n(.*?)```", PAGE, re.DOTALL)} <= {*FILES.values()}
    assert [name for name in FILES if name not in PAGE] == []


def test_every_celery_release_that_the_adapter_accepts_has_a_test() -> None:
    import celery
    import kombu

    from kvstore.redis.celery import TESTED_RELEASES

    oldest, *_, newest = TESTED_RELEASES

    assert [name for name in RECIPES if name.startswith("celery")] == [
        f"celery-{r}" for r in TESTED_RELEASES
    ]
    assert f"Celery and kombu {oldest} to {newest}" in PAGE
    for package in (celery, kombu):
        assert package.__version__.startswith(f"{newest}."), "install requirements-dev.txt"
        assert (
            f"{package.__name__}[redis]=={newest}.*" in (ROOT / "requirements-dev.txt").read_text()
        )


@pytest.mark.parametrize("package", ["celery", "kombu"])
@pytest.mark.parametrize("version", ["5.3.6", "5.8.0rc1", "5.70.0"])
def test_celery_adapter_refuses_an_untested_release_and_says_what_to_install(
    package: str, version: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(f"{package}.__version__", version)

    with pytest.raises(ImportError, match=f"not with {package} {version}. Run pip install"):
        runpy.run_path(str(ROOT / "kvstore" / "redis" / "celery.py"))
