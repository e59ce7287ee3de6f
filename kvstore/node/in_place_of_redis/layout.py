"""Finds a Redis' data files, by the directives of its configuration such as ``dir``."""

import os
from contextlib import suppress
from pathlib import Path
from typing import Final, NamedTuple

from kvstore.node.in_place_of_redis.stale_marks import REDIS_6_STUB, split_marks
from kvstore.settings.redis_data_files import RedisDataFiles
from kvstore.store.data.rdb.aof_reader import manifest_files

_MARKS_BYTES_MAX: Final = 1 << 16


class FoundFiles(NamedTuple):
    """The data files that exist, whether or not Redis would load them."""

    dump: Path | None
    single_aof: Path | None  # the one append-only file of Redis 6 or older
    manifest: Path | None
    # The append-only files in the manifest's directory. If that directory can't be listed, its own
    # path stands in for them, so that it is not mistaken for empty.
    aof_parts: tuple[Path, ...]

    @property
    def aof(self) -> list[Path]:
        """All append-only files, and their manifest."""
        return [*filter(None, (self.single_aof, self.manifest)), *self.aof_parts]

    @property
    def paths(self) -> list[Path]:
        return [*filter(None, (self.dump,)), *self.aof]

    def aof_in_order(self) -> list[Path]:
        """The append-only files that Redis would replay. Raises AofError or OSError."""
        if self.manifest is None:
            return [*filter(None, (self.single_aof,))]
        _, entries = split_marks(self.manifest.read_bytes())
        paths = [self.manifest.with_name(name) for name in manifest_files(entries)]
        # Redis 7 converts the single AOF of Redis 6 in two steps: it writes a manifest, and then
        # moves the AOF into the manifest's directory. If Redis stopped between the steps, the AOF
        # is still in its old place.
        if self.single_aof and [path.name for path in paths] == [self.single_aof.name]:
            return paths if paths[0].exists() else [self.single_aof]
        return paths


def find_files(files: RedisDataFiles) -> FoundFiles:
    """Return the dump and the append-only files that exist where Redis would look for them.

    A file that holds nothing but a node's stale marks counts as missing.
    """
    manifest, directory = files.manifest, files.manifest.parent
    try:
        parts = [
            path
            for path in sorted(directory.iterdir())
            if f"{path.name}.".startswith(f"{files.appendfilename}.") and path != manifest
        ]
    except FileNotFoundError, NotADirectoryError:
        parts = []
    except OSError:
        parts = [directory] if os.path.isdir(directory) else []
    return FoundFiles(
        _if_file(files.dir / files.dbfilename),
        _if_data(files.dir / files.appendfilename),
        _if_data(manifest),
        tuple(parts),
    )


def _if_data(path: Path) -> Path | None:
    with suppress(OSError):
        if path.is_file() and 0 < path.stat().st_size < _MARKS_BYTES_MAX:
            content = path.read_bytes()
            if content in (REDIS_6_STUB, split_marks(content)[0]):
                return None
    return _if_file(path)


def _if_file(path: Path) -> Path | None:
    return path if os.path.isfile(path) else None
