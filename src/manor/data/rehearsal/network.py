"""The private network of a rehearsal: a bridge in a namespace of its own, with no link to the node and no route out.

Each service has a namespace on that bridge, so two can listen on the same port. All of it ends with this process and
the containers.
"""

from __future__ import annotations

import asyncio
import ipaddress
import threading
from collections.abc import Mapping, Sequence
from typing import Final

from manor.host.kernel import namespaces, netlink
from manor.lithos.network import dns, dns_resolver
from manor.lithos.network.links import INNER_LINK, set_container_defaults

_BRIDGE: Final = "rehearsal"
_PREFIX_LENGTH: Final = 16


class PrivateNetwork:
    """Members are services and migrations, by name. Methods raise OSError, and any thread may call them."""

    def __init__(self, addresses: str, groups: Mapping[str, str], host_names: Mapping[str, Sequence[str]]) -> None:
        """Members of the same one of `groups` share a namespace. `addresses` is a range of at least 65,536."""
        first = ipaddress.IPv4Network(addresses)[2]
        numbers = {group: number for number, group in enumerate(dict.fromkeys(groups.values()))}
        self.addresses = {member: str(first + numbers[group]) for member, group in groups.items()}
        self.hosts = {name: self.addresses[service] for service, names in host_names.items() for name in names}
        # A service's own name counts before another's alias.
        self.hosts |= {service: self.addresses[service] for service in host_names}
        self._records = dns.Records(dns.Zone(self.hosts, {f"tasks.{name}": [one] for name, one in self.hosts.items()}))
        self._namespaces: dict[str, int] = {}
        self._lock = threading.Lock()
        self._switch = namespaces.new_network_namespace()
        namespaces.in_network_namespace(self._switch, lambda: netlink.create_bridge(_BRIDGE))
        self._loop = asyncio.new_event_loop()
        threading.Thread(target=self._loop.run_forever, name="dns", daemon=True).start()

    def namespace_of(self, member: str) -> int:
        """Return a member's network namespace. It is the same for each container that takes the member's place."""
        address = self.addresses[member]
        with self._lock:
            if address not in self._namespaces:
                self._namespaces[address] = self._connect(address, f"port{len(self._namespaces)}")
            return self._namespaces[address]

    def _connect(self, address: str, port: str) -> int:
        namespace = namespaces.new_network_namespace()
        namespaces.in_network_namespace(self._switch, lambda: netlink.create_veth(port, INNER_LINK, namespace, _BRIDGE))
        netlink.configure(namespace, INNER_LINK, f"{address}/{_PREFIX_LENGTH}")

        def serve_names() -> None:
            set_container_defaults()
            dns_resolver.redirect_queries()
            # Without upstream servers, a query for any other name fails at once.
            sockets = dns_resolver.listen()
            self._loop.call_soon_threadsafe(dns_resolver.Resolver, namespace, sockets, lambda: self._records, ())

        namespaces.in_network_namespace(namespace, serve_names)
        return namespace
