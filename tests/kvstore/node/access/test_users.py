"""Users and their ACL rules, without a server: what they allow, and their text form."""

import sys
from typing import Any

import pytest

from kvstore.errors import BadRequestError
from kvstore.node.access.users import (
    Denial,
    User,
    default_user,
    new_user,
    parse_stored_user,
    with_rules,
)
from kvstore.protocol import glob_patterns
from kvstore.protocol.glob_patterns import Matcher
from kvstore.protocol.unsupported_commands import MISSING_TOP_LEVEL_COMMANDS
from kvstore.store.commands import registry
from kvstore.store.commands.dispatch import validate

HASH = "30c952fab122c3f9759f02a6d95c3758b246b4fee239957b2d4fee46e26170c4"


def user(rules: str) -> User:
    return with_rules(new_user("ann"), rules.encode().split())


def denial(who: User, request: str) -> Denial | None:
    argv = request.encode().split()
    found = who.denial(validate(argv), argv)
    return found and Denial(found.reason, found.object)


# The expected texts are those of Redis 7.0.15, for the rules that it knows.
@pytest.mark.parametrize(
    ("rules", "text"),
    [
        ("", "off resetchannels -@all"),
        ("on nopass ~* &* +@all", default_user().text),
        (
            "on >pw ~a:* %R~b:* &c* +@read -get +config|get",
            f"on #{HASH} ~a:* %R~b:* resetchannels &c* -@all +@read -get +config|get",
        ),
        ("allcommands -flushdb -@dangerous +get +get", "off resetchannels +@all -@dangerous"),
        ("+@all +@read", "off resetchannels +@all"),
        ("+xlen +@read -shutdown", "off resetchannels -@all +@read"),
        ("+@all -@dangerous -shutdown +lpush", "off resetchannels +@all -@dangerous"),
        ("~* ~* &* &* +@all", "off ~* &* +@all"),
        ("-select +select|0 +debug|digest", "off resetchannels -@all +select|0 +debug|digest"),
        ("+@list -LPUSH", "off resetchannels -@all +@list -lpush"),
        ("+xinfo|stream", "off resetchannels -@all +xinfo|stream"),
        ("+lpush +get -@list", "off resetchannels -@all +get"),
        ("%R~a ~b %W~a %R~b", "off ~a ~b resetchannels -@all"),
        (
            "+get ~a (~b) () ( %R~c &n +set )",
            "off ~a resetchannels -@all +get (~b resetchannels -@all) (resetchannels -@all)"
            " (%R~c resetchannels &n -@all +set)",
        ),
        ("alldbs +get (alldbs +set)", "off resetchannels -@all +get (resetchannels -@all +set)"),
        ("+@all -@json -json.set -_FT.CONFIG|SET +@bloom", "off resetchannels +@all"),
        (
            "+@all -@array +arget -script|show",
            "off resetchannels +@all -@array +arget -script|show",
        ),
        ("(~b) clearselectors (allkeys +@all)", "off resetchannels -@all (~* resetchannels +@all)"),
    ],
)
def test_acl_rules_are_formatted_as_in_redis(rules: str, text: str):
    assert user(rules).text == text
    assert parse_stored_user("ann", user(rules).stored_text) == user(rules)


@pytest.mark.parametrize(
    ("request_", "expected"),
    [
        ("STRLEN a:1", None),
        ("GET a:1", Denial("command", "get")),
        ("STRLEN b:1", None),
        ("SET a:1 x", None),
        ("SET b:1 x", Denial("key", "b:1")),
        ("MGET a:1 z", Denial("key", "z")),
        ("SET w:1 x", None),
        ("SET w:1 x GET", Denial("key", "w:1")),
        ("INCR w:1", Denial("command", "incr")),
        ("CONFIG GET x", None),
        ("CONFIG SET x y", Denial("command", "config|set")),
        ("PUBLISH cats x", None),
        ("PUBLISH dogs x", Denial("channel", "dogs")),
        ("PSUBSCRIBE c*", None),
        ("PSUBSCRIBE ca*", Denial("channel", "ca*")),
        ("SESSION DO 1 1 1 SET a:1 x", None),
        ("SESSION DO 1 1 1 SET b:1 x", Denial("key", "b:1")),
    ],
)
def test_acl_rules_control_access_to_commands_and_keys_and_channels(
    request_: str, expected: Denial | None
):
    ann = user("~a:* %R~b:* %W~w:* &c* +@read -get +set +config|get +@pubsub +session")
    assert denial(ann, request_) == expected


