"""``ClusterSecret``: lets a tool in at a node's peer port, whatever the users are.

The tool proves the secret as a joining node does, and the node proves it in turn. The secret itself
never travels. ``kvstore/manager/node_client.py`` finds the port and reads the reply.
"""

from __future__ import annotations

from pathlib import Path
from typing import Final

from kvstore.client.login import Login
from kvstore.peers.cluster_secret import REPAIR_CALLER_ID, parse_secrets
from kvstore.settings.address import Address
from kvstore.settings.passwords import why_unreadable
from kvstore.text.progress_reports import ManagerError
from kvstore.version import PROGRAM
from raft.core.membership import Identity, new_id
from raft.transport.admin_requests import send_admin_request
from raft.transport.peer_auth import PeerAuth
from raft.transport.tls import CertificateError, Certificates, TlsFiles

_CALLER: Final = "kv-cluster"  # as the nodes' logs name a caller with a wrong secret


class ClusterSecret:
    """The secrets in a copy of the nodes' cluster secret file."""

    def __init__(self, path: Path) -> None:
        """Read the file. Raises ManagerError."""
        self._path = path
        try:
            self._secrets = parse_secrets(path.read_bytes())
        except OSError as error:
            why = why_unreadable(path, error)
            raise ManagerError(f"can't read the cluster secret file {path}: {why}") from None
        except ValueError as error:
            raise ManagerError(f"{path} is no cluster secret file: {error}") from None

    def request(self, peer_address: Address, line: str, tls: Login, timeout_s: float) -> bytes:
        """Send an admin request with the TLS files of ``tls``, and return the reply.

        Raises OSError, FrameError, its subclass PeerAuthError, or ManagerError for a bad TLS file.
        """
        certificates = None
        if tls.certificate is not None:
            files = TlsFiles(tls.certificate, tls.key or tls.certificate, tls.authority)
            try:
                certificates = Certificates(files)
            except CertificateError as error:
                raise ManagerError(f"{error} (see KV_TLS_CA, KV_TLS_CERT and KV_TLS_KEY)") from None
        auth = PeerAuth(
            lambda: self._secrets, certificates=certificates, hint=f" than {self._path}"
        )
        me = Identity("", REPAIR_CALLER_ID if line.startswith("ACL ") else new_id(), _CALLER)
        return send_admin_request(
            me, new_id(), PROGRAM, peer_address, line, auth, timeout_s=timeout_s
        )
