"""``GET /memory``, and the status page's section on it: a server in this process."""

import json
import threading
from collections.abc import Iterator
from typing import Any

import pytest

from kvstore.node.access.users import new_user, with_rules
from kvstore.node.http.server import HttpServer
from kvstore.node.server_commands import memory_commands
from kvstore.store.commands import memory_report
from kvstore.store.state.system_keys import USER
from kvstore.version import PROGRAM
from tests.kvstore.node.http.test_access import answer, http_port, login
from tests.kvstore.node.http.test_command_route import service_of
from tests.support.browser import CHROMIUM, Browser
from tests.support.in_process.prompt_node import agree_on
from tests.support.processes.cluster import WAIT_TIMEOUT_S, eventually
from tests.support.states import write

pytestmark = pytest.mark.slow

MARKUP = b"<img src=x onerror=alert()>:\xff"
SMALL_COUNT = 5000


@pytest.fixture(scope="module")
def port(tmp_path_factory: pytest.TempPathFactory) -> Iterator[HttpServer]:
    with http_port(tmp_path_factory.mktemp("node"), "--max-memory=200MiB") as port:
        store = service_of(port).store
        agree_on(store, PROGRAM.level)
        write(store, b"MSET", *(arg for n in range(SMALL_COUNT) for arg in (b"user:%d" % n, b"v")))
        write(store, b"RPUSH", MARKUP, *[b"x" * 1000] * 700)
        yield port


def lines(port: HttpServer, scan: str, headers: dict[str, str] | None = None) -> list[Any]:
    status, text = answer(port, f"/memory?scan={scan}", headers=headers)
    assert status == 200, text
    return [json.loads(line) for line in text.splitlines()]


def add_user(port: HttpServer, rules: bytes) -> dict[str, str]:
    """Create or replace the user ann, and return the headers of her login."""
    user = with_rules(new_user("ann"), [b"on", b">pw", *rules.split()])
    store = service_of(port).store
    version = b"%d" % store.system_version(USER + b"ann")
    assert write(store, b"SYSTEM", USER + b"ann", version, user.stored_text.encode())
    service_of(port).on_acl_change()
    return login("pw", "ann")


def test_memory_report_over_http_shows_progress_before_the_result(port: HttpServer) -> None:
    *steps, last = lines(port, "all")

    assert len(steps) >= 5
    assert steps[-1] == {"progress": [SMALL_COUNT + 1] * 2}
    assert last["report"]["largest_keys"][0]["key"].encode(errors="surrogateescape") == MARKUP


def test_http_memory_scan_shows_only_keys_that_the_user_may_read(port: HttpServer) -> None:
    report = lines(port, "sample", add_user(port, b"+@all ~user:*"))[-1]["report"]

    assert "img" not in json.dumps(report)
    assert report["unreadable"]["keys"] == 1


def test_memory_report_over_http_fails_if_the_user_loses_permission_midway(
    port: HttpServer, monkeypatch: pytest.MonkeyPatch
) -> None:
    def summarize(*args: Any) -> object:
        add_user(port, b"+@all -memory|scan ~*")
        return memory_report.summarize_page(*args)

    monkeypatch.setattr(memory_commands, "summarize_page", summarize)

    _, last = lines(port, "all", add_user(port, b"+@all ~*"))

    assert "no permissions" in last["error"]


@pytest.mark.parametrize(
    ("query", "rules", "headers", "status"),
    [
        ("", b"+memory|overview", {}, 200),
        ("", b"+@all -memory", {}, 403),
        ("?scan=all", b"+memory|overview", {}, 403),
        ("?scan=some", b"+@all", {}, 400),
        ("?scan=all", b"+@all", {"Sec-Fetch-Site": "cross-site"}, 403),
    ],
)
def test_http_request_for_the_memory_report_is_refused_if_invalid_or_unauthorized(
    port: HttpServer, query: str, rules: bytes, headers: dict[str, str], status: int
) -> None:
    assert answer(port, f"/memory{query}", headers=add_user(port, rules) | headers)[0] == status


# ---- In a browser ----


@pytest.fixture(scope="module")
def browser(port: HttpServer) -> Iterator[Browser]:
    if CHROMIUM is None:
        pytest.skip("no chromium here")
    with Browser() as window:
        window.open("http://{}:{}/".format(*port.socket.getsockname()))
        window.wait_for("!$('memory-known').hidden")
        yield window


def analyze(browser: Browser, button: str) -> str:
    """Click the button, and return the outcome."""
    browser.run(f"$('{button}').click()")
    browser.wait_for("$('memory-running').hidden")
    return str(browser.run("$('memory-outcome').textContent"))


@pytest.mark.proof
def test_status_page_shows_the_memory_report_on_a_click(
    browser: Browser, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(memory_report, "SAMPLE_KEYS", 1000)
    assert "of its limit of 200 MiB" in browser.run("$('memory-use').textContent")

    assert "Estimated from a sample" in analyze(browser, "memory-sample")
    assert "Every key was examined: 5,001 of 5,001." in analyze(browser, "memory-all")

    names = "[...$('{}').querySelectorAll('td:first-child')].map(cell => cell.textContent)"
    assert browser.run(names.format("memory-prefixes")) == [
        "<img src=x onerror=alert()>:*",
        "user:*",
    ]
    assert browser.run(names.format("memory-largest"))[0] == r'"<img src=x onerror=alert()>:\xff"'
    assert browser.run("$('memory').querySelector('img')") is None
    browser.call(
        "Emulation.setDeviceMetricsOverride",
        width=390,
        height=800,
        deviceScaleFactor=1,
        mobile=True,
    )
    assert browser.run("$('memory').scrollWidth <= $('memory').clientWidth")


@pytest.mark.proof
def test_stopping_the_memory_analysis_on_the_status_page_frees_its_connection(
    port: HttpServer, browser: Browser, monkeypatch: pytest.MonkeyPatch
) -> None:
    may_continue = threading.Semaphore(1)

    def summarize(*args: Any) -> object:
        assert may_continue.acquire(timeout=WAIT_TIMEOUT_S)
        return memory_report.summarize_page(*args)

    monkeypatch.setattr(memory_commands, "summarize_page", summarize)
    browser.run("$('memory-all').click()")
    browser.wait_for("$('memory-count').textContent.endsWith(' of 5,001 keys')")

    assert analyze(browser, "memory-stop") == "Stopped."
    may_continue.release(SMALL_COUNT)
    eventually(lambda: not service_of(port).clients, "the scan's client is gone")
