"""Lookups of host names while DNS hangs or fails."""

from __future__ import annotations

import asyncio
import socket
import threading
from typing import Any

import pytest

from raftdoc.platform.resolver import Resolver

FOUND = [(socket.AF_INET, socket.SOCK_STREAM, 0, "", ("192.0.2.1", 0))]


async def test_names_that_hang_delay_no_other_name(monkeypatch: pytest.MonkeyPatch) -> None:
    is_released = threading.Event()

    def getaddrinfo(host: str, *_: Any, **__: Any) -> list[Any]:
        if host != "quick.test":
            is_released.wait()
        return FOUND

    monkeypatch.setattr(socket, "getaddrinfo", getaddrinfo)
    # asyncio's pool has at most 32 threads.
    hung = [asyncio.create_task(Resolver(f"db{number}.test").resolve_addresses(1)) for number in range(40)]
    try:
        assert await asyncio.create_task(Resolver("quick.test").resolve_addresses(1)) == ["192.0.2.1"]
        assert not any(task.done() for task in hung)
    finally:
        is_released.set()
        await asyncio.gather(*hung)


async def test_last_address_outlives_an_outage_of_dns_but_not_the_removal_of_the_name(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    """A client sends its credentials first, and the address of a removed name may belong to someone else by now."""
    codes = [socket.EAI_AGAIN, socket.EAI_NONAME]

    def getaddrinfo(*_: Any, **__: Any) -> list[Any]:
        raise socket.gaierror(codes.pop(0), "no address")

    monkeypatch.setattr(socket, "getaddrinfo", getaddrinfo)
    resolver = Resolver("db.test", ["192.0.2.1"])
    assert await resolver.resolve_addresses(60) == ["192.0.2.1"]
    with pytest.raises(socket.gaierror):
        await resolver.resolve_addresses(60)
