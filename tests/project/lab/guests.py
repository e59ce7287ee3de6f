"""The lab's own site: Debian guests under User-Mode Linux, and the servers that they need.

This runs in the namespaces that ``__main__.py`` has made. A bridge connects the guests with each
other and with HOST. That address serves the packages, an image registry, an S3 bucket, and
Kubernetes' control plane and DNS. Nothing here has to be stopped: the namespaces' end kills it all.
"""

import itertools
import json
import os
import signal
import subprocess
import sys
from contextlib import closing, suppress

from tests.project.guides.machines import ADDRESSES
from tests.project.lab.machines import Machines
from tests.project.lab.site import Site, archive, run, say, wait_until, working_tree
from tests.raft.support.released import LAST_RELEASE, RELEASED

HOST = "10.0.0.254"  # build.sh repeats this address and the numbers in WORKERS.
REGISTRY = f"{HOST}:5000"
WORKERS = {"worker1": 51, "worker2": 52, "worker3": 53}
NUMBERS = {name: int(address.split(".")[-1]) for name, address in ADDRESSES.items()}
NUMBERS |= {"docker": 40, **WORKERS}
VOLUMES_PER_WORKER = 100
OLD_IMAGES = ("0.9.0", LAST_RELEASE)
# Dockerfile fragments for stand-ins of public images, which the lab can't download.
SUBSTITUTES = {
    "library/python:3.15-slim": "ENV PATH=/opt/python/bin:/usr/local/bin:/usr/sbin:/usr/bin",
    "library/python:3.13-slim": "",  # for OLD_IMAGES
    "library/pause:latest": 'ENTRYPOINT ["sleep", "infinity"]',
    "rclone/rclone:1.73.3": f"ADD http://{HOST}/rclone /usr/local/bin/\nRUN chmod 755 /usr/local/bin/*",
    "library/redis:8": """RUN useradd --uid 999 redis && install -d -o redis /data && apt-get update
        RUN apt-get install -y redis-server
        # The official image has no protected mode.
        ENTRYPOINT ["sh", "-c", "exec $0 $* --protected-mode no"]
        USER redis
        WORKDIR /data""",
}


