"""Authenticates the clients of a node, and checks their permissions.

Rule 1: a new client is logged in as the user ``default`` if that user needs no password, and the
client is on the node's host or has shown a certificate. Otherwise it is unauthenticated. So a node
without passwords serves no remote clients, unless Redis' ``protected-mode no`` is set. While
passwords are being introduced, ``--access-optional`` admits everybody, and the log names the hosts
that they come from.

Rule 2: users are part of the replicated state (``kvstore/node/access/users.py``). ``--password-file``
and ``requirepass`` add passwords for the user ``default`` on this node alone. Those passwords are
never stored in the replicated user. The file is read again when it changes. Its first line is the
password that this host's tools use. The other lines are accepted too, so that clients can switch to
a new password gradually. A line may have an expiry (``kvstore/settings/passwords.py``).

Rule 3: password guessing is throttled: see ``AuthThrottle``.

Rule 4: if ``default`` needs a password, an unauthenticated client may still send Redis Sentinel's
queries, but no commands on data. Most applications are configured with a password for the data
only, not for Sentinel. ``--sentinel-auth yes`` forbids these queries too.

Rule 5: a node that lacks a protection that its cluster requires logs nobody in
(``kvstore/node/access/protections.py``). It only tells local clients its status.
"""

import logging
import os
import threading
import time
from collections import Counter, OrderedDict, deque
from collections.abc import Callable, Iterable, Mapping, Sequence
from dataclasses import dataclass, field, replace
from ipaddress import ip_address
from typing import Final, Protocol

from kvstore.errors import (
    UNKNOWN_AT_WITNESS,
    AccessError,
    BadRequestError,
    ClosedNodeError,
    ForbiddenError,
    KVError,
    StrangerError,
    WrongPasswordError,
)
from kvstore.node.access.acl_file import is_default_without_password, may_change_users
from kvstore.node.access.command_rules import parse_rule
from kvstore.node.access.protections import Protection, iter_required
from kvstore.node.access.users import (
    User,
    hash_password,
    new_user,
    replicated_user,
    with_rules,
    without_commands,
)
from kvstore.node.persistence.state_machine import StoreMachine
from kvstore.protocol.arguments import decode_arg, encode_arg, printable, unknown_subcommand
from kvstore.protocol.command_spec import CommandSpec
from kvstore.protocol.replies import Argv
from kvstore.protocol.would_block import WouldBlockError
from kvstore.settings.config import Settings
from kvstore.settings.passwords import DEFAULT_USER, read_password_expiries, select_unexpired
from kvstore.store.commands.registry import lookup
from kvstore.store.state.system_keys import USER
from kvstore.text import manual_links
from raft.util.clock import Clock

log = logging.getLogger(__name__)

DENIALS_MAX: Final = 128  # the number of entries in ACL LOG, as in Redis
DENIAL_REPEATS_S: Final = 60.0  # within this time a repeated denial only increments its count
AUTH_FAILURES_FREE: Final = 5
AUTH_THROTTLE_INTERVAL_S: Final = 1.0
AUTH_THROTTLE_WAIT_S_MAX: Final = 5.0
OPEN_USERS_SHOWN_MAX: Final = 5
ADDRESSES_MAX: Final = 10_000

# The permissions of an unauthenticated client. It may send SENTINEL queries, and setup commands
# such as CLIENT SETNAME. It may subscribe only to Sentinel events such as ``+switch-master``.
SENTINEL_CLIENT_USER: Final = with_rules(
    new_user("nobody"),
    (
        *(b"+sentinel", b"+ping", b"+client|setname", b"+client|setinfo"),
        *(b"+subscribe", b"+unsubscribe", b"+psubscribe", b"+punsubscribe"),
        *(b"&switch-master", b"&+switch-master", b"&+slave", b"&+sentinel", b"&[-+]sdown"),
        *(b"&[-+]odown", b"&+slave-reconf-done", b"&+replica-reconf-done"),
    ),
)
# redis-py sends this command when it connects. This server does not have the command. redis-py
# carries on after an "unknown subcommand" error, but not after NOAUTH, so the command is exempt
# from the login check.
REDIS_PY_PROBE_COMMAND: Final = "client|maint_notifications"