def test_incr_is_denied_if_read_and_write_access_come_from_different_key_patterns() -> None:
    ann = user("%R~app:* %W~app:log* +@all")

    assert denial(ann, "GET app:log1") is None
    assert denial(ann, "SET app:log1 x") is None
    assert denial(ann, "INCR app:log1") == Denial("key", "app:log1")
    assert denial(user("%R~app:* %W~app:* +@all"), "INCR app:log1") is None


@pytest.mark.parametrize(
    ("rules", "request_", "is_allowed"),
    [
        ("+@admin -client", "CLIENT KILL ID 1", False),
        ("+client -@admin +client", "CLIENT KILL ID 1", True),
        ("+@all -@connection +@admin -@connection", "CLIENT LIST", False),
        ("+@all -@admin", "CONFIG HELP", True),
        ("+@all -@admin", "CLUSTER MEET host 1", False),
        ("+@read", "MEMORY STATS", False),
        ("+@read", "MEMORY USAGE a", True),
        ("+select|1 -@connection", "SELECT 1", False),
        ("+get|Key", "GET kEY", True),
        (f"+get|{'k' * 200}", f"GET {'k' * 123}", False),
        ("-@all", "AUTH pw", True),
    ],
)
def test_last_acl_rule_that_covers_a_command_wins(
    rules: str, request_: str, is_allowed: bool
) -> None:
    assert (denial(user(f"~* {rules}"), request_) is None) is is_allowed


@pytest.mark.slow
@pytest.mark.parametrize("rule", ["~t{}:*", "&t{}:*", "+get|{}", "(~{})", ">{}"])
def test_acl_parsing_work_is_linear_in_the_number_of_rules(rule: str) -> None:
    def steps(count: int) -> int:
        """Return how many lines of Python run to parse ``count`` rules."""
        rules = [rule.format(number).encode() for number in range(count)]
        lines = 0

        def trace(*_: object) -> Any:
            nonlocal lines
            lines += 1
            return trace

        previous = sys.gettrace()
        sys.settrace(trace)
        try:
            parse_stored_user("ann", with_rules(new_user("ann"), rules).text)
        finally:
            sys.settrace(previous)
        return lines

    assert steps(300) < 12 * steps(30)


@pytest.mark.slow
@pytest.mark.parametrize("rule", ["~{:0100}", "&{:0100}", "+get|{:0100}", "(~{:0100})", ">{}"])
def test_acl_parser_stops_reading_rules_at_the_size_limit(rule: str) -> None:
    rules = (rule.format(number).encode() for number in range(2000))

    with pytest.raises(BadRequestError, match="65536 bytes at most"):
        with_rules(new_user("ann"), rules)

    assert len(list(rules)) > 1000


def test_old_acl_rule_with_an_empty_subcommand_applies_to_the_whole_command() -> None:
    ann = parse_stored_user("ann", "on ~* +@all -get| (~* resetchannels -@all +get|)")
    assert ann.text == "on ~* resetchannels +@all -get (~* resetchannels -@all +get)"


def test_acl_rule_can_restrict_the_select_command_to_one_database():
    """Redis can allow, but not deny, a first argument of a command that has no subcommands."""
    ann = user("+@connection -select +select|1")
    assert denial(ann, "SELECT 1") is None
    assert denial(ann, "SELECT 2") == Denial("command", "select")


