"""The job of ``applications.py`` for Icinga 2: its first dump for Icinga DB."""

import getpass
import grp
import json
import os
import re
import subprocess
import sys
import tempfile
from pathlib import Path
from urllib.parse import urlsplit

HOSTS = 1000
SERVICES = 10  # of each host
# The dummy check runs no plugin, so that only Icinga and the server are measured.
CONFIGURATION = """
const NodeName = "benchmark"
include <itl>
object CheckerComponent "checker" {{}}
object IcingaDB "icingadb" {{
  host = "{url.hostname}"
  port = {url.port}
}}
for (host in range({hosts})) {{
  object Host "host-" + host {{
    check_command = "dummy"
  }}
  for (service in range({services})) {{
    object Service "service-" + service use (host) {{
      host_name = "host-" + host
      check_command = "dummy"
      check_interval = 1m
    }}
  }}
}}
"""
FINISHED = re.compile(r"Initial config/status dump finished in ([\d.]+) seconds")


def measure_dump_s(directory: Path) -> float:
    """Run Icinga, and return the duration of its first dump according to its log."""
    url = urlsplit(os.environ["REDIS_URL"])
    file = directory / "icinga2.conf"
    file.write_text(CONFIGURATION.format(url=url, hosts=HOSTS, services=SERVICES))
    user, group = getpass.getuser(), grp.getgrgid(os.getgid()).gr_name
    definitions = [f"RunAsUser={user}", f"RunAsGroup={group}"]
    for name in ("DataDir", "LogDir", "CacheDir", "SpoolDir", "InitRunDir"):
        (directory / name).mkdir()
        definitions.append(f"{name}={directory / name}")

    # Icinga DB tells its installations apart by the certificate of their authority.
    certificate = directory / "DataDir" / "certs" / "ca.crt"
    certificate.parent.mkdir()
    subprocess.run(
        [
            *("openssl", "req", "-x509", "-newkey", "ec", "-pkeyopt", "ec_paramgen_curve:P-256"),
            *("-nodes", "-subj", "/CN=benchmark", "-keyout", "/dev/null", "-out", certificate),
        ],
        check=True,
        capture_output=True,
    )

    icinga = subprocess.Popen(
        [
            *("stdbuf", "--output=L"),  # or the log would stay in a buffer
            *("icinga2", "daemon", "--config", str(file)),
            *(arg for definition in definitions for arg in ("--define", definition)),
        ],
        env={**os.environ, "ICINGA2_USER": user, "ICINGA2_GROUP": group},
        stdout=subprocess.PIPE,
        text=True,
    )
    assert icinga.stdout is not None
    for line in icinga.stdout:
        print(line, end="", file=sys.stderr)
        if found := FINISHED.search(line):
            return float(found[1])
    raise SystemExit("Icinga exited before its first dump finished")


if __name__ == "__main__":
    shown = subprocess.run(["icinga2", "--version"], capture_output=True, text=True, check=True)
    version = re.search(r"version: r([\d.]+)", shown.stdout)
    assert version is not None
    with tempfile.TemporaryDirectory() as name:
        seconds = {f"first dump of {HOSTS * SERVICES:,} services": measure_dump_s(Path(name))}
    print(json.dumps({"version": version[1], "seconds": seconds}))
