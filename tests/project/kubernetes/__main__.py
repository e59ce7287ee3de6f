"""``make kubernetes``: the life cycle of the Helm chart under a real control plane.

    python -m tests.project.kubernetes [PYTEST'S FLAGS, such as -k drain]

This runs the files of SCENARIOS in new network, mount and PID namespaces, so no process, mount or
address outlives it. Helm, kubectl, kube-apiserver, kube-controller-manager, etcd and the image are
real. ``machines.py``, ``kubelet.py``, ``pods.py``, ``sandbox.py``, ``containers.py`` and
``memory_limit.py`` stand in for the machines, ``network.py`` for DNS and kube-proxy,
``object_store.py`` for S3, and ``docker.py`` for Docker.

It needs root and 50 minutes, so CI does not run it. It does not test Docker, Compose, Argo CD,
OpenShift or Helm 3 themselves. Nor does it cover CPU limits, the page cache's share of a memory limit,
seccomp, zones, the enforcement of the NetworkPolicy, the ServiceMonitor, or the end of a pod's wait
of 30 minutes.

The base image and podman's layers stay in $KV_TEST_CACHE, by default ~/.cache/kv-store-kubernetes.
"""

from __future__ import annotations

import os
import shutil
import subprocess
import sys
import tempfile
from importlib.util import find_spec
from pathlib import Path

from tests.project.kubernetes import images
from tests.support.program import ROOT

SCENARIOS = ("in_place_of_redis.py", "faults.py", "scenarios.py")
PROGRAMS = {
    "conda-forge's kubernetes-server, kubernetes-client, kubernetes-helm and etcd": (
        "kube-apiserver kube-controller-manager kubectl helm etcd"
    ),
    "conda-forge's rclone and seaweedfs": "rclone weed",
    "Debian's podman, crun, netavark, debootstrap, iproute2, nftables, openssl, git and util-linux": (
        "podman crun debootstrap ip nft openssl git unshare nsenter setpriv"
    ),
}
MODULES = ("pytest", "yaml", "trustme", "redis")


def missing():
    if sys.platform != "linux" or os.geteuid():
        yield "root on Linux, to make namespaces"
    for packages, programs in PROGRAMS.items():
        if names := [name for name in programs.split() if not shutil.which(name)]:
            yield f"{', '.join(names)} in PATH: install {packages}"
    if names := [name for name in MODULES if not find_spec(name)]:
        yield f"the modules {', '.join(names)}: pip install -r requirements-dev.txt"


def main():
    if needs := [*missing()]:
        sys.exit("\n".join(f"This test needs {each}." for each in needs))
    cache = Path(os.environ.get("KV_TEST_CACHE", "~/.cache/kv-store-kubernetes"))
    cache = cache.expanduser().absolute()
    if not images.has_base(cache):
        print(f"Making the base image in {cache}. That takes some minutes, once.", flush=True)
        cache.mkdir(parents=True, exist_ok=True)
        images.make_base(cache)
    work = Path(tempfile.mkdtemp(prefix="kv-kubernetes-"))
    unshare = "unshare", "--net", "--mount", "--pid", "--fork", "--kill-child", "--mount-proc"
    pytest = (
        "pytest",
        "-p",
        "tests.project.kubernetes.fixtures",
        "--noconftest",
        "-sv",
        "-n0",
        "--tb=short",
    )
    variables = {**os.environ, "KV_TEST_CACHE": str(cache), "KV_TEST_WORK": str(work)}
    command = [
        *unshare,
        sys.executable,
        "-m",
        *pytest,
        *(f"tests/project/kubernetes/{name}" for name in SCENARIOS),
        *sys.argv[1:],
    ]
    status = 1
    try:
        status = subprocess.call(command, cwd=ROOT, env=variables)
    finally:
        if status:
            print(f"The logs and volumes are in {work}.")
        else:
            shutil.rmtree(work)
    return status


if __name__ == "__main__":
    sys.exit(main())
