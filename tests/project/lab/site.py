"""A *site* is where the scenarios run: the lab's guests, or machines that a maintainer has named.

The scenarios know nothing else of it than this file offers. They never read the default ssh_config
or kubeconfig of whoever runs them.
"""

import os
import re
import subprocess
import time
import tomllib
from collections.abc import Callable
from dataclasses import dataclass
from functools import cache
from pathlib import Path

from tests.support.program import ROOT

PATIENCE_S = 900  # Guests are slow, so this only ends a scenario that is stuck.


@dataclass(frozen=True)
class Site:
    # Takes an action and a machine's name. "on" starts the machine, if it is off. "off" cuts its
    # power. "erase" also replaces its disk with that of an empty machine.
    power: Callable[[str, str], None]
    ssh_config: Path | None = None
    kubeconfig: Path | None = None
    # The values that take the place of the examples in the manual's rclone.conf.
    s3: dict[str, str] | None = None

    def names_machines(self, *names):
        """Whether ``ssh_config`` has a Host line for each. Otherwise ssh would ask DNS for it."""
        text = self.ssh_config.read_text() if self.ssh_config else ""
        return {*names} <= {*" ".join(re.findall(r"(?im)^\s*Host\s(.*)", text)).split()}

    def fill_in_bucket(self, commands):
        examples = {
            "endpoint": "https://s3.example.com",
            "access_key": "ACCESS_KEY",
            "secret_key": "SECRET_KEY",
        }
        for key, example in examples.items():
            commands = commands.replace(example, self.s3[key]) if example in commands else commands
        return commands


def read_site(file):
    """Read the file of ``--site``. Its paths are relative to it. Raises OSError or ValueError."""
    values = tomllib.loads(file.read_text(encoding="utf-8-sig"))
    s3 = values.pop("s3", None)
    if s3 is not None and (
        type(s3) is not dict or {*s3} != {"endpoint", "access_key", "secret_key"}
    ):
        raise ValueError("the table s3 must have just the keys endpoint, access_key and secret_key")
    if unknown := {*values} - {"power", "ssh_config", "kubeconfig"}:
        raise ValueError(f"the key {unknown.pop()} is none of power, ssh_config, kubeconfig and s3")
    if "power" not in values or len(values) == 1:
        raise ValueError("it needs the key power, and ssh_config or kubeconfig")
    paths = {
        key: (file.parent / Path(str(value)).expanduser()).resolve(strict=True)
        for key, value in values.items()
    }
    program = paths.pop("power")
    return Site(lambda *words: run([program, *words]), s3=s3, **paths)


def say(text):
    print(time.strftime("%H:%M:%S"), text, flush=True)


def wait_until(condition, what, pause_s=2):
    """Return the condition's first true result."""
    say(f"Waiting until {what}.")
    deadline = time.monotonic() + PATIENCE_S
    while not (result := condition()):
        assert time.monotonic() < deadline, f"waited in vain until {what}"
        time.sleep(pause_s)
    return result


def run(command, stdin=b"", **options):
    """Return the output of a command that must succeed."""
    done = subprocess.run(command, input=stdin, capture_output=True, **options)
    assert not done.returncode, f"{command}\n{(done.stdout + done.stderr).decode()}"
    return done.stdout


@cache
def working_tree():
    """Return the id of a git tree with the files as they are now, committed or not."""
    index = Path(os.environ["KV_LAB_WORK"], "scratch/index")
    variables = {**os.environ, "GIT_INDEX_FILE": str(index)}
    run(["git", "add", "--all"], cwd=ROOT, env=variables)
    return run(["git", "write-tree"], cwd=ROOT, env=variables).decode().strip()


def archive(tree):
    """Return a tar file of a commit or a tree, such as ``HEAD:deploy``."""
    return run(["git", "archive", tree], cwd=ROOT)
