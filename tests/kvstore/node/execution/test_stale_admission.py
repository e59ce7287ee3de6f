"""Requests that were admitted just before an ACL change or a CLIENT PAUSE took effect.

The tests apply the change between a request's admission and its execution, on every request path.
"""

from unittest.mock import patch

import pytest

from kvstore.errors import StaleAdmissionError
from kvstore.node.access.users import new_user, with_rules
from kvstore.protocol.batch_tag import BatchTag
from kvstore.protocol.fast_path import parse_fast_path_sets
from kvstore.protocol.resp import encode_request
from kvstore.store.state.entry_payload import (
    IN_DATABASE,
    decode_payload,
    encode_batch,
    encode_payload,
    encode_set_commands,
    payload_acl_revision,
    payload_memory_limit,
    payload_user,
    with_timestamp,
)
from kvstore.store.state.pause import PAUSE_KEY, Pause
from kvstore.store.state.store import KeyValueStore
from kvstore.store.state.system_keys import USER
from kvstore.version import PROGRAM
from raft.core.entries import Entry, EntryKind
from tests.raft.support.waits import eventually
from tests.support.in_process.prompt_node import (
    RawClient,
    agree_on,
    blocked,
    client_of,
    forward_scripts_to_itself,
)
from tests.support.states import NOW, write

pytestmark = pytest.mark.slow

SCRIPT = "redis.call('SET',KEYS[1],'v')"
# For each request path, the rounds that a client sends: (commands, number of reply lines). The last
# round writes the key ``k``.
WRITES = {
    "fast path": [(["SET k v"], 1)],
    "alone": [(["APPEND k v"], 1)],
    "on its thread": [(["SET k " + "v" * 600_000], 1)],
    "pipelined": [(["APPEND k v", "APPEND other v"], 2)],
    "pipelined with a read": [(["APPEND k v", "STRLEN k", "APPEND other v"], 3)],
    "pipelined transaction": [(["MULTI", "APPEND k v", "APPEND other v", "EXEC"], 4)],
    "queued transaction": [(["MULTI", "APPEND k v"], 2), (["EXEC"], 1)],
    "watched transaction": [(["WATCH k", "MULTI", "APPEND k v"], 3), (["EXEC"], 1)],
    "session": [(["SESSION DO 7 1 1 APPEND k v"], 1)],
    "blocking": [(["BLMOVE q k LEFT LEFT 0"], 1)],
    "script": [([f"EVAL {SCRIPT} 1 k"], 1)],
}
# The script case is slow because it starts a worker process.
PATHS = [pytest.param(path, marks=pytest.mark.slow if path == "script" else ()) for path in WRITES]


def set_system_key(node, name, text):
    """Apply a write to a system key, as if it came from another node."""
    store = node.store
    argv = [b"SYSTEM", name, b"%d" % store.system_version(name), text]
    entry = Entry(store.applied_index + 1, 1, EntryKind.COMMAND, encode_payload(0, argv))
    assert node.machine.apply([entry]) == [[(1, store.revision)]]


def set_user(node, name, rules):
    user = with_rules(new_user(name), [b"on", b">pw", *rules.encode().split()])
    set_system_key(node, USER + name.encode(), user.stored_text.encode())


def pause(node, *, only_writes=True):
    ends_ms = node.cluster_clock.now_ms() + 600_000
    set_system_key(node, PAUSE_KEY, Pause(ends_ms, only_writes).encode())


@pytest.fixture
def ann(server, node):
    """Return a client that is logged in as ann, a user with all permissions."""
    write(node.store, b"RPUSH", b"q", b"v", stamp_ms=0)
    write(node.store, b"SESSION", b"OPEN", b"7", stamp_ms=node.stamp_ms())
    set_user(node, "ann", "~* &* +@all")
    client = RawClient(server)
    client.send_lines("AUTH ann pw")
    client.expect("+OK")
    return client


@pytest.fixture
def before(node, monkeypatch):
    """Return a function that schedules ``change`` before the next call of any named node method."""

    def patch(change, *methods):
        due = [change]

        def wrap(method):
            def call(*args, **options):
                while due:
                    due.pop()()
                return method(*args, **options)

            return call

        for name in methods:
            monkeypatch.setattr(node, name, wrap(getattr(node, name)))

    return patch


