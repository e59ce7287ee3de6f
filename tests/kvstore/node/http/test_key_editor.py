"""The status page's section "Keys", in a browser. The server runs in this process."""

import json
from collections.abc import Iterator
from typing import Any

import pytest

from kvstore.manager.ports import find_free_ports
from tests.support.browser import CHROMIUM, Browser
from tests.support.in_process.local_cluster import Client, local_cluster

pytestmark = [pytest.mark.slow, pytest.mark.proof]

# Wraps ``fetch``. The next request that contains a text of ``faults`` is given to its function.
FAULTS = """{
    const realFetch = fetch;
    Object.assign(window, {faults: new Map(), sent: [], release: null});
    window.fetch = (url, options) => {
        const request = `${url} ${options?.body}`, send = () => realFetch(url, options);
        sent.push(request);
        const text = [...faults.keys()].find(text => request.includes(text));
        const fault = faults.get(text) ?? (send => send());
        faults.delete(text);
        return fault(send);
    };
}"""
# The body is read first, so that the page handles a released reply without waiting for anything.
HOLD = """async send => {
    const body = await (await send()).json();
    return new Promise(resume => window.release = () => resume({ok: true, json: async () => body}));
}"""
LOSE = "async send => { await send(); throw new TypeError('Failed to fetch'); }"
RESEND = "async send => { await send(); return send(); }"
GATEWAY_TIMEOUT = "async send => { await send(); return new Response('', {status: 504}); }"
COMMIT_LATER = """async send => {
    window.release = send;
    return Response.json({status: 'ERROR', code: 'UNKNOWN', message: 'timed out'});
}"""


class Page:
    """The section "Keys" as its user sees it, and a client of the same node."""

    def __init__(self, browser: Browser, client: Client) -> None:
        self.browser, self.run, self.call = browser, browser.run, client.call

    def text(self, name: str) -> str:
        return str(self.run(f"$('{name}').textContent"))

    def editor(self) -> Any:
        """Return the key, the value, and whether Delete is enabled."""
        return self.run("[$('key').value, $('value').value, !$('delete').disabled]")

    def inject(self, text: str, fault: str) -> None:
        self.run(f"faults.set({json.dumps(text)}, {fault})")

    def release(self) -> None:
        self.browser.wait_for("release")
        self.run("release(), release = null")

    def find(self) -> None:
        self.run("$('search').requestSubmit()")
        self.browser.wait_for("$('listing').ariaBusy === 'false'")

    def click(self, name: str) -> None:
        buttons = "[...$('found').querySelectorAll('button')]"
        self.run(f"{buttons}.find(each => each.textContent === {json.dumps(name)}).click()")

    def open(self, name: str) -> None:
        self.click(name)
        self.browser.wait_for("$('facts').textContent !== 'Loading…'")

    def store_and_open(self, command: str, *args: str | bytes) -> None:
        self.call(command, "k", *args)
        self.find()
        self.open("k")

    def type(self, field: str, text: str, event: str = "input") -> None:
        self.run(f"$('{field}').value = {json.dumps(text)}")
        self.run(f"$('{field}').dispatchEvent(new Event('{event}'))")

    def outcome(self) -> str:
        self.browser.wait_for("!$('outcome').textContent.endsWith('…')")
        return self.text("outcome")

    def press(self, button: str) -> str:
        self.run(f"$('{button}').click()")
        return self.outcome()

    def rows(self) -> Any:
        rows = "[...$('elements').querySelectorAll('tbody tr')]"
        return self.run(f"{rows}.map(row => [...row.cells].map(cell => cell.textContent))")


@pytest.fixture(scope="module")
def served(tmp_path_factory: pytest.TempPathFactory) -> Iterator[tuple[Browser, Client, str]]:
    if CHROMIUM is None:
        pytest.skip("no chromium here")
    directory = tmp_path_factory.mktemp("node")
    (port,) = find_free_ports(1)
    with local_cluster(directory, f"--http-port={port}", nodes=1) as cluster, Browser() as browser:
        yield browser, cluster.settle().connect(), f"http://127.0.0.1:{port}/"


