"""``ClusterSecret``: authenticates a tool at a node's peer port, without any ACL user.

The tool and the node each prove that they know the cluster secret, as when a node joins. The secret
itself is never sent. ``kvstore/manager/node_client.py`` finds the port and parses the reply.
"""

from pathlib import Path
from typing import Final

from kvstore.client.login import Login
from kvstore.node.peers.cluster_secret import REPAIR_CALLER_ID, parse_secrets
from kvstore.settings.address import Address
from kvstore.settings.passwords import why_unreadable
from kvstore.text.progress_reports import ManagerError
from kvstore.version import PROGRAM
from raft.core.membership import Identity, new_id
from raft.transport.admin_requests import send_admin_request
from raft.transport.peer_auth import PeerAuth
from raft.transport.tls import CertificateError, Certificates, TlsFiles

# The name under which this tool introduces itself. A node logs it if the secret is wrong.
_CALLER: Final = "kv-cluster"


class ClusterSecret:
    """Sends admin requests that are authenticated with a copy of the nodes' cluster secret file."""

    def __init__(self, path: Path) -> None:
        """Read the cluster secret from the file at ``path``. Raises ManagerError."""
        self._path = path
        try:
            self._secrets = parse_secrets(path.read_bytes())
        except OSError as error:
            why = why_unreadable(path, error)
            raise ManagerError(f"can't read the cluster secret file {path}: {why}") from None
        except ValueError as error:
            raise ManagerError(f"{path} is no cluster secret file: {error}") from None

    def request(self, peer_address: Address, line: str, tls: Login, timeout_s: float) -> bytes:
        """Send an admin request to a peer port, and return the reply.

        ``tls`` supplies the certificate, key and CA. Its user and password are ignored. Raises
        OSError, FrameError or its subclass PeerAuthError, or ManagerError for a bad TLS file.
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
