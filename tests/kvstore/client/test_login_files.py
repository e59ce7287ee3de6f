"""If a client can't use its password or TLS file, the error names the file and the cause."""

from pathlib import Path

import pytest
import trustme
from cryptography.hazmat.primitives import serialization

from kvstore.client.login import Login
from kvstore.errors import AccessError


@pytest.mark.parametrize("encoding", ["utf-16", "utf-16-le", "utf-16-be", "utf-32"])
def test_password_file_that_is_not_utf8_is_rejected(tmp_path: Path, encoding: str) -> None:
    """UTF-16 without a byte order mark decodes as UTF-8, but to a password that nobody can type."""
    path = tmp_path / "password"
    path.write_text("open-sesame\n", encoding=encoding)

    with pytest.raises(AccessError, match="save it as UTF-8"):
        _ = Login(password_file=path).words


def test_tls_key_with_a_passphrase_is_rejected_without_a_prompt(tmp_path: Path) -> None:
    issued = trustme.CA().issue_cert("client")
    certificate, key = tmp_path / "client.pem", tmp_path / "client-key.pem"
    certificate.write_bytes(issued.cert_chain_pems[0].bytes())
    key.write_bytes(
        serialization.load_pem_private_key(issued.private_key_pem.bytes(), None).private_bytes(
            serialization.Encoding.PEM,
            serialization.PrivateFormat.PKCS8,
            serialization.BestAvailableEncryption(b"hush"),
        )
    )

    with pytest.raises(AccessError, match=f"{key} is encrypted with a passphrase"):
        Login(speaks_tls=True, certificate=certificate, key=key)._tls_context()
