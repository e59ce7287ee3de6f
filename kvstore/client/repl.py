"""The interactive prompt: parses lines as a node would, and formats the replies for people.

``SET`` takes options here, as in ``SET lock me NX EX 30``, although the server's plain-text
protocol has none. A value in double quotes is stored as a string. A value in single quotes is
stored verbatim, so ``'{"a": 1}'`` stores a JSON object. ``AUTH`` and ``SELECT`` apply to all later
commands, whichever node answers them.
"""

import difflib
import json
import os
import re
import sys
import threading
import time
from collections.abc import Callable, Collection, Iterable, Iterator
from contextlib import ExitStack, contextmanager, suppress
from functools import partial
from pathlib import Path
from textwrap import indent
from typing import Final, cast

lazy from prompt_toolkit import PromptSession
lazy from prompt_toolkit.completion import NestedCompleter
lazy from prompt_toolkit.history import FileHistory
lazy from prompt_toolkit.shortcuts import confirm

from kvstore.client import KVStoreClient
from kvstore.client.node_commands import execute_at, is_node_command, monitor
from kvstore.client.prompt_help import (
    ENDLESS_COMMANDS,
    completions,
    help_text,
    unknown_command_hint,
)
from kvstore.client.prompt_status import format_status
from kvstore.client.prompt_transaction import PromptTransaction
from kvstore.client.subscription import subscribe
from kvstore.client.terminal_output import escaped, print_error
from kvstore.errors import (
    AccessError,
    BadRequestError,
    KVError,
    NoPrimaryError,
    OutcomeUnknownError,
)
from kvstore.protocol.arguments import parse_int
from kvstore.protocol.error_kinds import ErrorKind, error_kind
from kvstore.protocol.json_values import json_or_text, text_or_json_bytes
from kvstore.protocol.replies import (
    OK,
    Argv,
    ChunkedList,
    DeduplicatedReply,
    EncodedReply,
    LazyReply,
    NullArray,
    Reply,
)
from kvstore.settings.address import Address
from kvstore.store.commands.ambiguous_lines import SET_OPTIONS, ends_with_expiry
from kvstore.store.commands.dispatch import validate
from kvstore.store.commands.registry import COMMANDS, redact_secrets, unwrap_session
from kvstore.store.commands.text_protocol import (
    AMBIGUOUS_CAS,
    PROMPT_ARG,
    has_option_like_end,
    split_line,
)
from kvstore.system.private_files import make_private, open_to_append
from kvstore.text import manual_links

WAIT_NOTICE_DELAY_S: Final = 1.0  # after this long, the prompt says that it is still waiting
_NEEDS_CONFIRMATION: Final = frozenset(("FLUSHALL", "FLUSHDB"))
# Commands whose reply is a flat list of names and values, or a list of such lists.
_MAP_COMMANDS: Final = (
    *(b"HGETALL", b"CONFIG GET", b"MEMORY STATS", b"ACL GETUSER", b"ACL LOG", b"FUNCTION STATS"),
    *(b"XINFO STREAM", b"XINFO GROUPS", b"XINFO CONSUMERS", b"PUBSUB NUMSUB"),
    *(b"SENTINEL MASTER", b"SENTINEL MASTERS", b"SENTINEL REPLICAS", b"SENTINEL SENTINELS"),
)
HISTORY_FILE: Final = Path("~/.kvstore_history")

Printer = Callable[[str], object]


