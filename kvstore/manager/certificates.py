"""Creates and renews TLS certificates, and the CA that signs them.

The directory holds the CA's certificate and key, and a folder for each host with all the files that
its nodes need. Running this again renews the hosts' certificates, and the CA's if it expires soon.
Nodes pick up renewed files without a restart.

    ca.pem, ca-key.pem     the CA. Keep its key on a machine that runs no node
    HOST/ca.pem            copy the folder HOST to that host
    HOST/node.pem, HOST/node-key.pem
    HOST/cluster-secret
    client/...             a certificate and key for clients, in case the nodes require one
"""

import secrets
import socket
from collections.abc import Iterable, Sequence
from datetime import UTC, datetime, timedelta
from ipaddress import ip_address
from pathlib import Path
from typing import Final

from cryptography import x509
from cryptography.hazmat.primitives import hashes, serialization
from cryptography.hazmat.primitives.asymmetric import ec
from cryptography.hazmat.primitives.asymmetric.types import PrivateKeyTypes
from cryptography.x509.oid import ExtendedKeyUsageOID, NameOID

from kvstore.text.progress_reports import ManagerError, Report
from raft.storage.disk import write_atomically

AUTHORITY_DAYS: Final = 3650
CERTIFICATE_DAYS: Final = 397  # Some clients refuse certificates that are valid for longer.
CLIENT: Final = "client"


def write_certificates(directory: Path, hosts: Sequence[str], report: Report = print) -> None:
    """Write or renew the certificates of these hosts.

    If ``hosts`` is empty, renew all certificates in the directory. If it has none, create them for
    localhost.
    """
    directory.mkdir(mode=0o700, parents=True, exist_ok=True)
    certificate, key = _load_or_create_ca(directory, report)
    secret = directory / "cluster-secret"
    if not secret.exists():
        # Each host's subdirectory has a copy of the cluster secret, so reuse one if possible. With
        # a new secret, updated nodes could not authenticate to nodes that still have the old one.
        copy = min(directory.glob("*/cluster-secret"), default=None)
        content = copy.read_bytes() if copy else f"{secrets.token_hex(32)}\n".encode()
        write_atomically(secret, content)
    here = ("localhost", "127.0.0.1", "::1")
    there = sorted(path.parent.name for path in directory.glob("*/node.pem"))
    for name in (*(hosts or there or ["localhost"]), CLIENT):
        folder = directory / name
        folder.mkdir(mode=0o700, exist_ok=True)
        own = [] if name == CLIENT else [name, *here]
        if name == "localhost":
            own.append(socket.gethostname())
        signed, signed_key = _issue_certificate(name, own, certificate, key)
        stem = "client" if name == CLIENT else "node"
        write_atomically(folder / f"{stem}-key.pem", _pem_of(signed_key))
        write_atomically(folder / f"{stem}.pem", signed.public_bytes(serialization.Encoding.PEM))
        write_atomically(folder / "ca.pem", (directory / "ca.pem").read_bytes())
        if name != CLIENT:
            write_atomically(folder / "cluster-secret", secret.read_bytes())
        until = signed.not_valid_after_utc.date()
        report(f"{folder} holds the certificate of {name}, valid until {until}.")


def _load_or_create_ca(
    directory: Path, report: Report
) -> tuple[x509.Certificate, ec.EllipticCurvePrivateKey]:
    """Load the CA, create it, or renew it if a certificate signed now would outlive it.

    A renewed CA keeps its name and key. So old and new certificates work together until the old CA
    expires, and hosts can be updated in any order.
    """
    certificate_path, key_path = directory / "ca.pem", directory / "ca-key.pem"
    # After a renewal, the old CA certificate stays in ca.pem. Clients may still trust only the old
    # one, so nodes need its expiry date to warn in time.
    former = b""
    if certificate_path.exists():
        try:
            key = serialization.load_pem_private_key(key_path.read_bytes(), None)
            before = x509.load_pem_x509_certificate(certificate_path.read_bytes())
            if not isinstance(key, ec.EllipticCurvePrivateKey):
                raise TypeError("this program signs with keys of elliptic curves only")
        except (OSError, ValueError, TypeError) as error:
            raise ManagerError(
                f"{certificate_path} exists, but its key is missing ({key_path}), or one of them can't be used: {error}"
            ) from None
        now, begins, ends = (
            datetime.now(UTC),
            before.not_valid_before_utc,
            before.not_valid_after_utc,
        )
        if begins <= now and ends > now + timedelta(days=CERTIFICATE_DAYS):
            return before, key
        if before.issuer != before.subject:
            if ends > now:
                return before, key
            raise ManagerError(
                f"{certificate_path} expired on {ends.date()}: ask its issuer to renew it"
            )
        certificate = _self_signed(before.subject, key)
        if begins <= now < ends:
            former = before.public_bytes(serialization.Encoding.PEM)
        since = (
            f"expires on {ends.date()}: before that"
            if begins <= now
            else f"is valid only from {begins.date()}:"
        )
        report(
            f"{certificate_path} is renewed. The old one {since} all nodes and clients need the new "
            "one."
        )
    elif key_path.exists():
        raise ManagerError(
            f"{key_path} exists, but {certificate_path} is missing. Copy that file back from a "
            "host's folder. To create a new CA instead, move the key away"
        )
    else:
        key = ec.generate_private_key(ec.SECP256R1())
        certificate = _self_signed(_common_name("KV store authority"), key)
        write_atomically(key_path, _pem_of(key))
        report(f"{certificate_path} is the certificate of a new CA.")
        report(
            f"Keep {key_path} in a safe place, not on a node: you need it to renew certificates "
            "and to add machines."
        )
    write_atomically(
        certificate_path, certificate.public_bytes(serialization.Encoding.PEM) + former
    )
    return certificate, key


