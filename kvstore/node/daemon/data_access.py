"""Makes sure at a node's start that other users of the machine can't read its data.

The node's umask protects new files. Existing ones may have been copied or unpacked with other modes.
"""

import os
from contextlib import suppress
from pathlib import Path
from typing import Final

from kvstore.node.backups.backup_folder import SUFFIX
from kvstore.node.in_place_of_redis.known_files import KnownFiles, Origin
from kvstore.node.peers.cluster_secret import COPY_FILE
from kvstore.settings.config import ConfigError, Settings
from kvstore.system.private_files import make_private

# The directories may hold other programs' files too, so ours are selected by name.
_DATA_FILES: Final = ("state.db*", f"log-{'[0-9a-f]' * 8}*", COPY_FILE)
_BACKUP_FILES: Final = f"kv-*{SUFFIX}"


def make_data_private(settings: Settings) -> None:
    """Take the read permission from other users, for each file of ours that holds data."""
    places = [(settings.data_dir, pattern) for pattern in _DATA_FILES]
    for directory, pattern in (*places, (settings.backup_to, _BACKUP_FILES)):
        with suppress(OSError):  # A node must start even if the disk for backups has failed.
            for path in directory.glob(pattern):
                make_private(path)
    dump = settings.redis_files.saved_dump
    with suppress(OSError):  # There may be no dump. One that Redis has written is not ours.
        if KnownFiles(settings.data_dir).recognize(dump).origin is Origin.SAVED:
            make_private(dump, keeps_group=True)


def check_memory_dir_is_ours(directory: Path) -> None:
    """Create the directory for --in-memory. Raises ConfigError if another user has created it.

    Every user may create it, and its owner could replace our files with readable ones.
    """
    directory.mkdir(exist_ok=True)
    if directory.lstat().st_uid != os.geteuid():
        raise ConfigError(
            f"--in-memory: {directory} belongs to another user. Remove it, or use another port"
        )
