"""Chromium for tests of the status page, driven through two pipes.

It speaks the Chrome DevTools Protocol: https://chromedevtools.github.io/devtools-protocol.
"""

import json
import os
import shutil
import subprocess
import tempfile
from collections.abc import Iterator
from contextlib import contextmanager
from typing import Any, Final, Self

from tests.raft.support.waits import eventually

CHROMIUM: Final = shutil.which("chromium")
XVFB: Final = shutil.which("Xvfb")
WAIT_TIMEOUT_S: Final = 60.0
FLAGS: Final = (
    *("--disable-gpu", "--remote-debugging-pipe", "--no-first-run"),
    *("--disable-background-networking", "--disable-component-update", "--disable-sync"),
    *(("--no-sandbox",) if os.geteuid() == 0 else ()),  # Chromium needs this to run as root
)


class PageLeftError(Exception):
    """The tab went to another page while a command was running."""


@contextmanager
def virtual_display() -> Iterator[str]:
    """Start an X server without a screen, and yield the name of its display."""
    assert XVFB is not None
    command = [XVFB, "-displayfd", "1", "-nolisten", "tcp"]
    with subprocess.Popen(command, stdout=subprocess.PIPE, stderr=subprocess.DEVNULL) as server:
        assert server.stdout is not None
        try:
            yield f":{int(server.stdout.readline())}"
        finally:
            server.terminate()


class Browser:
    """A Chromium with one tab. It has a window if it is given a display, and is headless otherwise."""

    def __init__(self, display: str | None = None) -> None:
        assert CHROMIUM is not None
        self.questions: list[str] = []  # the messages of JavaScript dialogs
        self.says_yes = True
        self._directory = tempfile.TemporaryDirectory(
            prefix="kv-browser-", ignore_cleanup_errors=True
        )
        to_read, commands = os.pipe()
        answers, to_write = os.pipe()
        # Chromium reads commands from file descriptor 3 and writes replies to descriptor 4.
        start = f'exec "$@" 3<&{to_read} 4>&{to_write}'
        mode = ["--ozone-platform=x11", f"--display={display}"] if display else ["--headless=new"]
        flags = [*FLAGS, *mode, f"--user-data-dir={self._directory.name}"]
        self._process = subprocess.Popen(
            ["bash", "-c", start, "", CHROMIUM, *flags],
            pass_fds=(to_read, to_write),
            stderr=subprocess.DEVNULL,
        )
        os.close(to_read)
        os.close(to_write)
        self._commands = os.fdopen(commands, "wb", buffering=0)
        self._answers = os.fdopen(answers, "rb")
        self._count = 0
        self._session = ""
        tab = self.call("Target.createTarget", url="about:blank")["targetId"]
        self._session = self.call("Target.attachToTarget", targetId=tab, flatten=True)["sessionId"]
        self.call("Page.enable")

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *error: object) -> None:
        self._commands.close()  # Chromium exits when this pipe closes
        self._process.wait(WAIT_TIMEOUT_S)
        self._answers.close()
        self._directory.cleanup()

    def call(self, method: str, **params: object) -> dict[str, Any]:
        """Send a DevTools command and return its result. Answer any dialog that opens meanwhile."""
        number = self._send(method, params)
        while True:
            message = self._receive()
            if message.get("method") == "Page.javascriptDialogOpening":
                self.questions.append(message["params"]["message"])
                self._send("Page.handleJavaScriptDialog", {"accept": self.says_yes})
            if message.get("id") == number:
                if "navigated or closed" in message.get("error", {}).get("message", ""):
                    raise PageLeftError(method)
                assert "error" not in message, message
                result: dict[str, Any] = message["result"]
                return result

    def _send(self, method: str, params: dict[str, object]) -> int:
        self._count += 1
        session = {"sessionId": self._session} if self._session else {}
        message = {"id": self._count, "method": method, "params": params, **session}
        self._commands.write(json.dumps(message).encode() + b"\0")
        return self._count

    def _receive(self) -> dict[str, Any]:
        data = b""
        while not data.endswith(b"\0"):
            byte = self._answers.read(1)
            assert byte, "the browser has ended"
            data += byte
        message: dict[str, Any] = json.loads(data[:-1])
        return message

    def open(self, url: str) -> None:
        """Open ``url``, and wait until the page has loaded."""
        self.call("Page.navigate", url=url)
        self.wait_for(f"location.href === {json.dumps(url)} && document.readyState === 'complete'")

    def resize(self, width: int) -> None:
        """Give the tab this width, in CSS pixels."""
        size = {"width": width, "height": 900, "deviceScaleFactor": 1, "mobile": False}
        self.call("Emulation.setDeviceMetricsOverride", **size)

    def run(self, script: str) -> Any:
        """Evaluate a JavaScript expression and return its value."""
        found = self.call("Runtime.evaluate", expression=script, returnByValue=True)
        assert "exceptionDetails" not in found, found
        return found["result"].get("value")

    def wait_for(self, condition: str) -> None:
        """Wait until a JavaScript expression is true. The page may reload meanwhile."""

        def is_true() -> bool:
            try:
                return bool(self.run(f"Boolean({condition})"))
            except PageLeftError:
                return False

        eventually(
            is_true,
            condition,
            explain=lambda: str(self.run("document.body?.innerText")),
        )
