"""Stands in for the pods' network, the cluster's DNS and kube-proxy. It enforces no NetworkPolicy.

Each pod has a network namespace, and a new address. The test's own namespace routes between them.
Addresses and rules follow the EndpointSlices of the real controller.
"""

from __future__ import annotations

import enum
import ipaddress
import itertools
import socket
import struct
import threading
import time
from contextlib import suppress
from dataclasses import dataclass

from tests.project.kubernetes.images import run

DNS_TTL_S = 5  # CoreDNS's default, for answers and denials


class Dns(enum.Enum):
    WORKS = enum.auto()
    FAILS = enum.auto()  # SERVFAIL, as from a CoreDNS without its API server
    IS_SILENT = enum.auto()  # each look-up waits for the resolver's timeouts


@dataclass(frozen=True)
class Family:
    gateway: str  # also the DNS server; the pods' addresses follow it
    pods: str
    services: str
    nftables: str
    record_type: int
    socket_family: int


IPV4 = Family("10.244.0.1", "10.244.0.0/16", "10.96.0.0/16", "ip", 1, socket.AF_INET)
IPV6 = Family("fd00:244::1", "fd00:244::/64", "fd00:96::/112", "ip6", 28, socket.AF_INET6)


class Network:
    def __init__(self, family):
        assert [name for _, name in socket.if_nameindex()] == ["lo"], "run `make kubernetes`"
        self.family, self.dns = family, Dns.WORKS
        self._numbers = itertools.count(1)
        self._records, self._cache, self._rules = {}, {}, ""
        _shell(f"""ip link set lo up; ip addr replace {family.gateway} dev lo
            ip route replace blackhole {family.pods}; ip route replace {family.services} dev lo
            cd /proc/sys/net; echo 1 > ipv4/ip_forward; echo 1 > ipv6/conf/all/forwarding
            echo 0 > ipv6/conf/default/accept_dad""")
        self._socket = socket.socket(family.socket_family, socket.SOCK_DGRAM)
        self._socket.bind((family.gateway, 53))
        threading.Thread(target=self._serve_dns, name="dns", daemon=True).start()

    def connect(self):
        """The name of a new network namespace, and its address."""
        number, gateway = next(self._numbers), self.family.gateway
        name, address = f"pod{number}", str(ipaddress.ip_address(gateway) + number)
        no_dad = "nodad" if self.family is IPV6 else ""
        _shell(f"""ip netns add {name}; ip link add {name} type veth peer name eth0 netns {name}
            ip link set {name} up; ip addr add {gateway} dev {name} {no_dad}
            ip route add {address} dev {name}
            ip -n {name} link set lo up; ip -n {name} link set eth0 up
            ip -n {name} addr add {address} dev eth0 {no_dad}
            ip -n {name} route add {gateway} dev eth0; ip -n {name} route add default via {gateway}""")
        return name, address

    def unplug(self, name):
        """Drop its packets, so that no peer learns of the end of a connection."""
        _shell(f"ip link set {name} down")

    def disconnect(self, name):
        _shell(f"ip link del {name}; ip netns del {name}")

    def resolv_conf(self, namespace):
        search = f"{namespace}.svc.cluster.local svc.cluster.local cluster.local"
        return f"search {search}\nnameserver {self.family.gateway}\noptions ndots:5\n"

    def update(self, services, slices):
        records, rules, ip = {}, [], self.family.nftables
        for service in services:
            meta, address = service["metadata"], service["spec"]["clusterIP"]
            name = f"{meta['name']}.{meta['namespace']}.svc.cluster.local"
            ready = {
                endpoint["addresses"][0]: endpoint.get("hostname")
                for each in slices
                if any(o["uid"] == meta["uid"] for o in each["metadata"].get("ownerReferences", ()))
                for endpoint in each.get("endpoints") or ()
                if endpoint["conditions"].get("ready")
            }
            if address == "None":
                records |= {f"{host}.{name}": [pod] for pod, host in ready.items()}
            if address != "None" or ready:
                records[name] = [*ready] if address == "None" else [address]
            if address != "None" and ready:
                pods = ", ".join(f"{number} : {pod}" for number, pod in enumerate(ready))
                choice = f"numgen random mod {len(ready)} map {{ {pods} }}"
                rules.append(f"{ip} daddr {address} dnat to {choice};")
        self._records = records
        text = f"""flush ruleset
            table {ip} services {{
                chain pods {{ type nat hook prerouting priority -100; {" ".join(rules)} }}
                chain no_pod {{
                    type filter hook forward priority 0
                    {ip} daddr {self.family.services} meta l4proto tcp reject with tcp reset
                }}
            }}\n"""
        if text != self._rules:
            run("nft", "-f", "-", stdin=text.encode())
            self._rules = text

    def _serve_dns(self):
        while True:
            query, client = self._socket.recvfrom(512)
            if self.dns is not Dns.IS_SILENT:
                with suppress(OSError):  # the pod is gone
                    self._socket.sendto(self._answer(query), client)

    def _answer(self, query):
        """Source: RFC 1035, 4.1."""
        end, labels = 12, []
        while length := query[end]:
            labels.append(query[end + 1 : end + 1 + length].decode().lower())
            end += 1 + length
        name, (kind,) = ".".join(labels), struct.unpack_from(">H", query, end + 1)
        question = query[12 : end + 5]
        if self.dns is Dns.FAILS:
            return query[:2] + struct.pack(">5H", 0x8182, 1, 0, 0, 0) + question
        if name not in self._cache or self._cache[name][0] < time.monotonic():
            self._cache[name] = time.monotonic() + DNS_TTL_S, self._records.get(name)
        addresses = self._cache[name][1]
        answers = [
            struct.pack(">HHHIH", 0xC00C, kind, 1, DNS_TTL_S, len(packed)) + packed
            for packed in (ipaddress.ip_address(each).packed for each in addresses or ())
            if kind == self.family.record_type
        ]
        flags = 0x8580 if addresses else 0x8583  # no such name
        header = query[:2] + struct.pack(">5H", flags, 1, len(answers), 0, 0)
        return header + question + b"".join(answers)


def _shell(script):
    run("sh", "-ec", script)
