"""SeaweedFS, which stands in for S3 at an address that the pods can reach."""

from __future__ import annotations

import json
import os
import secrets
import socket
import subprocess
from contextlib import suppress

from tests.project.kubernetes.control_plane import wait_until

PORT = 8333


class ObjectStore:
    def __init__(self, directory, address):
        self._directory, self._address = directory, address
        self.endpoint = f"http://{address}:{PORT}"
        self.access_key, self.secret_key = secrets.token_hex(8), secrets.token_hex(16)
        self._directory.mkdir()
        keys = {"accessKey": self.access_key, "secretKey": self.secret_key}
        user = {"name": "kv", "credentials": [keys], "actions": ["Admin"]}
        (self._directory / "users.json").write_text(json.dumps({"identities": [user]}))

    def start(self):
        flags = f"""-dir=. -ip={self._address} -master.telemetry=false -master.volumeSizeLimitMB=64
            -volume.max=32 -filer.localSocket=filer.sock
            -s3 -s3.port={PORT} -s3.config=users.json -s3.localSocket=s3.sock"""
        with (self._directory / "weed.log").open("a") as log:
            self._process = subprocess.Popen(
                ["weed", "server", *flags.split()],
                cwd=self._directory,
                env={"PATH": os.environ["PATH"]},
                stdout=log,
                stderr=log,
            )
        wait_until(self._listens, "SeaweedFS listens")

    def stop(self):
        self._process.kill()
        self._process.wait()

    def _listens(self):
        assert self._process.poll() is None, f"see the log in {self._directory}"
        with suppress(OSError), socket.create_connection((self._address, PORT)):
            return True
