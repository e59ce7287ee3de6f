"""The flags of a server with TLS and a password."""

from pathlib import Path

from tests.raft.support.certificates import make_certificates

ADMIN_PASSWORD = "only-for-this-test"


def secure_server(directory: Path) -> tuple[Path, list[str]]:
    """Write certificates and a password file. Return the CA's path and the server's flags."""
    files = make_certificates(directory)
    assert files.authority is not None
    password_file = directory / "password"
    password_file.touch(0o600)
    password_file.write_text(ADMIN_PASSWORD)
    return files.authority, [
        *(f"--password-file={password_file}", f"--tls-ca={files.authority}"),
        *(f"--tls-cert={files.certificate}", f"--tls-key={files.key}"),
    ]
