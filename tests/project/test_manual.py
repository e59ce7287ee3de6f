"""The manual pages and sections that messages and ``--help`` refer to exist."""

import ast
import re
from typing import Final

import pytest

from kvstore.cli.manual import pages, search, sections, show_manual
from kvstore.health.codes import Code
from kvstore.text import manual_links
from tests.support.program import ROOT, sources

# Matches docs/TROUBLESHOOTING.md, or docs/TROUBLESHOOTING.md ("A node is dead").
PLACE: Final = re.compile(r'(docs/[\w/.-]+\.md)(?: \("([^"]+)"\))?')
# Matches kv-cluster manual troubleshooting "A node is dead".
COMMAND: Final = re.compile(r'kv-cluster manual ([a-z_]+) "([^"]+)"')


def texts_of_programs() -> list[str]:
    """Return every string literal in the source, including the constant parts of f-strings."""
    return [
        str(node.value)
        for path in sources()
        for node in ast.walk(ast.parse(path.read_text()))
        if isinstance(node, ast.Constant) and isinstance(node.value, str)
    ]


@pytest.mark.slow
def test_every_manual_section_named_in_a_message_exists():
    texts = texts_of_programs()
    texts += [path.read_text() for path in (ROOT / "kvstore/node/http/page").glob("*.js")]
    texts += [text for text in vars(manual_links).values() if isinstance(text, str)]
    links = {link for text in texts for link in PLACE.findall(text)}
    commands = (found for text in texts for found in COMMAND.findall(text))
    links |= {(f"docs/{page.upper()}.md", section) for page, section in commands}
    links.discard(
        ("docs/TROUBLESHOOTING.md", "${section}")
    )  # The page fills in one of those below.

    sections = (text for name, text in vars(manual_links).items() if name.endswith("_SECTION"))
    links |= {("docs/TROUBLESHOOTING.md", section) for section in sections}

    assert ("docs/TROUBLESHOOTING.md", "A node is dead") in links
    for page, section in links:
        lines = (ROOT / page).read_text().splitlines()
        assert not section or f"## {section}" in lines or f"### {section}" in lines, page
        name = page.removeprefix("docs/").removesuffix(".md").lower()
        assert not section or search(section, [name])[0].heading == section


@pytest.mark.slow
def test_every_log_message_in_the_troubleshooting_guide_exists_in_the_code():
    page = (ROOT / "docs/TROUBLESHOOTING.md").read_text()
    head = "| the log says | do |\n"
    table = page.split(head)[1].split("\n\n")[0]
    messages = [
        text for row in table.splitlines() for text in re.findall("`(.+?)`", row.split("|")[1])
    ]
    texts = texts_of_programs()

    assert "damaged state" in messages
    assert [text for text in messages if not any(text in output for output in texts)] == []


def test_every_alert_can_be_looked_up_by_name_in_the_manual(capsys):
    shown = {}
    for name in re.findall(r"- alert: (\w+)", (ROOT / "deploy/alerts.yml").read_text()):
        show_manual([name])
        shown[name] = capsys.readouterr().out

    assert [name for name, text in shown.items() if not text.startswith(f"- alert: {name}\n")] == []
    assert "Its process has ended" in shown["NodeIsDown"]
    assert {text.count("- alert:") for text in shown.values()} == {1}


def test_manual_explains_the_fix_for_every_problem_code(capsys):
    texts = {section.heading: section.text for section in sections("troubleshooting")}
    for code in Code:
        show_manual([code])

        assert code.cure in " ".join(capsys.readouterr().out.split())
        assert f"`{code}`" in texts[code.section]


def test_index_links_to_every_page_of_the_manual():
    linked = re.findall(r"\]\((\w+\.md)\)", pages()["index"].read_text())
    files = {path.name for path in pages().values() if path.parent == ROOT / "docs"}

    assert {*linked} == files - {"README.md"}


def test_index_does_not_take_the_name_of_the_readme():
    assert pages()["readme"] == ROOT / "README.md"
    assert pages()["index"] == ROOT / "docs/README.md"


