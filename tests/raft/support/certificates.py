"""Creates a test CA, and a certificate for localhost that this CA has signed."""

from datetime import datetime
from pathlib import Path

import trustme

from raft.transport.tls import TlsFiles


def make_certificates(
    directory: Path, begins: datetime | None = None, ends: datetime | None = None
) -> TlsFiles:
    """Write the certificate, key and CA files. ``begins`` and ``ends`` limit the validity."""
    authority = trustme.CA()
    signed = authority.issue_cert("127.0.0.1", "localhost", not_before=begins, not_after=ends)
    files = TlsFiles(directory / "node.pem", directory / "node-key.pem", directory / "ca.pem")
    assert files.authority is not None
    authority.cert_pem.write_to_path(files.authority)
    signed.private_key_pem.write_to_path(files.key)
    files.certificate.write_bytes(b"".join(pem.bytes() for pem in signed.cert_chain_pems))
    return files