@pytest.fixture
def page(served: tuple[Browser, Client, str]) -> Page:
    browser, client, url = served
    client.call("SELECT", "0")
    client.call("FLUSHALL")
    browser.open("about:blank")
    browser.open(url)
    browser.wait_for("!$('save').disabled")
    browser.run(FAULTS)
    return Page(browser, client)


# ---- Writes ----


@pytest.mark.parametrize(
    ("button", "command", "progress", "outcome"),
    [("save", '"SET"', "Saving…", "Saved."), ("delete", '"DEL"', "Deleting…", "Deleted.")],
)
def test_write_shows_that_it_runs_and_is_sent_once(
    page: Page, button: str, command: str, progress: str, outcome: str
) -> None:
    page.store_and_open("SET", "old")
    page.type("value", "new")
    page.inject(command, HOLD)

    page.run(f"$('{button}').click(); $('{button}').click(); $('editor').requestSubmit()")

    assert page.text("outcome") == progress
    page.release()
    assert page.outcome() == outcome
    assert page.run("""sent.filter(each => /"(SET|DEL)"/.test(each)).length""") == 1


@pytest.mark.parametrize("fault", [LOSE, RESEND, GATEWAY_TIMEOUT], ids=["lost", "resent", "504"])
def test_save_without_its_reply_is_found_to_be_saved(page: Page, fault: str) -> None:
    page.store_and_open("SET", "old")
    page.type("value", "new")
    page.inject('"SET"', fault)

    assert page.press("save") == "Saved: the key has this value now."
    page.type("value", "newer")
    assert page.press("save") == "Saved."


@pytest.mark.parametrize(
    ("button", "command", "outcome"),
    [
        ("save", '"SET"', "Saved: the key has this value now."),
        ("delete", '"DEL"', "The key is gone now."),
    ],
)
def test_write_is_called_unknown_until_its_effect_is_seen(
    page: Page, button: str, command: str, outcome: str
) -> None:
    page.store_and_open("SET", "old")
    page.type("value", "new")
    page.inject(command, COMMIT_LATER)

    page.run(f"sent.length = 0, $('{button}').click()")

    page.browser.wait_for("""sent.filter(each => /"(GET|TYPE)"/.test(each)).length > 1""")
    assert page.text("outcome").startswith("It is unknown whether the key was")
    page.release()
    assert page.outcome() == outcome


def test_no_write_begins_while_the_last_one_is_checked(page: Page) -> None:
    page.store_and_open("SET", "old")
    page.type("value", "new")
    page.inject('"SET"', COMMIT_LATER)
    page.run("$('save').click()")
    page.browser.wait_for("$('outcome').textContent.endsWith('Checking…')")

    page.type("value", "old")
    page.run("$('save').click()")

    assert page.text("outcome").startswith("It is unknown whether the key was saved")
    assert page.editor() == ["k", "old", False]
    page.run("performance.now = () => Infinity")
    assert page.outcome().endswith("Open the key again to check.")
    assert page.editor() == ["k", "old", True]


def test_writes_to_a_key_that_is_gone_say_so(page: Page) -> None:
    page.store_and_open("SET", "old")
    page.call("DEL", "k")
    page.type("value", "new")
    assert page.press("save").startswith("Not saved: this key no longer exists.")
    assert page.press("save") == "Saved."

    page.call("DEL", "k")
    assert page.press("delete") == "The key was already gone."


def test_refused_delete_names_the_command_that_users_know(page: Page) -> None:
    page.store_and_open("SET", "v")
    page.call("ACL", "SETUSER", "default", "-del")
    try:
        outcome = page.press("delete")
    finally:
        page.call("ACL", "SETUSER", "default", "+del")

    assert outcome.startswith("Not deleted: ")
    assert "'del'" in outcome


