"""``--http-port`` on real nodes, as load balancers, Prometheus, curl and browsers use it."""

import base64
import json
import re
import time
import urllib.error
import urllib.request
from collections.abc import Iterator, Mapping
from pathlib import Path

import pytest
from prometheus_client.parser import text_string_to_metric_families

from kvstore.health.codes import Code
from kvstore.health.problems import Problem, to_json
from kvstore.manager.backups import verify
from kvstore.manager.ports import find_free_ports
from kvstore.node.backups.backup_state import BackupState
from kvstore.node.http.metrics import METRICS
from kvstore.node.statistics.stats import Sample, merge_histories
from kvstore.text import manual_links
from kvstore.text.units import format_bytes, format_latency
from tests.kvstore.node.connections.test_server import exchange
from tests.support.browser import CHROMIUM, Browser
from tests.support.processes.cluster import STEADY_TIMERS, Cluster

pytestmark = [pytest.mark.cluster, pytest.mark.proof]


@pytest.fixture(scope="module")
def shared_trio() -> Iterator[Cluster]:
    """Yield three nodes. Each HTTP port has the same offset from its client port as node1's."""
    with Cluster(*STEADY_TIMERS, f"--http-port={find_free_ports(3)[0]}") as cluster:
        yield cluster


def url(cluster: Cluster, node_id: str, path: str) -> str:
    return f"http://127.0.0.1:{cluster.node(node_id).http_port}{path}"


def fetch(
    where: str, data: object = None, headers: Mapping[str, str] | None = None
) -> tuple[int, bytes]:
    """Send a request, and return the response's status and body."""
    body = None if data is None else json.dumps(data).encode()
    kind = {} if body is None else {"Content-Type": "application/json"}
    request = urllib.request.Request(where, body, {**kind, **(headers or {})})
    try:
        with urllib.request.urlopen(request, timeout=30) as answer:
            return answer.status, answer.read()
    except urllib.error.HTTPError as error:
        return error.code, error.read()


def test_readyz_tells_load_balancers_the_primary_after_a_failover_and_which_nodes_can_serve(
    trio: Cluster,
) -> None:
    primary = trio.primary()
    other = trio.others(primary)[0]
    assert fetch(url(trio, other, "/livez"))[0] == 200
    assert fetch(url(trio, other, "/readyz"))[0] == 200
    assert fetch(url(trio, primary, "/readyz?primary"))[0] == 200
    assert fetch(url(trio, other, "/readyz?primary")) == (
        503,
        f"{primary} is the primary\n".encode(),
    )
    trio.manager.failover(other, lambda _: None)
    trio.eventually(
        lambda: (
            [fetch(url(trio, each, "/readyz?primary"))[0] for each in (primary, other)]
            == [503, 200]
        ),
        "only the new primary says that it is the primary",
    )

    trio.kill(*trio.others(other))
    _, why = trio.eventually(
        lambda: found if (found := fetch(url(trio, other, "/readyz")))[0] == 503 else None,
        "a node without a majority is not ready",
    )
    assert b"majority" in why or b"leader" in why
    # The survivor stays primary until it notices that it has lost its majority.
    figures = [f"{name} 0.0\n" for name in ("kv_up", "kv_is_primary", "kv_failures_tolerated")]
    figures.append("kv_has_trouble 1.0\n")
    trio.eventually(
        lambda: all(map(fetch(url(trio, other, "/metrics"))[1].decode().__contains__, figures)),
        "the metrics tell the outage",
    )
    assert fetch(url(trio, other, "/livez"))[0] == 200


def test_metrics_route_counts_requests_in_prometheus_format(trio: Cluster) -> None:
    primary = trio.primary()
    with trio.resp(primary) as client:
        client.ask("SET", "k", "v")
        client.ask("INCR", "k")
    _, text = fetch(url(trio, primary, "/metrics"))
    found = {
        (sample.name, sample.labels.get("command"), sample.labels.get("result")): sample.value
        for family in text_string_to_metric_families(text.decode())
        for sample in family.samples
    }
    assert found["kv_requests_total", "set", "ok"] == 1
    assert found["kv_requests_total", "incr", "ERR"] == 1
    assert found["kv_is_primary", None, None] == 1
    assert found["kv_log_write_duration_seconds_count", None, None] > 0


