"""What the containers of a pod share: its address, its volumes, and the sources of variables."""

from __future__ import annotations

import base64
import tempfile
from pathlib import Path

from tests.project.kubernetes.containers import expand
from tests.project.kubernetes.images import run


class Sandbox:
    def __init__(self, pod, plane, network):
        meta, self.spec = pod["metadata"], pod["spec"]
        self.name, self.namespace = meta["name"], meta["namespace"]
        self._plane, self._network = plane, network
        self.directory = plane.work / "pods" / f"{self.namespace}.{self.name}.{meta['uid']}"
        self.directory.mkdir(parents=True)
        self.network_name, self.address = network.connect()
        names = self.name
        if subdomain := self.spec.get("subdomain"):
            names = f"{self.name}.{subdomain}.{self.namespace}.svc.cluster.local {names}"
        hosts = f"127.0.0.1 localhost\n::1 localhost\n{self.address} {names}\n"
        (self.directory / "hosts").write_text(hosts)
        (self.directory / "resolv.conf").write_text(network.resolv_conf(self.namespace))
        self.volumes = {each["name"]: self._make(each) for each in self.spec.get("volumes", ())}

    def close(self):
        self._network.disconnect(self.network_name)

    def log_path(self, container):
        return self.directory / f"{container}.log"

    def _get(self, kind, name):
        return self._plane.request("GET", f"/api/v1/namespaces/{self.namespace}/{kind}/{name}")

    def _secret(self, name):
        secret = self._get("secrets", name)
        return secret and {key: base64.b64decode(text) for key, text in secret["data"].items()}

    def _make(self, volume):
        """A volume's directory. A claim's outlives the pod, and any number of pods can mount it."""
        directory = self.directory / "volumes" / volume["name"]
        if source := volume.get("persistentVolumeClaim"):
            claim = self._get("persistentvolumeclaims", source["claimName"])
            directory = self._plane.work / "claims" / claim["metadata"]["uid"]
        if not directory.exists():
            directory.mkdir(parents=True, exist_ok=True)
            if "emptyDir" in volume:
                directory.chmod(0o777)
            if source:
                (directory / "lost+found").mkdir(0o700, exist_ok=True)
            if source and (group := self.spec["securityContext"].get("fsGroup")):
                run("chgrp", "-R", group, directory)
                run("chmod", "-R", "g+rwxs", directory)
        return directory

    def update_secrets(self):
        """Replace all files of a changed secret at once, through a link, as the kubelet does.

        Returns whether all secrets exist that are not optional.
        """
        all_exist = True
        for volume in self.spec.get("volumes", ()):
            files = "secret" in volume and self._secret(volume["secret"]["secretName"])
            all_exist &= files is not None or bool(volume["secret"].get("optional"))
            directory = self.volumes[volume["name"]]
            if not files or files == {f.name: f.read_bytes() for f in directory.glob("..data/*")}:
                continue
            version = Path(tempfile.mkdtemp(prefix="..", dir=directory))
            version.chmod(0o755)
            for key, content in files.items():
                (version / key).write_bytes(content)
                (version / key).chmod(volume["secret"]["defaultMode"])
            (directory / "..new").symlink_to(version.name)
            (directory / "..new").rename(directory / "..data")
            for key in files:
                if not (directory / key).is_symlink():
                    (directory / key).symlink_to(f"..data/{key}")
        return all_exist

    def variables(self, container):
        found = {"HOSTNAME": self.name, "HOME": "/"}
        if self.spec["enableServiceLinks"]:
            for service in self._get("services", "")["items"]:
                name, spec = service["metadata"]["name"].upper().replace("-", "_"), service["spec"]
                if (address := spec["clusterIP"]) != "None":
                    found[f"{name}_SERVICE_HOST"] = address
                    found[f"{name}_PORT"] = f"tcp://{address}:{spec['ports'][0]['port']}"
        fields = {
            "metadata.name": self.name,
            "metadata.namespace": self.namespace,
            "status.podIP": self.address,
        }
        for each in container.get("env", ()):
            match each.get("valueFrom"):
                case {"fieldRef": {"fieldPath": path}}:
                    found[each["name"]] = fields[path]
                case {"secretKeyRef": {"name": name, "key": key}}:
                    found[each["name"]] = self._secret(name)[key].decode()
                case _:
                    found[each["name"]] = expand(each.get("value", ""), found)
        return found
