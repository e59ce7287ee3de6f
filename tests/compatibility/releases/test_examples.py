"""A program that follows the user docs of the last release works with today's code.

These tests read that release's pages from the Git history, run their examples, and look for the
names that they show. Today's examples in Python and today's transcripts are run along with them.

``GROUPS`` assigns each code block to the test that runs it, and ``NOT_RUN`` lists the rest with
reasons. All machines of an example share one network namespace (``terminal.py``).
"""

import pkgutil
import re
import shlex
import subprocess
import sys
from contextlib import closing
from pathlib import Path
from typing import Final

import pytest

from tests.compatibility.releases.examples import (
    NOT_RUN_TODAY,
    RECIPES,
    Example,
    matches,
    released_example_files,
    released_examples,
    released_on_page,
    released_pages,
    todays_examples,
)
from tests.compatibility.releases.terminal import HOSTS, Terminal
from tests.compatibility.releases.test_todays_examples import PAGES, shell_blocks, type_page
from tests.raft.support.released import LAST_RELEASE, cached_tree
from tests.support.processes.cluster import eventually
from tests.support.program import ROOT

pytestmark = [pytest.mark.proof]

# An example belongs to the first pattern, in NOT_RUN and then GROUPS, that ``matches`` it.
NOT_RUN: Final = {
    r"-m pytest|pip install (-q )?\.\n": "tests/project/test_readme.py and tests/project/test_packaging.py install",
    r"\.venv/bin/python kv_store_server\.py": "needs three terminals; tests/project/test_readme.py opens them",
    r"docker ": "needs a container engine",
    r"^docs/QUICKSTART.md text\n": "the output of a command",
    r"^\S+ javascript": "needs npm; tests/compatibility/libraries has ioredis",
}
GROUPS: Final = {
    "raft": r"^raft/README",
    "json": r"^\S+ json",
    "doctest": r"\n>>> ",
    "transcript": r"^\S+ \n(\$ |SESSION OPEN|CONFIG SET|ACL SETUSER)",
    "watch": r"kv\.watch\(",
    "django": r"INSTALLED_APPS|django[._]",
    "program": r"^\S+ python",
}
START: Final = "python cluster_manager.py --action start"
STATUS: Final = "python cluster_manager.py --action status --wait"


def examples_in_groups() -> list[Example]:
    return [
        each
        for each in (*released_examples(), *todays_examples())
        if each.page == "raft/README.md"
        or not (each.is_shell or any(matches(pattern, each) for pattern in NOT_RUN_TODAY))
    ]


def group(name: str) -> list[str]:
    """Return the distinct examples of a group, those of the last release first."""
    patterns = {**dict.fromkeys(NOT_RUN, ""), **{p: n for n, p in GROUPS.items()}}
    found = [
        each.text
        for each in examples_in_groups()
        if next((n for p, n in patterns.items() if matches(p, each)), None) == name
    ]
    assert found, name
    return list(dict.fromkeys(found))


def test_every_released_doc_example_is_tested_or_explicitly_exempt() -> None:
    patterns = *NOT_RUN, *GROUPS.values()

    assert [e for e in examples_in_groups() if not any(matches(p, e) for p in patterns)] == []


def test_released_examples_that_other_tests_run_are_unchanged() -> None:
    """Those tests run today's text. If you change one of these, let them run the old text too."""
    elsewhere = rf"{RECIPES}|^docs/LIBRARIES.md ini\nsession"
    released = {each.text for each in released_examples() if matches(elsewhere, each)}
    files = released_example_files()

    assert released and released <= {each.text for each in todays_examples()}
    assert files and [path for path in files if (ROOT / path).read_text() != files[path]] == []


def start_machines(terminal: Terminal) -> None:
    join = ",".join(f"{host}:6379" for host in HOSTS)
    server = f"python kv_store_server.py --host 0.0.0.0 --bootstrap-expect 3 --join {join}"
    for host in HOSTS:
        terminal.start_on(host, server)
    terminal.run(f"{STATUS} --endpoints {join}")


# ---- Names ---------------------------------------------------------------------------------------


def read_shown_code() -> str:
    """Return the code blocks and the inline code of the last release's user docs."""
    pages = dict(released_pages())
    # The rest of these two pages is for those who change the code.
    pages["raft/README.md"] = re.sub(r"(?m)^\| `\w+(/|\.py)`.*", "", pages["raft/README.md"])
    guide = pages["docs/TESTING_GUIDE.md"]
    pages["docs/TESTING_GUIDE.md"] = re.findall(
        r"(?s)## Test your application.*?(?=\n## |$)", guide
    )[0]
    spans = re.findall(r"(?s)```.*?```|`[^`]+`", "\n".join(pages.values()))
    return "\n".join((*spans, *released_example_files().values()))


