"""The client beside each scenario: ``redis-cli`` sends INCR through the proxy, twice a second.

Each reply must be the last one plus 1. A lost write would repeat a number, and a doubled one would
skip a number. The client never sends a request again.
"""

from tests.project.lab.site import say, wait_until

REPEAT = "-r -1 -i 0.5"
INCR = "INCR counter"
INCR_BY_SCRIPT = 'EVAL "return redis.call([[INCR]], KEYS[1])" 1 counter'


def check_replies(lines, count):
    """Check the replies of a counter that began at ``count``. Return its value and the errors."""
    errors, unknown = [], 0
    for line in filter(None, lines):
        if line.isdecimal():
            assert count < int(line), f"a write is lost: {line} follows {count}"
            assert int(line) <= count + 1 + unknown, f"a write is doubled: {line} follows {count}"
            count, unknown = int(line), 0
        else:
            errors.append(line)
            # After these two errors the write may have happened. After any other it has not.
            unknown += line.startswith(("UNKNOWN", "Error:"))
    return count, errors


class Counter:
    """Watches a running client. ``read`` returns its output so far, and ``stop`` ends it."""

    def __init__(self, read, stop, count=0):
        self._read, self._stop, self.first = read, stop, count
        self.may_see_errors = False
        self.assert_counts()

    def count(self):
        count, errors = check_replies(self._read().split("\n")[:-1], self.first)
        assert self.may_see_errors or not errors, errors
        return count

    def assert_counts(self, for_s=1):
        """Check the replies so far, and that the client keeps counting for ``for_s`` seconds."""
        goal = self.count() + 2 * for_s
        wait_until(lambda: self.count() >= goal, f"the client has counted to {goal}", 2 + for_s / 4)

    def finish(self):
        """Check and stop the client. Returns a count that was acknowledged."""
        self.assert_counts()
        count = self.count()
        self._stop()
        say(f"The client has counted from {self.first} to {count}, with no write lost or doubled.")
        return count


def count_on(machines, name, client="redis-cli", request=INCR):
    """Start a client on a machine, under systemd. It connects again if its connection ends."""
    first = int(machines.check(name, f"{client} GET counter") or 0)
    start = f"""rm -f ~/counter.log
        systemd-run -q --collect -u counter -p StandardOutput=append:/root/counter.log \\
            ${{REDISCLI_AUTH:+-E REDISCLI_AUTH}} sh -c 'while true; do {client} {REPEAT} {request}; sleep 1; done'"""
    machines.check(name, start)
    return Counter(
        lambda: machines.check(name, "cat ~/counter.log") + "\n",
        lambda: machines.check(name, "systemctl stop counter"),
        first,
    )
