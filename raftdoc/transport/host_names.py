"""The host names of a node and its peers, with their last known addresses, so that a cluster outlives its DNS."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from contextlib import suppress
from typing import Final

from raftdoc.platform.resolver import Resolver
from raftdoc.transport.acceptor import ALL_ADDRESSES

OWN_NAME_PATIENCE_S: Final = 5.0
"""Longer than for a peer's name, because a node that has moved cannot start with its old address."""


class HostNames:
    """One resolver per name, shared by all links to that host. The handshake makes a stale address harmless."""

    def __init__(self, known: Mapping[str, Sequence[str]]) -> None:
        """`known` is the result of `known_addresses` in the node's previous run."""
        self._resolvers = {host: Resolver(host, addresses, outlives_name=True) for host, addresses in known.items()}
        self._listen_hosts = {ALL_ADDRESSES: ALL_ADDRESSES, "localhost": "localhost"}

    def resolver_of(self, host: str) -> Resolver:
        return self._resolvers.setdefault(host, Resolver(host, outlives_name=True))

    def known_addresses(self) -> dict[str, list[str]]:
        return {host: resolver.known for host, resolver in self._resolvers.items() if resolver.known}

    async def choose_listen_host(self, host: str) -> str:
        """Return `host`, or its last known address if DNS fails."""
        if host not in self._listen_hosts:
            resolver = self.resolver_of(host)
            # Without a known address, listening reports the error.
            with suppress(OSError, UnicodeError):
                await resolver.resolve_addresses(OWN_NAME_PATIENCE_S)
            self._listen_hosts[host] = resolver.known[0] if resolver.is_stale else host
        return self._listen_hosts[host]

    def close(self) -> None:
        for resolver in self._resolvers.values():
            resolver.close()
