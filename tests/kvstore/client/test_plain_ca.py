"""Our clients accept a CA without the key usage extension, which Python refuses by default."""

import ssl

import pytest

from kvstore.client.login import Login
from kvstore.proxy.node_socket import TlsFiles
from kvstore.redis.tls import AsyncSharingConnection
from tests.raft.support.certificates import make_certificates


def context_of_redis(authority, **options):
    connection = AsyncSharingConnection(ssl_ca_certs=str(authority), **options)
    return connection._connection_arguments()["ssl"].context


@pytest.fixture
def authority(tmp_path):
    return make_certificates(tmp_path).authority


@pytest.mark.parametrize(
    "build",
    [
        pytest.param(lambda ca: Login(authority=ca)._tls_context(), id="tools"),
        pytest.param(lambda ca: TlsFiles(ca).load(), id="kv-proxy"),
        pytest.param(context_of_redis, id="kvstore.redis"),
    ],
)
def test_tls_clients_verify_certificates_without_x509_strict_mode(authority, build):
    context = build(authority)

    assert (context.verify_mode, context.check_hostname) == (ssl.CERT_REQUIRED, True)
    assert not context.verify_flags & ssl.VERIFY_X509_STRICT


def test_application_can_enable_x509_strict_mode(authority):
    context = context_of_redis(authority, ssl_include_verify_flags=[ssl.VERIFY_X509_STRICT])

    assert context.verify_flags & ssl.VERIFY_X509_STRICT