def interact(
    client: KVStoreClient,
    lines: Iterable[str] | None,
    output: Printer = print,
    *,
    node: Address | None = None,
) -> bool:
    """Run the prompt: execute each line and show its reply or error, until QUIT or the last line.

    Returns whether every line has succeeded.

    If ``lines`` is None, they are read from the terminal. Commands about one node, such as INFO, go
    to ``node``, or to the primary if it is None.
    """
    # The commands whose replies are shown as "name: value" lines. With piped input, only HGETALL is
    # shown that way, because scripts expect flat lists.
    paired = _MAP_COMMANDS if lines is None else (b"HGETALL",)
    on_terminal = lines is None and sys.stdout.isatty()
    with ExitStack() as clients_to_close:
        session = _PromptState(client, node, clients_to_close)
        clients_to_close.callback(session.transaction.reset)
        for line in lines_from_terminal(output, session.prompt) if lines is None else lines:
            try:
                argv = parse_line(line)
            except KVError as error:
                session.has_failed = True
                session.transaction.on_refused_line(line)
                output(_red(format_reply(error)))
                continue
            match [token.decode(errors="replace").upper() for token in argv]:
                case []:
                    continue
                case ["QUIT" | "EXIT"]:
                    break
                case ["HELP", *tokens]:
                    topic = tokens[0] if tokens else None
                    output(escaped(help_text(topic, on_terminal=on_terminal)))
                case [name, *_] if name in ENDLESS_COMMANDS and not session.transaction.handles(
                    argv
                ):
                    _show_messages(session, argv, output)
                case _:
                    output(_execute_and_format(session, argv, paired, on_terminal=on_terminal))
        if session.transaction.queued is not None:
            output("The transaction was discarded: there was no EXEC.")
            return False
        return not session.has_failed


class _PromptState:
    """The state that the prompt keeps between commands: its client and any open transaction."""

    def __init__(
        self, client: KVStoreClient, node: Address | None, clients_to_close: ExitStack
    ) -> None:
        self.client = client
        self.node = node
        # Whether the last command was sent directly to ``node``, and not through ``client``.
        self._node_was_asked = False
        self.has_failed = False  # whether any line has ended in an error
        self.transaction = PromptTransaction()
        self._clients_to_close = clients_to_close

    def prompt(self) -> str:
        """Return the prompt in redis-cli's style, such as ``kv[3](TX)>`` in MULTI on database 3."""
        database = f"[{self.client.database}]" if self.client.database else ""
        return f"kv{database}{'' if self.transaction.queued is None else '(TX)'}> "

    @property
    def last_node(self) -> str | None:
        return str(self.node) if self._node_was_asked else self.client.last_node

    def execute(self, argv: Argv) -> Reply:
        """Execute a command that was typed at the prompt, and return its reply.

        AUTH and SELECT replace ``self.client`` with a client for the new user or database.
        """
        self._node_was_asked = False
        if self.transaction.handles(argv):
            return self.transaction.execute(self.client, argv)
        if self.node and is_node_command(argv):
            self._node_was_asked = True
            return execute_at(self.client, self.node, argv)
        match [argv[0].upper(), *argv[1:]]:
            case [b"AUTH" | b"SELECT", *_] if self.transaction.is_watching:
                raise BadRequestError(
                    "the user and the database can't change after WATCH: UNWATCH first"
                )
            case [b"AUTH", password]:
                other = self.client.as_user(password.decode(errors="replace"))
            case [b"AUTH", user, password]:
                other = self.client.as_user(
                    *(token.decode(errors="replace") for token in (password, user))
                )
            case [b"SELECT", number]:
                other = self.client.in_database(parse_int(number))
            case [b"AUTH" | b"SELECT", *_]:
                validate(argv)
                raise BadRequestError("syntax error")
            case _:
                return self.client.execute(*argv)
        self._clients_to_close.enter_context(other)
        other.ping()  # raises if the node rejects the new login or database
        self.client = other
        return OK


def _show_messages(session: _PromptState, argv: Argv, output: Printer) -> None:
    """Subscribe or monitor, and show the messages until Ctrl-C."""
    is_monitor = argv[0].upper() == b"MONITOR"
    try:
        validate(argv)
        if is_monitor:
            pushes = monitor(session.client, session.node, argv)
        else:
            output("Waiting for messages. Ctrl-C returns to the prompt.")
            pushes = subscribe(session.client, argv)
        for push in pushes:
            output(escaped(format_push(push)))
    except KVError as error:
        session.has_failed = True
        output(_format_error(argv, error))
    except KeyboardInterrupt:
        output("Stopped." if is_monitor else "Unsubscribed.")