def test_import_paths_in_the_released_docs_still_resolve() -> None:
    code = read_shown_code()
    paths = {*re.findall(r"(?<![\w/.-])(?:kvstore|raft)(?:\.\w+)+", code)}
    paths |= {*map(".".join, re.findall(r"from ((?:kvstore|raft)[\w.]*) import (\w+)", code))}
    # The top-level programs offer these names, whatever the docs show.
    classes = "KeyValueStore", "ReplicationLog", "NodeRole", "NodeInfo", "TCPServer"
    paths |= {f"kv_store_server.{name}" for name in classes}
    paths |= {"example_client.KVStoreClient", "cluster_manager.ClusterManager"}

    assert "kvstore.errors.MismatchError" in paths
    for path in paths:
        if path.startswith("kvstore.django."):  # Importing these needs Django's settings.
            module, _, name = path.rpartition(".")
            assert f"class {name}(" in (ROOT / f"{module.replace('.', '/')}.py").read_text()
        else:
            pkgutil.resolve_name(path)


def test_flags_members_and_keywords_in_the_released_docs_still_exist() -> None:
    """``--help`` is a user doc too, so every flag counts."""
    script = Path(__file__).with_name("public_names.py")
    released, todays = (
        {*subprocess.check_output([sys.executable, script], cwd=tree, text=True).splitlines()}
        for tree in (cached_tree(LAST_RELEASE), ROOT)
    )
    words = {*re.findall(r"\w+", code := read_shown_code()), *re.findall(r"\w+=", code)}
    shown = {line for line in released if " --" in line or {*line.split()[1:]} <= words}

    assert {"cluster_manager status --json", "kvstore KVStoreClient set ttl_s="} <= shown
    assert sorted(shown - todays) == []


def test_commands_codes_fields_and_metrics_in_the_released_docs_are_still_in_the_source() -> None:
    """Such a name is in capitals, or has an underscore."""

    def read_words(tree: Path) -> set[str]:
        paths = (*tree.glob("*.py"), *tree.glob("kvstore/**/*.py"), *tree.glob("raft/**/*.py"))
        return {word for path in paths for word in re.findall(r"\w+", path.read_text())}

    shown = {*re.findall(r"\b(?:[A-Z]{3,}|[A-Za-z]+_\w+)\b", read_shown_code())}
    shown &= read_words(cached_tree(LAST_RELEASE))

    assert {"HGETALL", "NODE_DOWN", "state_hash", "KV_ENDPOINTS"} <= shown
    assert sorted(shown - read_words(ROOT)) == []


# ---- The shell commands of the manual ------------------------------------------------------------


@pytest.mark.cluster
def test_shell_commands_of_the_released_manual_still_succeed(
    tmp_path_factory: pytest.TempPathFactory,
) -> None:
    """A page runs only if its commands have changed: ``test_todays_examples.py`` runs the rest."""
    for page, blocks in shell_blocks(released_examples()).items():
        todays = (each.text for each in PAGES.get(page, ()))
        # Searching an iterator also checks the order.
        if not all(each.text in todays for each in blocks):
            with closing(Terminal(tmp_path_factory.mktemp("t"))) as terminal:
                type_page(terminal, blocks)


# ---- README and QUICKSTART, from top to bottom ---------------------------------------------------

# Maps a pattern for a command to a pattern for the output that the manual promises.
PRINTS: Final = {
    r"action start$": r"Cluster started successfully!|already",
    r"GET greeting": r"\nhello\n",
    r"GET counter": r"(?m)^[1-9]\d*$",
}


@pytest.mark.cluster
def test_released_readme_and_quickstart_still_work(terminal: Terminal) -> None:
    functions, counted = "", None
    for page in ("README.md", "docs/QUICKSTART.md"):
        terminal.run(f"{START} && python cluster_manager.py failover node1 || true")
        for example in released_on_page(page):
            text = example.text.rpartition("-r requirements.txt && ")[2]
            if any(matches(pattern, example) for pattern in NOT_RUN):
                continue
            if text.startswith("kv> "):
                check_session_of_kv_client(terminal, text)
            elif "while True" in text:  # The manual runs this loop in a second terminal.
                _, counted = terminal.start(text)
                eventually(counted.read_text, "the counter runs")
            else:
                if "data/node?/lock" in text:
                    last = stop_counter(terminal, counted)
                functions += "".join(re.findall(r"(?m)^primary\(\).*\n", text))
                output = run_step(terminal, example.language, functions, text)
                if "GET counter" in text:  # One more increment may have been in flight.
                    assert re.search(rf"(?m)^({last}|{last + 1})$", output), output


