"""Stands in for a container runtime: one process tree in namespaces, on the image's files.

It has the image's entry point, variables and user, its own PID 1, no capabilities, and if asked a
read-only root. ``memory_limit.py`` limits its memory. It has no limit of processor time, and no
seccomp profile.
"""

from __future__ import annotations

import os
import re
import shlex
import signal
import subprocess
import tempfile
import threading
from contextlib import suppress
from pathlib import Path

from tests.project.kubernetes import memory_limit
from tests.project.kubernetes.control_plane import wait_until


def expand(text, variables):
    """Replace $(NAME), as Kubernetes does in commands and variables."""
    return re.sub(r"\$\$|\$\((\w+)\)", lambda m: variables.get(m[1], m[0]) if m[1] else "$", text)


class Container:
    def __init__(self, spec, image, sandbox):
        """Start it. ``sandbox`` is what the pod's containers share: see ``sandbox.py``."""
        self._sandbox, self._limit = sandbox, memory_limit.limit_bytes(spec)
        self.is_oom_killed = self._is_killed = False
        own = sandbox.variables(spec)
        variables = dict(each.split("=", 1) for each in image.config["Env"]) | own
        context = sandbox.spec.get("securityContext", {}) | spec.get("securityContext", {})
        self._as_user = [
            *_as_user(image, context),
            *("env", "-i", f"--chdir={image.config.get('WorkingDir') or '/'}"),
            *(f"{name}={value}" for name, value in variables.items()),
        ]
        command, args = ([expand(w, own) for w in spec.get(k, ())] for k in ("command", "args"))
        if not command:
            command, args = image.config["Entrypoint"], args or image.config.get("Cmd") or []
        scratch = Path(tempfile.mkdtemp(dir=sandbox.directory))
        steps = [
            f"hostname {sandbox.name}",
            *self._mount_steps(spec, image, scratch, context.get("readOnlyRootFilesystem")),
            f"exec chroot root {shlex.join([*self._as_user, *command, *args])}",
        ]
        unshare = "unshare", "--mount", "--uts", "--ipc", "--pid", "--fork", "--kill-child"
        enter = "nsenter", f"--net=/run/netns/{sandbox.network_name}"
        # A pipe of the container's user, as under runc: a hook writes to /proc/1/fd/2.
        with sandbox.log_path(spec["name"]).open("a") as log:
            self._logger = subprocess.Popen(["cat"], stdin=subprocess.PIPE, stdout=log)
        with self._logger.stdin as pipe:
            os.fchown(pipe.fileno(), _user(image, context)[0], -1)
            self._process = subprocess.Popen(
                [*enter, *unshare, "sh", "-ec", "\n".join(steps)],
                stdin=subprocess.DEVNULL,
                stdout=pipe,
                stderr=pipe,
                cwd=scratch,
            )
        children = Path(f"/proc/{self._process.pid}/task/{self._process.pid}/children")
        wait_until(lambda: (scratch / "started").exists() or self.status is not None, "it starts")
        self._pid = children.read_text().strip() if self.status is None else ""
        if self._limit:
            threading.Thread(target=self._enforce_limit, name="memory", daemon=True).start()

    def _enforce_limit(self):
        """Kill all of its processes, as the kubelet has the kernel do under cgroup v2."""
        proc = Path(f"/proc/{self._process.pid}/cwd/root/proc")
        if memory_limit.await_excess(proc, self._limit, lambda: self.status is None):
            self.is_oom_killed = True
            self.signal(signal.SIGKILL)

    def _mount_steps(self, spec, image, scratch, is_read_only):
        for name in ("root", "upper", "work"):
            (scratch / name).mkdir()
        yield f"mount -t overlay -o lowerdir={image.root},upperdir=upper,workdir=work overlay root"
        yield "mount -t proc proc root/proc; mount --bind /dev root/dev"
        yield "mount -t tmpfs -o size=64m shm root/dev/shm"
        if self._limit:
            yield from memory_limit.mount_steps(self._limit)
        for name in ("hosts", "resolv.conf"):
            yield f"touch root/etc/{name}; mount --bind ../{name} root/etc/{name}"
        for mount in spec.get("volumeMounts", ()):
            source, target = self._sandbox.volumes[mount["name"]], f"root{mount['mountPath']}"
            mode = "ro" if mount.get("readOnly") else "rw"
            yield f"mkdir -p {target}; mount --bind -o {mode} {source} {target}"
        if is_read_only:
            yield "mount -o remount,bind,ro root"
        yield "touch started"

    @property
    def status(self):
        """The exit status, or None while it runs."""
        if self._process.poll() is None:
            return None
        self._logger.wait()
        # Some versions of unshare exit with 1 after their child's SIGKILL.
        code = -signal.SIGKILL if self._is_killed else self._process.returncode
        return code if code >= 0 else 128 - code

    def signal(self, number):
        if self._pid and self.status is None:
            self._is_killed |= number == signal.SIGKILL
            with suppress(ProcessLookupError):
                os.kill(int(self._pid), number)

    def execute(self, command):
        """Start another process in it, as ``kubectl exec`` and hooks do."""
        enter = "nsenter", f"--target={self._pid}", "-n", "-m", "-p", "-u", "-i", "-r", "-w"
        return subprocess.Popen(
            [*enter, *self._as_user, *command],
            stdin=subprocess.DEVNULL,
            stdout=subprocess.PIPE,
            stderr=subprocess.STDOUT,
            text=True,
        )


def _user(image, context):
    """The user's and the group's number."""
    user = str(context.get("runAsUser", image.config.get("User", "0").partition(":")[0]))
    rows = [line.split(":") for line in (image.root / "etc/passwd").read_text().splitlines()]
    uid, gid = next((row[2:4] for row in rows if user in (row[0], row[2])), (user, 0))
    return int(uid), int(context.get("runAsGroup", gid))


def _as_user(image, context):
    uid, gid = _user(image, context)
    ids = f"--reuid={uid}", f"--regid={gid}", f"--groups={context.get('fsGroup', gid)}"
    return "setpriv", *ids, "--no-new-privs", "--bounding-set=-all"
