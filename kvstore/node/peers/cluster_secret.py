"""The cluster secret, which all nodes share and use to authenticate each other.

Without ``--cluster-secret-file``, all nodes of one user on one host use the same file, which the
first of them creates. A node records that file's path and content in its data directory. So it
still finds its secret when sudo or cron starts it with another home directory. A new node consults
the records of the nodes whose data directories are next to its own.

Each line of the file is a secret. A node authenticates with the first, and accepts all. So a secret
is rotated in three steps, each of which is finished on all nodes before the next: add the new
secret as the second line, then put it first, then remove the old one. The file is reloaded when it
changes.
"""

import codecs
import logging
import os
import secrets
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import Final

from raft.storage.disk import sync_directory, write_new_file
from raft.util.text_file import NOT_UTF8

log = logging.getLogger(__name__)

SECRET_BYTES: Final = 32
SECRET_CHARS_MIN: Final = 16  # the minimum length of a hand-written secret

# A node without --cluster-secret-file keeps these two files in its data directory.
PATH_FILE: Final = "cluster-secret-path"  # holds the path of the secret file
COPY_FILE: Final = "cluster-secret"  # a copy, in case the secret file is lost
# The caller id that a tool uses when it repairs an ACL user. No other id may change users.
#
# A separate id limits relay attacks. Each caller proves that it knows the cluster secret, to
# whoever answers at a member's address. An impostor at that address could forward the proof to a
# real member, and so act as the caller. But the proof includes the caller id. So the proof from an
# ordinary request does not let the impostor change users.
REPAIR_CALLER_ID: Final = "f" * 16


class SecretFileError(Exception):
    """The file can't be used. The text says what to do."""


def default_paths() -> list[Path]:
    """Return the default paths of the secret file for this user, in order of preference.

    The fallback in /var/tmp is for services and containers, which often have no writable home
    directory.
    """
    directories = [Path(f"/var/tmp/kv-store-{os.getuid()}")]
    with suppress(RuntimeError):
        directories.insert(0, Path.home() / ".kv-store")
    return [directory / "cluster-secret" for directory in directories]


class SecretFile:
    """The cluster secret file, reloaded when it changes."""

    def __init__(self, given: Path | None, data_dir: Path) -> None:
        """Open the ``given`` file, or else find or create the default one. Raises SecretFileError."""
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
        """Return all secrets that this node accepts. The first is the one that it uses itself.

        If the file can't be read at the moment, returns the secrets that were last read from it.
        """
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
        """Save the secret and its path in the data directory, once the cluster has accepted it."""
        self.secrets()
        content, path = self._content, self.path.absolute()
        if content is None or content == self._recorded or self._is_given:
            return
        self._recorded = content
        # Always overwrite the recorded path, even if the original file is gone and ``path`` is the
        # node's own copy. The node must forget the original location, because another cluster's
        # secret may appear there later.
        records = {COPY_FILE: content, PATH_FILE: os.fsencode(path)}
        try:
            for name, text in records.items():
                record = self._data_dir.absolute() / name
                if record != path:
                    with _temp_file(record, text) as draft:
                        draft.replace(record)
            sync_directory(self._data_dir)
        except OSError as error:
            log.warning("can't record where the cluster secret is: %s", error)


def check_secret_file(given: Path | None, data_dir: Path) -> None:
    """Raise SecretFileError if ``SecretFile`` would find an unusable file. Creates no file."""
    path = _known_secret_path(given, data_dir)
    if path is None:
        path = default_paths()[0]
        try:
            _check_owner(path.parent)
            _check_owner(path)
        except OSError:
            # A missing or inaccessible default file is not an error. A starting node would create
            # the file, or try the next default path.
            return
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
    """Return the secrets in a secret file. Raises ValueError.

    The node authenticates itself with the first secret, and accepts any of them from others.
    """
    if content.startswith((codecs.BOM_UTF16_LE, codecs.BOM_UTF16_BE)):
        raise ValueError(NOT_UTF8)
    lines = content.removeprefix(codecs.BOM_UTF8).splitlines()
    found = tuple(filter(None, map(bytes.strip, lines)))
    if not found or min(map(len, found)) < SECRET_CHARS_MIN:
        raise ValueError(f"a secret needs at least {SECRET_CHARS_MIN} characters")
    # A secret is bytes and is never decoded, so a node signs with the byte order mark (BOM) if its
    # file has one. Nodes of level 11 expect that. Accept the first secret both with and without a
    # BOM, so that nodes work together even if only some of their files have one.
    marked = codecs.BOM_UTF8 + found[0]
    return (marked, *found) if content.startswith(codecs.BOM_UTF8) else (*found, marked)


