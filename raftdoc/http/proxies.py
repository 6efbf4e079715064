"""Finds the address of a client behind trusted proxies, from `X-Forwarded-For`."""

from __future__ import annotations

import re
from ipaddress import IPv4Address, IPv4Network, IPv6Address, IPv6Network, ip_address
from typing import Final, TypeAlias

Networks: TypeAlias = frozenset[IPv4Network | IPv6Network]

_ADDRESS_WITH_PORT: Final = re.compile(r"\[(.+)\](?::\d+)?|([\d.]+):\d+")


def find_forwarded_address(peer: str, forwarded_for: str, trusted: Networks) -> str:
    """Return the address for which a trusted proxy sends a request, or "" if `peer` is not such a proxy.

    Each proxy appends the address that it was called from. So the rightmost untrusted address is the client's, and the
    client may have made up those before it. If an entry is not an address, the proxy that wrote it is returned.
    """
    found = ""
    for entry in reversed([*forwarded_for.split(","), peer]):
        address = _parse_address(entry.strip())
        if address is None:
            break
        if not any(address in network for network in trusted):
            return found and str(address)
        found = str(address)
    return found


def _parse_address(entry: str) -> IPv4Address | IPv6Address | None:
    """Parse an IP address, without the port or interface that some proxies add. Return None if it is not one."""
    if match := _ADDRESS_WITH_PORT.fullmatch(entry):
        entry = match[1] or match[2]
    try:
        address = ip_address(entry.partition("%")[0])
    except ValueError:
        return None
    return (address.ipv4_mapped if isinstance(address, IPv6Address) else None) or address