def _execute_and_format(
    session: _PromptState,
    argv: Argv,
    paired: Collection[bytes] = _MAP_COMMANDS,
    *,
    on_terminal: bool = False,
) -> str:
    """The reply as text, with the node that gave it and the time it took."""
    started_s = time.monotonic()
    queued = session.transaction.queued
    try:
        with _show_notice_if_slow():
            reply = session.execute(argv)
        if queued is not None and isinstance(reply, list):
            session.has_failed |= any(isinstance(each, KVError) for each in reply)
            shown = format_reply(
                [*map(partial(_annotate_reply, paired=(*paired, b"HGETALL")), queued, reply)]
            )
        elif queued is not None and argv[0].upper() == b"EXEC":
            session.has_failed = True
            shown = f"{format_reply(reply)}\n  A watched key has changed, so nothing was done."
        else:
            shown = format_reply_to(argv, reply, paired, on_terminal=on_terminal)
        shown = escaped(shown)
    except KVError as error:
        session.has_failed = True
        shown = _format_error(argv, error)
    except KeyboardInterrupt:
        session.has_failed = True
        shown = _red("(cancelled: if this was a write, it may have been done)")
    elapsed_ms = (time.monotonic() - started_s) * 1000
    if session.transaction.queued is not None:
        # Inside MULTI, commands are only queued locally. No node has answered, so omit the line
        # with the node and the time.
        return shown
    return f"{shown}\n  [{escaped(session.last_node or 'no node')}, {elapsed_ms:.1f} ms]"


def _format_error(argv: Argv, error: KVError) -> str:
    return "\n  ".join([_red(format_reply(error)), *map(escaped, error_advice(argv, error))])


def error_advice(argv: Argv, error: KVError, *, at_prompt: bool = True) -> Iterator[str]:
    """Hints on what to type instead, if there are any."""
    name, kind = argv[0].decode(errors="replace").upper(), error_kind(error)
    if type(error) is AccessError and kind is not ErrorKind.TLS_REQUIRED and at_prompt:
        yield f"Or log in here: {COMMANDS['AUTH'].usage}"
    elif kind is ErrorKind.UNKNOWN_COMMAND:  # MODULE_COMMAND errors already contain a hint
        yield unknown_command_hint(name)
    elif kind is ErrorKind.WRONG_USAGE and name in COMMANDS:
        yield f"Usage: {COMMANDS[name].usage}"
    elif type(error) is NoPrimaryError:
        yield f"See what is wrong: {manual_links.cluster_command('status')}"
    elif isinstance(error, OutcomeUnknownError):
        yield "The write may have been done. Read the key before you repeat it."
    elif str(error).startswith("WRONGTYPE"):
        yield "TYPE shows what type a key has. HELP @list shows the commands for lists."


def _red(text: str) -> str:
    """The text escaped, and in red on a terminal."""
    return f"\x1b[31m{escaped(text)}\x1b[0m" if sys.stdout.isatty() else escaped(text)


@contextmanager
def _show_notice_if_slow() -> Iterator[None]:
    """On a terminal, say after a second why there is no answer yet."""
    text = "  no answer yet: the nodes may be electing a primary (Ctrl-C cancels)"
    timer = threading.Timer(WAIT_NOTICE_DELAY_S, print_error, [text])
    timer.daemon = True
    if sys.stderr.isatty():
        timer.start()
    try:
        yield
    finally:
        timer.cancel()


def _contains_password(line: str) -> bool:
    tokens = re.sub("""["']""", "", line).split()
    argv = [token.encode("utf-8", "surrogateescape") for token in tokens]
    return bool(argv) and redact_secrets(argv) != argv


