"""Parsing and formatting of host:port addresses."""

import re
from ipaddress import IPv6Address
from typing import Final, NamedTuple

PORT_MAX: Final = 65535
# The resolver refuses a host name with a label that is empty or longer than 63 characters, so no
# member may have such a name.
_HOST_NAME: Final = re.compile(r"(?=.{1,253}\Z)[A-Za-z0-9_-]{1,63}(\.[A-Za-z0-9_-]{1,63})*\.?")
LOOPBACK_HOST: Final = re.compile(r"127\.[\d.]+|::1|localhost")


class Address(NamedTuple):
    """An address in the form that sockets take; ``str`` gives the text that ``parse`` reads."""

    host: str
    port: int

    def __str__(self) -> str:
        return f"[{self.host}]:{self.port}" if ":" in self.host else f"{self.host}:{self.port}"

    @classmethod
    def parse(cls, text: str) -> Address:
        """Parse ``HOST:PORT`` or ``[IPv6]:PORT``. Raises ValueError for anything else."""
        host, _, port = text.strip().rpartition(":")
        if host.startswith("[") and host.endswith("]"):
            host = host[1:-1]
        elif ":" in host:
            raise ValueError("expected HOST:PORT, with an IPv6 host in brackets")
        if not host:
            raise ValueError("expected HOST:PORT")
        return cls(parse_host(host), parse_port(port))


def parse_host(text: str) -> str:
    """Validate and return a host name or IP address. Raises ValueError."""
    if ":" in text:
        try:
            IPv6Address(text)
        except ValueError:
            raise ValueError("expected a host name or an IP address") from None
    elif not _HOST_NAME.fullmatch(text):
        raise ValueError("expected a host name or an IP address")
    return text


def parse_port(text: str) -> int:
    """Parse a port number from 1 to 65535. Raises ValueError."""
    if not re.fullmatch(r"[0-9]{1,5}", text) or not 1 <= int(text) <= PORT_MAX:
        raise ValueError(f"expected a port from 1 to {PORT_MAX}")
    return int(text)