def send_write(client, path, change, before):
    """Send the rounds of ``WRITES[path]``, and apply ``change`` once the last one is admitted."""
    *earlier, (lines, _) = WRITES[path]
    for sent, count in earlier:
        client.send_lines(*sent)
        assert not any(client.file.readline().startswith(b"-") for _ in range(count))
    before(change, *(["get_term_if_applied"] if path == "script" else ["propose", "propose_later"]))
    client.send_lines(*lines)


def denials(server):
    """Return the reason and the object of each entry in the ACL LOG."""
    return [(each.reason, each.object) for each in server.service.access.denials]


def replies_to(client):
    """Return all of the client's outstanding replies as text."""
    client.send_lines("AUTH default any", "ECHO last")
    return b"".join(iter(client.file.readline, b"last\r\n")).decode()


@pytest.mark.parametrize("rules", ["~public:* +@all", "~* +@connection +@transaction"])
@pytest.mark.parametrize("path", PATHS)
def test_in_flight_write_is_refused_if_its_permission_is_revoked(
    ann, server, node, before, path, rules
):
    send_write(ann, path, lambda: set_user(node, "ann", rules), before)

    replies = replies_to(ann)

    assert "-NOPERM" in replies or "ACL failure in script" in replies
    assert [*node.store.keys] == [b"q"]
    if path != "script":
        assert {reason for reason, _ in denials(server)} == {
            "key" if "@all" in rules else "command"
        }


@pytest.mark.parametrize("path", PATHS)
def test_pending_write_runs_exactly_once_despite_an_acl_change_for_another_user(
    ann, node, before, path
):
    send_write(ann, path, lambda: set_user(node, "bob", "+get"), before)

    assert "\n-" not in "\n" + replies_to(ann)
    assert_written_once(node, path)


@pytest.fixture
def before_each(node, monkeypatch):
    """Return a function that makes a user's ACL change before every call of a node method."""

    def patch(method, name, rules):
        calls, real = [], getattr(node, method)

        def call(*args, **options):
            calls.append(args)
            set_user(node, name, f"{rules} >{len(calls)}")
            return real(*args, **options)

        monkeypatch.setattr(node, method, call)
        return calls

    return patch


UNSCRIPTED = [path for path in WRITES if path != "script"]


@pytest.mark.parametrize("user", ["ann", "default"])
@pytest.mark.parametrize("path", UNSCRIPTED)
def test_write_runs_exactly_once_despite_constant_acl_changes_for_another_user(
    ann, server, node, before_each, path, user
):
    client = ann if user == "ann" else RawClient(server)

    send_write(client, path, None, lambda *_: before_each("propose_later", "bob", "+get"))

    assert "\n-" not in "\n" + replies_to(client)
    assert_written_once(node, path)
    assert len(node.entries) <= (1 if path == "on its thread" else 4)


@pytest.mark.parametrize("path", UNSCRIPTED)
def test_write_is_refused_if_the_permissions_of_its_user_keep_changing(
    ann, node, before_each, path
):
    send_write(ann, path, None, lambda *_: before_each("propose_later", "ann", "~* +@all"))

    assert "not executed, try again" in replies_to(ann)
    assert [*node.store.keys] == [b"q"]


@pytest.mark.parametrize("path", UNSCRIPTED)
def test_in_flight_write_is_not_executed_if_its_user_is_deleted(ann, server, node, before, path):
    send_write(ann, path, lambda: set_system_key(node, USER + b"ann", b""), before)

    eventually(lambda: node.entries and not server.service.clients, "the connection has ended")
    assert [*node.store.keys] == [b"q"]


def test_write_is_refused_if_permissions_keep_changing_during_retries(ann, node, monkeypatch):
    monkeypatch.setattr("kvstore.node.execution.runner.STALE_ADMISSION_RETRY_S", 0.0)
    monkeypatch.setattr(node.store, "is_admission_stale", lambda _: True)
    ann.send_lines("INCR k")

    assert "not executed, try again" in replies_to(ann)


def test_acl_setuser_that_changes_nothing_adds_no_log_entry(ann, node):
    ann.send_lines(*["ACL SETUSER bob on >pw ~b:* +@read"] * 3)
    ann.expect("+OK +OK +OK")

    assert len(node.entries) == 1


