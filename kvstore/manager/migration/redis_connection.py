"""A connection to a running Redis, with the queries that imports and migrations need."""

import math
import os
import time
from collections.abc import Iterator, Sequence
from typing import Final, cast

from kvstore.client.login import Login, parse_endpoints
from kvstore.client.node_connection import NodeConnection, parse_json_reply
from kvstore.errors import AccessError, ForbiddenError, KVError
from kvstore.protocol.replies import Reply
from kvstore.protocol.resp import encode_request
from kvstore.settings.address import Address
from kvstore.text.progress_reports import ManagerError

# The most keys in one SCAN batch. ``ImportRecord`` looks up all keys of a batch in one SQL query,
# and SQLite before 3.32 allows only 999 parameters.
PAGE_KEYS: Final = 950
CONNECT_S: Final = 10.0
IDLE_TIMEOUT_S: Final = 60.0  # the longest time without any data; a slow transfer may take longer
_NO_PROXY: Final = "If it is a proxy, name the server behind it"


def _access_error(error: AccessError) -> ManagerError:
    hint = (
        "Allow that in Redis, or name another user, as in redis://USER@HOST"
        if isinstance(error, ForbiddenError)
        else "Check the password in REDISCLI_AUTH, and the user in redis://USER@HOST"
    )
    return ManagerError(f"Redis answers: {str(error).rstrip('.')}. {hint}")


def connect_redis(url: str, option: str) -> RedisConnection:
    """Connect to the Redis at a URL. Raises ManagerError.

    ``option`` is the prefix of the error message for an invalid URL, such as "the target:".
    """
    ours, password = Login.from_environment(), os.environ.get("REDISCLI_AUTH", "")
    login = Login(password=password, certificate=ours.certificate, key=ours.key)
    try:
        (address,), login = parse_endpoints([url], login)
    except ValueError as error:
        raise ManagerError(f"{option} for a Redis: {error}") from error
    try:
        return RedisConnection(address, login)
    except AccessError as error:
        raise _access_error(error) from error
    except (OSError, KVError) as error:
        hint = "" if isinstance(error, OSError) else f". {_NO_PROXY}"
        if isinstance(error, ConnectionError) and not isinstance(error, ConnectionRefusedError):
            hint = " (it may want KV_TLS_CERT)" if login.speaks_tls else " (TLS is rediss://)"
        raise ManagerError(f"{address} does not answer: {error}{hint}") from error


class RedisConnection:
    """A connection to a running Redis."""

    def __init__(self, address: Address, login: Login) -> None:
        """Connect and log in. Raises OSError, KVError or ManagerError."""
        self.address = address
        self.login = login
        self._connection = NodeConnection(address, CONNECT_S, login)
        try:
            # This first request also detects TLS problems. A server that wants TLS, or another
            # certificate, accepts the connection, and closes it only when it is used.
            if self.info("server").get("redis_mode") == "sentinel":
                raise ManagerError(
                    f"{address} is a Sentinel, which has no keys: {self._sentinel_masters_hint()}"
                )
            self.select(0)
        except BaseException:
            self.close()
            raise

    def _sentinel_masters_hint(self) -> str:
        """Return advice that lists the masters which this Sentinel monitors."""
        rows = cast("list[list[bytes]]", self.ask("SENTINEL", "MASTERS"))
        masters = [dict(zip(row[::2], row[1::2], strict=True)) for row in rows]
        addresses = [f"{row[b'ip'].decode()}:{row[b'port'].decode()}" for row in masters]
        return f"name its master, {' or '.join(addresses)}" if addresses else "name a master"

    def close(self) -> None:
        self._connection.close()

    def pipeline(self, requests: Sequence[Sequence[bytes]]) -> Iterator[Reply]:
        """Yield the replies as they come. There is no timeout while data keeps arriving."""
        return self.pipeline_encoded(list(map(encode_request, requests)))

    def pipeline_encoded(self, requests: Sequence[bytes]) -> Iterator[Reply]:
        """Like ``pipeline``, for requests that are already in RESP."""
        self._connection.send(b"".join(requests), time.monotonic() + IDLE_TIMEOUT_S)
        return self._connection.replies(len(requests), IDLE_TIMEOUT_S, math.inf)

    def ask(self, *argv: str | int) -> Reply:
        (reply,) = self.pipeline([[str(arg).encode() for arg in argv]])
        if isinstance(reply, AccessError):
            raise _access_error(reply)
        if isinstance(reply, KVError):
            raise reply
        return reply

    def select(self, database: int) -> None:
        self.ask("SELECT", database)

    def databases(self) -> dict[int, int]:
        """The key count of each database that has keys."""
        text = cast(bytes, self.ask("INFO", "keyspace")).decode()
        if "keyspace" not in text.lower():
            # Even an empty Redis replies with the heading "# Keyspace".
            raise ManagerError(f"{self.address} does not report its databases. {_NO_PROXY}")
        rows = [row[2:].partition(":keys=") for row in text.splitlines() if row.startswith("db")]
        return {int(number): int(rest.partition(",")[0]) for number, _, rest in rows}

    def info(self, section: str) -> dict[str, str]:
        """The fields of a section of INFO."""
        text = cast(bytes, self.ask("INFO", section)).decode(errors="replace")
        return dict(row.split(":", 1) for row in text.splitlines() if ":" in row)

    def run_id(self) -> str:
        """Return the server's run id. It changes at each restart, which may lose keys."""
        return self.info("server").get("run_id", "")

    def version(self) -> tuple[int, ...]:
        """The Redis version that the server has, or claims to be compatible with."""
        text = self.info("server")["redis_version"]
        return tuple(int(number) for number in text.split(".") if number.isdecimal())

    def has_command(self, command: str) -> bool:
        return self.ask("COMMAND", "INFO", command) != [None]

    def writes_count(self) -> int:
        """Return how many write commands the server has received since it was started."""
        names = cast("list[bytes]", self.ask("COMMAND", "LIST", "FILTERBY", "ACLCAT", "write"))
        calls = self.command_calls()
        return sum(calls.get(name.decode(), 0) for name in names)

    def command_calls(self) -> dict[str, int]:
        """Return how often each command was called, also by scripts. Names are in lower case."""
        return {
            name.removeprefix("cmdstat_"): int(fields.removeprefix("calls=").partition(",")[0])
            for name, fields in self.info("commandstats").items()
            if name.startswith("cmdstat_")
        }

    def cluster_id(self) -> object:
        """The cluster id if the server is a KV Store node; None for Redis."""
        (reply,) = self.pipeline([[b"STATUS"]])
        return parse_json_reply(reply)["cluster_id"] if isinstance(reply, bytes) else None

    def scan_pages(self) -> Iterator[list[bytes]]:
        """All keys of the selected database, in pages."""
        cursor = "0"
        while True:
            # SCAN may return a few more keys than COUNT. Ask for less than PAGE_KEYS, so that a
            # reply rarely has to be split.
            reply = self.ask("SCAN", cursor, "COUNT", PAGE_KEYS - 50)
            found, names = cast("tuple[bytes, list[bytes]]", reply)
            cursor = found.decode()
            keys = list(dict.fromkeys(names))
            for at in range(0, len(keys), PAGE_KEYS):
                yield keys[at : at + PAGE_KEYS]
            if cursor == "0":
                return
