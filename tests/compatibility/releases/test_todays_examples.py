"""The shell commands of today's manual run as written, in the order of their page.

``NOT_RUN_TODAY`` lists the exceptions, and ``BEFORE`` has the setup that the text around a block
assumes. ``test_examples.py`` runs the other blocks, and the manual of the last release.
"""

import re
from collections.abc import Callable, Iterable
from typing import Final

import pytest

from tests.compatibility.releases.examples import (
    NOT_RUN_TODAY,
    Example,
    matches,
    released_examples,
    todays_examples,
)
from tests.compatibility.releases.terminal import HOSTS, SECRETS, Terminal
from tests.support.program import ROOT

pytestmark = [pytest.mark.proof]

JOIN: Final = ",".join(f"{host}:6379" for host in HOSTS)
SERVER: Final = f"kv-store-server --host 0.0.0.0 --bootstrap-expect 3 --join {JOIN}"
MACHINES: Final = f"{SERVER}\nkv-cluster status --wait --endpoints {JOIN}"
ACCESS: Final = (
    "--cluster-secret-file /etc/kv-store/cluster-secret --password-file /etc/kv-store/password"
)

NEXT_SECOND: Final = 'now=$(date +%s); until [ "$(date +%s)" != $now ]; do sleep 0.05; done'


def types(terminal: Terminal, text: str) -> str:
    """Run a shell block and return its output. Servers keep running, and exports persist."""
    output = ""
    for part in re.split(r"(?m)^(kv-store-server (?:.*\\\n)*.*)\n?", text):
        if part.startswith("kv-store-server"):
            start_server(terminal, part)
        elif part.strip():
            output += terminal.run(f"{part}\nenv > .exported")
            exported = (terminal.directory / ".exported").read_text()
            terminal.environ |= dict(re.findall(r"(?m)^((?:KV|REDISCLI)_\w+)=(.*)", exported))
    return output


def start_server(terminal: Terminal, command: str) -> None:
    """Start a server on each host that its flags imply, and wait until all are listening."""
    if named := re.search(r"--host (10\S+)", command):
        hosts: tuple[str, ...] = (named[1],)
    elif count := re.search(r"--bootstrap-expect (\d)", command):
        hosts = HOSTS[: int(count[1])]
    else:
        hosts = ("10.0.0.3",) if "--witness" in command else ("127.0.0.1",)
    for host in hosts:
        own = f"/etc/kv-store/{host}" if "--tls-cert" in command else "/etc/kv-store"
        terminal.start_on(host, command.replace("/etc/kv-store", own))
    for host in hosts:
        terminal.run(f"until nc -z {host} 6379; do sleep 0.1; done")


def start_afresh(terminal: Terminal) -> None:
    terminal.kill()
    terminal.run("rm -rf 10.0.0.? 127.0.0.1 data")


def key_is_deleted(host: str) -> str:
    """Return commands that write a key, save the time in the file ``at``, and delete the key."""
    return (
        f"redis-cli -h {host} SET user:1 old\n"
        f"{NEXT_SECOND}; date +%T > at; {NEXT_SECOND}; redis-cli -h {host} DEL user:1"
    )


def redis_at(host: str, port: int) -> str:
    return (
        f"redis-server --bind {host} --port {port} --protected-mode no --daemonize yes "
        f"--dbfilename {host}-{port}.rdb\nuntil redis-cli -h {host} -p {port} PING; do sleep 0.1; done"
    )


def start_tls_machines(terminal: Terminal) -> None:
    """Start three nodes with TLS and a password. The manual leaves that to docs/PRODUCTION.md."""
    start_afresh(terminal)
    terminal.run(f"kv-cluster certs certs --hosts {','.join(HOSTS)}")
    terminal.run("(umask 077; openssl rand -hex 16 > password)")
    for host in HOSTS:
        terminal.run(
            f"mkdir -p /etc/kv-store/{host} && cp password certs/{host}/* /etc/kv-store/{host}"
        )
    files = "--tls-cert /etc/kv-store/node.pem --tls-key /etc/kv-store/node-key.pem"
    start_server(terminal, f"{SERVER} {files} --tls-ca /etc/kv-store/ca.pem {ACCESS}")