class PeerAuthPolicy:
    """Records whether peers must authenticate with the cluster secret.

    Authentication is optional only in data that was written at level 1, which had no secret. A log
    entry then makes it mandatory.

    The rule is also kept in a marker file, because a restarted node accepts peers' connections
    before it has replayed that log entry.
    """

    def __init__(self, data_dir: Path) -> None:
        self._flag_file = data_dir / "proofs-needed"
        self._is_required = False

    def require(self) -> None:
        """Require authentication from now on, also after a power loss. Raises OSError."""
        if not self.is_required():
            self._flag_file.touch()
            sync_directory(self._flag_file.parent)

    def is_required(self) -> bool:
        """Whether peers must authenticate. Any thread may call this."""
        self._is_required = self._is_required or self._flag_file.exists()
        return self._is_required


def _known_secret_path(given: Path | None, data_dir: Path) -> Path | None:
    return given or _recorded_secret_path(data_dir) or _sibling_recorded_path(data_dir)


def _recorded_secret_path(data_dir: Path) -> Path | None:
    """Return the path of the secret file that the node has recorded in ``data_dir``.

    If that file can't be read, return the node's copy in ``data_dir``, or None if there is none.
    """
    copy = data_dir / COPY_FILE
    try:
        path = Path(os.fsdecode((data_dir / PATH_FILE).read_bytes()))
    except OSError:
        path = copy
    return next((each for each in (path, copy) if os.access(each, os.R_OK)), None)


def _sibling_recorded_path(data_dir: Path) -> Path | None:
    """Return the secret file used by a node whose data directory is next to this one, or None.

    This reads all neighboring directories, and one of them may hang. So call it only as a last
    resort, if this node has not recorded a secret file itself.
    """
    parent = data_dir.parent
    if not parent.is_dir() or parent.stat().st_mode & 0o002:
        # Don't trust a parent directory that anyone can write to. An attacker could create a fake
        # data directory in it, and so choose our secret.
        return None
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
    # As a last resort, use the data directory. Anyone who can write there controls the node anyway.
    path = data_dir / COPY_FILE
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
    """Raise PermissionError if another user may have planted this path, as anyone can in /var/tmp."""
    link, status = path.lstat(), path.stat()
    if {link.st_uid, status.st_uid} != {os.getuid()}:
        raise PermissionError(f"{path} belongs to another user")
    if status.st_mode & 0o002:
        raise PermissionError(f"every user can write to {path}")


def _create_secret_file(path: Path) -> None:
    """Create the file atomically and durably, unless it exists. Raises OSError."""
    if path.exists():
        return
    secret = f"{secrets.token_hex(SECRET_BYTES)}\n".encode()
    with _temp_file(path, secret) as draft, suppress(FileExistsError):  # another node was faster
        os.link(draft, path)
    sync_directory(path.parent)
    # The file's directory may be new too. A user who may not list its parent can't sync that.
    with suppress(PermissionError):
        sync_directory(path.parent.parent)


@contextmanager
def _temp_file(path: Path, content: bytes) -> Iterator[Path]:
    """Write ``content`` durably to a temporary file beside ``path``, and yield its path.

    The file is removed afterwards. Raises OSError.
    """
    draft = path.with_name(f"{path.name}.{secrets.token_hex(8)}")
    try:
        write_new_file(draft, [content])
        yield draft
    finally:
        draft.unlink(missing_ok=True)
