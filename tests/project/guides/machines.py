"""Machines on one private network that share no directory, made from Linux namespaces.

A machine's files are in memory. /etc and /usr begin as copy-on-write views of this machine's, and all other
directories are empty. It has its own users, processes and address. Only the Python that runs the tests
is mounted into all machines, read-only. No packet leaves the network.

``tests/project/guides/stand_ins.py`` has the programs that can't run for real here.
"""

import io
import os
import py_compile
import shutil
import struct
import subprocess
import sys
import sysconfig
import tarfile
from functools import cache
from importlib.util import MAGIC_NUMBER, cache_from_source
from pathlib import Path
from typing import Final

import psutil
import pytest

from tests.support.program import PACKAGES, ROOT

ADDRESSES: Final = {
    **{f"kv{number}": f"10.0.0.{number}" for number in (1, 2, 3, 4, 5)},
    "admin": "10.0.0.10",
    "app": "10.0.0.20",
    "s3": "10.0.0.30",
}
TOOLS: Final = (
    *("unshare", "nsenter", "pivot_root", "setpriv", "runuser", "useradd", "ip"),
    *("git", "openssl", "redis-cli"),
)
COMMAND_TIMEOUT_S: Final = 180
_ENVIRON: Final = {
    "HOME": "/root",
    "LANG": "C.UTF-8",
    "PATH": "/usr/local/sbin:/usr/sbin:/usr/bin:/sbin:/bin",
    "TZ": "UTC",
}
_BASE_PREFIX: Final = Path(sys.base_prefix).resolve()
_PYTHON: Final = f"/python/base/bin/python3.{sys.version_info.minor}"
_SITE_PACKAGES: Final = sysconfig.get_path("purelib")
_SWITCH: Final = "ip link add switch type bridge && ip link set switch up && echo ready && exec cat"
# Runs as process 1 of the new namespaces, in an empty directory.
_BOOT: Final = """
mount -t tmpfs tmpfs . && cd "$PWD" && mkdir root && mount -t tmpfs -o mode=755 tmpfs root
for each in bin etc lib lib64 sbin usr; do
    if [ -L /$each ]; then cp -P /$each root/; elif [ -d /$each ]; then
        mkdir root/$each $each.upper $each.work
        mount -t overlay overlay -o lowerdir=/$each,upperdir=$each.upper,workdir=$each.work root/$each
    fi
done
cd root && mkdir -p dev home mnt opt proc root run srv tmp var/lib && mount -t tmpfs -o mode=755 tmpfs usr/local/sbin
mkdir dev/shm && chmod 1777 tmp dev/shm && ln -s /proc/self/fd dev/fd && mount -t proc proc proc
for device in null zero random urandom; do touch dev/$device && mount --bind /dev/$device dev/$device; done
mkdir -p python/base python/packages
mount --bind -o ro {base_prefix} python/base && mount --bind -o ro {site_packages} python/packages
rm -f etc/hosts etc/resolv.conf && printf '127.0.0.1 localhost\\n{s3} s3.example.com\\n' > etc/hosts
{{ echo '#!{python} -IS' && cat {stand_ins}; }} > usr/local/sbin/stand-ins && chmod 755 usr/local/sbin/stand-ins
cp {redis_cli} usr/local/sbin/redis-cli
if [ -e python/base/lib/libpython3.so ]; then ldconfig -r . /python/base/lib; fi
mkdir old && pivot_root . old && umount -l /old && rmdir /old
exec /usr/local/sbin/stand-ins {name}
"""
# Saves and restores shell variables and the working directory between blocks of commands.
SHELL_PRELUDE: Final = """
if [ -e /run/shell ]; then . /run/shell; else cd; fi
trap '{ export -p; declare -p HOME $(compgen -v | grep "^[a-z]"); echo "cd $PWD"; } > /run/shell' EXIT
"""