# The key permissions that Redis 7.0.15 requires for each request.
@pytest.mark.parametrize(
    ("request_", "rules"),
    [
        ("SET a v", "%W~a"),
        ("SET a get", "%W~a"),
        ("SET a v GET", "%RW~a"),
        ("APPEND a v", "%W~a"),
        ("SETRANGE a 0 v", "%W~a"),
        ("MOVE a 1", "%RW~a"),
        ("MSET a v b v", "%W~a %W~b"),
        ("COPY a b", "%R~a %W~b"),
        ("RENAME a b", "%RW~a %W~b"),
        ("BITOP AND a b c", "%W~a %R~b %R~c"),
        ("BITFIELD a GET u8 0", "%R~a"),
        ("BITFIELD a SET u8 0 1", "%RW~a"),
        ("SORT a BY nosort STORE b", "%R~a %W~b"),
        ("XGROUP CREATE a g 0", "%W~a"),
        ("EVAL x 2 a b", "%RW~a %RW~b"),
        ("EVAL_RO x 1 a", "%R~a"),
    ],
)
def test_acl_requires_read_access_to_source_keys_and_write_access_to_destination_keys(
    request_: str, rules: str
) -> None:
    assert denial(user(f"{rules} +@all"), request_) is None
    for rule in rules.split():
        less = {"%RW": ("%R", "%W"), "%R": ("%W",), "%W": ("%R",)}[rule.partition("~")[0]]
        for uses in less:
            changed = rules.replace(rule, f"{uses}~{rule[-1]}")
            assert denial(user(f"{changed} +@all"), request_) == Denial("key", rule[-1])


@pytest.mark.parametrize("request_", ["EXISTS a", "TYPE a", "HEXISTS a f", "SCARD a", "WATCH a"])
def test_commands_that_read_only_metadata_need_either_read_or_write_permission(
    request_: str,
) -> None:
    assert denial(user("%W~a +@all"), request_) is None
    assert denial(user("%R~a +@all"), request_) is None
    assert denial(user("~b +@all"), request_) == Denial("key", "a")


@pytest.mark.parametrize(
    ("request_", "expected"),
    [
        ("GET read", None),
        ("SET write x", None),
        ("GET write", Denial("key", "write")),  # permissions of selectors are not combined
        ("SET write x GET", Denial("key", "write")),
        ("MGET a b", None),
        ("DEL a", Denial("command", "del")),
        ("MGET read b x", Denial("key", "x")),  # from the selector that allowed the most keys
        ("PUBLISH a x", Denial("command", "publish")),
    ],
)
def test_request_is_allowed_if_one_acl_selector_allows_all_of_it(
    request_: str, expected: Denial | None
) -> None:
    ann = user("+mget ~a (+get %R~read) (+set %W~write) (+mget ~a ~b ~read)")
    assert denial(ann, request_) == expected


@pytest.mark.parametrize(
    ("rules", "keys"),
    [
        ("+follow ~a (~b +get)", b"a"),  # reading a key does not imply following it
        ("~a +get (%R~b +follow) (%W~c +follow)", b"b"),
        ("+follow ~a (%R~b +@all)", b"ab"),
        ("~a (~b)", b""),
    ],
)
def test_change_feed_shows_only_keys_that_the_user_may_follow(rules: str, keys: bytes) -> None:
    ann = user(rules)
    assert bytes(key for key in b"abc" if ann.can_follow_key(bytes([key]))) == keys


def test_sorting_by_external_keys_requires_permission_to_read_all_keys():
    """The external keys depend on the sorted elements, so they can't be checked in advance."""
    ann = user("~a %W~* +@all")
    for request in ("SORT a GET b*", "SORT_RO a BY b*->f"):
        assert denial(ann, request) == Denial("key", request.split()[-1])
        assert denial(user("~a %R~* +@all"), request) is None
        assert denial(user("~z +@all (~a +@all)"), request) == Denial("key", request.split()[-1])


