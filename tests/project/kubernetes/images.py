"""Builds deploy/Dockerfile with podman, without a registry or a container engine.

Debian 13 with its Python 3.13 stands in for the Dockerfile's base. It holds the wheels and packages
that the Dockerfile installs, so only ``make_base`` needs the network.
"""

from __future__ import annotations

import hashlib
import io
import json
import os
import shutil
import subprocess
import sys
import tarfile
from dataclasses import dataclass
from pathlib import Path

from tests.support.program import ROOT

BASE = "python:3.13-slim"
PACKAGES = ("redis-tools", "tini")
PLATFORMS = ("manylinux_2_34", "manylinux_2_28", "manylinux2014")
PATH = "/usr/local/bin:/usr/local/sbin:/usr/sbin:/usr/bin:/sbin:/bin"


@dataclass(frozen=True)
class Image:
    root: Path
    config: dict  # Entrypoint, Cmd, Env, User and WorkingDir


def run(*command, stdin=b""):
    """The command's output. Raises RuntimeError, with all that it printed, if it fails."""
    words = [*map(str, command)]
    done = subprocess.run(words, input=stdin, capture_output=True)
    if done.returncode:
        raise RuntimeError(f"{' '.join(words)} failed:\n{(done.stdout + done.stderr).decode()}")
    return done.stdout


def has_base(cache):
    return (cache / "base/etc/pip.conf").exists()


def make_base(cache):
    base = cache / "base"
    shutil.rmtree(base, ignore_errors=True)
    include = "--include=python3,python3-pip,python-is-python3,ca-certificates,netbase"
    run("unshare", "--mount", "debootstrap", "--variant=minbase", include, "trixie", base)
    _add_packages(base)
    _add_wheels(base)


def _add_packages(base):
    """Make a repository of PACKAGES, and of what they need, the only one that apt knows."""
    inside = "env", "--unset=TMPDIR", "chroot", base
    shutil.copy("/etc/hosts", base / "etc/hosts")
    run(*inside, "apt-get", "clean")
    run(*inside, "apt-get", "update")
    run(*inside, "apt-get", "install", "--yes", "--download-only", *PACKAGES)
    (base / "packages").mkdir()
    entries = []
    for number, file in enumerate((base / "var/cache/apt/archives").glob("*.deb")):
        fields = run(*inside, "dpkg-deb", "--field", file.relative_to(base)).decode()
        content = file.rename(base / f"packages/{number}.deb").read_bytes()
        digest = hashlib.sha256(content).hexdigest()
        entries.append(f"{fields}Filename: {number}.deb\nSize: {len(content)}\nSHA256: {digest}\n")
    (base / "packages/Packages").write_text("\n".join(entries))
    (base / "etc/apt/sources.list").write_text("deb [trusted=yes] file:/packages ./\n")
    (base / "etc/hosts").write_text("")
    shutil.rmtree(base / "var/lib/apt/lists")
    run(*inside, "apt-get", "clean")


def _add_wheels(base):
    platforms = [f"--platform={name}_{os.uname().machine}" for name in PLATFORMS]
    download = "pip", "download", "--python-version=3.13", "--only-binary=:all:", *platforms
    wanted = f"--requirement={ROOT / 'requirements.txt'}", "setuptools>=77"
    run(sys.executable, "-m", *download, f"--dest={base / 'wheels'}", *wanted)
    (base / "usr/lib/python3.13/EXTERNALLY-MANAGED").unlink()
    (base / "etc/pip.conf").write_text("[global]\nno-index = true\nfind-links = /wheels\n")


def prepare_podman(cache):
    """Keep podman's files in the cache, and podman from the cgroups. Needs a mount namespace."""
    (cache / "containers.conf").write_text(
        '[containers]\ncgroups="disabled"\ndefault_ulimits=[]\n'
        '[engine]\nruntime="crun"\ncgroup_manager="cgroupfs"\nevents_logger="file"\n'
        f'[network]\nnetwork_backend="netavark"\nnetwork_config_dir="{cache}/networks"\n'
    )
    (cache / "storage.conf").write_text(
        f'[storage]\ndriver="overlay"\ngraphroot="{cache}/storage"\nrunroot="/run/containers"\n'
    )
    os.environ["CONTAINERS_CONF"] = str(cache / "containers.conf")
    os.environ["CONTAINERS_STORAGE_CONF"] = str(cache / "storage.conf")
    os.environ["BUILDAH_ISOLATION"] = "chroot"
    for directory in ("/run", "/dev/shm", "/var/lib"):
        run("mount", "-t", "tmpfs", "tmpfs", directory)
    for mount in run("findmnt", "-Rrno", "TARGET", "/sys/fs/cgroup").decode().split():
        run("mount", "-o", "remount,bind,ro", mount)
    if not run("podman", "images", "--quiet", BASE):
        files = run("tar", "-C", cache / "base", "-c", ".")
        run("podman", "import", f"--change=ENV PATH={PATH}", "-", BASE, stdin=files)
    run("podman", "image", "prune", "--force", "--filter=until=24h")


def working_tree():
    """An archive of the files that git does not ignore, as they are now."""
    names = run("git", "-C", ROOT, "ls-files", "-z", "--cached", "--others", "--exclude-standard")
    archive = io.BytesIO()
    with tarfile.open(fileobj=archive, mode="w") as tar:
        for name in names.decode().split("\0"):
            if (ROOT / name).is_file():
                tar.add(ROOT / name, name)
    return archive.getvalue()


def with_program(name):
    """A source archive for an image that has a static program of PATH as its entry point."""
    recipe = f'FROM {BASE}\nCOPY {name} /usr/local/bin/\nENTRYPOINT ["{name}"]\n'.encode()
    archive, entry = io.BytesIO(), tarfile.TarInfo("deploy/Dockerfile")
    entry.size = len(recipe)
    with tarfile.open(fileobj=archive, mode="w", dereference=True) as tar:
        tar.addfile(entry, io.BytesIO(recipe))
        tar.add(shutil.which(name), name)
    return archive.getvalue()


def build(archive):
    """The image of a source archive, mounted. Layers that have not changed come from the cache."""
    # podman would prefer the working directory's Dockerfile to the archive's.
    podman = "env", "--chdir=/", "podman"
    built = run(*podman, "build", "--quiet", "--file=deploy/Dockerfile", "-", stdin=archive)
    image_id = built.decode().split()[-1]
    (details,) = json.loads(run("podman", "image", "inspect", image_id))
    root = run("podman", "image", "mount", image_id).decode().strip()
    return Image(Path(root), details["Config"])
