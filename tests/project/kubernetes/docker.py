"""Stands in for ``docker run``: one container on a network of its own, without a control plane."""

from __future__ import annotations

import signal

from tests.project.kubernetes.containers import Container
from tests.project.kubernetes.control_plane import PATIENCE_S, wait_until
from tests.project.kubernetes.images import run


class Docker:
    """It takes the place of the container's ``Sandbox``."""

    def __init__(self, directory, image):
        self.directory, self._image = directory, image
        self.name = self.network_name = "docker"
        self.spec, self.volumes, self.container = {}, {}, None
        (directory / "hosts").write_text(f"127.0.0.1 localhost {self.name}\n")
        (directory / "resolv.conf").touch()
        run("ip", "netns", "add", self.name)
        run("ip", "-n", self.name, "link", "set", "lo", "up")

    def close(self):
        self.kill()
        run("ip", "netns", "del", self.name)

    def variables(self, container):
        return {"HOSTNAME": self.name, "HOME": "/"} | container["env"]

    def log_path(self, container):
        return self.directory / f"{container}.log"

    @property
    def log(self):
        return self.log_path(self.name).read_text()

    def volume(self, owner=1000):
        """A new directory to mount."""
        volume = self.directory / "volume"
        volume.mkdir()
        run("chown", owner, volume)
        return volume

    def start(self, *args, env=None, mounts=None, user=1000):
        """``args`` follow the image's entry point. ``mounts`` has a directory for each path."""
        self.volumes = mounts or {}
        spec = {
            "name": self.name,
            "args": args,
            "env": env or {},
            "securityContext": {"runAsUser": user},
            "volumeMounts": [{"name": path, "mountPath": path} for path in self.volumes],
        }
        self.container = Container(spec, self._image, self)

    def kill(self):
        if self.container:
            self.container.signal(signal.SIGKILL)
            self.await_exit()

    def await_exit(self):
        wait_until(lambda: self.container.status is not None, "the container exits")
        return self.container.status

    def execute(self, script):
        """Stands in for ``docker exec sh -c``. Returns the exit status and the output."""
        assert self.container.status is None, self.log
        process = self.container.execute(["sh", "-c", script])
        output = process.communicate(timeout=PATIENCE_S)[0]
        return process.returncode, output.strip()
