"""The examples in the README and the manual of every release run against today's code.

``GROUPS`` assigns each code block to the test that runs it, and ``NOT_RUN`` lists the rest with
reasons. All machines of an example share one network namespace (``terminal.py``). The shell blocks
of 0.7.0 and later are run by ``test_todays_examples.py`` instead.
"""

from __future__ import annotations

import json
import re
import shlex
import sys
import time
from pathlib import Path
from typing import Final

import pytest

from kvstore.settings.parsing import parse_settings
from tests.compatibility.releases.examples import (
    NOT_RUN_TODAY,
    RECIPES,
    RUN_BY_PAGE,
    Example,
    all_examples,
    example_files,
    matches,
    on_page,
    released_example_files,
    released_recipes,
    todays_examples,
)
from tests.compatibility.releases.terminal import HOSTS, SECRETS, Terminal
from tests.raft.support.released import RELEASED
from tests.support.processes.cluster import eventually
from tests.support.program import ROOT
from tests.support.sampling import sample

pytestmark = [pytest.mark.proof]

# An example belongs to the first pattern, in NOT_RUN and then GROUPS, that ``matches`` it.
NOT_RUN: Final = {
    r"^docs/(ARCHITECTURE_VISUAL_GUIDE|TESTING_GUIDE|BENCHMARKS)": "for those who change the code",
    r"-m pytest|pip install (-q )?\.\n": "tests/project/test_readme.py and tests/project/test_packaging.py install",
    r"^deploy/|systemctl|docker |kubectl|@reboot": "needs systemd, cron or a container engine",
    r"\.venv/bin/python kv_store_server\.py": "needs three terminals; tests/project/test_readme.py opens them",
    r"^docs/QUICKSTART.md text\n": "the output of a command",
    r"^\S+ javascript": "needs npm; tests/compatibility/libraries has ioredis",
    r"prometheus-redis-exporter": "another program; tests/kvstore/server_commands/test_info.py has its fields",
    r"^\S+ \n( *\+-| machine |data/cluster|identity\.json)": "a picture, or a list of files",
    r"^\S+ \n(Starting KV|write  5|\d+ keys copied|node2 lacks|node1 reports|slow writes|\{\"key)": "output",
}
GROUPS: Final = {
    "walk": r"^(README|docs/QUICKSTART)",
    "raft": r"^raft/README",
    "toml": r"^\S+ toml",
    "json": r"^\S+ json",
    "doctest": r"\n>>> ",
    "transcript": r"^\S+ \n(\$ |SESSION OPEN|CONFIG SET|ACL SETUSER)",
    "watch": r"kv\.watch\(",
    "django": r"INSTALLED_APPS|django[._]",
    "tls": r"--action certs|--tls-cert|ssl_ca_certs",
    "program": r"^\S+ python",
    "past": r"restore --at",
    "redis": r"redis://10\.0\.0\.9|replicaof|REPLICAOF|ACL LIST",
    "socket": r"--unix-socket",
    "restore": r"--restore-from",
    "disk": r"--data-dir /mnt",
    "witness": r"--witness|--bootstrap-expect 2",
    "loopback": r"--host 127\.0\.0\.",
    "machines": r"kv_store_server\.py --host 0\.0\.0\.0 --bootstrap-expect 3",
    "operator": r"--endpoints|--from-node|--learner --join|STATUS \| grep",
    "manager": r"cluster_manager\.py",
}
START: Final = "python cluster_manager.py --action start"
STATUS: Final = "python cluster_manager.py --action status --wait"
# Groups that start a cluster for each example are split into parts, of which CI runs one.
PARTS: Final = 5
in_parts = pytest.mark.parametrize("part", sample(range(PARTS), every=PARTS))


def examples_in_groups() -> list[Example]:
    return [
        each
        for each in (*all_examples(), *todays_examples())
        if each.version not in (*RUN_BY_PAGE, "today")
        or each.page == "raft/README.md"
        or not (each.is_shell or any(matches(pattern, each) for pattern in NOT_RUN_TODAY))
    ]


def group(name: str) -> list[str]:
    """Return the distinct examples of a group, oldest first."""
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


