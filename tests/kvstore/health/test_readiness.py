"""What a node says of its own health and of its peers', in /readyz, the metrics and STATUS."""

import json
from collections.abc import Iterator
from dataclasses import replace
from typing import Any

import pytest

from kvstore.health.node_checks import preferred_primary_warning
from kvstore.node.http.metrics import render_metrics
from kvstore.node.http.server import HttpServer
from kvstore.node.server_commands.admin_commands import cluster_fields
from kvstore.node.service.service import Service
from raft.status import NodeStatus
from tests.kvstore.node.http.test_access import answer, http_port
from tests.kvstore.node.server_commands.test_advertised_master import as_learner, member, status_of

READY = replace(status_of(me=2), is_voter=True, has_caught_up=True)
LATE_PRIMARY = replace(member(1), round_trip_ms=1001)
WITNESS = replace(member(2), member=member(2).member._replace(witness=True))


@pytest.fixture(scope="module")
def port(tmp_path_factory: pytest.TempPathFactory) -> Iterator[HttpServer]:
    with http_port(tmp_path_factory.mktemp("node"), "--preferred-primary=node3") as port:
        yield port


def service_with(status: NodeStatus, port: HttpServer, patch: pytest.MonkeyPatch) -> Service:
    assert port.service is not None
    patch.setattr(port.service.node, "status", lambda: status)
    return port.service


def fields_of(service: Service) -> Any:
    return json.loads(json.dumps(cluster_fields(service)))


def metrics_of(service: Service) -> set[str]:
    return {*render_metrics(service)[0].decode().splitlines()}


@pytest.mark.slow
@pytest.mark.parametrize(
    ("status", "reason"),
    [
        (READY, None),
        (replace(READY, is_voter=False, members=(member(1), as_learner(member(2)))), None),
        (replace(READY, is_disk_slow=True, trouble="the disk is slow"), None),
        (replace(READY, is_serving=False, trouble="no majority"), "no majority"),
        (replace(READY, is_disk_stuck=True, trouble="the disk hangs"), "the disk hangs"),
        (replace(READY, has_caught_up=False), "this node is catching up with the primary"),
        (
            replace(READY, members=(LATE_PRIMARY, member(2))),
            "answers of the primary take over a second: check this node's network and load",
        ),
        (replace(READY, members=(replace(LATE_PRIMARY, is_slow=True), member(2))), None),
        (replace(READY, members=(replace(LATE_PRIMARY, is_busy=True), member(2))), None),
        (replace(READY, is_voter=False), "this node is not a voter yet"),
    ],
)
def test_readiness_is_the_same_in_readyz_the_metrics_and_the_status(
    status: NodeStatus, reason: str | None, port: HttpServer, monkeypatch: pytest.MonkeyPatch
) -> None:
    service = service_with(status, port, monkeypatch)
    fields = fields_of(service)

    assert answer(port, "/readyz") == ((503, f"{reason}\n") if reason else (200, "ready\n"))
    assert f"kv_up {float(not reason)}" in metrics_of(service)
    assert (fields["ready"], fields["unready_reason"]) == (not reason, reason)


@pytest.mark.slow
def test_status_and_metrics_report_slowness_and_broken_links(
    port: HttpServer, monkeypatch: pytest.MonkeyPatch
) -> None:
    slow = replace(member(3), is_slow=True, round_trip_ms=250)
    status = replace(READY, members=(*READY.members[:2], slow), cut_links=(("node1", "node3"),))
    service = service_with(replace(status, is_disk_slow=True, sync_s=0.5), port, monkeypatch)
    fields = fields_of(service)

    assert fields["trouble"].startswith("node3 is slow: ")
    assert fields["trouble"].endswith("; node1 and node3 can't reach each other")
    assert (fields["disk"], fields["sync_ms"]) == ("slow", 500)
    assert (fields["members"][2]["slow"], fields["members"][2]["round_trip_ms"]) == (True, 250)
    assert metrics_of(service) >= {
        *("kv_cut_links 1.0", "kv_disk_is_slow 1.0", "kv_log_sync_seconds 0.5"),
        'kv_member_is_slow{member="node3"} 1.0',
        'kv_member_round_trip_seconds{member="node3"} 0.25',
    }


@pytest.mark.slow
def test_status_reports_no_trouble_for_a_node_that_is_only_busy(
    port: HttpServer, monkeypatch: pytest.MonkeyPatch
) -> None:
    busy = replace(member(1), is_busy=True, round_trip_ms=900)
    status = replace(READY, is_busy=True, members=(busy, *READY.members[1:]))

    assert fields_of(service_with(status, port, monkeypatch))["trouble"] is None


@pytest.mark.slow
def test_status_warns_when_the_preferred_primary_is_not_a_member(
    port: HttpServer, monkeypatch: pytest.MonkeyPatch
) -> None:
    service = service_with(replace(READY, members=READY.members[:2]), port, monkeypatch)

    assert "--preferred-primary has no effect: node3 is no member" in fields_of(service)["trouble"]


def test_warning_says_why_the_preferred_primary_can_never_lead() -> None:
    """A learner that is about to be promoted gets no warning, nor does an empty membership."""

    def warning(status: NodeStatus) -> str:
        return preferred_primary_warning(status, "node2")

    assert "node2 is the witness" in warning(status_of(second=WITNESS))
    assert "node2 is a learner" in warning(status_of(second=as_learner(member(2))))
    assert warning(status_of(second=member(2, voter=False))) == ""
    assert warning(replace(READY, members=())) == ""