def lines_from_terminal(
    output: Printer = print, prompt: Callable[[], str] = lambda: "kv> "
) -> Iterator[str]:
    """Lines as they are typed, with history and completion. Ctrl-C drops a line, Ctrl-D ends."""

    class History(FileHistory):
        """The history of this session, and of earlier ones if the file can be used."""

        def load_history_strings(self) -> Iterable[str]:
            try:
                return [*super().load_history_strings()]
            except OSError:
                return []

        def store_string(self, string: str) -> None:
            with suppress(OSError, UnicodeError):
                open_to_append(Path(os.fsdecode(self.filename))).close()
                super().store_string(string)

        def append_string(self, string: str) -> None:
            if not _contains_password(string):
                super().append_string(string)

    try:
        make_private(HISTORY_FILE.expanduser().resolve())
        history = History(HISTORY_FILE.expanduser())
    except RuntimeError:  # no HOME, and no entry in the user database
        history = History(os.devnull)
    session: PromptSession[str] = PromptSession(
        history=history,
        completer=NestedCompleter.from_nested_dict(completions()),
        # With completion while typing, a press of Tab is lost if a lookup is already running.
        complete_while_typing=False,
    )
    output("HELP lists the commands, Tab completes them, Ctrl-D quits.")
    while True:
        try:
            line = session.prompt(prompt)
            name = line.strip().partition(" ")[0].upper()
            if name in _NEEDS_CONFIRMATION and not confirm(
                f"{COMMANDS[name].summary} Are you sure?"
            ):
                continue
        except KeyboardInterrupt:
            continue
        except EOFError:
            return
        yield line


# ---- Reading a line ------------------------------------------------------------------------------

_SET_OPTION: Final = re.compile(rf"({'|'.join(SET_OPTIONS)})(?:\s+|\Z)", re.IGNORECASE)
_REST_OF_TOKEN: Final = re.compile(r"\S*\s*")
# Matches one token. Its groups match only if the token is quoted.
_TOKEN: Final = re.compile(PROMPT_ARG.pattern.decode(), re.DOTALL)
_JSON: Final = json.JSONDecoder()
# Matches a zero byte, as UTF-16 has, or a surrogate, which stands for a byte that did not decode.
_NOT_UTF8: Final = re.compile(r"[\x00\ud800-\udfff]")


def lines_from_file(file: Iterable[str]) -> Iterator[str]:
    """Yield the lines of a file of commands. CR ends a line only in a file without any LF.

    In other files a CR may come from a value, and the text after it must not run as a command. So
    ``parse_line`` refuses such a line.
    """
    for number, line in enumerate(file):
        yield from [line] if number or line.endswith("\n") else line.split("\r")


def parse_line(line: str) -> list[bytes]:
    """The request in a line; empty for a blank line. Raises BadRequestError."""
    if _NOT_UTF8.search(line):
        raise BadRequestError(
            "this line is not UTF-8: save the input as UTF-8. Write other bytes in double quotes, "
            'as in "\\xff"'
        )
    data = line.strip().encode()
    if b"\r" in data:
        raise BadRequestError(
            "this line has a bare CR. If a new command follows it, save the file with LF or CRLF "
            "line ends. If it is data, write the CR as \\r in double quotes"
        )
    # ``split_line`` rejects a line that looks like an HTTP request, such as "GET / HTTP/1.1". The
    # leading space bypasses that check.
    argv = split_line(b" " + data, is_typed=True)
    command = unwrap_session(argv) if argv else argv
    if not command or (command[0].upper(), len(command)) not in ((b"SET", 3), (b"CAS", 4)):
        return argv
    rest = command[-1].decode("utf-8", "surrogateescape")
    _refuse_open_quote(rest.strip())
    is_set = command[0].upper() == b"SET"
    tokens = _split_set_value_and_options(rest) if is_set else [rest]
    if not is_set and ends_with_expiry(command[-1]):
        raise BadRequestError(AMBIGUOUS_CAS)
    if is_set and len(tokens) == 1 and has_option_like_end(command[-1]):
        raise _typo_error("an option of SET needs no quotes, and follows a single value", rest)
    return [*argv[:-1], *map(_value_to_store, tokens)]


def _split_set_value_and_options(rest: str) -> list[str]:
    """Split the text after ``SET key`` into the value and the options.

    Options are recognized only after a single word, quoted string or JSON value, as in ``hello EX
    30``. Any other text, such as ``hello world``, is the value as a whole. Raises BadRequestError
    for ambiguous text such as ``hello world EX 30``.
    """
    text = rest.strip()
    at = _token_end(text, 0)
    tokens = [text[:at]]
    while option := _SET_OPTION.match(text, at):
        tokens.append(option[1])
        at = option.end()
        if SET_OPTIONS[option[1].upper()] and at < len(text):
            start, at = at, _token_end(text, at)
            tokens.append(text[start:at])
    if at == len(text):
        return [token.rstrip() for token in tokens] if len(tokens) > 1 else [rest]
    _refuse_mistyped_option(text)
    *_, before, last = text.rsplit(maxsplit=2)
    if last.upper() in SET_OPTIONS:
        raise _ambiguous_option_error(text, last)
    if SET_OPTIONS.get(before.upper()):
        raise _ambiguous_option_error(text, f"{before} {last}")
    return [rest]


