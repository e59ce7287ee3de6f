"""Tells a key that a load has written itself from one that it must not replace.

A load without ``--force`` writes a key only if that is missing. If the key exists, the load may still
have written it: a resumed load repeats its last batch, and a file may name a key twice. Such a key
is recognized by its value, so the load needs no record of what it has written.
"""

from collections import Counter, defaultdict
from collections.abc import Callable, Iterable
from functools import cached_property
from hashlib import blake2b

from kvstore.client import KVStoreClient
from kvstore.errors import BadRequestError, KVError
from kvstore.store.data.dump import decode_dump
from kvstore.store.data.rdb.serialization import RdbValue, canonical_form

FileKey = tuple[int, bytes]  # a database's number, and a key


def digest_of(content: RdbValue) -> bytes:
    """Return a digest that is equal for equal values."""
    return blake2b(f"{type(content)}{canonical_form(content)!r}".encode(), digest_size=16).digest()


def read_digests(client: KVStoreClient, keys: Iterable[tuple[bytes, RdbValue]]) -> list[bytes]:
    """Return the digest of each key's value in the cluster. Raises KVError.

    Each key comes with its value in the file. The digest is b"" if the key can't be read like that
    value.
    """
    requests = [("GET" if isinstance(content, bytes) else "DUMP", key) for key, content in keys]
    digests = []
    for (command, _), reply in zip(requests, client.execute_many(requests), strict=True):
        if isinstance(reply, bytes):
            digests.append(digest_of(reply if command == "GET" else decode_dump(reply)))
        elif isinstance(reply, KVError) and not isinstance(reply, BadRequestError):
            raise reply
        else:
            digests.append(b"")
    return digests


class RepeatedKeys:
    """The keys that a file names more than once. The file is read only if that is asked."""

    def __init__(self, read_file: Callable[[], Iterable[tuple[FileKey, RdbValue]]]) -> None:
        self._read_file = read_file

    def has_value(self, key: FileKey, digest: bytes) -> bool:
        """Whether the file repeats this key, and one of its values there has this digest."""
        return digest in self._digests.get(key, ())

    @cached_property
    def _digests(self) -> dict[FileKey, set[bytes]]:
        # Count hashes instead of names, to save memory.
        counts = Counter(hash(key) for key, _ in self._read_file())
        digests = defaultdict(set)
        for key, content in self._read_file():
            if counts[hash(key)] > 1:
                digests[key].add(digest_of(content))
        return digests
