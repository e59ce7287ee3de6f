"""Argument checks for the commands that have no keys.

Each check raises BadRequestError or TooLargeError. ``kvstore/store/commands/server_command_specs.py``
assigns the checks to their commands.
"""

from collections.abc import Mapping
from typing import Final

from kvstore.errors import BadRequestError, TooLargeError
from kvstore.protocol.arguments import (
    INT64_MAX,
    matches_arity,
    parse_int,
    parse_timeout_ms,
    printable,
    syntax_error,
    wrong_arity,
)
from kvstore.protocol.replies import Argv

# The number of arguments in ``SESSION DO id serial first-unanswered``. The wrapped command follows.
SESSION_PREFIX_ARGS: Final = 5
PROBE_TOKENS_MAX: Final = 10_000

# The longest key that a new write may use. KEYS holds the GIL while it matches its pattern against
# one key, so a huge key would stall all threads. Entries that are already in the log are not
# checked, because old logs may have longer keys.
KEY_BYTES_MAX: Final = 64 * 1024
# Channel names are limited because each message's channel is matched against every subscribed
# pattern.
CHANNEL_BYTES_MAX: Final = 4096
# Clients may not publish on this channel, because Sentinel clients connect to any address that is
# announced there.
SWITCH_CHANNEL: Final = b"+switch-master"


def check_ping(argv: Argv) -> None:
    if len(argv) > 2:
        raise wrong_arity("ping")


def check_bgsave(argv: Argv) -> None:
    if [arg.upper() for arg in argv[1:]] not in ([], [b"SCHEDULE"]):
        raise syntax_error()


def parse_waitaof(argv: Argv) -> tuple[int, int, int]:
    """The arguments of WAITAOF: numlocal, numreplicas, and the timeout in milliseconds."""
    local = parse_int(argv[1])
    if local not in (0, 1):
        raise BadRequestError("value is out of range, value must between 0 and 1")
    negative = "value is out of range, must be positive"
    replicas = parse_int(argv[2], negative)
    if replicas < 0:
        raise BadRequestError(negative)
    return local, replicas, parse_timeout_ms(argv[3])


def validate_eval_numkeys(argv: Argv) -> int:
    """Validate and return numkeys of EVAL, EVALSHA, FCALL and their _RO variants."""
    if argv[0][:1].upper() == b"F":
        count = parse_int(argv[2], "Bad number of keys provided")
    else:
        count = parse_int(argv[2])
    if count < 0:
        raise BadRequestError("Number of keys can't be negative")
    if count > len(argv) - 3:
        raise BadRequestError("Number of keys can't be greater than number of args")
    return count


def check_session(arities: Mapping[bytes, int], argv: Argv) -> None:
    """Validate the arguments of SESSION, the command that makes a client's retries safe.

    ``SESSION DO`` wraps another command, which is validated separately.
    """
    subcommand = argv[1].upper()
    if subcommand == b"DO":
        _check_session_do(argv)
    elif subcommand not in arities:
        raise BadRequestError(f"unknown subcommand '{printable(argv[1])}'. Try HELP SESSION.")
    elif not matches_arity(arities[subcommand], argv):
        raise wrong_arity(f"session|{subcommand.decode()}")
    elif subcommand == b"CLOSE":
        parse_int(argv[2])


def _check_session_do(argv: Argv) -> None:
    if len(argv) <= SESSION_PREFIX_ARGS:
        raise wrong_arity("session|do")
    # Check the numbers with ``isdigit``, which is three times as fast as ``parse_int``. Speed
    # matters, because this runs for every write of the client library.
    session_id, serial, first_unanswered = argv[2:SESSION_PREFIX_ARGS]
    if not (session_id.isdigit() and serial.isdigit() and first_unanswered.isdigit()) or (
        len(session_id) + len(serial) + len(first_unanswered) > 60
    ):
        raise BadRequestError("session, serial and first unanswered serial are positive integers")
    if not 1 <= int(first_unanswered) <= int(serial) <= INT64_MAX or int(session_id) > INT64_MAX:
        raise BadRequestError("serials begin with 1, and the first unanswered is not after its own")
    if argv[SESSION_PREFIX_ARGS].upper() == b"SESSION":
        raise BadRequestError("SESSION DO cannot run another SESSION")
    if argv[SESSION_PREFIX_ARGS].upper() == b"ONCE":
        raise BadRequestError("SESSION DO cannot run ONCE")


def check_once(arities: Mapping[bytes, int], argv: Argv) -> None:
    """Validate the arguments of ONCE.

    The numbers of ONCE BATCH and ONCE RESUME are checked in
    ``kvstore/node/client_state/batch_session.py`` instead.
    """
    subcommand = argv[1].upper()
    arity = arities.get(subcommand)
    if arity is None:
        raise BadRequestError(f"unknown subcommand '{printable(argv[1])}'. Try HELP ONCE.")
    is_unpaired = (subcommand, len(argv) % 2) in ((b"FENCE", 1), (b"RESUBSCRIBE", 0))
    if is_unpaired or not matches_arity(arity, argv):
        raise wrong_arity(f"once|{subcommand.decode()}")
    numbers = argv[2:] if subcommand in (b"ACK", b"NACK", b"FENCE") else ()
    if not all(number.isdigit() and len(number) < 20 for number in numbers):
        raise BadRequestError("session and batch are positive integers")
    if subcommand == b"PROBE" and argv[2].upper() not in (b"READ", b"LOCAL", b"STATE"):
        raise syntax_error()
    if subcommand == b"PROBE" and len(argv) > 3 + PROBE_TOKENS_MAX:
        raise TooLargeError(f"ONCE PROBE takes {PROBE_TOKENS_MAX} tokens at most")


def check_channel(argv: Argv) -> None:
    if len(argv[1]) > CHANNEL_BYTES_MAX:
        raise TooLargeError(f"the name of a channel may have {CHANNEL_BYTES_MAX} bytes at most")


def check_publish(argv: Argv) -> None:
    check_channel(argv)
    if argv[1] == SWITCH_CHANNEL:
        raise BadRequestError("channel +switch-master is reserved for failover announcements")


def check_channels(argv: Argv) -> None:
    for name in argv[1:]:
        check_channel([argv[0], name])