class Lab:
    def __init__(self, cache, work):
        self._cache, self._logs, self._scratch = cache, work, work / "scratch"
        self._guests = {}
        # A guest's system calls are cheaper if all of its processes share one core.
        self._cores = itertools.cycle(sorted(os.sched_getaffinity(0)))
        s3 = {"endpoint": f"http://{HOST}:9000", "access_key": "lab", "secret_key": "lab-secret"}
        self.site = Site(self._power, self._scratch / "ssh_config", cache / "kubeconfig", s3)

    def start(self):
        assert os.getpid() == 1, "run `python -m tests.project.lab`"
        os.environ["PATH"] = f"{self._cache}/programs/bin:{os.environ['PATH']}"
        for name in [name for name in os.environ if name.lower().endswith("_proxy")]:
            del os.environ[name]
        run(["mount", "-t", "tmpfs", "-o", "size=100%", "tmpfs", "/dev/shm"])  # the guests' memory
        links = [
            *("link set lo up", "link add switch type bridge", "link set switch up"),
            f"address add {HOST}/24 dev switch",
            *(f"route add 10.244.{n}.0/24 via 10.0.0.{n}" for n in WORKERS.values()),
            *(f"tuntap add {name} mode tap\nlink set {name} master switch up" for name in NUMBERS),
        ]
        run(["ip", "-batch", "-"], "\n".join(links).encode())
        hosts = "".join(f"Host {name}\nHostName 10.0.0.{n}\n" for name, n in NUMBERS.items())
        self.site.ssh_config.write_text(
            f'IdentityFile "{self._cache}/key"\nIdentityAgent none\nLogLevel ERROR\n'
            f"StrictHostKeyChecking no\nUserKnownHostsFile /dev/null\n{hosts}"
        )
        self._start_servers()

    def _start_servers(self):
        public = self._cache / "public"
        with suppress(FileExistsError):
            (public / "rclone").symlink_to("../programs/bin/rclone")
        self._spawn("mirror", [sys.executable, "-m", "http.server", "-b", HOST, "-d", public, "80"])
        (self._scratch / "s3").mkdir()
        login = "--auth-key={access_key},{secret_key}".format(**self.site.s3)
        self._spawn("s3", ["rclone", "serve", "s3", f"--addr={HOST}:9000", login, "s3"])
        storage = {"filesystem": {"rootdirectory": f"{self._cache}/registry"}}
        settings = {"version": "0.1", "storage": storage, "http": {"addr": REGISTRY}}
        (self._scratch / "registry.yml").write_text(json.dumps(settings))
        self._spawn("registry", ["docker-registry", "serve", "registry.yml"])

    def _spawn(self, name, command):
        with (self._logs / f"{name}.log").open("a") as log:
            return subprocess.Popen(
                command,
                cwd=self._scratch,
                env={"PATH": os.environ["PATH"], "HOME": str(self._scratch), "TMPDIR": "/dev/shm"},
                stdin=subprocess.DEVNULL,
                stdout=log,
                stderr=log,
                start_new_session=True,
            )

    def _power(self, action, name):
        disk = self._scratch / f"{name}.img"
        if action == "on" and name not in self._guests:
            self._guests[name] = self._boot(name, disk)
        if action != "on" and (guest := self._guests.pop(name, None)):
            os.killpg(guest.pid, signal.SIGKILL)  # The guest's page cache is lost.
            guest.wait()
        if action == "erase":
            disk.unlink(missing_ok=True)

    def _boot(self, name, disk):
        number = NUMBERS[name]
        image, memory = ("debian.img", "3G") if name in ADDRESSES else ("containers.img", "4G")
        if not disk.exists():
            run(["cp", "--sparse=always", self._cache / image, disk])
        kernel = f"""taskset -c {next(self._cores)} linux.uml mem={memory} ubd0={disk.name}
            root=/dev/ubda rw con=null con0=null,fd:1 uml_dir=uml umid={name}
            eth0=tuntap,{name},02:00:00:00:00:{number:02x}
            systemd.hostname={name} lab.number={number}"""
        return self._spawn(name, kernel.split())

    # ---- Images ----

    def push_images(self, *, with_ours):
        """Build and push the images that are missing or out of date, with a guest's Docker."""
        builds = [*self._substitute_builds(), *(self._own_builds() if with_ours else ())]
        stamps = {name: self._cache / "pushed" / name for name, *_ in builds}
        builds = [
            (name, source, *rest)
            for name, source, *rest in builds
            if not stamps[name].exists() or stamps[name].read_text() != source
        ]
        if not builds:
            return
        with closing(Machines(self.site)) as machines:
            self._power("erase", "docker")
            machines.switch_on("docker")
            for name, source, commands, make_input in builds:
                say(f"Building the image {name}.")
                commands = f"systemctl start docker\n{commands} -t {REGISTRY}/{name}"
                machines.check("docker", f"{commands}\ndocker push {REGISTRY}/{name}", make_input())
                stamps[name].parent.mkdir(parents=True, exist_ok=True)
                stamps[name].write_text(source)

    @staticmethod
    def _substitute_builds():
        for name, lines in SUBSTITUTES.items():
            recipe = f"FROM base\n{lines}\n"
            commands = f"docker inspect base || docker import http://{HOST}/python.tar base"
            yield name, recipe, f"{commands}\ndocker build -", recipe.encode

    @staticmethod
    def _own_builds():
        trees = {version: RELEASED[version].commit for version in OLD_IMAGES}
        for tag, tree in (trees | {"latest": working_tree()}).items():
            paths = "kvstore raft kv_store_server.py requirements.txt deploy/Dockerfile"
            source = run(["git", "ls-tree", tree, *paths.split()]).decode()
            commands = "docker build -f deploy/Dockerfile -"
            yield f"library/kv-store:{tag}", source, commands, lambda tree=tree: archive(tree)

    # ---- Kubernetes ----

    def start_kubernetes(self):
        self.push_images(with_ours=True)
        say("Starting Kubernetes.")
        token, config = (self._cache / "token").read_text().strip(), self.site.kubeconfig
        (self._scratch / "tokens.csv").write_text(f"{token},admin,1,system:masters\n")
        run(["openssl", "genrsa", "-out", self._scratch / "accounts.key"])
        # This DNS has no upstream, so it answers SERVFAIL for all names outside the cluster.
        zone = f'kubernetes cluster.local {{\nkubeconfig "{config}" lab\nttl 30\n}}\ncache 30'
        (self._scratch / "Corefile").write_text(f". {{\nbind {HOST}\n{zone}\n}}\n")
        self._spawn("etcd", ["etcd", "--data-dir=etcd", "--unsafe-no-fsync"])
        flags = f"""--etcd-servers=http://127.0.0.1:2379 --bind-address={HOST} --cert-dir=pki
            --advertise-address={HOST} --token-auth-file=tokens.csv --authorization-mode=RBAC
            --service-cluster-ip-range=10.96.0.0/16 --kubelet-preferred-address-types=InternalIP
            --service-account-issuer=https://kubernetes.default.svc
            --service-account-key-file=accounts.key --service-account-signing-key-file=accounts.key"""
        self._spawn("api-server", ["kube-apiserver", *flags.split()])
        for name in WORKERS:
            self._power("on", name)
        kubectl = ["kubectl", f"--kubeconfig={config}", f"--cache-dir={self._scratch}/kubectl"]

        def succeeds(arguments):
            return not subprocess.run(kubectl + arguments.split(), capture_output=True).returncode

        wait_until(lambda: succeeds("get service kubernetes"), "the API server answers")
        for program in ("kube-controller-manager", "kube-scheduler"):
            flags = f"--kubeconfig={config}", "--leader-elect=false", "--secure-port=0"
            self._spawn(program, [program, *flags])
        self._spawn("dns", ["coredns"])
        objects = {"apiVersion": "v1", "kind": "List", "items": [*_cluster_objects()]}
        run([*kubectl, "create", "-f", "-"], json.dumps(objects).encode())
        ready = f"wait --for=condition=Ready node {' '.join(WORKERS)}"
        wait_until(lambda: succeeds(ready), "the kubelets are ready")