def run_step(terminal: Terminal, language: str, functions: str, text: str) -> str:
    # The long sleep is only for a human who is watching.
    script = functions + text.replace("sleep 10", "sleep 1")
    output = terminal.python(text) if language == "python" else terminal.run(script)
    for command, printed in PRINTS.items():
        assert not re.search(command, text) or re.search(printed, output), f"{text}\n{output}"
    if text.splitlines()[-1].startswith("kill -9"):  # Wait for the failover, as a reader would.
        terminal.run("redis-cli -p 6380 DBSIZE || redis-cli -p 6381 DBSIZE")
    return output


def stop_counter(terminal: Terminal, counted: Path | None) -> int:
    """Stop the counter loop, check that it had no gap or error, and return its last number."""
    assert counted is not None
    terminal.kill(containing="python -")  # Kill the shell first, or it would report the kill.
    terminal.kill(containing=f"{sys.executable} -")  # The interpreter may be named python3.
    numbers = [line.split()[0] for line in counted.read_text().splitlines()]
    assert numbers == [str(number) for number in range(1, len(numbers) + 1)]
    return len(numbers)


def check_session_of_kv_client(terminal: Terminal, transcript: str) -> None:
    """Type a transcript's commands into kv-client, and check the replies and their order."""
    prompt = r"(?m)^kv(?:\(TX\))?> (.*)\n"
    typed = shlex.join([*re.findall(prompt, transcript), "QUIT"])
    on_terminal = "python -c 'import pty; pty.spawn(\"kv-client\")'"
    output = terminal.run(f"printf '%s\\n' {typed} | TERM=dumb {on_terminal}")
    lines = iter(output.splitlines())
    assert all(shown in lines for shown in re.sub(prompt, "", transcript).splitlines()), output


# ---- Programs ------------------------------------------------------------------------------------

# The imports and variables that the manual's snippets assume from earlier on their page.
CONTEXT: Final = """
import redis, redis.cache
from kvstore import KVStoreClient
r, kv = redis.Redis("10.0.0.1"), KVStoreClient("10.0.0.1:6379")
"""
USES_CLIENTS: Final = """
for name in {"client", "by_sentinel", "by_cluster", "r"} & {*globals()}:
    assert globals()[name].set("k", name) and globals()[name].get("k") == name.encode()
assert globals().get("fence", 1) > 0
"""


def with_addresses(program: str) -> str:
    """Replace the placeholder hosts a, b and c in a program with real addresses."""
    return re.sub(r'\b[abc](?=:6379|", port=)', lambda name: HOSTS["abc".index(name[0])], program)


@pytest.mark.cluster
def test_released_python_examples_still_run(terminal: Terminal) -> None:
    start_machines(terminal)
    terminal.run(START)
    for program in group("program"):
        printed = terminal.python(CONTEXT + with_addresses(program) + USES_CLIENTS)
        assert "print(" not in program or re.fullmatch(r"I have the lock.* \d+\n", printed)
    stored = (
        "import sqlite3; print(*sqlite3.connect('reports.db').execute('SELECT text FROM report'))"
    )
    assert terminal.python(stored) == "('all is well',)\n"

    for program in group("watch"):
        terminal.run("redis-cli -h 10.0.0.1 SET config:a 1")
        _, output = terminal.start(
            "python -u - <<'END'\n"
            + CONTEXT
            + program.replace("= change.value", "= change.value; print(config)")
            + "END"
        )
        assert eventually(output.read_text, "it has the key").strip() == "{'config:a': 1}"


@pytest.mark.cluster
def test_released_client_doctests_still_pass(terminal: Terminal) -> None:
    terminal.run(START)
    for examples in (released_examples(), todays_examples()):
        session = "\n".join(each.text for each in examples if each.text in group("doctest"))
        (terminal.directory / "session.txt").write_text(session)
        terminal.run("redis-cli FLUSHALL && python -m doctest session.txt")


@pytest.mark.cluster
def test_released_django_settings_still_work(
    terminal: Terminal,
) -> None:
    pytest.importorskip("django_redis")
    start_machines(terminal)
    *_, task = (text for text in group("django") if "@task" in text)
    settings = "".join(text for text in group("django") if "@task" not in text)
    (terminal.directory / "site_settings.py").write_text(settings.replace("..., ", ""))
    (terminal.directory / "site_tasks.py").write_text(task)
    terminal.environ["DJANGO_SETTINGS_MODULE"] = "site_settings"

    output = terminal.python(
        "import django; django.setup()\n"
        "import site_tasks; from django.core.cache import cache\n"
        "cache.set('k', 'cached'); print(site_tasks.result.status, cache.get('k'))"
    )

    assert output == "READY cached\n"