# Maps a page and a block's pattern to the setup steps: shell commands, or functions to call.
BEFORE: Final[dict[str, dict[str, list[str | Callable[[Terminal], None]]]]] = {
    "docs/BACKUPS.md": {
        r"backup monday": ["kv-cluster start --nodes 1 -- --backup-every 6h --backup-to backups"],
        r"--keys 'user:\*'\n": [key_is_deleted("127.0.0.1")],
        r"1s ago": [
            """id=$(redis-cli STATUS | sed 's/.*"cluster_id": "\\([^"]*\\).*/\\1/')\n"""
            "until ls backups/*$id.backup; do sleep 0.1; done",
            f"{NEXT_SECOND}; {NEXT_SECOND}",
        ],
    },
    "docs/CLUSTERING.md": {
        r"export KV_ENDPOINTS=10": [start_afresh, SECRETS, f"{SERVER} {ACCESS}"],
        r"--bootstrap-expect 2": [start_afresh],
        r"--learner": ["kv-cluster status --wait"],
    },
    "docs/FROM_REDIS.md": {
        r"import redis://": [
            "kv-cluster start",
            redis_at("10.0.0.9", 6379),
            "redis-cli -h 10.0.0.9 SET k v && redis-cli -h 10.0.0.9 ACL SETUSER ann on '>pw'",
        ],
        r"REPLICAOF": [redis_at("127.0.0.1", 7000)],
        r"move redis://": ["redis-cli CLIENT UNPAUSE", redis_at("10.0.0.9", 7000)],
    },
    "docs/MACHINES.md": {
        r"INFO commandstats": [redis_at("10.0.0.9", 6379), f"ln -s {ROOT}/benchmarks {ROOT}/docs ."]
    },
    "docs/MONITORING.md": {r"status --wait": ["kv-cluster start"]},
    "docs/SECURITY.md": {
        r"restart -- --password-file": ["kv-cluster start"],
        r"redis-cli --tls": [
            start_tls_machines,
            f"KV_PASSWORD_FILE=password KV_TLS_CA=certs/ca.pem kv-cluster status --wait --endpoints {JOIN}",
        ],
    },
    "docs/SETTINGS.md": {r"restart --": ["kv-cluster start"]},
    "docs/TROUBLESHOOTING.md": {
        r"\nkv-cluster status --endpoints": [MACHINES],
        r"--data-dir /mnt": [
            Terminal.kill,
            "rm -f rescued.kv && mkdir mnt && mv 10.0.0.3/data/10.0.0.3-6379 /mnt/kv-store",
        ],
        r"cluster_id": [start_afresh, MACHINES],
    },
}
# Substitutions in shell blocks, for what a reader would fill in, repeat, or do on another machine.
TYPED: Final = {
    r"(?m)^(.*grep replica) +# repeat.*": r"until \1 | grep state=online; do sleep 0.1; done",
    r"(?m)^sleep 60$": "redis-cli -h 10.0.0.9 SET k v",
    r"(?m)^kv-cluster import .* --follow$": (
        r"\g<0> > said 2>&1 & until grep 'To switch' said; do kill -0 $!; sleep 0.1; done; kill $!; wait $!"
    ),
}
# Output that means failure even if the exit status is 0.
FAILURE: Final = re.compile(r"a node is missing|\b0 keys put back|(?m:^(ERR|NOAUTH|LOADING) )")


def shell_blocks(examples: Iterable[Example]) -> dict[str, list[Example]]:
    """Return the shell blocks that are run, by page."""
    pages: dict[str, list[Example]] = {}
    for each in examples:
        is_run = each.is_shell and not any(matches(pattern, each) for pattern in NOT_RUN_TODAY)
        if is_run and each.page != "raft/README.md":
            pages.setdefault(each.page, []).append(each)
    return pages


PAGES: Final = shell_blocks(todays_examples())


# tests/project/guides already runs docs/BACKUPS.md, and checks its output too.
@pytest.mark.cluster
@pytest.mark.parametrize("page", [page for page in PAGES if page != "docs/BACKUPS.md"])
def test_shell_commands_of_each_manual_page_succeed_in_order(terminal: Terminal, page: str) -> None:
    type_page(terminal, PAGES[page])


def type_page(terminal: Terminal, blocks: list[Example]) -> None:
    for example in blocks:
        for pattern, steps in BEFORE.get(example.page, {}).items():
            for step in steps if matches(pattern, example) else ():
                types(terminal, step) if isinstance(step, str) else step(terminal)
        text = example.text
        for shown, typed in TYPED.items():
            text = re.sub(shown, typed, text)

        output = types(terminal, text)

        assert not FAILURE.search(output), f"{text}\n{output}"


def test_each_setup_step_for_an_example_matches_a_code_block_in_the_manual() -> None:
    pages = PAGES, shell_blocks(released_examples())

    assert [
        (page, pattern)
        for page, patterns in BEFORE.items()
        for pattern in patterns
        if not any(matches(pattern, each) for blocks in pages for each in blocks.get(page, ()))
    ] == []