def _self_signed(name: x509.Name, key: ec.EllipticCurvePrivateKey) -> x509.Certificate:
    return (
        _certificate_builder(name, name, key, AUTHORITY_DAYS)
        .add_extension(x509.BasicConstraints(ca=True, path_length=0), critical=True)
        .add_extension(_key_usage(signs_certificates=True), critical=True)
        .add_extension(x509.SubjectKeyIdentifier.from_public_key(key.public_key()), critical=False)
        .sign(key, hashes.SHA256())
    )


def _issue_certificate(
    name: str,
    own: Iterable[str],
    authority: x509.Certificate,
    authority_key: ec.EllipticCurvePrivateKey,
) -> tuple[x509.Certificate, ec.EllipticCurvePrivateKey]:
    key = ec.generate_private_key(ec.SECP256R1())
    usages = [ExtendedKeyUsageOID.CLIENT_AUTH, ExtendedKeyUsageOID.SERVER_AUTH]
    left = authority.not_valid_after_utc - datetime.now(UTC)
    identifier = x509.AuthorityKeyIdentifier.from_issuer_public_key(authority_key.public_key())
    builder = (
        _certificate_builder(
            _common_name(name), authority.subject, key, min(CERTIFICATE_DAYS, left.days)
        )
        .add_extension(x509.BasicConstraints(ca=False, path_length=None), critical=True)
        .add_extension(_key_usage(signs_certificates=False), critical=True)
        .add_extension(x509.ExtendedKeyUsage(usages), critical=False)
        .add_extension(identifier, critical=False)
    )
    if names := [_general_name(each) for each in dict.fromkeys(own)]:
        builder = builder.add_extension(x509.SubjectAlternativeName(names), critical=False)
    return builder.sign(authority_key, hashes.SHA256()), key


def _certificate_builder(
    subject: x509.Name, issuer: x509.Name, key: ec.EllipticCurvePrivateKey, days: float
) -> x509.CertificateBuilder:
    now = datetime.now(UTC)
    return (
        x509.CertificateBuilder()
        .subject_name(subject)
        .issuer_name(issuer)
        .public_key(key.public_key())
        .serial_number(x509.random_serial_number())
        .not_valid_before(now - timedelta(days=1))  # the clock of another host may be behind
        .not_valid_after(now + timedelta(days=days))
    )


def _key_usage(*, signs_certificates: bool) -> x509.KeyUsage:
    return x509.KeyUsage(
        digital_signature=not signs_certificates,
        key_cert_sign=signs_certificates,
        crl_sign=signs_certificates,
        content_commitment=False,
        key_encipherment=False,
        data_encipherment=False,
        key_agreement=False,
        encipher_only=False,
        decipher_only=False,
    )


def _common_name(text: str) -> x509.Name:
    return x509.Name([x509.NameAttribute(NameOID.COMMON_NAME, text[:64])])


def _general_name(text: str) -> x509.GeneralName:
    try:
        return x509.IPAddress(ip_address(text))
    except ValueError:
        return x509.DNSName(text)


def _pem_of(key: PrivateKeyTypes) -> bytes:
    return key.private_bytes(
        serialization.Encoding.PEM,
        serialization.PrivateFormat.PKCS8,
        serialization.NoEncryption(),
    )