def test_every_released_redis_py_recipe_is_still_tested() -> None:
    """Only today's recipes and those of 0.7.0 are run. If one changes, run the old text too."""
    recipes = {each.text for each in all_examples() if matches(RECIPES, each)}

    assert recipes
    assert recipes - {*released_recipes("0.7.0").values()} <= {*example_files("redis_py").values()}


def test_example_programs_from_earlier_releases_are_all_still_tested() -> None:
    """Other tests run today's files. If one changes, a test must run its released text too."""
    released = released_example_files()
    changed = {each.text for each in released if (ROOT / each.page).read_text() != each.text}

    assert released
    assert changed <= {*group("program")}


def start_machines(terminal: Terminal, command: str = "") -> None:
    join = ",".join(f"{host}:6379" for host in HOSTS)
    usual = f"python kv_store_server.py --host 0.0.0.0 --bootstrap-expect 3 --join {join}"
    for host in HOSTS:
        terminal.start_on(host, command or usual)
    terminal.run(f"{STATUS} --endpoints {join}")


def wipe(terminal: Terminal) -> None:
    terminal.kill()
    terminal.run("rm -rf 10.0.0.? data")


# ---- README and QUICKSTART, from top to bottom ---------------------------------------------------

# Maps a pattern for a command to a pattern for the output that the manual promises.
PRINTS: Final = {
    r"action start$": r"Cluster started successfully!|already",
    r"GET city\\nQUIT\\n' \| nc 127.0.0.1 6379": r'"value": (\{"name": "Berlin"\}|"Berlin")',
    r"nc 127.0.0.1 6380": r'"code": "NOT_PRIMARY"',
    r"redis-cli .* GET city": r"Berlin",
    r"GET greeting": r"\nhello\n",
    r"GET counter": r"(?m)^[1-9]\d*$",
    r'kv.get\("user:1"\)': r"\{'name': 'Ada'\} 1\n",
    r'r.get\("greeting"\)': r"hello (59|60)\n",
    r"--demo failover": r"kill -9 of node\d, the primary",
}
READMES: Final = sample(reversed(RELEASED), every=len(RELEASED))


@pytest.mark.cluster
@pytest.mark.parametrize("version", READMES)
def test_readme_and_quickstart_examples_from_earlier_releases_still_work(
    terminal: Terminal, version: str
) -> None:
    functions, counted = "", None
    versions: dict[str, str] = {}
    for page in ("README.md", "docs/QUICKSTART.md"):
        terminal.run(f"{START} && python cluster_manager.py --action failover --to node1 || true")
        for example in on_page(version, page):
            text = example.text.rpartition("-r requirements.txt && ")[2]
            if any(matches(pattern, example) for pattern in NOT_RUN) or "interactive" in text:
                continue
            if text.startswith("kv> ") and version in RUN_BY_PAGE:
                check_session_of_kv_client(terminal, text)
            elif text.startswith("kv> "):
                check_prompt(terminal, text, versions)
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


def check_prompt(terminal: Terminal, transcript: str, versions: dict[str, str]) -> None:
    """Replay a transcript. ``versions`` maps the key versions that it shows to the real ones."""

    def real(text: str) -> str:
        return re.sub(r"\b\d+\b", lambda number: versions.get(number[0], number[0]), text)

    for step in transcript.split("kv> ")[1:]:
        line, _, shown = step.partition("\n")
        typed = shlex.quote(real(line))
        output = terminal.run(f"echo {typed} | python example_client.py --demo interactive || true")
        if re.match(r"GETS|CAS .*Lovelace", line):
            versions[shown.split()[-1]] = re.findall(r"\d{16}", output)[-1]
        assert real(shown) in output, f"{line}\n{output}"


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
def test_client_doctests_from_earlier_releases_still_pass(terminal: Terminal) -> None:
    terminal.run(START)
    for version in RELEASED:
        examples = on_page(version, "docs/PYTHON_CLIENT.md")
        session = "\n".join(each.text for each in examples if each.text in group("doctest"))
        (terminal.directory / "session.txt").write_text(session)
        terminal.run("redis-cli FLUSHALL && python -m doctest session.txt")


