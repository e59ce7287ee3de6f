"""A site's machines over ssh, with the interface that the reader of ``tests/project/guides`` expects."""

import shlex
import subprocess

from tests.project.guides.machines import SHELL_PRELUDE
from tests.project.lab.site import PATIENCE_S, run, say, wait_until, working_tree
from tests.raft.support.released import LAST_RELEASE, RELEASED

LAST_COMMIT = RELEASED[LAST_RELEASE].commit
_VARIABLES = "export LANG=C.UTF-8 DEBIAN_FRONTEND=noninteractive\n"


class Machines:
    def __init__(self, site):
        self._site = site
        self._names = set()
        self._last_said = ""

    def add(self, *names):
        """Boot empty machines, except "s3". "admin" and "docker" get a clone of the project."""
        names = [name for name in names if name != "s3"]
        for name in names:
            self._site.power("erase", name)
        self.switch_on(*names)
        for name in {*names} & {"admin", "docker"}:
            self._clone(name)

    def _clone(self, name):
        """Create a clone with the working tree as "main", and the last release as a tag."""
        self.check(name, "command -v git || { apt-get update && apt-get install -y git; }")
        author = "-c", "user.name=test", "-c", "user.email=test@example.com"
        old, new = (
            run(["git", *author, "commit-tree", "--no-gpg-sign", "-m", "Release", tree]).decode()[
                :-1
            ]
            for tree in (f"{LAST_COMMIT}^{{tree}}", working_tree())
        )
        pack = run(["git", "pack-objects", "--revs", "--stdout"], f"{old}\n{new}\n".encode())
        commands = f"""git init -q ~/kv-store && cd ~/kv-store && git index-pack --stdin
            git tag {LAST_COMMIT} {old} && git checkout -q -b main {new} && cd"""
        self.check(name, commands, pack)

    def switch_on(self, *names):
        for name in names:
            self._site.power("on", name)
        for name in names:
            wait_until(lambda name=name: not self._ssh(name, "true")[0], f"{name} is up")
            self._names.add(name)

    def cut_power(self, *names):
        say(f"Cutting the power of {', '.join(names)}.")
        for name in names:
            self._site.power("off", name)
            self._names.discard(name)

    destroy = cut_power  # ``add`` erases the disk before the machine is used again.

    def reboot(self, name, commands="systemctl reboot"):
        def boot_id():
            status, output = self._ssh(name, "cat /proc/sys/kernel/random/boot_id")
            return None if status else output

        before = boot_id()
        self.run(name, commands)  # The connection may end before the command does.
        wait_until(lambda: boot_id() not in (None, before), f"{name} has booted")

    def run(self, name, commands, stdin=b""):
        """Run commands as root, until one fails. Returns the exit status and both output streams."""
        lines = [line for line in commands.strip().splitlines() if not line.startswith("# On ")]
        if (text := f"{name}: {lines[0][:100]}{' ...' * (len(lines) > 1)}") != self._last_said:
            say(text)  # Polling repeats a command, so log it only once.
        self._last_said = text
        script = SHELL_PRELUDE + _VARIABLES + self._site.fill_in_bucket(commands)
        return self._ssh(name, f"bash --norc -euo pipefail -c {shlex.quote(script)}", stdin)

    def _ssh(self, name, command, stdin=b""):
        options = "-oBatchMode=yes", "-oConnectTimeout=60", "-oServerAliveInterval=30"
        done = subprocess.run(
            ["ssh", "-F", self._site.ssh_config, *options, f"root@{name}", command],
            input=stdin,
            stdout=subprocess.PIPE,
            stderr=subprocess.STDOUT,
            timeout=3 * PATIENCE_S,
        )
        return done.returncode, done.stdout.decode(errors="replace")

    def check(self, name, commands, stdin=b""):
        """Return the output of commands that have to succeed."""
        status, output = self.run(name, commands, stdin)
        assert status == 0, f"on {name}: {commands}\n{output}\n{self.logs()}"
        return output.strip()

    def log_out(self):
        """Make every machine's next commands start in a new shell."""
        for name in self._names:
            self._ssh(name, "rm -f /run/shell")

    def logs(self):
        """The last lines of each machine's journal, to explain a failure."""
        tail = "journalctl -q -n 25 -u 'kv-*' -u docker"
        return "".join(f"--- {name}\n{self._ssh(name, tail)[1]}" for name in sorted(self._names))

    def close(self):
        if self._names:
            self.cut_power(*sorted(self._names))
