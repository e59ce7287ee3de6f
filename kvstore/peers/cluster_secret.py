"""The cluster secret, which all nodes share and use to authenticate each other.

Without ``--cluster-secret-file`` all nodes of one user on one host use the same file, which the
first of them creates. A node records that file's path and content in its data directory. So it
still finds its secret when started by sudo or cron, with another home directory. A new node
consults the records of the nodes whose data directories are next to its own.

Each line is a secret. A node authenticates with the first, and accepts all. So a secret is rotated
in three steps, each on all nodes before the next: add the new one as the second line, then put it
first, then remove the old one. The file is reloaded when it changes.
"""

from __future__ import annotations

import codecs
import logging
import os
import secrets
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import Final

from raft.storage.disk import write_new_file
from raft.util.text_file import strip_bom

log = logging.getLogger(__name__)

SECRET_BYTES: Final = 32
SECRET_CHARS_MIN: Final = 16  # of a secret that somebody has made up

# In the data directory of a node that has found its secret by itself.
PATH_FILE: Final = "cluster-secret-path"  # where the file is
COPY_FILE: Final = "cluster-secret"  # in case that file is lost
# The caller's id in the handshake of a repair, and of nothing else. Nodes and tools prove the secret to
# whatever answers at a member's address, and that could pass the proof on with a request of its own.
REPAIR_CALLER_ID: Final = "f" * 16


class SecretFileError(Exception):
    """The file can't be used. The text says what to do."""


def default_paths() -> list[Path]:
    """Where all nodes of this user on this host look for their secret, in order of preference.

    Services and containers often have no home directory, or one that can't be written to.
    """
    directories = [Path(f"/var/tmp/kv-store-{os.getuid()}")]
    with suppress(RuntimeError):
        directories.insert(0, Path.home() / ".kv-store")
    return [directory / "cluster-secret" for directory in directories]


class SecretFile:
    """The cluster secret file, reloaded when it changes."""

    def __init__(self, given: Path | None, data_dir: Path) -> None:
        """``given`` has to exist. Raises SecretFileError."""
        self.path = _known_secret_path(given, data_dir) or _default_secret_file(data_dir)
        self._data_dir = data_dir
        self._is_given = given is not None
        self._content: bytes | None = None
        self._recorded: bytes | None = None
        self._known: tuple[bytes, ...] = ()
        self._error_text = ""
        if not self.secrets():
            raise SecretFileError(self._error_text)

    def secrets(self) -> tuple[bytes, ...]:
        """All secrets, our own first. If the file can't be read now, those that it had."""
        error_text = ""
        try:
            content = self.path.read_bytes()
            if content != self._content:
                known = parse_secrets(content)
                if self._known:
                    log.info("the cluster secret has changed")
                self._known, self._content = known, content
        except (OSError, ValueError) as error:
            error_text = _explain_unusable(self.path, error)
        if error_text and error_text != self._error_text:
            log.error("%s", error_text)
        self._error_text = error_text
        return self._known

    def record_in_data_dir(self) -> None:
        """Record the secret and its path with the data. Call once the cluster has accepted it."""
        self.secrets()
        content, path = self._content, self.path.absolute()
        if content is None or content == self._recorded or self._is_given:
            return
        self._recorded = content
        # If only the copy is left, it becomes the recorded path: what others put at the old one
        # belongs to another cluster.
        records = {COPY_FILE: content, PATH_FILE: os.fsencode(path)}
        try:
            for name, text in records.items():
                record = self._data_dir.absolute() / name
                if record != path:
                    with _temp_file(record, text) as draft:
                        draft.replace(record)
        except OSError as error:
            log.warning("can't record where the cluster secret is: %s", error)


def check_secret_file(given: Path | None, data_dir: Path) -> None:
    """Raises SecretFileError if ``SecretFile`` would find a file that it can't use. It creates none."""
    path = _known_secret_path(given, data_dir)
    if path is None:
        path = default_paths()[0]
        try:
            _check_owner(path.parent)
            _check_owner(path)
        except OSError:
            return  # the start creates the file, or goes on to the next place
    try:
        parse_secrets(path.read_bytes())
    except (OSError, ValueError) as error:
        raise SecretFileError(_explain_unusable(path, error)) from None


def _explain_unusable(path: Path, error: Exception) -> str:
    return (
        f"the cluster secret file can't be used: {error}. Copy it from another node, or for a new "
        f"cluster: openssl rand -hex 32 > {path}"
    )