@pytest.mark.cluster
def test_django_settings_from_earlier_manuals_still_work(
    terminal: Terminal,
) -> None:
    pytest.importorskip("django_redis")
    start_machines(terminal)
    *_, task = (text for text in group("django") if "@task" in text)
    if not any(map(pytest.importorskip("django").__version__.startswith, "6789")):
        # The example says to do this before Django 6.
        task = task.replace("from django.tasks", "from django_tasks")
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
def test_example_commands_from_earlier_manuals_still_get_the_documented_replies(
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


def test_toml_examples_from_earlier_manuals_still_parse(tmp_path: Path) -> None:
    for text in group("toml"):
        (tmp_path / "kv.toml").write_text(text)
        flags = f"--config={tmp_path}/kv.toml", "--host=10.0.0.9", "--advertise-host=10.0.0.9"

        assert [host for host, _ in parse_settings(flags, {}).join] == [*HOSTS]


# ---- The manager's nodes -------------------------------------------------------------------------


@pytest.mark.cluster
@in_parts
def test_cluster_management_examples_from_earlier_releases_still_work(
    terminal: Terminal, part: int
) -> None:
    """An example that starts no cluster gets a fresh one with a key, which must survive."""
    for text in group("manager")[part::PARTS]:
        if not text.startswith(START):
            terminal.run(f"{START} && redis-cli SET k v")
        if "--action replace" in text:
            terminal.run("kill -9 $(cat data/node2/lock) && rm -r data/node2")
        output = terminal.run(text)
        if "password" in text:
            assert output.endswith("\n1\n")
        elif text.startswith(START):
            terminal.run(STATUS)
        else:
            assert (
                terminal.run(f"redis-cli -p {7000 if 'elsewhere' in text else 6379} GET k") == "v\n"
            )
        wipe(terminal)
        terminal.run("rm -rf elsewhere monday.kv /dev/shm/kv-store-*")


@pytest.mark.cluster
@in_parts
def test_examples_from_earlier_manuals_still_restore_to_a_point_in_time(
    terminal: Terminal, part: int
) -> None:
    start = f"{START} --nodes 1 -- --host 10.0.0.1 --backup-every 1s --backup-to /srv/backups"
    for text in group("past")[part::PARTS]:
        terminal.run(f"mkdir -p /srv/backups && {start} --backup-keep 999 --backup-log 10m")
        terminal.run("redis-cli -h 10.0.0.1 SET user:1 old")
        eventually(lambda: any(terminal.directory.glob("srv/backups/*.backup")), "it is backed up")
        at_s = await_next_second()
        await_next_second()
        terminal.run("redis-cli -h 10.0.0.1 SET user:1 new")
        await_next_second()

        terminal.run(
            text.replace("10:32", time.strftime("%H:%M:%S", time.gmtime(at_s))).replace(
                "/var/lib/kv-store", "data/node1"
            )
        )

        if file := re.search(r"--to (\S+)", text):
            assert "1 key" in terminal.run(f"python cluster_manager.py --action verify {file[1]}")
        else:
            assert terminal.run("redis-cli -h 10.0.0.1 GET user:1") == "old\n"
        wipe(terminal)
        terminal.run("rm -r /srv/backups")


def await_next_second() -> int:
    second = int(time.time()) + 1
    eventually(lambda: time.time() >= second, "the clock moves")
    return second


@pytest.mark.cluster
@in_parts
def test_released_examples_for_migrating_from_and_to_redis_still_work(
    terminal: Terminal, part: int
) -> None:
    for text in group("redis")[part::PARTS]:
        is_remote = "10.0.0.9" in text
        port = 6379 if "import" in text or "ACL LIST" in text else 7001 if "7001" in text else 7000
        theirs = f"redis-cli -h {'10.0.0.9' if is_remote else '127.0.0.1'} -p {port}"
        if "--replicaof" in text:
            start_machines(terminal)
            terminal.run("redis-cli -h 10.0.0.1 SET k ours")
            terminal.start(
                f"exec {text.strip()} --bind 127.0.0.1 10.0.0.2 --bind-source-addr 10.0.0.2"
            )
        else:
            bind = "10.0.0.9" if is_remote else "127.0.0.1"
            terminal.start(f"exec redis-server --bind {bind} --port {port} --protected-mode no")
            terminal.run(f"{START} && until {theirs} PING; do sleep 0.1; done")
            if port == 6379:
                terminal.run(
                    f"{theirs} SET k theirs && {theirs} ACL SETUSER ann on '>pw' '~k' +get"
                )
            else:
                terminal.run("redis-cli SET k ours")
            # The manual says to repeat these commands until the replica has caught up.
            repeat = r"until \1 | grep state=online; do sleep 0.1; done"
            terminal.run(re.sub(r"(?m)^(.*grep replica) +# repeat.*", repeat, text))
        if "ACL LIST" in text:
            assert terminal.run("redis-cli ACL DRYRUN ann GET k") == "OK\n"
        elif "import" in text:
            assert terminal.run("redis-cli GET k") == "theirs\n"
        else:
            terminal.run(f'until [ "$({theirs} GET k)" = ours ]; do sleep 0.1; done')
        wipe(terminal)
        terminal.run("rm -f dump.rdb")


# ---- Servers that are started by hand ------------------------------------------------------------


@pytest.mark.cluster
def test_examples_from_earlier_manuals_still_create_a_cluster_on_several_machines(
    terminal: Terminal,
) -> None:
    terminal.run(SECRETS)
    for text in group("loopback"):
        terminal.run(re.sub(r"(?m)^(python .*)", r"\1 &", text))
        port = 7501 if "7501" in text else 6379
        terminal.run(f"{STATUS} --endpoints " + ",".join(f"127.0.0.{n}:{port}" for n in (2, 3, 4)))
        wipe(terminal)
    for text in group("machines"):
        terminal.environ["KV_PASSWORD_FILE"] = terminal.local("/etc/kv-store/password")
        start_machines(terminal, text)
        wipe(terminal)

    full, witness = group("witness")
    for host, text in zip(HOSTS, (full, full, witness), strict=True):
        terminal.start_on(host, text)
    status = terminal.run(f"{STATUS} --json --endpoints 10.0.0.1:6379,10.0.0.3:6379")
    status = json.loads(status[status.index("{") :])
    assert status["failures_tolerated"] == 1
    assert [each["witness"] for each in status["members"]].count(True) == 1


@pytest.mark.cluster
def test_tls_examples_from_earlier_manuals_still_create_a_working_cluster(
    terminal: Terminal,
) -> None:
    pytest.importorskip("cryptography")
    examples = group("tls")
    (certs,) = (text for text in examples if "--action certs" in text)
    (server,) = (text for text in examples if "--tls-cert" in text)
    # Fake ssh and scp: each machine's /etc/kv-store is a local directory named after the host.
    copy = 'ssh() { mkdir -p "/etc/kv-store/${1#*@}"; }; scp() { cp "${@:1:$#-1}" /etc/kv-store/$host; }'
    terminal.run(f"{copy}\n{certs}")
    for host in HOSTS:
        terminal.start_on(host, server.replace("/etc/kv-store", f"/etc/kv-store/{host}"))
    terminal.environ |= {"KV_PASSWORD_FILE": "password", "KV_TLS_CA": "certs/ca.pem"}
    terminal.run(f"{STATUS} --endpoints {','.join(f'{host}:6379' for host in HOSTS)}")

    for program in examples:
        if program not in (certs, server):
            terminal.python(program + USES_CLIENTS)


@pytest.mark.cluster
def test_administration_examples_from_earlier_releases_still_work(terminal: Terminal) -> None:
    terminal.run(SECRETS)
    password = terminal.local("/etc/kv-store/password")
    terminal.environ |= {
        "KV_PASSWORD_FILE": password,
        "REDISCLI_AUTH": Path(password).read_text().strip(),
    }
    *_, server = group("machines")
    start_machines(terminal, server)
    (learner,) = (text for text in group("operator") if "--learner" in text)
    terminal.start_on("10.0.0.9", learner)
    terminal.run('until [ "$(redis-cli SET k v)" = OK ]; do sleep 0.1; done')
    terminal.start_on("10.0.0.4", server.replace("10.0.0.3:6379", "10.0.0.3:6379,10.0.0.4:6379"))

    for text in group("operator"):
        if "--action remove" not in text and text != learner:
            output = terminal.run(f"rm -f *.kv; {text}")
            assert "a node is missing" not in output
            assert "cluster_id" not in text or len({*output.splitlines()}) == 1
    for text in group("operator"):
        if "--action remove" in text:
            terminal.run(text)
            terminal.kill(containing="--host 10.0.0.2")
            terminal.run("rm -r 10.0.0.2")
            terminal.start_on("10.0.0.2", server)
            terminal.run(f"{STATUS} --endpoints 10.0.0.2:6379")


@pytest.mark.cluster
def test_examples_from_earlier_manuals_still_restore_a_cluster_from_one_surviving_disk(
    terminal: Terminal,
) -> None:
    start_machines(terminal)
    terminal.run("redis-cli -h 10.0.0.1 SET k v && redis-cli -h 10.0.0.3 GET k")
    terminal.kill()
    terminal.run("mkdir mnt && mv 10.0.0.3/data/10.0.0.3-6379 /mnt/kv-store")
    wipe(terminal)
    (recovery,) = group("disk")
    server, backup = recovery.splitlines()
    terminal.start(f"exec {server}")
    terminal.run(f"until redis-cli PING; do sleep 0.1; done; {backup}")
    terminal.kill()

    (restore,) = group("restore")
    terminal.run("mkdir 10.0.0.1 && mv rescued.kv 10.0.0.1/monday.kv")
    for host in HOSTS:
        terminal.start_on(host, restore if host == HOSTS[0] else restore.split("\\")[0])
    terminal.run(f"{STATUS} --endpoints 10.0.0.2:6379,10.0.0.3:6379")

    assert terminal.run("redis-cli -h 10.0.0.2 GET k") == "v\n"


@pytest.mark.cluster
def test_unix_socket_example_from_earlier_manuals_still_works(terminal: Terminal) -> None:
    (text,) = group("socket")
    # Skip the first line, which sets up a directory for two users.
    _, server, client = text.splitlines()
    terminal.start(f"mkdir -p /run/kv && exec {server}")

    terminal.run(f'until [ "$({client})" = PONG ]; do sleep 0.1; done')


# ---- raft/README.md ------------------------------------------------------------------------------

# These two READMEs contain every released example except the counter, which has its own test.
RAFT_READMES: Final = ("0.11.0", "0.9.0")


def test_every_example_ever_published_for_the_raft_library_is_still_tested() -> None:
    run = {each.text for version in RAFT_READMES for each in on_page(version, "raft/README.md")}

    assert all("class Counter" in text or "counter.py" in text for text in {*group("raft")} - run)


@pytest.mark.cluster
@pytest.mark.parametrize("version", sample([*RELEASED][:0:-1], every=len(RELEASED)))
def test_counter_example_in_the_raft_readme_keeps_counting_after_the_leader_is_killed(
    terminal: Terminal, version: str
) -> None:
    """Examples before 0.6.0 need ``forward=False``, as the changelog's upgrade note says."""
    examples = [each.text for each in on_page(version, "raft/README.md")]
    program = next(text for text in examples if "class Counter" in text)
    only_the_leader = "with raft.Replica" not in program
    if only_the_leader:
        program = program.replace("bool(others))", "bool(others), forward=False)")
    (terminal.directory / "counter.py").write_text(program)
    commands = next(text for text in examples if "counter.py 7002" in text).splitlines()
    outputs = {line.split()[2]: terminal.start(f"exec {line}")[1] for line in commands}

    def counts(port: str) -> list[int]:
        return [*map(int, re.findall(r"3 voters: (\d+)", outputs[port].read_text()))]

    eventually(lambda: len(counts("7001")) > 3, "the founder counts")
    if only_the_leader:
        eventually(lambda: re.search(r"has [1-9]", outputs["7002"].read_text()), "7002 follows")
        assert counts("7002") == counts("7003") == []
    terminal.kill(containing="counter.py 7001")
    last = max(counts("7001"))

    eventually(lambda: max([0, *counts("7002"), *counts("7003")]) > last + 3, "another counts on")
    numbers = [number for port in outputs for number in counts(port)]
    assert len(numbers) == len({*numbers})


@pytest.mark.cluster
@pytest.mark.parametrize("version", sample(RAFT_READMES, every=len(RAFT_READMES)))
def test_advanced_examples_in_the_raft_readme_still_run(terminal: Terminal, version: str) -> None:
    examples = {each.text for each in on_page(version, "raft/README.md")} & {*group("raft")}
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