class Machines:
    """A set of named test machines on one private network."""

    def __init__(self, directory: Path) -> None:
        """Skip the test if this user can't create namespaces, or a tool is missing."""
        if missing := [name for name in TOOLS if not shutil.which(name)]:
            pytest.skip(f"not installed: {', '.join(missing)}")
        self._directory = directory
        self._machines: dict[str, subprocess.Popen[str]] = {}
        self._switch = _start(["unshare", "--net", "sh", "-c", _SWITCH], directory)
        self._cables = 0

    def add(self, name: str) -> None:
        """Boot an empty machine. The administrator's machine gets a clone in ``~/kv-store``."""
        boot = _BOOT.format(
            name=name,
            python=_PYTHON,
            base_prefix=_BASE_PREFIX,
            redis_cli=shutil.which("redis-cli"),
            s3=ADDRESSES["s3"],
            site_packages=_SITE_PACKAGES,
            stand_ins=Path(__file__).with_name("stand_ins.py"),
        )
        namespaces = "--net", "--mount", "--uts", "--pid", "--fork", "--kill-child"
        self._machines[name] = _start(["unshare", *namespaces, "sh", "-ec", boot], self._directory)
        self._plug_in(name)
        if name == "admin":
            commit = "git -c user.name=test -c user.email=test@example.com commit -q -m Release"
            clone = f"git init -q && git config core.compression 0 && git add . && {commit}"
            self.check(name, f"(mkdir kv-store && cd kv-store && tar -x && {clone})", _checkout())

    def _plug_in(self, name: str) -> None:
        address = ADDRESSES[name]
        self._cables += 1
        cable = f"cable{self._cables}"
        # A replacement machine gets the same MAC address, so nobody waits for ARP entries to
        # expire.
        card = f"eth0 address 02:00:00:00:00:{int(address.split('.')[-1]):02x}"
        subprocess.run(
            ["nsenter", f"--target={self._switch.pid}", "--net", "ip", "-batch", "-"],
            input=f"link add {cable} type veth peer name {card} netns {self.pid(name)}\n"
            f"link set {cable} master switch up\n",
            text=True,
            check=True,
        )
        up = "ip link set lo up && ip link set eth0 up"
        self.check(name, f"ip address add {address}/24 dev eth0 && {up}")

    def pid(self, name: str) -> int:
        """Return the host's pid for the init process of a machine."""
        return psutil.Process(self._machines[name].pid).children()[0].pid

    def run(self, name: str, commands: str, stdin: bytes = b"") -> tuple[int, str]:
        """Run commands as root, until one fails. Returns the exit status and both output streams."""
        shell = "bash", "-euo", "pipefail", "-c", SHELL_PRELUDE + commands
        done = subprocess.run(
            ["nsenter", f"--target={self.pid(name)}", "--net", "--mount", "--uts", "--pid", *shell],
            env=_ENVIRON,
            input=stdin,
            stdout=subprocess.PIPE,
            stderr=subprocess.STDOUT,
            timeout=COMMAND_TIMEOUT_S,
        )
        return done.returncode, done.stdout.decode()

    def check(self, name: str, commands: str, stdin: bytes = b"") -> str:
        """Run commands that must succeed, and return their output."""
        status, output = self.run(name, commands, stdin)
        assert status == 0, f"on {name}: {commands}\n{output}\n{self.logs()}"
        return output

    def log_out(self) -> None:
        """Make every machine's next commands start in a new shell."""
        for name in self._machines:
            self.check(name, "trap - EXIT && rm -f /run/shell")

    def logs(self) -> str:
        """Return the last lines of each machine's service logs, to explain a failure."""
        tail = "tail -n 15 /run/units/*.log 2>/dev/null"
        return "".join(f"--- {name}\n{self.run(name, tail)[1]}" for name in self._machines)

    def destroy(self, name: str) -> None:
        """Unplug and kill a machine, so that its disk is lost and peers see no connection close."""
        self.check(name, "ip link delete eth0")
        # Killing the init process of a PID namespace kills all its processes.
        psutil.Process(self.pid(name)).kill()
        self._machines.pop(name).communicate()

    def close(self) -> None:
        for name in list(self._machines):
            psutil.Process(self.pid(name)).kill()
            self._machines.pop(name).communicate()
        self._switch.communicate()


def _start(command: list[str], directory: Path) -> subprocess.Popen[str]:
    """Start a process that keeps namespaces alive until its standard input is closed."""
    process = subprocess.Popen(
        command,
        cwd=directory,
        env=_ENVIRON,
        stdin=subprocess.PIPE,
        stdout=subprocess.PIPE,
        stderr=subprocess.STDOUT,
        text=True,
    )
    assert process.stdout is not None
    if (line := process.stdout.readline()) != "ready\n":
        output = line + process.communicate()[0]
        assert output.startswith(("unshare:", "mount:", "Error:")), output
        pytest.skip(f"a test may not make such namespaces here: {output}")
    return process


@cache
def _checkout() -> bytes:
    """Return a tar archive of the project's source, with bytecode to speed up each start."""
    paths = [ROOT / "pyproject.toml", ROOT / "requirements.txt", *ROOT.glob("*.py")]
    for name in (*PACKAGES, "deploy", "packaging"):
        paths += (p for p in (ROOT / name).rglob("*") if p.is_file() and p.suffix != ".pyc")
    archive = io.BytesIO()
    with tarfile.open(fileobj=archive, mode="w") as tar:
        for path in paths:
            name = str(path.relative_to(ROOT))
            files = {name: path.read_bytes()}
            if path.suffix == ".py":
                files[cache_from_source(name)] = _bytecode(path)
            for each, content in files.items():
                member = tarfile.TarInfo(each)
                member.size = len(content)
                member.mode = 0o755 if os.access(path, os.X_OK) else 0o644
                tar.addfile(member, io.BytesIO(content))
    return archive.getvalue()


def _bytecode(source: Path) -> bytes:
    """Return a .pyc file that does not depend on the source's mtime. Source: PEP 552."""
    cached, stat = Path(cache_from_source(str(source))), source.stat()
    fresh = MAGIC_NUMBER + struct.pack("<3I", 0, int(stat.st_mtime), stat.st_size)
    if not (cached.exists() and cached.read_bytes().startswith(fresh)):
        py_compile.compile(str(source), doraise=True)
    unchecked = MAGIC_NUMBER + struct.pack("<3I", 1, 0, 0)
    return unchecked + cached.read_bytes()[len(unchecked) :]
