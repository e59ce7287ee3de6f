"""The declaration of subcommands, such as the GET of CONFIG GET.

The arity check, the reply to ``CONFIG HELP``, and the names in ACL rules and statistics all follow
from it.
"""

from typing import Final

from kvstore.protocol.replies import Reply, SimpleString

_FLAGS: Final = frozenset(
    ("admin", "write", "node", "blocking", "allow_oom", "in_batch", "listens", "unsupported")
)


class Subcommand:
    """A subcommand's usage, help text and flags.

    HELP leaves out a subcommand without a ``summary``. The arity includes the command's name, as in
    ``CommandSpec``. If ``arity`` is not given, it is derived from ``usage``, in which the words
    before the first bracket are the required ones.

    The flags are:

    - ``admin``: the subcommand is for operators.
    - ``write``: ACL checks treat it as a write, although its parent command is not one.
    - ``node``: the server answers it by itself, although the parent command runs in the store.
    - ``blocking``: it may block, so it never runs on the event loop, even if its parent has the
      flag ``on_loop``.
    - ``allow_oom``: it is allowed while memory or disk is short.
    - ``in_batch``: it can be answered between two writes of a pipeline.
    - ``listens``: it decides what the client is told of later writes, as a subscription does.
    - ``unsupported``: it exists only in Redis. ACL rules may name it, but a request for it is
      refused.
    """

    def __init__(
        self, usage: str, summary: str = "", *, flags: str = "", arity: int | None = None
    ) -> None:
        self.name = usage.split()[0]
        self.usage = usage
        self.summary = summary
        self.flags = frozenset(flags.split())
        self.arity = _arity_of(usage) if arity is None else arity
        assert self.flags <= _FLAGS, f"'{usage}' has an unknown flag: {flags}"


def _arity_of(usage: str) -> int:
    required, _, optional = usage.partition("[")
    count = 1 + len(required.split())
    return -count if optional else count


class SubcommandTable:
    """The subcommands of one command, in the order of its HELP."""

    def __init__(self, *subcommands: Subcommand) -> None:
        self._subcommands = subcommands
        self.names = tuple(sorted(each.name for each in subcommands))
        assert len(set(self.names)) == len(self.names), f"one of {self.names} is declared twice"
        # The arity of each supported subcommand, by its name in upper case.
        self.arities = {
            each.name.encode(): each.arity
            for each in subcommands
            if "unsupported" not in each.flags
        }

    def names_with(self, flag: str) -> frozenset[str]:
        return frozenset(each.name for each in self._subcommands if flag in each.flags)

    def help_reply(self, command: str) -> Reply:
        """The reply to the subcommand HELP, in Redis' layout."""
        lines = [f"{command} <subcommand> [<arg> [value] [opt] ...]. Subcommands are:"]
        for each in self._subcommands:
            if each.summary:
                lines.append(each.usage)
                lines.extend(f"    {line}" for line in each.summary.splitlines())
        return [SimpleString(line) for line in lines]


NO_SUBCOMMANDS: Final = SubcommandTable()