# A closed node answers these for its own host, so that ``kv-cluster`` can restart it. They reveal no
# key, as long as they have no arguments.
_STATUS_COMMANDS: Final = ("STATUS", "CLUSTER")

_NO_PASSWORD_ERROR = (
    "this node has no password, so it serves only clients on its own host. Give every node a "
    "--password-file, or let clients show a certificate with --tls-auth-clients yes: see "
    f"{manual_links.SECURITY}"
)


def is_loopback(host: str) -> bool:
    """Return whether an IP address is a loopback address, in IPv4 or IPv6 notation."""
    address = ip_address(host.partition("%")[0])
    return (getattr(address, "ipv4_mapped", None) or address).is_loopback


def _admits_fewer(new: User, old: User) -> bool:
    """Return whether the ``new`` version of a user refuses a login that the ``old`` one accepted."""
    if not new.is_on:
        return old.is_on
    return new.needs_password and not (old.needs_password and {*old.passwords} <= {*new.passwords})


class AclSocket(Protocol):
    """The part of ``ClientSocket`` used here: see ``kvstore/node/client_state/client_socket.py``."""

    address: str

    @property
    def host(self) -> str: ...
    @property
    def is_untrusted_remote(self) -> bool: ...
    @property
    def origin(self) -> str: ...
    def disconnect(self, reason: str, *, on_purpose: bool = True) -> None: ...
    def sleep_while_connected(self, duration_s: float) -> bool: ...


class AclClient(Protocol):
    """The attributes of ``Client`` that access control uses."""

    user: User | None

    @property
    def is_closing(self) -> bool: ...  # it is closed after its current reply
    @property
    def is_on_loop(self) -> bool: ...  # the client's command runs on the event loop: don't block
    @property
    def is_unrestricted(self) -> bool: ...
    @property
    def queue(self) -> object: ...  # the commands queued by MULTI; None outside of one
    @property
    def socket(self) -> AclSocket: ...
    def subscription_commands(self) -> list[Argv]: ...
    def describe(self) -> str: ...


@dataclass
class DenialRecord:
    """An entry of ACL LOG."""

    reason: str
    context: str  # "multi" within a transaction
    object: str
    user: str
    client: str
    count: int
    # An entry counts repeats of the same denial. This is the monotonic time of the first one.
    began_s: float
    # The Unix time of the first one, which is also the entry's id. A counter would repeat across
    # nodes and restarts.
    created_us: int
    updated_s: float  # the monotonic time of the last one


@dataclass
class _AuthFailures:
    count: int = 0  # the number of wrong passwords
    # The hashes of the most recent wrong passwords.
    last: deque[str] = field(default_factory=lambda: deque(maxlen=AUTH_FAILURES_FREE))
    next_s: float = 0.0  # when the next password may be checked


