"""A row of the command table.

Commands on keys get theirs from ``kvstore/data/engine/command_declaration.py``, the others in ``kvstore/commands/server_table.py``.
"""

from __future__ import annotations

from collections.abc import Callable
from copy import copy
from typing import Final

from kvstore.protocol.replies import Argv

# Where the keys are in a request: first, last, step. A last one of -1 is the end, a first one of 0
# means that there are none. All three are Redis' numbers.
KeyPositions = tuple[int, int, int]
NONE: Final[KeyPositions] = (0, 0, 0)
ONE: Final[KeyPositions] = (1, 1, 1)
ALL: Final[KeyPositions] = (1, -1, 1)


class Command:
    """What is known of a command, but for the function that does it.

    ``arity`` counts the words of a request with the name; a negative one is the least number
    (Redis' convention). ``since`` is the version of Redis, or ours, that brought the command.

    ``uses`` says in Redis' words what is done with the first key, and with the others after a comma. It is read
    only (``RO``), changed (``RW``), overwritten (``OW``) or removed (``RM``). Rights follow from the next words:
    ``access`` if the client learns what it holds; ``insert``, ``update`` or ``delete`` if that changes.

    ``also`` has the categories for rights that do not follow from the rest of the row. Only operators may
    use ``admin_subcommands``. Only users who may write can use ``write_subcommands``. ``subcommands`` can be
    allowed one by one: those of Redis, and ours. Some, ``node_subcommands``, are about this node, although
    the others ask the store. They have the row ``of_node``.

    Others see so many words of a request: ``shown_words``. A password may stand behind them.

    In the line language some commands take the rest of a line as it is, after ``line_rest`` words.

    Until all members have reached ``level``, nobody may use the command (see ``kvstore/version.py``).

    These are functions of the words of a request:
    ``check``       raises BadRequestError or TooLargeError for each mistake that needs no state
    ``more_keys``   the keys that have no fixed place. As in Redis, wrong numbers do not hide them
    ``only_reads``  whether it lacks the options with which the command writes: it has the row ``of_reading``
    ``wait_ms``     how long it may wait for an element; 0: without end; None: it does not wait
    ``is_blind``    whether the flag ``blind`` holds for it
    ``names_unix_time``  whether it names the moment when something expires, rather than its time to live
    ``level_of``    the level that it needs, if that is not ``level`` for all

    Flags:
    ``write``     goes through the log
    ``read``      is answered from the store
    ``fast``      takes the same time however much is stored
    ``brief``     is a read that never holds up others for long: if there is much, it answers later
    ``admin``     is for operators
    ``copies``    gives out what all keys hold, so only users who may read all of them can send it
    ``script``    runs a script, whose writes go through the log
    ``blind``     is a write whose reply is always OK
    ``plain``     passes ``check`` if it has as few words as there can be: then it takes a shorter way
    ``numbers``   takes that way as well, after ``check``. Neither is for what can wait or names Unix time
    ``frees``     is allowed while memory or disk is short; a client may need a session to delete in
    ``sorted``    needs the keys in order, which takes long to make
    ``blocking``  can wait: it has ``wait_ms``
    ``noscript``  is nothing for scripts
    ``primary``   publishes: it is answered by the primary alone, though not from the store
    ``subscribes``  is answered by pushes
    ``asks``      changes nothing, though the store does not answer it
    ``short``     can be answered between two writes of a pipeline
    ``immediate``  is not queued after MULTI
    ``unpaused``  is not held up by CLIENT PAUSE: operators and other nodes ask it
    ``no_auth``   only chooses or proves who one is, so everybody may
    ``resp``      exists in Redis' protocol only
    ``lines``     exists in the line language only
    """

    def __init__(
        self,
        group: str,
        usage: str,
        arity: int,
        flags: str,
        key_positions: KeyPositions,
        since: str,
        summary: str,
        *,
        check: Callable[[Argv], object] | None = None,
        more_keys: Callable[[Argv], Argv] | None = None,
        only_reads: Callable[[Argv], bool] | None = None,
        wait_ms: Callable[[Argv], int | None] | None = None,
        is_blind: Callable[[Argv], bool] | None = None,
        names_unix_time: Callable[[Argv], bool] | None = None,
        level_of: Callable[[Argv], int] | None = None,
        uses: str = "",
        also: str = "",
        subcommands: str = "",
        admin_subcommands: str = "",
        write_subcommands: str = "",
        node_subcommands: str = "",
        shown_words: int = 0,
        line_help: tuple[str, str] | None = None,
        line_rest: int = 0,
        level: int = 1,
    ) -> None:
        self.name = usage.split()[0]
        self.group = group
        self.usage = usage
        self.arity = arity
        self.flags = frozenset(flags.split() + ["blocking"] * bool(wait_ms))
        self.first_key, self.last_key, self.key_step = key_positions
        self.since = since
        self.summary = summary
        self.check = check
        self.more_keys = more_keys
        self.only_reads = only_reads
        self.wait_ms = wait_ms
        self.is_blind = is_blind
        self.names_unix_time = names_unix_time
        self.level_of = level_of
        self.names_one_key = key_positions == ONE and not more_keys
        self.uses = tuple(uses.split(", ")) if uses else ()
        self.also = frozenset(also.split())
        self.subcommands = tuple(subcommands.split())
        self.admin_subcommands = frozenset(admin_subcommands.split())
        self.write_subcommands = frozenset(write_subcommands.split())
        self.node_subcommands = frozenset(node_subcommands.encode().split())
        self.shown_words = shown_words
        self.line_help = line_help or (usage, summary)
        self.line_rest = line_rest
        self.level = level
        self.is_brief_read = "read" in self.flags and not self.flags.isdisjoint({"fast", "brief"})
        self.is_for_store = bool(self.flags & {"read", "write", "script"})
        self.of_reading = self.of_node = self
        if only_reads:
            self.of_reading = copy(self)
            self.of_reading.flags = self.flags - {"write"} | {"read"}
        if node_subcommands:
            self.of_node = Command(group, usage, arity, "", NONE, since, summary)