def test_draft_survives_a_change_of_the_database_and_harms_no_other_key(page: Page) -> None:
    page.store_and_open("SET", "same")
    page.call("COPY", "k", "k", "DB", "1")
    page.type("value", "draft")

    page.type("database", "1", "change")
    assert page.editor() == ["k", "draft", False]
    assert page.press("save").startswith("Not saved: this key already exists.")
    page.type("database", "0", "change")
    assert page.press("save") == "Saved."

    assert page.call("GET", "k") == b"draft"
    page.call("SELECT", "1")
    assert page.call("GET", "k") == b"same"


# ---- The open key ----


def test_key_that_is_gone_replaces_the_open_key(page: Page) -> None:
    page.call("SET", "gone", "v")
    page.store_and_open("SET", "v", "EX", "299133")
    assert page.text("facts") == "It expires in 3 d, even if you change it."
    page.call("DEL", "gone")

    page.open("gone")

    assert page.text("facts") == "This key no longer exists."
    assert page.editor() == ["gone", "", False]


def test_late_reply_to_an_earlier_click_leaves_the_editor_alone(page: Page) -> None:
    page.call("RPUSH", "slow", "element")
    page.store_and_open("SET", "v")
    page.inject('"TTL","slow"', HOLD)
    page.click("slow")
    assert page.editor() == ["slow", "", False]
    page.open("k")
    page.type("value", "typed")

    page.release()

    assert page.editor() == ["k", "typed", True]
    assert page.run("$('collection').hidden")


def test_late_reply_to_a_save_names_its_key_and_leaves_the_next_alone(page: Page) -> None:
    page.call("SET", "next", "2")
    page.store_and_open("SET", "1")
    page.type("value", "1!")
    page.inject('"SET"', HOLD)
    page.run("$('save').click()")
    page.open("next")

    page.release()

    assert page.outcome() == "k in database 0: Saved."
    assert page.press("save") == "Nothing was changed."
    assert page.call("MGET", "k", "next") == [b"1!", b"2"]


def test_no_key_is_shown_under_the_name_of_another(page: Page) -> None:
    names = {
        b"ab": "ab",
        b"a\nb": r'"a\nb"',
        rb'"a\nb"': r'"\"a\\nb\""',
        b"a\0b\xff": r'"a\x00b\xff"',
        "a\u200bb".encode(): r'"a\u{200b}b"',
        b"ab ": '"ab "',
        b"": '""',
    }
    for key in names:
        page.call("SET", key, key.hex())
    page.find()

    for key, name in names.items():
        page.open(name)
        assert page.editor() == [name, key.hex(), True]
    page.open(r'"a\nb"')
    assert page.press("delete") == "Deleted."
    assert page.browser.questions.pop() == r'Delete "a\nb"?'
    assert page.call("MGET", "ab", "a\nb") == [b"6162", None]


def test_new_key_is_not_shown_under_the_quoted_name_of_another(page: Page) -> None:
    page.type("key", r'"a\nb"')

    assert page.press("save") == "Saved."
    assert page.editor() == [r'"\"a\\nb\""', "", True]


def test_reports_show_the_control_bytes_in_a_key(page: Page) -> None:
    page.call("SET", "a\n\0:1", "v" * 2**20)
    page.run("$('memory-all').click()")
    page.browser.wait_for("!$('memory-report').hidden")
    page.run("fetchFromNode('top.json').then(each => each.json()).then(top => self.report = top)")
    page.browser.wait_for("self.report")
    row = {"key": "a\n\0:1", "args": ["GET", "a\n\0:1"], "command": "BLPOP", "client": ""}
    rows = json.dumps([row | {"clients": 1, "duration_ms": 20}])

    shown = page.run(
        f"showTop({{...report, hot_keys: {rows}, blocked: {rows}, slow_log: {rows}}}),"
        "['memory-prefixes', 'memory-largest', 'top-keys', 'top-blocked', 'top-slow']"
        ".map(id => $(id).querySelector('td').textContent)"
    )

    name = r'"a\n\x00:1"'
    assert shown == [r'"a\n\x00:"*', name, name, f"BLPOP {name}", f"GET {name}"]