class AuthThrottle:
    """Throttles password guessing, separately for each pair of user and client address.

    After AUTH_FAILURES_FREE different wrong passwords, only one password is checked every
    AUTH_THROTTLE_INTERVAL_S. A correct password waits too. Otherwise any delay would tell an
    attacker that the guess is wrong.

    Repeating a recent wrong password is not a new guess, and is not throttled. An application that
    keeps retrying an outdated password therefore does not delay other logins.

    This class is not thread-safe, so the caller holds a lock.
    """

    def __init__(self, clock: Clock) -> None:
        self._clock = clock
        # The failures by (host, user), with the most recent last. All unknown user names count as
        # "", so that an attacker can't push out other entries by inventing names.
        self._failures: OrderedDict[tuple[str, str], _AuthFailures] = OrderedDict()

    def delays(self, source: tuple[str, str], attempt_hash: str) -> bool:
        """Whether this attempt is throttled."""
        failures = self._failures.get(source)
        if failures is None or len(failures.last) < AUTH_FAILURES_FREE:
            return False
        return attempt_hash not in failures.last

    def reserve_attempt(self, source: tuple[str, str], attempt_hash: str) -> float:
        """Reserve a time for checking this password, and return the seconds to wait until then.

        Raises WrongPasswordError if too many attempts are waiting already.
        """
        if not self.delays(source, attempt_hash):
            return 0.0
        failures, now_s = self._failures[source], self._clock.now_s()
        pause_s = max(0.0, failures.next_s - now_s)
        if pause_s > AUTH_THROTTLE_WAIT_S_MAX:
            raise WrongPasswordError(
                "too many wrong passwords for this user come from your address: try again later"
            )
        failures.next_s = now_s + pause_s + AUTH_THROTTLE_INTERVAL_S
        return pause_s

    def record_failure(self, source: tuple[str, str], attempt_hash: str) -> int:
        """Count a wrong password, and return the number of failures from this source so far."""
        failures = self._failures.setdefault(source, _AuthFailures())
        self._failures.move_to_end(source)
        if len(self._failures) > ADDRESSES_MAX:
            self._failures.popitem(last=False)
        if attempt_hash not in failures.last:
            failures.last.append(attempt_hash)
        failures.count += 1
        return failures.count

    def reset(self, source: tuple[str, str]) -> None:
        """Forget the failures after a successful login."""
        self._failures.pop(source, None)


def open_users_warning(settings: Settings, users: Iterable[User]) -> str:
    """Return a warning if ``default`` needs a login, but remote hosts can use a ``nopass`` user.

    Returns "" if there is nothing to warn about.
    """
    by_name = {user.name: user for user in users}
    default = by_name.pop(DEFAULT_USER, None)
    requires_login = settings.has_password or (default is not None and not default.is_open)
    is_protected = settings.redis.is_protected and not settings.redis.is_single_node
    names = sorted(printable(encode_arg(name)) for name, user in by_name.items() if user.is_open)
    if is_protected or not (names and requires_login and _admits_other_hosts(settings)):
        return ""
    if more := names[OPEN_USERS_SHOWN_MAX:]:
        names[OPEN_USERS_SHOWN_MAX:] = [f"and {len(more)} more"]
    return f"any host that reaches this node can log in as these nopass users: {', '.join(names)}"


def _admits_other_hosts(settings: Settings) -> bool:
    """Whether a client on another host can connect without a certificate."""

    def is_local(host: str) -> bool:
        try:
            return is_loopback(host.removeprefix("-"))
        except ValueError:
            return host == "localhost"

    hosts = settings.host, *settings.redis.more_hosts
    return bool(settings.port) and not settings.tls_auth_clients and not all(map(is_local, hosts))


def unknown_command_warning(name: str) -> str:
    """A warning if ``rename-command`` names a command that does not exist; otherwise ""."""
    try:
        parse_rule(b"-" + os.fsencode(name))
    except BadRequestError:
        return f"there is no command {name!r} to disable: check its spelling, or remove it"
    return ""


def disabling_rules(commands: Iterable[str]) -> list[bytes]:
    """The ACL rules for the commands that ``rename-command`` disables."""
    rules = []
    for name in commands:
        if warning := unknown_command_warning(name):
            log.warning("%s", warning)
        else:
            rules.append(b"-" + os.fsencode(name))
    if b"-del" in map(bytes.lower, rules):
        rules.append(b"-delete")  # the plain-text protocol calls DEL by this name
    return rules


def _with_early_line(user: User | None, line: User) -> User:
    """Return the user to enforce while this node's ACL file and the cluster disagree.

    ``line`` is the user as the ACL file defines it, and ``user`` is the replicated user of the same
    name. The file may be outdated, so it must not bring back a revoked password or a disabled user.
    The first case that matches decides:

    1. There is no replicated user: use ``line``.
    2. ``user`` is disabled or needs a password: use ``user``. The exception is a ``default`` user
       that may run ACL SETUSER, but whose password list is empty. Case 3 handles that user.
    3. ``user`` may run ACL SETUSER: use ``line``, because ``user`` could grant itself those
       permissions anyway.
    4. Otherwise use ``user``, with the passwords of ``line``.
    """
    if user is None:
        return line
    if not (user.is_open or is_default_without_password(user)):
        return user
    return line if may_change_users(user) else replace(user, passwords=line.passwords)