@pytest.mark.cluster
def test_released_transcripts_still_get_the_documented_replies(
    terminal: Terminal,
) -> None:
    terminal.run(f"{START} --nodes 1 -- --http-port 8379")
    for text in group("transcript"):
        terminal.run("redis-cli FLUSHALL")
        if "FOLLOW" in text:
            check_change_feed(terminal, text)
        elif text.startswith("$ "):
            command, shown = text[2:].split("\n", 1)
            output = terminal.run(command.replace("curl", "curl -s"))
            assert without_versions(output).strip() == without_versions(shown).strip()
        else:
            check_commands(terminal, text)
    for text in group("json"):
        (terminal.directory / "all.jsonl").write_text(text)
        assert " 0 bad" in terminal.run("redis-cli FLUSHALL && kv-cluster import all.jsonl")


def without_versions(text: str) -> str:
    return re.sub(r"\d{16}", "N", text)


def check_commands(terminal: Terminal, text: str) -> None:
    """Run each line ``COMMAND -> REPLY`` and check the reply. Without an arrow, expect OK."""
    session: dict[str, str] = {}
    for line in text.splitlines():
        command, _, shown = line.partition("->")
        reply, *_ = shown.split() or ["OK"]
        argv = [session.get(each, each) for each in command.split()]
        output = terminal.run(shlex.join(["redis-cli", *argv])).strip()
        if argv == ["SESSION", "OPEN"]:
            session[reply] = output
        assert output == session.get(reply, reply) or output == reply, line


def check_change_feed(terminal: Terminal, text: str) -> None:
    command, *shown = text[2:].splitlines()
    terminal.run("redis-cli SET config:b 1")
    _, output = terminal.start(command)
    eventually(output.read_text, "the feed has begun")
    terminal.run("""redis-cli SET config:a '{"on": true}' && redis-cli DEL config:b""")

    eventually(
        lambda: (
            {*map(without_versions, shown)} <= {*without_versions(output.read_text()).split("\n")}
        ),
        "both changes have come",
        explain=output.read_text,
    )


# ---- raft/README.md ------------------------------------------------------------------------------


@pytest.mark.cluster
def test_counter_example_in_the_raft_readme_keeps_counting_after_the_leader_is_killed(
    terminal: Terminal,
) -> None:
    examples = [each.text for each in released_on_page("raft/README.md")]
    program = next(text for text in examples if "class Counter" in text)
    (terminal.directory / "counter.py").write_text(program)
    commands = next(text for text in examples if "counter.py 7002" in text).splitlines()
    outputs = {line.split()[2]: terminal.start(f"exec {line}")[1] for line in commands}

    def counts(port: str) -> list[int]:
        return [*map(int, re.findall(r"3 voters: (\d+)", outputs[port].read_text()))]

    eventually(lambda: len(counts("7001")) > 3, "the founder counts")
    terminal.kill(containing="counter.py 7001")
    last = max(counts("7001"))

    eventually(lambda: max([0, *counts("7002"), *counts("7003")]) > last + 3, "another counts on")
    numbers = [number for port in outputs for number in counts(port)]
    assert len(numbers) == len({*numbers})


@pytest.mark.cluster
def test_advanced_examples_in_the_raft_readme_still_run(terminal: Terminal) -> None:
    examples = {each.text for each in released_on_page("raft/README.md")} & {*group("raft")}
    counter, once, tls, certificates, test = (
        next(text for text in examples if part in text)
        for part in (
            "class Counter",
            "def apply(self, command: bytes) -> int:\n",
            "TlsFiles",
            "openssl",
            "def test_",
        )
    )
    others = examples - {once, tls, certificates, test}
    assert all("class Counter" in text or "counter.py" in text for text in others)
    terminal.environ["RAFT_SECRET"] = "ours"
    terminal.run(certificates)

    output = terminal.python(
        counter.partition("port, *others")[0]
        + f"import json\n{once}\n{test}\n"
        + "test_count_survives_a_partition_and_a_crash()\n"
        + "state = type('Once', (Counter,), {'apply': apply, 'last': {}})()\n"
        + tls.replace("tls=tls)", "tls=tls, found=True)")
        + "replica.wait_for_leader(60)\n"
        + """print([replica.propose(b'["a", 1, 5]') for _ in range(2)])"""
    )

    assert output.endswith("[5, 5]\n")
