"""``Stage``: three nodes in this process, and all the tools that report on their health."""

import json
import re
import urllib.request
from collections.abc import Callable, Sequence
from io import StringIO

import pytest
from rich.console import Console

from cluster_manager import main
from kvstore.cli.top_view import render_top
from kvstore.health.codes import Code
from kvstore.manager.remote_cluster import ClusterOperator
from kvstore.manager.status_table import render_status
from kvstore.settings.address import Address
from tests.raft.support.ports import find_free_ports
from tests.support.in_process.local_cluster import LocalCluster, Node
from tests.support.processes.cluster import ANSWER_S


def provokes[T](*codes: Code) -> Callable[[T], T]:
    """Declare which problems a test provokes. ``test_coverage.py`` reads that from the source."""
    return lambda test: test


def cure_command(code: Code, command: str, **values: object) -> list[str]:
    """Check that the advice for ``code`` names ``command``. Return its argv, with values filled in."""
    assert f"`{command}`" in code.cure
    return [str(values.get(word.replace(":", "_"), word)) for word in command.split()]


class Stage:
    """Three nodes, and the monitoring tools, which all query the second node."""

    def __init__(self, cluster: LocalCluster, log: pytest.LogCaptureFixture, *flags: str) -> None:
        self.cluster, self._log = cluster, log
        self._http_ports = find_free_ports(3)
        for number, port in enumerate(self._http_ports):
            cluster.nodes.append(Node(cluster, number, [f"--http-port={port}", *flags]))
            cluster.nodes[-1].start()
            cluster.settle()
        self.primary, self.watched, self.third = cluster.nodes
        self.admin = self.primary.connect()

    def url_of(self, path: str) -> str:
        return f"http://127.0.0.1:{self._http_ports[1]}{path}"

    def fetch(self, path: str) -> str:
        with urllib.request.urlopen(self.url_of(path), timeout=ANSWER_S) as answer:
            return answer.read().decode()

    def health(self):
        return ClusterOperator([Address(*self.watched.address)]).health()

    def run_tool(self, words: Sequence[str]) -> None:
        """Run a command line of kv-cluster, which must succeed."""
        assert main([*words[1:], "--endpoints", str(Address(*self.watched.address))]) == 0

    def outputs(self) -> dict[str, str]:
        """Return each tool's output, by the tool's name."""
        status = self.watched.status()
        return {
            "STATUS": json.dumps([status["headline"], status["problems"]]),
            "page": json.dumps(json.loads(self.fetch("/status.json"))["problems"]),
            "top": printed(render_top(json.loads(self.watched.call("TOP")), 200)),
            "status": printed(render_status(self.health(), 200)),
            "metrics": "\n".join(
                re.findall(r"^kv_problem\{.*", self.fetch("/metrics"), re.MULTILINE)
            ),
            "log": "\n".join(self._open_log_lines()),
        }

    def _open_log_lines(self) -> list[str]:
        """Return the log lines of all problems that have begun on any node and not yet ended."""
        lines: list[tuple[str, str]] = []
        for message in self._log.messages:
            if found := re.match(r"problem (began|ended) (code=\w+ nodes=[\w,]*)", message):
                if found[1] == "began":
                    lines.append((found[2], message))
                else:
                    lines.remove(next(each for each in lines if each[0] == found[2]))
        return [message for _, message in lines]

    def await_tools(
        self, is_right: Callable[[str], object], *, without: str = "", only: tuple[str, ...] = ()
    ) -> None:
        wrong = {}

        def are_right() -> bool:
            nonlocal wrong
            outputs = self.outputs()
            shown = [(tool, outputs[tool]) for tool in only or outputs]
            wrong = {tool: text for tool, text in shown if tool != without and not is_right(text)}
            return not wrong

        try:
            self.cluster.eventually(are_right, "all tools agree")
        except AssertionError:
            pytest.fail(json.dumps(wrong, indent=2))

    def await_silence(self) -> None:
        self.await_tools(lambda text: not any(code in text for code in Code))
        assert self.health().failures_tolerated == 1


def printed(view: object) -> str:
    text = StringIO()
    Console(file=text, width=200).print(view)
    return text.getvalue()
