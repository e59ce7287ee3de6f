"""The status page in a browser: logging in, a node that has died, and the manual's dialog."""

import json
import re
import urllib.error
import urllib.request
from collections.abc import Iterator
from pathlib import Path
from urllib.parse import quote

import pytest

from kvstore.manager.ports import find_free_ports
from kvstore.text.manual_links import MANUAL_ROOT
from tests.support.browser import CHROMIUM, XVFB, Browser, virtual_display
from tests.support.processes.cluster import STEADY_TIMERS, Cluster

pytestmark = [pytest.mark.cluster, pytest.mark.proof]

PASSWORD = "a-long-enough-password"
ASKS = "document.getElementById('login')?.checkVisibility()"
IS_HEALTHY = "document.getElementById('verdict')?.textContent.startsWith('Healthy')"


@pytest.fixture(scope="module")
def guarded(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Cluster]:
    """Yield a single node that has a password."""
    (file := tmp_path_factory.mktemp("login") / "password").touch(0o600)
    file.write_text(PASSWORD)
    flags = f"--password-file={file}", f"--http-port={find_free_ports(1)[0]}"
    with Cluster(*flags, nodes=1) as cluster:
        yield cluster


@pytest.fixture(scope="module")
def window() -> Iterator[Browser]:
    """Yield a browser with a window. A headless one cancels its login box, and so would hide it."""
    if CHROMIUM is None or XVFB is None:
        pytest.skip("no chromium or no Xvfb here")
    with virtual_display() as display, Browser(display) as browser:
        yield browser


def page_of(cluster: Cluster) -> str:
    return f"http://127.0.0.1:{cluster.node('node1').http_port}/"


def set_user(cluster: Cluster, name: str, *rules: str) -> None:
    with cluster.resp("node1") as client:
        client.ask("AUTH", PASSWORD)
        assert client.ask("ACL", "SETUSER", name, "on", "~*", *rules) == "OK"


def open_logged_out(browser: Browser, cluster: Cluster) -> None:
    browser.open(page_of(cluster))
    browser.run("sessionStorage.clear()")
    browser.open("about:blank")
    browser.open(page_of(cluster))
    browser.wait_for(ASKS)


def log_in(browser: Browser, user: str, password: str) -> None:
    for field, text in (("login-user", user), ("login-password", password)):
        browser.run(f"$('{field}').select(), $('{field}').focus()")
        browser.call("Input.insertText", text=text)
    browser.run("$('log-in').click()")


def test_page_says_why_a_login_fails_and_who_is_logged_in_and_logs_out(
    guarded: Cluster, window: Browser
) -> None:
    set_user(guarded, "bob", ">pw", "+get")
    open_logged_out(window, guarded)
    assert "node1" not in window.run("document.body.innerText")

    log_in(window, "default", "wrong")
    window.wait_for("$('login-outcome').innerText.includes('password is wrong')")
    log_in(window, "bob", "pw")
    window.wait_for("/bob.*cluster/.test($('login-outcome').innerText)")
    log_in(window, "default", PASSWORD)
    window.wait_for(IS_HEALTHY)
    window.open("about:blank")
    window.open(page_of(guarded))
    window.wait_for("$('who').checkVisibility()")
    assert window.run("$('who').innerText") == "Logged in as default Log out"

    window.run("$('log-out').click()")
    window.wait_for(ASKS)
    assert "node1" not in window.run("document.querySelector('main').textContent")
    assert window.run("$('login-outcome').innerText") == ""


def test_changed_password_is_asked_for_and_clears_nothing_that_is_typed(
    guarded: Cluster, window: Browser
) -> None:
    set_user(guarded, "ann", ">old", "+@all")
    open_logged_out(window, guarded)
    log_in(window, "ann", "old")
    window.wait_for(IS_HEALTHY)
    window.run("$('value').value = 'a draft'")

    set_user(guarded, "ann", "resetpass", ">né:w")
    window.wait_for("$('login-outcome').innerText.includes('password changed')")
    window.run("$('login-password').focus()")
    window.call("Input.insertText", text="né")
    window.run("var sent = 0, real = fetch; fetch = (...args) => (sent++, real(...args))")
    window.run("refreshStatus().then(refreshStatus).then(refreshTop).then(() => self.done = true)")
    window.wait_for("self.done")
    window.call("Input.insertText", text=":w")

    shown = window.run("[sent, $('verdict').innerText, $('save').disabled]")
    assert shown == [0, "Log in to see this cluster.", True]
    window.run("$('log-in').click()")
    window.wait_for(IS_HEALTHY)
    assert window.run("[$('user').innerText, $('value').value]") == ["ann", "a draft"]
    assert "does not answer" not in window.run("$('events').innerText")


def test_another_user_inherits_nothing_from_a_login_that_has_ended(
    guarded: Cluster, window: Browser
) -> None:
    set_user(guarded, "amy", ">pw", "+@all")
    set_user(guarded, "guest", ">pw", "+cluster")
    open_logged_out(window, guarded)
    log_in(window, "amy", "pw")
    window.wait_for(IS_HEALTHY)
    window.run("$('key').value = $('value').value = 'secret', $('save').click()")
    window.wait_for("$('outcome').innerText === 'Saved.'")
    window.run("$('search').requestSubmit(), $('memory-all').click()")
    window.wait_for("['found', 'memory-largest'].every(id => $(id).innerText.includes('secret'))")

    set_user(guarded, "amy", "off")
    window.wait_for(ASKS)
    log_in(window, "guest", "pw")
    window.wait_for(f"{IS_HEALTHY} && $('user').innerText === 'guest'")

    shown = "document.querySelector('main').textContent + $('key').value + $('value').value"
    assert "secret" not in window.run(shown)


