"""Steps that several scenarios take."""

from __future__ import annotations

import re

from tests.project.kubernetes.control_plane import wait_until
from tests.support.program import ROOT


def images_of(release):
    return {name: pod.slots["kv"].spec["image"] for name, pod in release.nodes().items()}


def take_down(store, pod):
    store.kubelet.held.add(pod)
    store.kubectl(f"delete pod {pod}")


def replace(release, pod):
    release.namespace.kubectl(f"delete pod {pod}")
    wait_until(lambda: not release.namespace.pod(pod).is_deleted, f"there is a new {pod}")
    release.await_rollout()


def cli(store, pod, *words):
    """The reply of that pod's node."""
    script = 'REDISCLI_AUTH=$(cat /etc/kv-store/password) redis-cli -e "$@"'
    return store.execute(pod, "kv", "sh", "-c", script, "sh", *words).strip()


def manual_commands(operation):
    """The commands in a row of the table of operations in docs/KUBERNETES.md."""
    lines = (ROOT / "docs/KUBERNETES.md").read_text().splitlines()
    (row,) = (line for line in lines if line.startswith("| ") and operation in line.split("|")[1])
    return "\n".join(re.findall(r"`((?:kubectl|helm) [^`]+)`", row))


def manual_blocks(heading):
    """The fenced blocks of a section of docs/KUBERNETES.md."""
    text = (ROOT / "docs/KUBERNETES.md").read_text()
    section = text.split(f"## {heading}\n")[1].split("\n##")[0]
    return [block.partition("\n")[2] for block in section.split("```")[1::2]]