def test_acl_setuser_gives_up_after_repeated_conflicts(ann, before_each, monkeypatch):
    monkeypatch.setattr("kvstore.node.service.proposals.CONFLICTS_MAX", 3)
    calls = before_each("propose_later", "bob", "+get")
    ann.send_lines("ACL SETUSER bob off")

    assert "nothing was done, try again" in replies_to(ann)
    assert len(calls) == 3


def assert_written_once(node, path):
    expected = 600_000 if path == "on its thread" else 1
    assert write(
        node.store, b"EXEC", b"", b"0", b"2", b"LLEN" if path == "blocking" else b"STRLEN", b"k"
    ) == [expected]


@pytest.mark.parametrize("path", PATHS)
def test_write_delayed_by_a_client_pause_is_executed_exactly_once(ann, server, node, before, path):
    send_write(ann, path, lambda: pause(node), before)

    with client_of(server) as operator:
        eventually(lambda: node.store.pause.ends_ms and server.service.blocked, "the client waits")
        assert not operator.exists("k")
        operator.client_unpause()

    assert "\n-" not in "\n" + replies_to(ann)
    assert_written_once(node, path)


def test_forwarded_script_delayed_by_a_client_pause_is_executed_exactly_once(
    ann, server, node, before, monkeypatch
):
    forward_scripts_to_itself(server, monkeypatch)
    before(lambda: pause(node), "propose_later")
    ann.send_lines(f"EVAL {SCRIPT} 1 k")

    with client_of(server) as operator:
        eventually(lambda: server.service.blocked, "the client waits")
        assert not operator.exists("k")
        operator.client_unpause()

    assert "\n-" not in "\n" + replies_to(ann)
    assert_written_once(node, "script")


def test_paused_write_is_dropped_if_its_client_disconnects(ann, server, node):
    """The client may have retried the write elsewhere, so executing it could apply it twice."""
    pause(node)
    ann.send_lines("INCR k")
    eventually(lambda: server.service.blocked, "the client waits")
    [client] = server.service.blocked.values()
    ann.file.close()
    ann.sock.close()
    eventually(client.socket.has_peer_closed, "the server's host knows it")

    with client_of(server) as operator:
        operator.client_unpause()
        eventually(lambda: client.id not in server.service.clients, "the connection has ended")
        assert not operator.exists("k")


def test_in_flight_script_writes_nothing_if_scripting_permission_is_revoked(ann, node, before):
    send_write(ann, "script", lambda: set_user(node, "ann", "~* +@all -@scripting"), before)

    assert replies_to(ann).startswith("-")
    assert b"k" not in node.store.keys


READS = ["GET k", "STRLEN k", "KEYS *", "MULTI|GET k|EXEC", "WATCH k", "XREAD BLOCK 0 STREAMS x 0"]


@pytest.mark.parametrize("how", ["entry", "snapshot"])
@pytest.mark.parametrize("lines", READS)
def test_in_flight_read_is_refused_if_its_permission_is_revoked(server, node, before, lines, how):
    write(node.store, b"XADD", b"x", b"1-1", b"f", b"v", stamp_ms=0)
    set_user(node, "ann", "~* +@all")
    node.save_state()
    node.machine.replace_store(lambda: node.machine._file.load()[1])  # as after a restart
    client = RawClient(server)
    client.send_lines("AUTH ann pw")
    client.expect("+OK")

    def revoke():
        if how != "snapshot":
            set_user(node, "ann", "+@connection +multi +exec")
        else:
            # Hide the log entry from observers, as when the change arrives in a snapshot.
            with patch.object(node.machine.local, "notify_applied"):
                set_user(node, "ann", "+@connection +multi +exec")
            node.save_state()
            node.machine.replace_store(lambda: node.machine._file.load()[1])

    before(revoke, "read_later", "read_barrier")
    client.send_lines(*lines.split("|"))

    replies = replies_to(client)
    assert "-NOPERM" in replies
    assert [each.count for each in server.service.access.denials] == [1]


@pytest.mark.parametrize("lines", READS[:5])
def test_changing_one_users_permissions_does_not_delay_another_users_read(ann, before_each, lines):
    calls = before_each("read_later", "bob", "+get")
    ann.send_lines(*lines.split("|"))
    eventually(ann.has_reply, "it is answered")

    assert len(calls) == 1
    assert "\n-" not in "\n" + replies_to(ann)