def _refuse_open_quote(text: str) -> None:
    """Raises BadRequestError for a value that begins with a quote which is not closed."""
    if text[:1] in ("'", '"') and re.sub(r"\\.", "", text).count(text[0]) % 2:
        raise _typo_error("the quote is not closed", text)


def _refuse_mistyped_option(text: str) -> None:
    """Raise BadRequestError if ``text`` ends with a misspelled SET option, as in ``EXX 30``."""
    *_, before, last = text.rsplit(maxsplit=2)
    if last.isdigit() and before.isupper():
        options = [name for name, has_argument in SET_OPTIONS.items() if has_argument]
        if before not in options and difflib.get_close_matches(before, options, cutoff=0.8):
            raise _typo_error(f"{before} is not an option of SET", text)


def _typo_error(why: str, text: str) -> BadRequestError:
    return BadRequestError(f"{why}. To store it as text: {json.dumps(text, ensure_ascii=False)}")


def _token_end(text: str, at: int) -> int:
    """Skip the word, quoted string or JSON value at ``at``. Return the next token's start."""
    if (token := _TOKEN.match(text, at)) and token.lastindex:
        at = token.end()
    else:
        with suppress(ValueError, RecursionError):
            _, at = _JSON.raw_decode(text, at)
    found = _REST_OF_TOKEN.match(text, at)
    return found.end() if found else at


def _ambiguous_option_error(text: str, tail: str) -> BadRequestError:
    value, whole = (
        json.dumps(part, ensure_ascii=False) for part in (text.removesuffix(tail).rstrip(), text)
    )
    return BadRequestError(
        f"{tail} may be an option of SET or text. Put the text in quotes: {value} {tail}, or {whole}"
    )


def _value_to_store(value: str) -> bytes:
    """Return the bytes to store for a value that was typed at the prompt.

    A value in double quotes is a string, and is stored as ``KVStoreClient.set`` would store it. For
    a value in single quotes, the bytes between the quotes are stored. Any other value is stored as
    typed.
    """
    token = value.strip()
    data = token.encode("utf-8", "surrogateescape")
    if not ((quoted := PROMPT_ARG.fullmatch(data)) and quoted.lastindex):
        return value.encode("utf-8", "surrogateescape")
    (unquoted,) = split_line(data, is_typed=True)
    if token.startswith("'"):
        return unquoted
    text = json_or_text(data)
    # If the quoted text is not valid JSON, for example because of an escape such as \x00, unescape
    # it by the rules of the plain-text protocol instead.
    if text == token:
        text = unquoted.decode("utf-8", "surrogateescape")
    return text_or_json_bytes(text)


# ---- Showing a reply -----------------------------------------------------------------------------

# Matches whitespace outside of JSON strings. Strings are captured, so a substitution can keep them.
_BLANKS_IN_JSON: Final = re.compile(r'("(?:[^"\\]|\\.)*")|\s+')
_LISTS_KEYS: Final = frozenset((b"KEYS", b"SCAN", b"RANDOMKEY"))


def format_reply_to(
    argv: Argv,
    reply: Reply,
    paired: Collection[bytes] = _MAP_COMMANDS,
    *,
    on_terminal: bool = False,
) -> str:
    """Format the reply to the request ``argv`` for display.

    ``paired`` lists the commands whose replies are shown as "name: value" lines.
    """
    if on_terminal and argv[0].upper() == b"STATUS" and isinstance(reply, bytes):
        status = json_or_text(reply)
        if isinstance(status, dict):  # within MULTI, the reply is QUEUED
            return format_status(status)
    return format_reply(_annotate_reply(argv, reply, paired))


def format_key(key: bytes) -> str:
    """Format a key's name on one line, as it is shown in the reply to KEYS."""
    return _format_item(_mark_reply_as_key_names(key))