def test_node_exports_exactly_the_metrics_that_the_manual_lists(tmp_path: Path) -> None:
    backups = "--backup-every=1h", f"--backup-to={tmp_path}"
    with Cluster(*STEADY_TIMERS, *backups, f"--http-port={find_free_ports(3)[0]}") as cluster:
        where = url(cluster, cluster.primary(), "/metrics")

        def exported() -> set[str]:
            return set(re.findall(r"# TYPE (\w+)", fetch(where)[1].decode()))

        cluster.eventually(lambda: "kv_backup_failed" in exported(), "backups are scheduled")

        assert exported() == METRICS.keys()


def test_backup_downloaded_over_http_is_intact(trio: Cluster, tmp_path: Path) -> None:
    path = tmp_path / "a.backup"
    _, data = fetch(url(trio, trio.secondaries()[0], "/backup"))
    path.write_bytes(data)
    assert "after entry" in verify(path)


def test_http_command_route_executes_commands_sent_as_json(trio: Cluster) -> None:
    where = url(trio, trio.primary(), "/command")
    assert fetch(where, ["CAS", "doc", "0", '{"x": 1}'])[0] == 200
    assert json.loads(fetch(where, ["GET", "doc"])[1])["value"] == '{"x": 1}'
    assert json.loads(fetch(where, ["INCR", "doc"])[1])["code"] == "BAD_REQUEST"
    assert json.loads(fetch(where, ["SET", "\udcff", "\udcfe"])[1]) == {
        "status": "OK",
        "value": "OK",
    }
    assert json.loads(fetch(where, ["MGET", "\udcff", "none"])[1])["value"] == ["\udcfe", None]
    script = "return {1, redis.error_reply('ERR no')}"
    number, error = json.loads(fetch(where, ["EVAL", script, "0"])[1])["value"]
    assert (number, error["message"]) == (1, "no")
    assert json.loads(fetch(where, ["CONFIG", "SET", "hz", "20"])[1])["value"] == "OK"
    assert json.loads(fetch(where, ["CONFIG", "GET", "hz"])[1])["value"] == ["hz", "20"]
    for refused in (["CLIENT", "LIST"], "GET", {"x": 1}, [1], []):
        assert fetch(where, refused)[0] == 400


@pytest.mark.parametrize("start", ["POST /command", "POST /other", "GET /livez", "PUT /x"])
@pytest.mark.parametrize("size", ["Content-Length: %d", "Transfer-Encoding: chunked"])
def test_http_request_smuggled_in_a_form_body_is_not_executed(
    trio: Cluster, start: str, size: str
) -> None:
    node = trio.node(trio.primary())
    body = (
        "POST /command HTTP/1.1\r\nHost: 127.0.0.1\r\nContent-Type: application/json\r\n"
        'Content-Length: 22\r\n\r\n["SET", "stolen", "1"]'
    )
    size = size.replace("%d", str(len(body)))
    head = f"{start} HTTP/1.1\r\nHost: 127.0.0.1\r\nContent-Type: text/plain\r\n{size}\r\n\r\n"

    answer = exchange((node.address[0], node.http_port or 0), (head + body).encode())

    assert answer.count(b"HTTP/1.") == 1
    assert trio.ask(trio.primary(), "GET stolen")["status"] == "NOT_FOUND"


@pytest.fixture(scope="module", params=[pytest.param("chromium", marks=pytest.mark.exhaustive)])
def browser() -> Iterator[Browser]:
    if CHROMIUM is None:
        pytest.skip("no chromium here")
    with Browser() as window:
        yield window


def choose(browser: Browser, where: str, key: str) -> None:
    """Open a node's page, and click on a key."""
    browser.open(where)
    assert browser.run("$('found').rows.length") == 0, "keys are listed only on request"
    browser.run("$('search').requestSubmit()")
    click = (
        f"[...$('found').querySelectorAll('button')].find(b => b.textContent === {json.dumps(key)})"
    )
    browser.wait_for(click)
    browser.run(f"{click}.click()")
    browser.wait_for(f"$('key').value === {json.dumps(key)} && opened.isStored && last")


def save(browser: Browser, text: str | None = None) -> str:
    """Enter ``text`` if it is given, press Save, and return the page's message."""
    if text is not None:
        browser.run(f"$('value').value = {json.dumps(text)}")
    browser.run("$('editor').requestSubmit()")
    browser.wait_for("!write.isPending")
    return str(browser.run("$('outcome').textContent"))


