"""The status page's memory report in a browser: its rows, and the state of its request."""

from collections.abc import Iterator

import pytest

from kvstore.node.http.server import HttpServer
from kvstore.version import PROGRAM
from tests.kvstore.node.http.test_access import http_port
from tests.kvstore.node.http.test_command_route import service_of
from tests.kvstore.node.http.test_memory_route import analyze
from tests.support.browser import CHROMIUM, Browser
from tests.support.in_process.prompt_node import agree_on
from tests.support.states import write

pytestmark = [
    pytest.mark.slow,
    pytest.mark.proof,
    pytest.mark.skipif(CHROMIUM is None, reason="no chromium here"),
]

# The next scan gets a reply that the test feeds through ``reply``. Timers are recorded.
HOLD_SCAN = """{
  const {fetch: realFetch, setTimeout: realSetTimeout} = window;
  window.timers = new Map();
  window.setTimeout = (call, ms) => (timers.set(ms, call), realSetTimeout(call, ms));
  window.fetch = async (url, options) => {
    if (!String(url).includes("scan=")) return realFetch(url, options);
    window.fetch = realFetch;
    options.signal.onabort = () => reply.error(options.signal.reason);
    return new Response(new ReadableStream({start: stream => window.reply = stream}));
  };
}"""


@pytest.fixture(scope="module")
def port(tmp_path_factory: pytest.TempPathFactory) -> Iterator[HttpServer]:
    with http_port(tmp_path_factory.mktemp("node")) as port:
        store = service_of(port).store
        agree_on(store, PROGRAM.level)
        counts = {f"cache:page:{b}:": 1000 for b in range(30)} | {"job:": 20_000, "job:old:": 5000}
        for prefix, count in counts.items():
            names = (f"{prefix}{n}".encode() for n in range(count))
            write(store, b"MSET", *(arg for name in names for arg in (name, b"v")))
        yield port


@pytest.fixture(scope="module")
def browser(port: HttpServer) -> Iterator[Browser]:
    with Browser() as window:
        window.open("http://{}:{}/".format(*port.socket.getsockname()))
        window.wait_for("!$('memory-known').hidden")
        yield window


def test_page_counts_sub_prefixes_and_marks_rows_that_overlap(browser: Browser) -> None:
    analyze(browser, "memory-all")

    rows = "[...$('memory-prefixes').tBodies[0].rows]"
    assert browser.run(f"{rows}.map(({{cells}}) => [cells[0].innerText, cells[1].innerText])") == [
        ["cache:page:*", "30,000"],
        ["job:*", "25,000"],
        ["of which job:old:*", "5,000"],
    ]


@pytest.mark.parametrize(
    ("event", "outcome"),
    [
        ("reply.error(new TypeError('network error'))", "No report: this node does not answer."),
        ("timers.get(10000)()", "No report: this node does not answer."),
        ("reply.close()", "No report: the node has closed the connection."),
        (
            """reply.enqueue(new TextEncoder().encode('{"report": {}}\\n'));
               $('memory-stop').click()""",
            "Stopped.",
        ),
    ],
    ids=["dead node", "silent node", "stopped node", "late reply"],
)
def test_page_shows_no_old_memory_report_during_or_after_a_scan_that_fails(
    browser: Browser, event: str, outcome: str
) -> None:
    browser.run(f"$('memory-report').hidden = false; {HOLD_SCAN}; $('memory-all').click()")
    assert browser.run("$('memory-report').hidden && $('memory-sample').disabled")
    assert browser.run("$('memory-outcome').textContent") == ""

    browser.run(event)

    browser.wait_for("$('memory-running').hidden")
    assert browser.run("$('memory-outcome').textContent") == outcome
    assert browser.run("$('memory-report').hidden && !$('memory-sample').disabled")