@pytest.mark.parametrize("line", READS[:3])
def test_client_pause_also_holds_a_read_that_has_already_started(ann, server, node, before, line):
    before(lambda: pause(node, only_writes=False), "read_later", "read_barrier")
    ann.send_lines(line)

    eventually(lambda: server.service.blocked, "the client waits")
    with client_of(server) as operator:
        operator.client_unpause()
    assert "-" not in replies_to(ann).replace("$-1", "")


# Administrative commands that change replicated state. FUNCTION LOAD is left out, because it writes
# to the log in the same way as FUNCTION FLUSH.
CHANGES = [
    *("ACL SETUSER eve on", "ACL DELUSER eve", "CONFIG SET maxmemory 1gb"),
    *("FUNCTION FLUSH", "FUNCTION DELETE lib", "SCRIPT FLUSH", "SCRIPT LOAD return(1)"),
    *(
        "CLIENT PAUSE 99999",
        "CLIENT UNPAUSE",
        "HANDOVER STOP 10",
        "HANDOVER END",
        "HANDOVER RETURN",
    ),
]


@pytest.mark.parametrize("line", CHANGES)
def test_in_flight_admin_command_is_refused_if_its_permission_is_revoked(
    ann, server, node, before, line
):
    before(lambda: set_user(node, "ann", "+auth +echo"), "call_when_applied")
    ann.send_lines(line)

    assert replies_to(ann).startswith("-NOPERM")
    assert not node.entries
    assert denials(server) == [("command", "|".join(line.lower().split()[:2]))]


@pytest.mark.parametrize("line", ["SCRIPT FLUSH", "SCRIPT LOAD return(1)", "FUNCTION FLUSH"])
def test_pending_script_load_or_flush_is_refused_when_a_client_pause_begins(
    ann, node, before, line
):
    before(lambda: pause(node, only_writes=False), "call_when_applied")
    ann.send_lines(line)

    assert b"clients are paused" in ann.file.readline()
    assert not node.entries


@pytest.mark.parametrize(
    ("first", "then", "denied"),
    [
        (["MULTI", "SET k v"], ["EXEC"], ("multi", "key", "k")),
        (["MULTI", "GET k"], ["EXEC"], ("multi", "key", "k")),
        (["MULTI", "PUBLISH news v"], ["EXEC"], ("multi", "channel", "news")),
        (["BLPOP jobs 0"], [], ("toplevel", "key", "jobs")),
        (["XREAD BLOCK 0 STREAMS x $"], [], ("toplevel", "key", "x")),
        (["SUBSCRIBE news"], [], ("toplevel", "channel", "news")),
    ],
)
def test_acl_log_records_a_blocked_or_queued_command_that_loses_its_permission(
    ann, server, node, first, then, denied
):
    ann.send_lines(*first)
    if then:
        ann.expect("+OK +QUEUED")
    else:
        eventually(lambda: blocked(server) or ann.has_reply(), "it waits")

    set_user(node, "ann", "+@all")
    ann.send_lines(*then)
    with client_of(server) as other:
        other.rpush("jobs", 1)
        other.xadd("x", {"f": "v"})

    [record] = eventually(lambda: [*server.service.access.denials], "it is refused")
    assert (record.context, record.reason, record.object, record.user) == (*denied, "ann")


@pytest.mark.parametrize("has_leader", [True, False])
@pytest.mark.parametrize(
    "line", ["ACL SETUSER eve on", "CONFIG SET maxmemory 1gb", "SCRIPT FLUSH", "CLIENT PAUSE 1"]
)
def test_acl_and_config_changes_wait_for_a_running_script(ann, server, node, line, has_leader):
    """A change in the middle of a script would force that script to run again."""
    gate = server.service.scripts.gate
    gate.close()
    ann.send_lines(line)
    eventually(lambda: gate._deferred or node.entries, "it has come to the gate")
    assert not node.entries
    node.refusals = not has_leader

    gate.open()

    assert ann.file.readline().startswith(b"+OK" if has_leader else b"-")


# ---- Below ACL_REVISION_LEVEL ----


def test_log_entry_records_the_name_of_its_user(server, node):
    with client_of(server) as client:
        client.set("k", "v" * 600_000)

    assert payload_user(node.entries[-1]) == b"default"


# ---- Entries ----