def test_status_page_shows_cluster_health_in_a_browser(trio: Cluster, browser: Browser) -> None:
    primary = trio.primary()
    with trio.resp(primary) as client:
        client.ask("SET", "<b>seen</b>", "v")
    # The key's name must be shown as text, not as markup.
    choose(browser, url(trio, primary, "/"), "<b>seen</b>")
    healthy = f"Healthy: {primary} is primary; 3 nodes tolerate 1 failure."
    browser.wait_for(f"$('verdict').textContent === {json.dumps(healthy)}")


def test_status_page_works_with_the_login_in_its_url(browser: Browser, tmp_path: Path) -> None:
    (password := tmp_path / "password").touch(0o600)
    password.write_text("a-long-enough-password")
    (port,) = find_free_ports(1)
    with Cluster(f"--password-file={password}", f"--http-port={port}", nodes=1):
        browser.call(
            "Page.navigate", url=f"http://default:{password.read_text()}@127.0.0.1:{port}/"
        )

        browser.wait_for("document.getElementById('verdict')?.textContent.startsWith('Healthy')")


def test_key_editor_saves_exactly_the_typed_text(trio: Cluster, browser: Browser) -> None:
    """Parsing the value as JSON in JavaScript would change its numbers and its whitespace."""
    primary = trio.primary()
    stored = '{"a":   [1,2],\n "big": 12345678901234567890123, "f": 1.10}'
    with trio.resp(primary) as client:
        client.ask("SET", "doc", stored, "EX", "1000")
        choose(browser, url(trio, primary, "/"), "doc")

        assert save(browser) == "Nothing was changed."
        assert client.ask("GET", "doc") == stored.encode()
        assert save(browser, stored + " ") == "Saved."
        assert save(browser, stored + "  ") == "Saved."

        assert client.ask("GET", "doc") == f"{stored}  ".encode()
        left_s = client.ask("TTL", "doc")
        assert isinstance(left_s, int)
        assert left_s > 0

        client.ask("SET", "doc", "of somebody else")
        assert "the value has changed since" in save(browser, "mine")
        assert client.ask("GET", "doc") == b"of somebody else"


def test_status_page_asks_for_confirmation_before_deleting_a_key(
    trio: Cluster, browser: Browser
) -> None:
    primary = trio.primary()
    with trio.resp(primary) as client:
        client.ask("SET", "old", "v")
        choose(browser, url(trio, primary, "/"), "old")
        for answer in (False, True):
            browser.says_yes = answer
            browser.run("$('delete').click()")
            assert browser.questions.pop() == "Delete old?"
            if not answer:
                assert client.ask("EXISTS", "old") == 1
        browser.wait_for("$('outcome').textContent === 'Deleted.'")
        assert client.ask("EXISTS", "old") == 0


def test_web_ui_on_a_secondary_links_to_the_primary_for_editing(
    trio: Cluster, browser: Browser
) -> None:
    primary = trio.primary()
    with trio.resp(primary) as client:
        client.ask("SET", "far", "v")
    secondary = trio.others(primary)[0]
    trio.await_in_sync()

    choose(browser, url(trio, secondary, "/"), "far")

    browser.wait_for("$('elsewhere').querySelector('a')")
    assert browser.run("$('elsewhere').querySelector('a').href") == url(trio, primary, "/")
    assert browser.run("$('value').value") == "v"
    assert browser.run("$('save').disabled && $('delete').disabled && $('value').readOnly")


def test_status_page_shows_a_collection_as_a_table(trio: Cluster, browser: Browser) -> None:
    primary = trio.primary()
    with trio.resp(primary) as client:
        client.ask("HSET", "user", "name", "<b>Ann</b>", "age", "5")
        client.ask("ZADD", "ranks", "2.5", "b", "1", "a")
        client.ask("XADD", "log", "1700000000000-0", "from", "a", "to", "b")
        client.ask("XADD", "log", "1700000001000-0", "from", "c")
        tables = {
            "user": [["name", "<b>Ann</b>"], ["age", "5"]],
            "ranks": [["a", "1"], ["b", "2.5"]],
            "log": [["1700000001000-0", "from: c"], ["1700000000000-0", "from: a\nto: b"]],
        }
        for key, rows in tables.items():
            choose(browser, url(trio, primary, "/"), key)
            browser.wait_for(f"$('elements').querySelectorAll('tbody tr').length === {len(rows)}")

            cells = browser.run(
                "[...$('elements').querySelectorAll('tbody tr')]"
                ".map(row => [...row.cells].slice(-2).map(cell => cell.textContent))"
            )
            assert cells == rows
            assert browser.run("$('text').hidden && $('save').disabled && !$('delete').disabled")