def test_login_in_the_url_works_and_does_not_outlast_logging_out(
    guarded: Cluster, window: Browser
) -> None:
    password = "p@ss+w&rd%é"
    set_user(guarded, "eve", f">{password}", "+@all")
    # Under another host name, the login that the browser caches can't reach the other tests.
    page = page_of(guarded).replace("127.0.0.1", "localhost")
    with_login = page.replace("//", f"//eve:{quote(password, safe='+&')}@")
    window.call("Page.navigate", url=f"{with_login}status.json")  # fills the browser's cache
    window.wait_for("document.body?.innerText.includes('node1')")

    window.call("Page.navigate", url=with_login)
    window.wait_for(f"{IS_HEALTHY} && document.baseURI === {json.dumps(page)}")
    assert window.run("$('user').innerText") == "eve"

    window.run("$('log-out').click()")
    window.wait_for(ASKS)


@pytest.mark.parametrize(
    ("path", "headers", "scheme"),
    [
        ("", {}, "Basic"),
        ("", {"Accept": "text/html"}, "Form"),
        ("metrics", {"Accept": "text/html"}, "Basic"),
        ("status.json", {"X-Requested-With": "fetch"}, "Form"),
    ],
)
def test_only_the_page_is_spared_the_basic_challenge(
    guarded: Cluster, path: str, headers: dict[str, str], scheme: str
) -> None:
    request = urllib.request.Request(page_of(guarded) + path, headers=headers)

    with pytest.raises(urllib.error.HTTPError) as refusal:
        urllib.request.urlopen(request, timeout=30)

    with refusal.value as answer:
        assert (answer.code, answer.headers["WWW-Authenticate"].split()[0]) == (401, scheme)
        assert b"node1" not in answer.read()


def test_what_to_do_shows_every_section_without_markup_and_follows_links(
    guarded: Cluster, window: Browser
) -> None:
    guide = Path(MANUAL_ROOT, "docs/TROUBLESHOOTING.md").read_text()
    open_logged_out(window, guarded)
    log_in(window, "default", PASSWORD)
    window.wait_for(IS_HEALTHY)
    heading = "$('manual').querySelector('h2')?.innerText"

    for section in re.findall(r"^## (.+)", guide, re.MULTILINE):
        window.run(f"whatToDo({json.dumps(section)})[1].click()")
        window.wait_for(f"{heading} === {json.dumps(section)}")
        window.run("$('manual').querySelectorAll('code, pre').forEach(code => code.remove())")
        assert not re.search(
            r"[`*|#]|\]\(|<!--|^- ", window.run("$('manual').innerText"), re.MULTILINE
        )

    window.run("openSection('A node is dead')")
    window.wait_for("$('manual').querySelector('td a')")
    window.run("$('manual').querySelector('td a').click()")
    window.wait_for(f"{heading} === `A node crashes, or won't start`")
    window.run("$('manual').querySelector('button').click()")
    window.wait_for("!$('manual').open")


def test_verdict_is_never_older_than_a_problem_that_stands_below_it(window: Browser) -> None:
    with Cluster(*STEADY_TIMERS, f"--http-port={find_free_ports(3)[0]}") as cluster:
        primary = cluster.primary()
        window.open(f"http://127.0.0.1:{cluster.node(primary).http_port}/")
        window.wait_for(f"{IS_HEALTHY}")
        # Stop the polls, so that the report of TOP is the first to learn of the dead node.
        window.run("var paused = 0; setTimeout = () => paused++; pollNow()")
        window.wait_for("paused === 4")
        cluster.kill(cluster.others(primary)[0])
        cluster.eventually(
            lambda: "NODE_DOWN" in str(cluster.ask(primary, "STATUS")), "the node is missed"
        )

        window.run("refreshTop()")
        window.wait_for("$('top-span').innerText.includes('figures are missing')")

        assert window.run("$('verdict').innerText").startswith("Degraded: no answer from")
        assert "NODE_DOWN" in window.run("$('problems').innerText")


def test_late_status_does_not_replace_a_newer_one(guarded: Cluster, window: Browser) -> None:
    open_logged_out(window, guarded)
    log_in(window, "default", PASSWORD)
    window.wait_for(IS_HEALTHY)
    window.run("var paused = 0; setTimeout = () => paused++; pollNow()")
    window.wait_for("paused === 4")

    window.run("""{
        const replies = [];
        fetch = () => new Promise(resume => replies.push(resume));
        const older = refreshStatus(), newer = refreshStatus(), healthy = Response.json(last);
        replies[1](Response.json({...last, headline: "Degraded"}));
        newer.then(() => (replies[0](healthy), older)).then(() => self.done = true);
    }""")
    window.wait_for("self.done")

    assert window.run("$('verdict').innerText") == "Degraded"


def test_page_of_a_dead_node_looks_stale_until_the_node_is_back(window: Browser) -> None:
    state = (
        "[document.querySelectorAll('.node.primary').length, $('members').innerText.includes('primary'),"
        " !$('save').disabled, !$('stale').checkVisibility()]"
    )
    with Cluster(f"--http-port={find_free_ports(1)[0]}", nodes=1) as cluster:
        window.open(page_of(cluster))
        window.wait_for(IS_HEALTHY)
        assert window.run(state) == [1, True, True, True]
        assert window.run("$('who').hidden"), "nobody has logged in"

        cluster.kill("node1")
        window.wait_for("$('verdict').innerText === 'This node does not answer.'")
        assert window.run(state) == [0, False, False, False]

        cluster.start("node1")
        window.wait_for(IS_HEALTHY)
        assert window.run(state) == [1, True, True, True]
