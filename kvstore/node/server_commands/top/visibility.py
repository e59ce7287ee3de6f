"""Decides which parts of TOP's report a user may see.

Rule: TOP shows no more than the user could find out with the usual commands, and no key that the
user may not read. Hidden parts are left out rather than refused, so nothing is recorded in ACL LOG.
"""

from collections.abc import Sequence
from contextlib import suppress

from kvstore.errors import KVError
from kvstore.node.access.users import NO_PERMISSIONS_USER
from kvstore.node.client_state.client import Client
from kvstore.protocol.arguments import decode_arg, encode_arg
from kvstore.store.commands import registry
from kvstore.store.state.local.slow_log import SLOW_ARG_BYTES_MAX


class Visibility:
    """Decides what a user may see of TOP's report, by the permissions at the start of TOP."""

    def __init__(self, client: Client) -> None:
        self._user = client.user or NO_PERMISSIONS_USER
        self.has_commands = self._user.can_run([b"INFO"])
        self.has_slow_log = self._user.can_run([b"SLOWLOG", b"GET"])
        self.has_clients = self._user.can_run([b"CLIENT", b"LIST"])

    def has_key(self, text: str, database: int | None = None) -> bool:
        """Whether the user may see the key named ``text``. ``database`` is None if unknown."""
        user, key = self._user, encode_arg(text)
        # Long keys are truncated in the report, and then can't be matched against the user's key
        # patterns. Show them only to a user who may read all keys.
        is_whole = len(key) <= SLOW_ARG_BYTES_MAX
        can_read = user.can_read_key(key) if is_whole else user.can_read_all_keys
        return can_read and user.can_use_database(database)

    def arguments(self, args: Sequence[str]) -> list[str]:
        """Return the part of a slow command that this user may see.

        Any argument could reveal a key or its value. So only a user who may read all keys gets all
        arguments. Others get the command's name, and its first key if they may read that key.
        """
        has_all_keys = self._user.can_read_all_keys and self._user.can_use_database(None)
        return [*args] if has_all_keys else self._name_and_key(args)

    def describe(self, args: Sequence[str]) -> str:
        """Return a short description of a command, such as "GET key", for use in a sentence."""
        name, *key = self._name_and_key(args)
        spec = registry.COMMANDS.get(name)
        if spec is not None and "script" in spec.flags:
            return f"A script ({' on '.join((name, *key))})"
        return " ".join((name, *key))

    def _name_and_key(self, args: Sequence[str]) -> list[str]:
        argv, keys = [*map(encode_arg, args)], []
        # Show no key if the lookup fails, as it does for an internal command or for arguments that
        # the slow log has truncated.
        with suppress(KVError, LookupError, ValueError):
            keys = [*map(decode_arg, registry.keys_of(registry.lookup(argv), argv)[:1])]
        return [args[0].upper(), *filter(self.has_key, keys)]