KEY_ROWS = "[...$('found').rows].map(row => [...row.cells].map(cell => cell.textContent))"


def test_web_ui_lists_and_edits_only_keys_of_the_chosen_database(
    trio: Cluster, browser: Browser
) -> None:
    primary = trio.primary()
    with trio.resp(primary) as client:
        client.ask("SET", "twin", "in 0")
        client.ask("SELECT", "3")
        client.ask("SET", "twin", "x" * 2**20, "EX", str(10 * 86400))
        client.ask("HSET", "<i>", "a", "b")
        choose(browser, url(trio, primary, "/"), "twin")
        browser.wait_for("$('database').length === 16")

        browser.run("$('database').value = 3; $('database').dispatchEvent(new Event('change'))")

        assert browser.run("$('delete').disabled && !$('key').value")
        browser.wait_for("$('found').rows.length === 2")
        small, large = browser.run(KEY_ROWS)
        assert (small[:2], small[3]) == (["<i>", "hash"], "never")
        assert large == ["twin", "string", "1 MiB", "10 d"]
        cluster_id = (trio.status(primary) or {})["cluster_id"]
        assert browser.run("$('cluster').parentNode.innerText") == f"KV Store cluster {cluster_id}"
        browser.run("$('key').value = 'new'")
        assert save(browser, "in 3") == "Saved."
        assert client.ask("GET", "new") == b"in 3"


def test_status_page_shows_the_age_of_the_last_good_backup(trio: Cluster, browser: Browser) -> None:
    browser.open(url(trio, trio.primary(), "/"))
    browser.wait_for("$('backup').textContent.includes('no scheduled backups')")
    backup = json.dumps(BackupState(21600, None, time.time() - 3 * 86400).status_fields())

    shown = browser.run(f"showBackup({{...last, backup: {backup}}}), $('backup').textContent")

    assert shown == "Backups every 6 h. The last good one is 3 d old."


def test_status_page_escapes_html_in_the_description_of_a_problem(
    trio: Cluster, browser: Browser
) -> None:
    browser.open(url(trio, trio.secondaries()[0], "/"))
    with trio.resp(trio.primary()) as client:
        client.ask("CLIENT", "SETNAME", "<img/src=x>")
        client.ask("CLIENT", "PAUSE", "600000")
        try:
            browser.wait_for("$('problems').textContent.includes('<img/src=x>')")
            assert browser.run("$('verdict').textContent").startswith("Degraded: requests hang, ")
            assert (
                browser.run("$('problems').querySelector('code').textContent") == "CLIENT UNPAUSE"
            )
            assert browser.run("$('problems').querySelector('img')") is None
        finally:
            client.ask("CLIENT", "UNPAUSE")

    browser.wait_for(
        "$('verdict').className === 'good' && /PAUSED .* ended/.test($('events').textContent)"
    )


def test_history_of_request_rates_combines_data_from_all_nodes(trio: Cluster) -> None:
    history = json.loads(fetch(url(trio, trio.secondaries()[0], "/history.json"))[1])
    first = [Sample(10, 1.0, 2.0, None, 4.0), Sample(20, 1.0, 0.0, 1.0, None)]
    restarted = [Sample(24, 5.0, 1.0, 0.5, None)]

    assert history["missing_nodes"] == {}
    assert merge_histories([restarted, first, []]) == [first[0], Sample(20, 6.0, 1.0, 1.0, None)]


def test_http_key_listing_honors_acl_permissions(trio: Cluster) -> None:
    primary = trio.primary()
    login = {"Authorization": f"Basic {base64.b64encode(b'lister:pw').decode()}"}
    keys, command = url(trio, primary, "/keys"), url(trio, primary, "/command")
    with trio.resp(primary) as client:
        client.ask("MSET", "acl:mine", "v", b"acl:other\xff", "v")
        client.ask("ACL", "SETUSER", "lister", "on", ">pw", "~acl:mine", "+scan", "+type", "+pttl")
        client.ask("ACL", "LOG", "RESET")

        listed = json.loads(fetch(f"{keys}?match=acl:*", headers=login)[1])["keys"]

        assert sorted(tuple(row.values()) for row in listed) == [
            ("acl:mine", "string", None, -1),
            ("acl:other\udcff", None, None, None),
        ]
        assert client.ask("ACL", "LOG") == []
        assert fetch(f"{keys}?database=1", headers=login)[0] == 403
        assert fetch(f"{command}?database=1", ["TYPE", "acl:mine"], login)[0] == 403
        client.ask("ACL", "SETUSER", "lister", "-scan")
        assert fetch(keys, headers=login)[0] == 403
        client.ask("ACL", "DELUSER", "lister")
    assert fetch(keys, headers={"Sec-Fetch-Site": "cross-site"})[0] == 403
    assert [fetch(f"{keys}?{q}")[0] for q in ("database=99", "database=x", "cursor=x")] == [400] * 3