def payloads(acl_revision, now_ms=NOW, user=b""):
    """Return one log entry of each format that client writes can have."""
    data = encode_request([b"SET", b"k", b"v"])
    sets = parse_fast_path_sets(data, data.split(b"\r\n"))
    return [
        encode_set_commands(now_ms, sets, (), acl_revision, user),
        encode_set_commands(now_ms, sets, [(BatchTag(1, 1, 0, 0, 0), 1)], acl_revision, user),
        *(
            encode_batch(
                now_ms,
                [(each, [b"INCR", b"n"])],
                acl_revision=acl_revision,
                memory_limit=limit,
                user=user,
            )
            for each, limit in zip(IN_DATABASE, (0, 0, 2**30), strict=False)
        ),
    ]


@pytest.mark.parametrize("user", [b"", b"ann", b"\xff" * 70_000], ids=["none", "short", "long"])
def test_log_entry_decodes_to_the_same_commands_with_and_without_acl_metadata(user):
    for plain, payload in zip(payloads(None), payloads(2**53, 0, user), strict=True):
        stamped = with_timestamp(payload, NOW)

        assert (payload_acl_revision(plain), payload_acl_revision(stamped)) == (None, 2**53)
        assert payload_user(stamped) == user
        assert payload_memory_limit(stamped) == payload_memory_limit(plain)
        assert decode_payload(stamped) == decode_payload(plain)


@pytest.mark.parametrize(
    ("user", "changes", "is_stale"),
    [
        ("ann", ["bob on"], False),
        ("ann", ["bob"], False),
        ("default", ["ann off"], False),
        ("", ["bob on"], True),
        ("ann", ["ann off", "bob on"], True),
        ("ann", ["ann"], True),
        ("ann", ["ann", "ann on"], True),
        ("default", ["default off"], True),
    ],
)
def test_write_is_refused_if_the_users_permissions_change_before_it_is_applied(
    user, changes, is_stale
):
    store = KeyValueStore()
    agree_on(store, PROGRAM.level)

    def change(line):
        name, _, text = line.encode().partition(b" ")
        write(store, b"SYSTEM", USER + name, b"%d" % store.system_version(USER + name), text)

    change("bob off")
    change("ann on")
    entries = payloads(store.acl_revision, user=user.encode())
    for line in changes:
        change(line)

    for payload in entries:
        [(reply, _)] = store.apply(store.applied_index + 1, payload)
        assert isinstance(reply, StaleAdmissionError) == is_stale


def test_state_machine_refuses_writes_made_during_a_client_pause():
    store = KeyValueStore()
    agree_on(store, PROGRAM.level)
    write(store, b"SYSTEM", PAUSE_KEY, b"0", Pause(NOW + 10).encode())
    state_hash = store.state_hash

    for payload in payloads(store.acl_revision, NOW + 9):
        [(reply, _)] = store.apply(store.applied_index + 1, payload)
        assert isinstance(reply, StaleAdmissionError)
    assert store.state_hash == state_hash
    for payload in payloads(store.acl_revision, NOW + 10):
        [(reply, _)] = store.apply(store.applied_index + 1, payload)
        assert reply in ("OK", 1)


def test_async_replication_does_not_assume_a_write_succeeds_after_an_acl_change(node, ann):
    """With ``--replication async``, Raft calls ``may_refuse`` and ``may_refuse_others``."""
    machine, admitted = node.machine, node.store.acl_revision
    for name in (USER + b"ann", PAUSE_KEY):
        argv = [b"SYSTEM", name, b"0", b"x" * 60_000]
        assert machine.may_refuse_others(encode_batch(1, [(IN_DATABASE[0], argv)]))
    assert not any(map(machine.may_refuse, payloads(admitted)))

    set_user(node, "bob", "+get")
    assert all(map(machine.may_refuse, payloads(admitted)))
    assert not any(map(machine.may_refuse, payloads(node.store.acl_revision)))
    pause(node)
    assert all(map(machine.may_refuse, payloads(node.store.acl_revision)))


def test_clients_are_not_paused_after_restoring_a_backup_taken_during_a_pause():
    store = KeyValueStore()
    agree_on(store, PROGRAM.level)
    write(store, b"SYSTEM", PAUSE_KEY, b"0", Pause(2 * NOW).encode())

    write(store, b"RENEW", b"1")

    assert (store.pause, store.system_value(PAUSE_KEY)) == (Pause(), None)