def format_push(push: Reply) -> str:
    """A message or a confirmation of a subscription, on one line."""
    match push:
        case [b"message" | b"smessage" | b"pmessage", *_, bytes(channel), bytes(message)]:
            return f"{_format_item(channel)}: {_format_item(message)}"
        case [_, bytes(channel), int()]:
            return f"Subscribed to {_format_item(channel)}."
        case _:
            return format_reply(push)


def _annotate_reply(argv: Argv, reply: Reply, paired: Collection[bytes] = _MAP_COMMANDS) -> Reply:
    """Prepare a reply for display, based on the command that produced it.

    A flat list of names and values becomes a map. Key names are marked so that they are shown as
    text.
    """
    name = argv[0].upper()
    if name in paired or b" ".join(argv[:2]).upper() in paired:
        return _as_map(reply)
    return _mark_reply_as_key_names(reply) if name in _LISTS_KEYS else reply


def _as_map(reply: Reply) -> Reply:
    """Convert ``[name, value, ...]`` to a dict, or a list of such lists to a list of dicts."""
    if not isinstance(reply, list) or not reply:
        return reply
    if isinstance(reply[0], list):
        return [*map(_as_map, reply)]
    return dict(zip(cast("list[bytes]", reply[::2]), reply[1::2], strict=True))


def _mark_reply_as_key_names(reply: Reply) -> Reply:
    """Make ``format_reply`` show key names as text, even if they look like JSON strings or objects.

    Otherwise such a name would lose its quotes, or be spread over several lines.
    """
    if isinstance(reply, bytes) and isinstance(json_or_text(reply), str | dict):
        return text_or_json_bytes(reply.decode("utf-8", "surrogateescape"))
    return [*map(_mark_reply_as_key_names, reply)] if isinstance(reply, list) else reply


def format_reply(reply: Reply) -> str:
    """Format a reply for display. Values are shown as JSON, which may span several lines."""
    match reply:
        case None | NullArray():
            return "(nothing)"
        case KVError():
            return f"({reply.code}) {reply}"
        case bytes():
            return _format_value(reply)
        case str() | int() | float():
            return str(reply)
        case DeduplicatedReply():
            return format_reply(reply.reply)
        case EncodedReply() | LazyReply() | ChunkedList():
            # A client never gets these reply types, which exist only inside the server.
            return repr(reply)
        case dict():
            return "\n".join(_format_field(key, value) for key, value in reply.items())
        case _:
            items = (_hanging(f"{n}) ", _format_item(item)) for n, item in enumerate(reply, 1))
            return "\n".join(items) or "(none)"


def _hanging(label: str, text: str) -> str:
    """Prefix the text with ``label``, and indent its further lines by the label's width."""
    return label + indent(text, " " * len(label)).lstrip()


def _format_field(name: bytes, value: Reply) -> str:
    """Format one entry of a map as "name: value". A list is indented below the name instead."""
    if isinstance(value, list) and value:
        return f"{_format_item(name)}:\n{indent(format_reply(value), '   ')}"
    return f"{_format_item(name)}: {_format_item(value)}"


def _format_item(reply: Reply) -> str:
    """Format an element of a list or a map.

    Text is kept on one line, so that its line breaks cannot be mistaken for further elements.
    """
    if isinstance(reply, bytes) and isinstance(text := json_or_text(reply), str):
        return json.dumps(text, ensure_ascii=False)
    return format_reply(reply)


def _format_value(stored: bytes) -> str:
    value = json_or_text(stored)
    if isinstance(value, str):
        return value.rstrip() if "\n" in value else json.dumps(value, ensure_ascii=False)
    text = stored.decode()
    if isinstance(value, dict):
        # Pretty-print the object only if that changes nothing but whitespace. Python may rewrite
        # numbers, such as 1.10 to 1.1, and the user should see what is really stored.
        pretty = json.dumps(value, ensure_ascii=False, indent=2)
        if _BLANKS_IN_JSON.sub(r"\1", pretty) == _BLANKS_IN_JSON.sub(r"\1", text):
            return pretty
    return text