def parse_secrets(content: bytes) -> tuple[bytes, ...]:
    """The secrets in a file, our own first. Raises ValueError."""
    found = tuple(filter(None, map(bytes.strip, strip_bom(content).splitlines())))
    if not found or min(map(len, found)) < SECRET_CHARS_MIN:
        raise ValueError(f"a secret needs at least {SECRET_CHARS_MIN} characters")
    # Older nodes take a byte order mark for a part of the secret. They go on to work with newer ones,
    # and so do nodes of which only some have the mark.
    marked = codecs.BOM_UTF8 + found[0]
    return (marked, *found) if content.startswith(codecs.BOM_UTF8) else (*found, marked)


class PeerAuthPolicy:
    """Whether peers must authenticate with the cluster secret.

    They need not only while a cluster from before 0.4.0 is upgraded. The log says when that is
    over. After a crash the log is applied only once there is a leader, so a marker file records it
    too.
    """

    def __init__(self, data_dir: Path) -> None:
        self._flag_file = data_dir / "proofs-needed"
        self._is_required = False

    def require(self) -> None:
        """Require authentication from now on, also after restarts. Raises OSError."""
        if not self.is_required():
            self._flag_file.touch()

    def is_required(self) -> bool:
        """Whether peers must authenticate. Any thread may call this."""
        self._is_required = self._is_required or self._flag_file.exists()
        return self._is_required


def _known_secret_path(given: Path | None, data_dir: Path) -> Path | None:
    return given or _recorded_secret_path(data_dir) or _sibling_recorded_path(data_dir)


def _recorded_secret_path(data_dir: Path) -> Path | None:
    """The file that the node with this data has used before."""
    copy = data_dir / COPY_FILE
    try:
        path = Path(os.fsdecode((data_dir / PATH_FILE).read_bytes()))
    except OSError:
        path = copy
    return next((each for each in (path, copy) if os.access(each, os.R_OK)), None)


def _sibling_recorded_path(data_dir: Path) -> Path | None:
    """The secret file of a node in a sibling directory. Only for new nodes: those may hang."""
    parent = data_dir.parent
    if not parent.is_dir() or parent.stat().st_mode & 0o002:
        return None  # anybody could have put it there
    others = [
        _recorded_secret_path(directory.parent)
        for directory in sorted(parent.glob(f"*/{PATH_FILE}"))
    ]
    return next(filter(None, others), None)


def _default_secret_file(data_dir: Path) -> Path:
    """Find or create the default secret file. Raises SecretFileError."""
    for path in default_paths():
        try:
            path.parent.mkdir(mode=0o700, parents=True, exist_ok=True)
            _check_owner(path.parent)
            _create_secret_file(path)
            _check_owner(path)
        except OSError as error:
            log.debug("no cluster secret at %s: %s", path, error)
        else:
            return path
    path = data_dir / COPY_FILE  # whoever can change this directory has the node anyway
    try:
        data_dir.mkdir(mode=0o700, parents=True, exist_ok=True)
        _create_secret_file(path)
    except OSError as error:
        raise SecretFileError(
            f"the cluster secret can't be stored anywhere: {error}. Let user {os.getuid()} write to "
            f"{data_dir}, or name a file with --cluster-secret-file"
        ) from error
    return path


def _check_owner(path: Path) -> None:
    """Raises PermissionError if somebody else may have put this there: anybody can in /var/tmp."""
    link, status = path.lstat(), path.stat()
    if {link.st_uid, status.st_uid} != {os.getuid()}:
        raise PermissionError(f"{path} belongs to another user")
    if status.st_mode & 0o002:
        raise PermissionError(f"every user can write to {path}")


def _create_secret_file(path: Path) -> None:
    """Create the file atomically, unless it exists. Raises OSError."""
    if path.exists():
        return
    secret = f"{secrets.token_hex(SECRET_BYTES)}\n".encode()
    with _temp_file(path, secret) as draft, suppress(FileExistsError):  # another node was faster
        os.link(draft, path)


@contextmanager
def _temp_file(path: Path, content: bytes) -> Iterator[Path]:
    """Yields a file beside ``path`` that is on disk. Raises OSError."""
    draft = path.with_name(f"{path.name}.{secrets.token_hex(8)}")
    try:
        write_new_file(draft, [content])
        yield draft
    finally:
        draft.unlink(missing_ok=True)