# Typical search queries, each with a phrase from the section that answers it.
ANSWERS: Final = {
    "how much data can it hold": "largest size that was measured",
    "json logs": "--log-format json",
    "how do I install it": "pip install",
    "start": "kv-cluster start\n",
    "how to stop everything": "`kv-cluster stop` stops",
    "restart a node": "kv-cluster restart",
    "how do I connect": "redis://127.0.0.1:6379",
    "set a key": "SET city",
    "password": "restart -- --password-file",
    "add a user": "ACL SETUSER reporter",
    "take a backup": "backup monday.kv",
    "restore": "restore monday.kv",
    "add a node": "kv-cluster add",
    "who is the primary": "node1 is primary",
    "which port does it listen on": "16379",
    "logs": "journalctl",
    "memory limit": "--max-memory 2GiB",
    "persistence": "on by default",
    "licence": "MIT",
    "where is my data stored": "/var/lib/kv-store",
    "how many nodes should I run": "3 nodes",
    "what happens when the leader dies": "elect a new primary",
    "which redis commands are supported": "`HGETALL`",
    "do keys expire": "EXPIRE city",
    "migrate from redis": "kv-cluster import",
    "address already in use": "--base-port",
    "connection refused": "--host 0.0.0.0",
    "what version am I running": "kv-cluster version",
    "delete all data and start over": "rm -r data",
    "What machines do I need?": "A million keys",
    "Can it span zones or regions?": "--preferred-primary",
    "When is a deleted key really gone?": "GDPR",
    "Does it work with asyncio?": "kvstore.redis.asyncio",
    "How do I use it in my tests?": "kv_cluster",
    "Which keys are big?": "--bigkeys",
    "How do I reboot a machine?": "one machine at a time",
    "Can I go back after an upgrade?": "roll back",
    "How do backups get off site?": "rclone",
    "Can an LLM agent keep its state here?": "LangGraph",
    "Can one cluster hold a cache and a queue?": "volatile-lru",
    "Which set-up do I choose for Celery?": "Sentinel URLs",
    "Do periodic tasks fire twice?": "RedBeat",
    "Which commands does an import from a managed Redis need?": "`DUMP`",
    "Do I need NTP?": "Run NTP anyway",
    "Can nodes have DNS names?": "Names work wherever",
    "How long is the wait for a hung primary?": "of silence",
    "Is --fsync no for the whole cluster?": "each node has its own",
    "Where do backups go by default?": "data/backups",
    "How do backups leave a container?": "docker cp",
    "What must applications change after a machine was replaced?": "discover=true",
    "How do I run redis-benchmark?": "-P 16",
    "move to a bigger disk": "mount the new disk",
    "What do I put into a bug report?": "kv-cluster version",
    "Does it work on ARM or Alpine?": "musl",
    "Which Lua libraries are there?": "cmsgpack",
    "load ten million keys": "The fastest way",
    "two clusters on the same machines": "own `--port`",
    "move a whole cluster": "one machine at a time",
    "files of a data directory": "identity.json",
    "How long does a restore take?": "full sync",
    "bandwidth between nodes": "each write once",
    "web sessions": "SESSION_ENGINE",
    "Why is it slow?": "kv-cluster top",
    "slower than redis": "times as",
    "How much slower than Redis?": "times as",
    "Will it carry my load?": "INFO commandstats",
    "What fills the memory?": "kv-cluster memory",
    "Can I put the data on NFS?": "Avoid it",
    "Can I restore a VM snapshot?": "LOST_ENTRIES",
    "kernel settings": "vm.overcommit_memory",
    "php sessions": "session.save_path",
    "How do I disable FLUSHALL?": "-flushall",
    "How do I connect with ioredis?": "sentinels",
    "Where are the logs?": "journalctl",
    "What must I do after a restore?": "Restart every `kv-proxy`",
    "data file is corrupt": "move its data directory away",
    "connection leak": "leaked ones",
    "too many open connections, who is it?": "leaked ones",
    "all requests hang": "CLIENT UNPAUSE",
    "the leader keeps changing": "Frequent elections",
    "I forgot the admin password": "resetpass",
    "locked out after ACL change": "resetpass",
    "which redis version does it report": "`INFO` and scripts report",
    "does RedisInsight work": "Redis Commander",
    "is sidekiq 7 supported": "Sidekiq 6.4 and 7.3",
    "delete a huge key without blocking": "redis-cli UNLINK",
    "remove all keys matching a prefix": "redis-cli UNLINK",
    "copy production to staging": "--endpoints STAGING",
    "can someone change data from the dashboard": "Visitors have the permissions",
    "someone ran FLUSHALL by accident": "restore --at 10:32",
    "no space left on device": "Enlarge the volume",
    "container was OOMKilled": "one and a half times",
    "node won't start after a crash": "it stops again at once",
    "two servers are down": "Start the missing nodes",
    "certificate expired": "Renew certificates",
    "latency spikes": "kv-cluster top",
    "cpu at 100%": "A node uses about one core",
    "jobs are running twice": "delivered twice",
    "replica is lagging behind": "`lag` in",
    "keys are disappearing": "evicted_keys",
    "cluster is slow": "They name a likely cause",
    "node is gone for good": "kv-cluster remove",
    "upgrade from 0.8.0": "HEAD 10.0.0.1",
    "two of three nodes down": "Start the missing nodes",
    "someone ran flushall": "restore --at 10:32",
}


@pytest.mark.slow
def test_documentation_search_ranks_the_right_answer_first_for_common_questions():
    missed = [
        question
        for question, answer in ANSWERS.items()
        if answer not in search(question, list(pages()))[0].with_subsections
    ]

    assert missed == []


def test_changelog_search_shows_only_the_newest_section_with_a_given_heading(capsys):
    show_manual(["changelog", "upgrading"])

    shown = capsys.readouterr().out
    assert next(s for s in sections("changelog") if s.heading == "Upgrading").text[:200] in shown
    assert "manual changelog upgrading\n" not in shown


def test_manual_viewer_hides_html_comments(capsys):
    show_manual(["troubleshooting"])

    assert "<!--" in pages()["troubleshooting"].read_text()
    assert "<!--" not in capsys.readouterr().out


def test_searching_the_manual_for_sessions_finds_both_client_and_web_sessions(capsys):
    show_manual(["sessions"])

    shown = capsys.readouterr().out
    assert "SESSION OPEN" in shown and "SESSION_ENGINE" in shown
