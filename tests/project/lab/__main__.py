"""Runs the manual's deployments on real systemd, Docker and Kubernetes. README.md in this folder explains it.

    python -m tests.project.lab                  builds the lab if necessary, and runs all scenarios
    python -m tests.project.lab -k reboot        runs those whose name has this word; so do pytest's other flags
    python -m tests.project.lab --site FILE      runs them on machines of yours, and ERASES those

The lab runs in new network, mount and PID namespaces. So it has no link to the outside, and no
process, mount or address outlives it.
"""

import argparse
import fcntl
import hashlib
import os
import shutil
import signal
import subprocess
import sys
import tempfile
from importlib.util import find_spec
from pathlib import Path

from tests.project.lab.site import read_site
from tests.support.program import ROOT

HERE = Path(__file__).parent
SCENARIOS = ("on_machines.py", "on_docker.py", "on_kubernetes.py", "kubernetes_faults.py")
# Each program that the lab needs, and its package in Debian.
PROGRAMS = {
    "linux.uml": "user-mode-linux",
    "mmdebstrap": "mmdebstrap",
    "apt-ftparchive": "apt-utils",
    "mke2fs": "e2fsprogs",
    "ip": "iproute2",
    "ssh": "openssh-client",
    "openssl": "openssl",
    "git": "git",
}
# Killing this program kills unshare, and with it every process of the PID namespace.
CONFINED = ("setpriv", "--pdeathsig=KILL", "unshare", "--pid", "--kill-child", "--mount-proc")
# A guest's process may need one memory mapping per page. This many suffice for 1 GiB.
MAPPINGS_MIN = 262144
EXIT_USAGE, EXIT_INTERRUPTED = 2, 130


def missing_for_the_lab():
    if sys.platform != "linux" or os.uname().machine != "x86_64" or os.geteuid():
        yield "root on Debian for x86-64"
    elif int(Path("/proc/sys/vm/max_map_count").read_text()) < MAPPINGS_MIN:
        yield f"more memory mappings: sysctl vm.max_map_count={MAPPINGS_MIN}"
    if packages := [package for name, package in PROGRAMS.items() if not shutil.which(name)]:
        yield f"more programs: apt-get install {' '.join(packages)}"
    if not shutil.which("micromamba"):
        yield "micromamba in PATH, to install Kubernetes from conda-forge"


def build_cache():
    """Return the directory with the lab's images. A change of their inputs starts a new one."""
    inputs = HERE / "build.sh", ROOT / "requirements.txt", Path(shutil.which("linux.uml"))
    digest = hashlib.sha256(b"".join(path.read_bytes() for path in inputs)).hexdigest()
    parent = Path(os.environ.get("KV_TEST_CACHE", "~/.cache/kv-store-lab")).expanduser().absolute()
    parent.mkdir(parents=True, exist_ok=True)
    cache, log = parent / digest[:12], parent / "build.log"
    with (parent / "lock").open("w") as lock:
        fcntl.flock(lock, fcntl.LOCK_EX)
        if not (cache / "complete").exists():
            print(f"Building the lab in {cache}. That takes some minutes, once.", flush=True)
            shutil.rmtree(cache, ignore_errors=True)
            cache.mkdir()
            logged = "sh", "-c", 'exec "$1" "$2" 3>&1 > "$0" 2>&1', log, *inputs[:2]
            if subprocess.call([*CONFINED, *logged], cwd=cache):
                sys.exit(f"The build has failed. {log} says why.")
            (cache / "complete").touch()
    return cache


def run_scenarios(prefix, variables, flags):
    work = Path(tempfile.mkdtemp(prefix="kv-lab-"))
    pytest = "pytest -p tests.project.lab.fixtures --noconftest -sv -n0 --timeout=0 --tb=short"
    files = [str((HERE / name).relative_to(ROOT)) for name in SCENARIOS]
    command = [*prefix, sys.executable, "-m", *pytest.split(), *files, *flags]
    status = EXIT_INTERRUPTED
    try:
        variables = {**os.environ, **variables, "KV_LAB_WORK": str(work)}
        status = subprocess.call(command, cwd=ROOT, env=variables)
    finally:
        shutil.rmtree(work / "scratch", ignore_errors=True)
        if status and any(work.iterdir()):
            print(f"The logs are in {work}.")
        else:
            shutil.rmtree(work)
    return status


def main():
    parser = argparse.ArgumentParser(
        prog="python -m tests.project.lab",
        description=__doc__,
        formatter_class=argparse.RawDescriptionHelpFormatter,
        allow_abbrev=False,
    )
    parser.add_argument("--site", type=Path, metavar="FILE", help="a TOML file; see README.md")
    args, flags = parser.parse_known_args()
    only_lists = "--collect-only" in flags
    needs = [] if args.site or only_lists else [*missing_for_the_lab()]
    if not all(map(find_spec, ("pytest", "yaml", "trustme"))):
        needs.append("more modules: pip install -r requirements-dev.txt")
    if needs:
        parser.exit(EXIT_USAGE, "".join(f"The lab needs {each}.\n" for each in needs))
    if only_lists:
        return run_scenarios([], {}, [*flags, "-qq"])
    if not args.site:
        return run_scenarios([*CONFINED, "--net"], {"KV_LAB_CACHE": str(build_cache())}, flags)
    try:
        read_site(args.site)
    except (OSError, ValueError) as error:
        parser.exit(EXIT_USAGE, f"Can't use {args.site}: {error}\n")
    return run_scenarios([], {"KV_LAB_SITE": str(args.site.absolute()), "KV_LAB_CACHE": ""}, flags)


if __name__ == "__main__":
    signal.signal(signal.SIGTERM, signal.default_int_handler)
    try:
        sys.exit(main())
    except KeyboardInterrupt:
        sys.exit(EXIT_INTERRUPTED)