@pytest.mark.parametrize(
    ("request_", "keys"),
    [
        ("SORT store DESC", "store"),
        ("SORT a STORE b BY store ALPHA", "a b"),
        ("SORT a GET store LIMIT 0 1 STORE b STORE store", "a store"),
        ("SORT a GET store", "a"),
        ("XREAD BLOCK 1 STREAMS streams a 0 0", "streams a"),
        ("XREADGROUP GROUP streams w STREAMS a >", "a"),
        ("XREADGROUP GROUP g streams COUNT 1 NOACK streams a b > 0", "a b"),
        ("GEORADIUSBYMEMBER a store 5 km", "a"),
        ("GEORADIUSBYMEMBER a storedist 5 km COUNT 1 ANY STORE b", "a b"),
        ("GEORADIUS a 1 1 5 km STOREDIST store", "a store"),
    ],
)
def test_key_names_are_not_confused_with_command_options(request_: str, keys: str) -> None:
    argv = request_.encode().split()
    assert registry.keys_of(validate(argv), argv) == keys.encode().split()


@pytest.mark.parametrize(
    ("rule", "says"),
    [
        ("+@all|get", "Unknown command or category"),
        ("+@nonsense", "Unknown command or category"),
        ("+nonsense", "Unknown command or category"),
        ("-select|0", "Unknown command or category"),
        ("-shutdwn", "Unknown command or category"),
        ("-client|kil", "Unknown command or category"),
        ("-config|get|x", "Unknown command or category"),
        ("+config|get|x", "Allowing first-arg of a subcommand is not supported"),
        ("(+get ~a", r"Unmatched parenthesis in acl selector starting at '\(\+get'"),
        ("(&* &a)", r"modifier '\(&\* &a\)': Adding a pattern after"),
        ("(on)", "Syntax error"),
        ("-xinfo|nonsense", "Unknown command or category"),
        ("nonsense", "Syntax error"),
        ("#12", "exactly 64 characters"),
        ("<other", "does not exist"),
        ("%X~a", "Syntax error"),
        ("+select|", "Syntax error"),
        ("db=0,1", "can't limit a user to some databases"),
        ("(resetdbs)", "can't limit a user to some databases"),
    ],
)
def test_invalid_acl_rule_gets_an_error_that_says_why(rule: str, says: str):
    with pytest.raises(BadRequestError, match=says) as failure:
        user(rule)
    assert "other" not in str(failure.value), "a password in an error"


def test_list_of_unimplemented_commands_contains_no_implemented_command():
    assert not registry.COMMANDS.keys() & MISSING_TOP_LEVEL_COMMANDS.keys()


def test_unknown_commands_in_the_rules_of_a_stored_user_are_ignored():
    ann = parse_stored_user(
        "ann", "on ~* &* -@all +get +command-of-tomorrow (+command-of-tomorrow)"
    )
    assert denial(ann, "GET a") is None
    assert denial(ann, "SET a b") == Denial("command", "set")
    assert parse_stored_user("ann", "on ~* rule-of-tomorrow +@all") == new_user("ann")


