"""The settings of each process of a node: its name, its own ports, and its share of memory and disk. Pure."""

from __future__ import annotations

from collections import Counter
from collections.abc import Sequence
from dataclasses import replace
from typing import Any, Final

from raftdoc.errors import InvalidSettings
from raftdoc.http.urls import parse_url
from raftdoc.limits import MIB, PORT_MAX
from raftdoc.server.cores.processes import ProcessSlot
from raftdoc.server.setting_values import Address, parse_address
from raftdoc.server.settings import Settings

DIVIDED_SETTINGS: Final = {
    "memory_bytes_max": 1,
    "block_cache_bytes": 16 * MIB,
    "log_cache_bytes": 8 * MIB,
    "search_build_bytes": 64 * MIB,
    "log_bytes_max": 128 * MIB,
    "spill_bytes_max": 1,
    "column_bytes_max": 1,
}
"""The settings that are divided among the processes, with the minimum per process unless the total is lower."""


def derive_process_settings(
    process: ProcessSlot, settings: Settings, process_count: int, *, has_joined: bool = True
) -> Settings:
    """Derive the settings of one process from the node's settings. A size that is not set is not divided."""
    id, step = process.node_id(settings.node), settings.core_port_offset + process.number - 1
    shares: dict[str, Any] = {
        name: max(total // process_count, min(total, least))
        for name, least in DIVIDED_SETTINGS.items()
        if (total := getattr(settings, name)) is not None
    }
    own = replace(
        settings, http=_offset_port(settings.http, step), http_advertise=_process_url(settings, step), **shares
    )
    if process.is_first:
        return own
    peer_advertise = str(_offset_port(parse_address(settings.peer_advertise), step))
    # A driver's cursors and transactions span its connections, so each process has its own MongoDB port. In replica
    # set mode, each node appears as a single member.
    mongo = None if settings.mongo is None or settings.mongo_replica_set else _offset_port(settings.mongo, step)
    audit = settings.audit_file
    return replace(
        own,
        node=id,
        data=process.data_folder(settings.data),
        peer=_offset_port(settings.peer, step),
        peer_advertise=peer_advertise,
        # Contact no peers before joining. They would record the store id of a process that may never join.
        peers={**(settings.peers if has_joined else {}), id: peer_advertise},
        dial={**settings.dial, settings.node: settings.peer_advertise} if has_joined else {},
        join=settings.http_advertise,
        mongo=mongo,
        first_user_file=None,
        audit_file=audit and audit.with_stem(audit.stem + id.removeprefix(settings.node)),
    )


def check_ports(settings: Settings, processes: Sequence[ProcessSlot]) -> None:
    """Raise InvalidSettings if the ports of the processes overlap, or are too high."""
    addresses = [Address(settings.http.host, port) for port in (settings.http.port, settings.ready_port) if port]
    addresses += filter(None, [settings.mongo_shared_address])
    for process in processes:
        own = derive_process_settings(process, settings, len(processes))
        addresses += [each for each in (own.http, own.peer, own.mongo) if each is not None]
    for each, uses in Counter(addresses).items():
        if uses > 1 or each.port > PORT_MAX:
            fault = "twice" if uses > 1 else f"although no port is above {PORT_MAX}"
            raise InvalidSettings(
                f"{len(processes)} processes would use {each} {fault}: choose other ports, or another core_port_offset"
            )


def format_mongo_uri(settings: Settings, processes: Sequence[ProcessSlot]) -> str | None:
    """Return the URI with which a driver spreads its commands over all processes, if they have such ports."""
    if settings.mongo is None or settings.mongo_replica_set:
        return None
    ports = [derive_process_settings(each, settings, len(processes)).mongo for each in processes]
    host = parse_url(settings.http_advertise).host
    hosts = ",".join(str(Address(host, each.port)) for each in ports if each is not None)
    return f"mongodb://{hosts}/{'?tls=true' if settings.tls_cert else ''}"


def _offset_port(of_node: Address, step: int) -> Address:
    return Address(of_node.host, of_node.port + step)


def _process_url(settings: Settings, step: int) -> str:
    url = parse_url(settings.http_advertise)
    if url.prefix or url.port != settings.http.port:
        # A proxy or a mapped port only reaches the shared port.
        return settings.http_advertise
    return f"{'https' if url.is_tls else 'http'}://{Address(url.host, url.port + step)}"