# ---- Values ----


def test_text_with_cr_lf_is_edited_and_keeps_its_line_endings(page: Page) -> None:
    page.store_and_open("SET", "a\r\nb")
    assert page.press("save") == "Nothing was changed."
    page.type("value", "a\nb\nc")

    assert page.press("save") == "Saved."
    assert page.call("GET", "k") == b"a\r\nb\r\nc"


def test_value_that_the_editor_would_alter_is_read_only_and_says_why(page: Page) -> None:
    for stored, shown, why in [
        (b"a\0\x1b\tb", "a\\x00\\x1b\tb", "control characters"),
        (b"a\r\nb\n", "a\\r\nb\n", "control characters"),
        (b"\xff" * 70_000, r"\xff" * 70_000, "binary"),
        (b"x\n" * 100_001, "x\n" * 100_000, "only the beginning"),
    ]:
        page.store_and_open("SET", stored)

        assert why in page.text("facts")
        assert page.run(f"$('value').value === {json.dumps(shown)}")
        assert page.run("$('value').readOnly && $('save').disabled")


@pytest.mark.parametrize(
    ("command", "column"),
    [
        ("HSET k {} v", 0),
        ("RPUSH k {}", 1),
        ("SADD k {}", 0),
        ("ZADD k 1 {}", 0),
        ("XADD k {} f v", 1),
    ],
)
def test_every_element_is_on_one_page(page: Page, command: str, column: int) -> None:
    names = [f"{number}-1" for number in range(300)]
    for name in names:
        page.call(*command.format(name).split())
    page.find()
    page.open("k")

    pages = [page.rows()]
    for label in ("101 to 200", "201 to 300"):
        page.run("$('next').click()")
        page.browser.wait_for(f"$('page').textContent === '{label}'")
        pages.append(page.rows())

    assert sorted(row[column] for rows in pages for row in rows) == sorted(names)
    assert page.run("$('next').disabled")
    page.run("$('previous').click()")
    assert page.rows() == pages[1]


def test_long_element_is_cut_and_squeezes_no_column(page: Page) -> None:
    page.store_and_open("HSET", "long", "x" * 2**20, "text", "a\r\nb\0")

    assert dict(page.rows()) == {
        "long": f"{'x' * 500}…This is only the beginning of 1 MiB. Show more",
        "text": "a\nb\\x00",
    }
    assert (
        page.run("$('elements').querySelector('td').offsetWidth / $('elements').offsetWidth") > 0.3
    )
    page.run("$('elements').querySelector('button').click()")
    assert dict(page.rows())["long"].count("x") == 200_000


# ---- Find ----


def test_find_shows_that_it_searches_and_no_stale_result(page: Page) -> None:
    page.store_and_open("SET", "v")
    page.inject("/keys?", HOLD)

    page.run("$('search').requestSubmit()")
    assert (page.text("count"), page.text("found")) == ("Searching…", "")

    page.inject("match=other", LOSE)
    page.type("pattern", "other")
    page.find()
    page.release()
    assert page.text("count") == "The search failed: this node did not answer."
    assert page.text("found") == ""


def test_editor_is_one_tab_away_from_any_result(page: Page) -> None:
    page.call("MSET", "a", "1", "b", "2", "c", "3")
    page.find()
    page.run("$('search').querySelector('button').focus()")

    for key, code, text in [
        ("Tab", 9, ""),
        ("ArrowDown", 40, ""),
        ("Enter", 13, "\r"),
        ("Tab", 9, ""),
    ]:
        stroke = {"key": key, "windowsVirtualKeyCode": code, "text": text}
        page.browser.call("Input.dispatchKeyEvent", type="keyDown", **stroke)

    assert page.run("[document.activeElement.id, $('key').value]") == ["key", "b"]