def _cluster_objects():
    """Return the DNS service and the volumes that kubeadm and a cloud would provide."""

    def new(version, kind, name, metadata=None, **fields):
        metadata = {"name": name} | (metadata or {})
        return {"apiVersion": version, "kind": kind, "metadata": metadata, **fields}

    ports = [{"name": "dns", "port": 53, "protocol": "UDP"}]
    dns = {"namespace": "kube-system", "labels": {"kubernetes.io/service-name": "kube-dns"}}
    yield new("v1", "Service", "kube-dns", dns, spec={"clusterIP": "10.96.0.10", "ports": ports})
    targets = {"addressType": "IPv4", "endpoints": [{"addresses": [HOST]}], "ports": ports}
    yield new("discovery.k8s.io/v1", "EndpointSlice", "kube-dns", dns, **targets)
    default = {"annotations": {"storageclass.kubernetes.io/is-default-class": "true"}}
    binding = {
        "provisioner": "kubernetes.io/no-provisioner",
        "volumeBindingMode": "WaitForFirstConsumer",
    }
    yield new("storage.k8s.io/v1", "StorageClass", "local", default, **binding)
    for worker, number in itertools.product(WORKERS, range(VOLUMES_PER_WORKER)):
        term = {"key": "kubernetes.io/hostname", "operator": "In", "values": [worker]}
        spec = {
            "storageClassName": "local",
            "capacity": {"storage": "8Gi"},
            "accessModes": ["ReadWriteOnce"],
            "local": {"path": f"/volumes/{number}"},
            "nodeAffinity": {"required": {"nodeSelectorTerms": [{"matchExpressions": [term]}]}},
        }
        yield new("v1", "PersistentVolume", f"{worker}-{number}", spec=spec)