# ---- Why is it slow? ----

MARKUP = "<img src=x onerror=alert(1)>"


def make_slow(trio: Cluster, key: str) -> None:
    """Make ``key`` a hot key and cause a slow command, from a client whose name contains HTML."""
    with trio.resp(trio.primary()) as client:
        client.ask("CLIENT", "SETNAME", "<b>name</b>")
        client.ask("SET", key, "x" * (1 << 20))
        client.ask("CONFIG", "RESETSTAT")
        client.ask("CONFIG", "SET", "slowlog-log-slower-than", "0")
        client.ask("MGET", *[key] * 30)
        client.ask("CONFIG", "SET", "slowlog-log-slower-than", "10000")
        for _ in range(100):
            client.ask("STRLEN", key)
        client.ask("DEL", key)


def test_status_page_escapes_html_in_the_names_of_keys_and_clients(
    trio: Cluster, browser: Browser
) -> None:
    key = MARKUP + "x" * 90
    make_slow(trio, key)
    with trio.resp(trio.primary()) as worker:
        worker.send("BLPOP", MARKUP, "0")
        browser.open(url(trio, trio.secondaries()[0], "/"))
        browser.wait_for(f"$('top-blocked').textContent.includes({json.dumps(MARKUP)})")

        shown = {
            name: browser.run(f"$('top-{name}').textContent")
            for name in ("keys", "clients", "by-count", "nodes")
        }
        assert (key in shown["keys"], "<b>name</b>" in shown["clients"]) == (True, True)
        # Check only the first row's command, because its rate depends on timing.
        assert re.match(r"CommandCalls/sms/sSTRLEN[1-9]", shown["by-count"])
        assert all(node_id in shown["nodes"] for node_id in trio.node_ids)
        assert browser.run("document.querySelectorAll('main img, #top-clients b').length") == 0
        for width in (1200, 390, 320):
            browser.resize(width)
            assert browser.run("document.documentElement.scrollWidth <= innerWidth"), width
        browser.resize(1200)
    requested = browser.run("performance.getEntriesByType('resource').map(each => each.name)")
    assert all(each.startswith(browser.run("location.origin")) for each in requested)


def test_status_page_links_each_cause_of_slowness_to_the_manual(
    trio: Cluster, browser: Browser
) -> None:
    report = trio.ask(trio.primary(), "TOP")
    browser.open(url(trio, trio.primary(), "/"))
    sections = [text for name, text in vars(manual_links).items() if name.endswith("_SECTION")]
    assert len(sections) >= 7

    for section in sections:
        shown = json.dumps({**report, "cause": {"text": MARKUP, "section": section}})
        text = browser.run(
            f"showTop({shown}), $('cause').querySelector('a').click(), $('cause').textContent"
        )
        assert text == f"{MARKUP} What to do: {section}"
        browser.wait_for(f"$('manual').querySelector('h2')?.textContent === {json.dumps(section)}")
    assert fetch(url(trio, trio.primary(), "/troubleshooting?section=.*"))[0] == 404


def test_activity_report_over_http_enforces_acl_permissions(trio: Cluster) -> None:
    primary = trio.primary()
    login = {"Authorization": f"Basic {base64.b64encode(b'viewer:pw').decode()}"}
    where = url(trio, primary, "/top.json")
    make_slow(trio, "secret")
    with trio.resp(primary) as client:
        client.ask("ACL", "SETUSER", "viewer", "on", ">pw", "~app:*", "+cluster")
        assert fetch(where, headers=login)[0] == 403
        client.ask("ACL", "SETUSER", "viewer", "+top")

        status, body = fetch(where, headers=login)

        assert (status, b"secret" in body, b"<b>" in body) == (200, False, False)
        assert b"secret" in fetch(where)[1]