class AccessControl:
    """A node's users, logins, permission checks and ACL LOG."""

    def __init__(
        self,
        machine: StoreMachine,
        settings: Settings,
        has_caught_up: Callable[[], bool],
        is_only_member: Callable[[], bool],
    ) -> None:
        """Read the password file. Raises PasswordFileError.

        ``has_caught_up`` reports whether the node has applied everything that was committed before
        it started.
        """
        self._has_caught_up = has_caught_up
        self._is_only_member = is_only_member
        self._machine = machine
        self._settings = settings
        self._password_file = settings.password_file
        self._is_witness = settings.witness
        self._sentinel_needs_auth = settings.sentinel_auth
        self._hosts: set[tuple[str, str]] = set()  # the (host, kind of login) pairs logged so far
        self._peer_port = settings.advertise_peer_port
        self._is_protected = settings.redis.is_protected
        self._is_single_node = settings.redis.is_single_node
        self._disabling_rules = disabling_rules(settings.redis.disabled_commands)
        # The users who can't log in to this node without a password, even if the replicated user is
        # ``nopass``. This node's ACL file disables them or requires a password, and the cluster has
        # not imported that yet. Set by ``kvstore/node/watchdog/user_files.py``.
        self.locked_names: frozenset[str] = frozenset()
        # Users from this node's ACL file, by name, whom this node accepts before the cluster has
        # imported them. A client that protected mode would refuse can't log in as one of them. Set
        # by ``kvstore/node/watchdog/user_files.py``.
        self.early_lines: Mapping[str, User] = {}
        password = os.fsencode(settings.redis.password)
        self._requirepass_hashes = (hash_password(password),) if password else ()
        # The hashes of this node's own passwords for ``default``, from requirepass and the password
        # file.
        self.node_hashes: tuple[str, ...] = self._requirepass_hashes
        self.denials: deque[DenialRecord] = deque(maxlen=DENIALS_MAX)  # the newest last
        self.denial_counts: Counter[str] = Counter()  # by reason, for INFO
        # Held while ``client.user`` is set, so that a client that is logging in can't miss an ACL
        # change.
        self._lock = threading.Lock()
        # A cache of parsed users by name. Each is stored with the inputs that it was built from, so
        # that ``find_user`` can tell when it is outdated.
        self._users: dict[str, tuple[object, User]] = {}
        self._throttle = AuthThrottle(machine.clock)
        self._password_expiries: dict[str, float] = {}  # the password file, as last read
        self.reload_password_file()

    # ---- Protections ----

    def _list_required(self) -> list[Protection]:
        """Return the protections that the cluster requires. A lone node decides that by itself."""
        required = [*iter_required(self._settings, self._machine.store.system_value)]
        return [] if required and self._is_only_member() else required

    @property
    def _is_optional(self) -> bool:
        """Whether ``--access-optional`` lets clients in without a login."""
        is_optional = self._settings.access_optional
        return is_optional and {*self._list_required()} <= {Protection.CERTIFICATE}

    @property
    def is_tls_optional(self) -> bool:
        """Whether ``--access-optional`` lets clients in without TLS."""
        is_optional = self._settings.access_optional
        return is_optional and Protection.CERTIFICATE not in self._list_required()

    def explain_closure(self) -> str:
        """Return why this node serves no client, and what to add. Return "" if it serves."""
        missing = [each for each in self._list_required() if not each.is_configured(self._settings)]
        if Protection.PASSWORD in missing and self._requires_login:
            missing.remove(Protection.PASSWORD)
        if not missing:
            return ""
        nouns, flags = [each.noun for each in missing], [each.flag for each in missing]
        return (
            f"this node serves no client, because its cluster requires {' and '.join(nouns)}. "
            f"Restart it with {' and '.join(flags)}, like the other nodes"
        )

    # ---- Users ----

    def reload_password_file(self) -> bool:
        """Read the password file; returns whether it has changed. Raises PasswordFileError."""
        if self._password_file is not None:
            self._password_expiries = read_password_expiries(self._password_file)
        return self.refresh_passwords()

    def refresh_passwords(self) -> bool:
        """Accept only the file's passwords that have not expired. True if that is a change."""
        lines = select_unexpired(self._password_expiries, time.time())
        # Trailing whitespace is invisible, so each password is accepted with and without it.
        passwords = dict.fromkeys(text for line in lines for text in (line, line.rstrip()))
        hashes = tuple(hash_password(each.encode()) for each in passwords)
        hashes += self._requirepass_hashes
        if hashes == self.node_hashes:
            return False
        self.node_hashes = hashes
        return True

    def find_user(self, name: str) -> User | None:
        """Return the user called ``name`` as this node sees it, or None if there is none.

        The result is the replicated user, adjusted to this node's settings: local passwords are
        added, and disabled commands are denied. Needs no store lock.
        """
        text = self._machine.store.system_value(USER + name.encode("utf-8", "surrogateescape"))
        hashes = self.node_hashes if name == DEFAULT_USER else ()
        is_locked, line = name in self.locked_names, self.early_lines.get(name)
        origin = text, hashes, is_locked, line
        known = self._users.get(name)
        if known is not None and known[0] == origin:
            return known[1]
        user = replicated_user(name, text)
        if line is not None:
            user = _with_early_line(user, line)
        if user is not None:  # don't cache unknown names, which could fill the memory
            if hashes or is_locked:
                passwords = tuple(dict.fromkeys((*user.passwords, *hashes)))
                user = replace(user, needs_password=True, passwords=passwords)
            if self._disabling_rules:
                user = without_commands(user, self._disabling_rules)
            self._users[name] = origin, user
        return user

    def _preload_users(self, names: Iterable[str]) -> None:
        """Parse and cache these users now, so that slow parsing does not hold ``_lock``."""
        for name in names:
            self.find_user(name)

    def log_in_as_default(self, client: AclClient) -> None:
        """Log a new client in as ``default``, if that user needs no password."""
        self._preload_users([DEFAULT_USER])
        with self._lock:
            user = self.find_user(DEFAULT_USER)
            assert user is not None
            is_known = self._needs_no_login(client, user)
            is_admitted = user.is_on and (is_known or self._is_optional)
            client.user = user if is_admitted and not self.explain_closure() else None
            self._log_new_host(
                client, "" if is_known or not self._is_optional else ", without a login"
            )

    def would_log_in_by_default(self, client: AclClient) -> bool:
        """Return whether this client would get its current user without AUTH if it reconnected."""
        user, present = self.find_user(DEFAULT_USER), client.user
        assert user is not None
        is_open = user.is_on and (self._needs_no_login(client, user) or self._is_optional)
        return is_open and present is not None and present.name == user.name

    def _needs_no_login(self, client: AclClient, user: User) -> bool:
        return not user.needs_password and self._is_trusted(client)

    def _is_trusted(self, client: AclClient) -> bool:
        """Whether the client may use an account that has no password."""
        # On a single node, protected mode ends once ``default`` has a password, as in Redis. In a
        # cluster, protected mode stays on even with that password.
        is_protected = self._is_protected and not (self._is_single_node and self._requires_login)
        return not (is_protected and client.socket.is_untrusted_remote)

    def _log_new_host(self, client: AclClient, how: str) -> None:
        """Log the client's host, unless it was already logged with the same note ``how``.

        ``how`` marks a client that gets in without a login only because of ``--access-optional``.
        """
        if (client.socket.host, how) not in self._hosts and len(self._hosts) < ADDRESSES_MAX:
            self._hosts.add((client.socket.host, how))
            log.info("clients come from host=%s%s", client.socket.host, how)

    def log_in(self, client: AclClient, name: bytes, password: bytes) -> None:
        """Authenticate a client as this user. Raises AccessError. May block if throttled."""
        pause_s = self._try_to_log_in(client, name, password)
        if pause_s:
            if not client.socket.sleep_while_connected(pause_s):
                # The client disconnected during the delay that slows down password guessing. Don't
                # check its password, or an attacker could skip the delay by disconnecting.
                raise WrongPasswordError
            self._try_to_log_in(client, name, password, has_waited=True)

    def _try_to_log_in(
        self, client: AclClient, name: bytes, password: bytes, *, has_waited: bool = False
    ) -> float:
        """Try to log in. Returns 0 on success, or the seconds to wait before trying again.

        Raises AccessError if the login fails.
        """
        attempt_hash = hash_password(name + b" " + password)
        self._preload_users([decode_arg(name)])
        with self._lock:
            if closure := self.explain_closure():
                raise ClosedNodeError(closure)
            user = self.find_user(decode_arg(name))
            source = client.socket.host, "" if user is None else user.name
            if client.is_on_loop and self._throttle.delays(source, attempt_hash):
                raise WouldBlockError
            if not has_waited and (pause_s := self._throttle.reserve_attempt(source, attempt_hash)):
                return pause_s
            is_barred = decode_arg(name) in self.early_lines and not self._is_trusted(client)
            if user is not None and user.is_on and not is_barred:
                is_free = self._needs_no_login(client, user)
                if is_free or user.has_password(password):
                    client.user = user
                    self._throttle.reset(source)
                    return 0.0
            count = self._throttle.record_failure(source, attempt_hash)
        shown = printable(name)
        if self._add_to_acl_log(client, "auth", "AUTH", shown) or not count & (count - 1):
            log.warning(
                "wrong password user=%s from=%s count=%d", shown, client.socket.origin, count
            )
        # A witness (a member that votes but has no data) knows no users. Say so in the error,
        # because another node may accept this login.
        if self._is_witness:
            raise WrongPasswordError(UNKNOWN_AT_WITNESS)
        raise WrongPasswordError

    def on_users_changed(self, clients: Sequence[AclClient]) -> None:
        """Refresh each client's user after an ACL change, and disconnect clients that lost access.

        A client is disconnected if its user was deleted, or may no longer use one of the client's
        subscriptions, or if this node is closed now.

        A node that is still catching up with the log may have accepted an outdated login. So during
        the catch-up, a client is also disconnected if its user is disabled, loses a password or
        begins to need one.
        """
        self._preload_users({user.name for client in clients if (user := client.user) is not None})
        is_replay = not (self._is_optional or self._has_caught_up())
        with self._lock:
            closure = self.explain_closure()
            for client in clients:
                if client.user is None:
                    continue
                if closure:
                    client.user = None
                    client.socket.disconnect(closure, on_purpose=False)
                    continue
                user = self.find_user(client.user.name)
                is_revoked = is_replay and user is not None and _admits_fewer(user, client.user)
                client.user = None if is_revoked else user
                # Don't cut off a client that is closing anyway. It may have deleted its own user,
                # and must still get the reply.
                if client.user is None and not client.is_closing:
                    client.socket.disconnect("its user or its password was removed")
        # Check the subscriptions outside the lock, because compiling channel patterns may be slow.
        for client in clients:
            if client.user is not None:
                self.check_subscriptions(client)

    def check_subscriptions(self, client: AclClient) -> None:
        """Disconnect a client that has a subscription without the permission for it.

        An ACL change may race with a SUBSCRIBE. Both call this method afterwards, so the later call
        catches a forbidden subscription.
        """
        if not client.is_unrestricted and any(
            self.refusal(client, argv) for argv in client.subscription_commands()
        ):
            client.socket.disconnect("it has lost the permission for a subscription")

    # ---- Requests ----

    @property
    def _requires_login(self) -> bool:
        """Whether ``default`` is off or needs a password, so that clients have to log in."""
        default = self.find_user(DEFAULT_USER)
        return default is None or not default.is_on or default.needs_password

    @property
    def allows_anonymous_sentinel(self) -> bool:
        """Whether an unauthenticated client may ask where the master is."""
        return self._requires_login and not self._sentinel_needs_auth

    def unauthenticated_error(self, text: str = "Authentication required.") -> AccessError:
        """Return the error for an unauthenticated client.

        It is NOAUTH with ``text`` if a login would help, and otherwise says what the node lacks.
        """
        error = AccessError(text) if self._requires_login else StrangerError(_NO_PASSWORD_ERROR)
        if closure := self.explain_closure():
            error = ClosedNodeError(closure)
        error.peer_port = self._peer_port
        return error

    def _is_kept_out(self, client: AclClient) -> bool:
        """Whether this client would need no login if the node were not closed."""
        is_free = not (self._requires_login or client.socket.is_untrusted_remote)
        return is_free and bool(self.explain_closure())

    def permission_error(self, client: AclClient, spec: CommandSpec, argv: Argv) -> KVError | None:
        """The error if the client may not send this request; None if it may."""
        if "no_auth" in spec.flags:
            return None
        user = client.user
        if user is None:
            if spec.name == "ONCE" and argv[1].upper() in (b"PROBE", b"PROXY"):
                return None
            if spec.name in _STATUS_COMMANDS and len(argv) == 1 and self._is_kept_out(client):
                return None
            denial = SENTINEL_CLIENT_USER.denial(spec, argv)
            may_ask = denial is None or denial.object == REDIS_PY_PROBE_COMMAND
            return (
                None if may_ask and self.allows_anonymous_sentinel else self.unauthenticated_error()
            )
        denial = user.denial(spec, argv)
        # ONCE only wraps other commands so that they can be retried safely, so every logged-in user
        # may send it. The wrapped commands are checked one by one.
        if denial is None or spec.name == "ONCE":
            return None
        # As in Redis, a subcommand that does not exist is no matter of permissions.
        if spec.subcommands and argv[1:] and decode_arg(argv[1].upper()) not in spec.subcommands:
            return unknown_subcommand(argv, f"Try {spec.name} HELP.")
        if denial.option:
            text = f"{denial.option} option of SORT denied due to insufficient ACL permissions."
            return BadRequestError(text)
        if denial.reason == "command":
            text = f"User {user.name} has no permissions to run the '{denial.object}' command"
        elif "reads_all" in spec.flags:
            text = "only users who may read all keys get a copy of the data (~* or %R~*)"
        else:
            text = f"No permissions to access a {denial.reason}"
        return ForbiddenError(text, denial.reason, denial.object)

    def refusal(self, client: AclClient, argv: Argv) -> KVError | None:
        """Return the error if the client may not send this request, and record it in ACL LOG."""
        error = self.permission_error(client, lookup(argv), argv)
        self.record_denial(client, error)
        return error

    def record_denial(self, client: AclClient, error: KVError | None) -> None:
        """If ``error`` is a permission error, record it in ACL LOG and in the server's log."""
        if not (isinstance(error, ForbiddenError) and error.reason):
            return
        name = client.user.name if client.user is not None else ""
        if self._add_to_acl_log(client, error.reason, error.what, name):
            log.warning(
                "refused user=%s from=%s %s=%s",
                name,
                client.socket.origin,
                error.reason,
                error.what,
            )

    def _add_to_acl_log(self, client: AclClient, reason: str, what: str, user: str) -> bool:
        """Add a denial to ACL LOG; returns False if it repeats a recent one."""
        now_s, context = (
            self._machine.clock.now_s(),
            "toplevel" if client.queue is None else "multi",
        )
        self.denial_counts[reason] += 1
        for record in self.denials.copy():  # copy, because other threads may append
            known = record.reason, record.context, record.object, record.user
            if known == (reason, context, what, user) and now_s - record.began_s < DENIAL_REPEATS_S:
                record.count, record.updated_s = record.count + 1, now_s
                return False
        times = now_s, int(1e6 * time.time()), now_s
        record = DenialRecord(reason, context, what, user, client.describe(), 1, *times)
        self.denials.append(record)
        return True