def test_acl_patterns_are_compiled_only_once(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    """Compiling a pattern takes a hundred times as long as matching it."""
    compiled: list[bytes] = []

    def compile_glob(pattern: bytes) -> Matcher:
        compiled.append(pattern)
        return glob_patterns.compile_glob(pattern)

    monkeypatch.setattr("kvstore.node.access.users.compile_glob", compile_glob)
    ann = user(" ".join(f"~app{number}:* &app{number}:*" for number in range(100)) + " +@all")
    for _ in range(3):
        assert denial(ann, "GET app99:x") is None
        assert denial(ann, "PUBLISH app99:x y") is None
    assert len(compiled) == 200


def test_user_accepts_only_its_exact_passwords():
    ann = user("on >pw >other")
    assert ann.has_password(b"pw")
    assert ann.has_password(b"other")
    assert not ann.has_password(b"PW")
    assert "pw" not in ann.text


@pytest.mark.parametrize(
    "request_", ["BACKUP", "HANDOVER READ b", "HANDOVER SCAN 0", "PSYNC ? -1", "SYNC"]
)
def test_command_that_copies_all_data_needs_permission_to_read_all_keys(
    request_: str,
) -> None:
    assert denial(user("~a* %R~b* %W~* +@all"), request_) == Denial("key", "*")
    assert denial(user("%R~* +@all"), request_) is None
    assert denial(user("~* +@all -@dangerous"), request_) is not None


def test_client_pause_unblock_and_kill_are_in_the_dangerous_acl_category() -> None:
    for request_ in ("CLIENT PAUSE 1", "CLIENT UNPAUSE", "CLIENT UNBLOCK 1", "CLIENT KILL ID 1"):
        assert denial(user("+@all -@dangerous"), request_) is not None


@pytest.mark.parametrize(
    ("stored", "request_", "is_allowed"),
    [
        ("-@all +set +@keyspace", "DELEX k", True),
        ("-@all +@string", "DELEX k", False),
        ("+@all -@keyspace", "DELEX k", False),
        ("+@all -@string", "DELEX k", True),
        ("-@all +@string +delex|k", "DELEX k", True),
        ("-@all +@string +delex|k", "DELEX other", False),
        ("-@all (~* -@all +@keyspace)", "DELEX k", True),
        ("-@all (~* -@all +@string)", "DELEX k", False),
        ("-@all +@read", "MEMORY STATS", True),
        ("-@all +@read", "OBJECT HELP", True),
        ("+@all -@read", "MEMORY DOCTOR", False),
    ],
)
def test_user_stored_by_version_0_6_keeps_the_same_permissions(
    stored: str, request_: str, is_allowed: bool
) -> None:
    ann = parse_stored_user("ann", f"on ~* {stored}")
    changed = parse_stored_user("ann", with_rules(ann, [b"+ping"]).stored_text)

    for each in (ann, changed, parse_stored_user("", ann.stored_permissions)):
        assert (denial(each, request_) is None) is is_allowed


@pytest.mark.parametrize(
    ("rules", "added"),
    [
        ("-@all +@string", " +delex"),
        ("-@all +@keyspace", " -delex"),
        ("+@all -@keyspace", " +delex"),
        ("-@all +@string -delex", ""),
        ("-@all +get", ""),
    ],
)
def test_saved_acl_rules_for_delex_stay_compatible_with_version_0_6(rules: str, added: str) -> None:
    ann = user(rules)

    assert ann.text == f"off resetchannels {rules}"
    assert ann.stored_text == ann.text + added
    assert parse_stored_user("ann", ann.stored_text) == ann


@pytest.mark.parametrize("rules", ["~k +{}", "~other +get (~k +{})", "(~other +get) (%R~* +{})"])
def test_user_sees_a_key_in_reports_only_if_allowed_to_read_its_value(rules: str) -> None:
    """The reports in question are TOP, MEMORY SCAN and CLUSTER GETKEYSINSLOT."""
    users = {spec: user(rules.format(spec.name)) for spec in registry.TABLE}
    reading = {spec for spec, each in users.items() if each.can_read_key(b"k")}
    names = {spec.name for spec in reading}

    assert {spec.name for spec in reading if "read" not in spec.flags} == {"FOLLOW"}
    assert names >= {"GET", "HGET", "LRANGE", "SMEMBERS", "ZUNION", "XREAD", "PFCOUNT", "DUMP"}
    assert names.isdisjoint({"EXISTS", "TYPE", "STRLEN", "MEMORY", "KEYS", "SCAN", "DBSIZE"})
    assert {spec for spec in users if users[spec].can_read_all_keys} == (
        reading if "*" in rules else set()
    )


@pytest.mark.parametrize(
    ("theirs", "request_"),
    [("del", "DELETE k"), ("get", "GETS k"), ("set", "CAS k 0 v"), ("psync", "BACKUP")],
)
def test_denying_a_command_of_redis_denies_our_own_equivalent(theirs: str, request_: str) -> None:
    ours = request_.split(maxsplit=1)[0].lower()

    def allows(rules: str) -> bool:
        return denial(user(f"~* {rules}"), request_) is None

    assert not allows(f"+@all -{theirs}")
    assert not allows(f"+{theirs}")
    assert allows(f"+{ours}")
    assert allows(f"+@all -{theirs} +{ours}")
    assert allows(f"+@all -{theirs} +{theirs}")
    # A node of level 11 needs both denials.
    assert user(f"+@all -{theirs} -{ours}").command_rules == ("+@all", f"-{theirs}", f"-{ours}")