@pytest.mark.parametrize(
    "names",
    [
        ["192.168.1.12-6379", "192.168.1.13-6379", "192.168.1.13-6380"],
        [f"kv-{n}.kv-store.production.svc.cluster.local-6379" for n in range(3)],
        [f"redis-production-eu-central-1-node-{n}" for n in (1, 2, 10, 11, 12)],
        ["a" + "x" * 40 + "a", "a" + "x" * 40 + "b", "b" + "x" * 40 + "a"],
    ],
    ids=["addresses", "same end", "same beginning", "both"],
)
def test_long_node_names_stay_distinguishable_on_the_status_page(
    trio: Cluster, browser: Browser, names: list[str]
) -> None:
    browser.open(url(trio, trio.primary(), "/"))
    browser.wait_for("last")
    members = f"{json.dumps(names)}.map(node_id => ({{...last.members[0], node_id}}))"

    labels = browser.run(
        f"drawNodes({{...last, members: {members}}}), "
        "[...$('drawing').querySelectorAll('.name')].map(label => label.textContent)"
    )

    assert len(set(labels)) == len(names)
    assert all(label.strip("…") in name for label, name in zip(labels, names, strict=True))
    assert labels == names or max(map(len, labels)) <= 20


def test_diagram_on_the_status_page_highlights_failed_nodes_and_broken_links(
    trio: Cluster, browser: Browser
) -> None:
    """The page gets a fake status of secondary b, in a cluster whose primary is a."""
    browser.open(url(trio, trio.primary(), "/"))
    browser.wait_for("last")

    def drawn(code: Code, nodes: str, unreached: str) -> list[object]:
        links = {"a": "up", "b": "", "c": "up"} | dict.fromkeys(unreached, "timed out")
        problems = json.dumps(to_json([Problem.of(code, "text", *nodes)]))
        return browser.run(
            f"show({{...last, node_id: 'b', primary: {{...last.primary, node_id: 'a'}}, problems: {problems}, "
            f"members: Object.entries({json.dumps(links)}).map(([node_id, link]) => ({{...last.members[0], node_id, link}}))}}), "
            "[$('verdict').className, ...['.link.gone', '.node.gone'].map(kind => "
            "[...$('drawing').querySelectorAll(kind + ' title')].map(each => each.textContent))]"
        )

    assert drawn(Code.LINK_CUT, "bc", "c") == ["warn", ["b and c"], []]
    assert drawn(Code.LINK_CUT, "ac", "") == ["warn", ["a and c"], []]
    assert drawn(Code.LINK_CUT, "ab", "a") == ["warn", ["a and b"], []]
    assert drawn(Code.NODE_DOWN, "c", "c") == ["warn", ["a and c"], ["c"]]
    for code in Code:
        color = {"critical": "bad", "warning": "warn", "info": "good"}[code.severity]
        assert drawn(code, "b", "") == [color, [], []], code


def test_status_page_says_that_the_key_count_is_incomplete_until_the_log_is_applied(
    trio: Cluster, browser: Browser
) -> None:
    browser.open(url(trio, trio.primary(), "/"))
    browser.wait_for("last")

    about = browser.run(
        "show({...last, primary: null, keys: 0, applied_index: 0, last_index: 9}), $('about').innerText"
    )

    assert "0 keys so far, and a log that is not applied yet" in about


def test_times_and_sizes_look_the_same_on_the_status_page_and_in_the_terminal(
    trio: Cluster, browser: Browser
) -> None:
    browser.open(url(trio, trio.primary(), "/"))
    browser.wait_for("last")
    times_ms, sizes = [0, 0.254, 1.26, 94.2, 999.7, 4194.3, 65_000], [0, 312, 1536, 48 << 20]
    wanted = ["0 ms", "0.25 ms", "1.3 ms", "94 ms", "1 s", "4.2 s", "65 s"]

    assert browser.run(f"{times_ms}.map(latency)") == [*map(format_latency, times_ms)] == wanted
    assert browser.run(f"{sizes}.map(byteSize)") == [*map(format_bytes, sizes)]
    sample = json.dumps({"unix_s": 1, "read_p99_ms": None, "write_p99_ms": 4194.3})
    assert "4.2 s" in browser.run(
        f"drawCharts({{samples: [{sample}], missing_nodes: {{}}}}), $('times').textContent"
    )
