"""The services around a cluster: a DNS server and a slow link on the client's host, and nginx on its own."""

from __future__ import annotations

import asyncio
import socket
import struct
from collections.abc import Callable, Mapping
from contextlib import closing, suppress
from pathlib import Path
from threading import Thread
from typing import Final

from jepsen_lite.network.hosts import SimulatedHosts
from jepsen_lite.network.nodes import ADDRESSES, CLIENT, PROXY, request, require

NGINX_EXAMPLE: Final = Path(__file__).parents[3] / "examples/deploy/nginx/nginx.conf"
BEHIND_PROXY: Final = ("--trusted-proxies", ADDRESSES[PROXY], "--ready-port", "8180")
"""The settings that docs/operate/deploy.md prescribes for nodes behind a proxy."""

RECORD_TYPES: Final = {socket.AF_INET: 1, socket.AF_INET6: 28}
DNS_HEADER_BYTES: Final = 12
FOUND, NO_SUCH_NAME = 0x8180, 0x8183
NAME_OF_QUESTION: Final = 0xC00C
"""A pointer to the name after the header."""


def run_in_background(work: Callable[[], object]) -> None:
    Thread(target=work, daemon=True).start()


def start_nginx(hosts: SimulatedHosts) -> None:
    """Run the example configuration on the proxy's host. Only the locations of nginx's own files are changed."""
    home = hosts.home(PROXY)
    kinds = ("client_body", "proxy", "fastcgi", "uwsgi", "scgi")
    files = "access_log off; " + "".join(f"{kind}_temp_path {home}; " for kind in kinds)
    (home / "nginx.conf").write_text(NGINX_EXAMPLE.read_text().replace("\nhttp {", "\nhttp { " + files))
    alone = f"daemon off; master_process off; pid {home}/pid;"
    hosts.start(PROXY, "nginx", "-e", "stderr", "-c", str(home / "nginx.conf"), "-g", alone, errors=home / "log")
    require("nginx serves", lambda: request(PROXY, "GET", "/readyz").status == 200)


class NameServer:
    """The DNS server of all hosts. Set `is_down` to make it ignore all queries."""

    def __init__(
        self, hosts: SimulatedHosts, records: Mapping[str, list[str]], own_address: str = ADDRESSES[CLIENT]
    ) -> None:
        """`records` has the addresses of each name, which must be of the same family as `own_address`."""
        self.is_down = False
        self._records = records
        self._socket = socket.socket(socket.AF_INET6 if ":" in own_address else socket.AF_INET, socket.SOCK_DGRAM)
        self._socket.bind((own_address, 53))
        hosts.set_name_server(own_address)
        run_in_background(self._serve)

    def _serve(self) -> None:
        while True:
            query, sender = self._socket.recvfrom(512)
            if not self.is_down:
                self._socket.sendto(self._build_response(query), sender)

    def _build_response(self, query: bytes) -> bytes:
        """Source: RFC 1035, 4.1."""
        labels, at = [], DNS_HEADER_BYTES
        while length := query[at]:
            labels.append(query[at + 1 : at + 1 + length].decode())
            at += 1 + length
        name, record_type, family = ".".join(labels), int.from_bytes(query[at + 1 : at + 3]), self._socket.family
        addresses = self._records.get(name, []) if record_type == RECORD_TYPES[family] else []
        values = [socket.inet_pton(family, address) for address in addresses]
        header = query[:2] + struct.pack("!5H", FOUND if name in self._records else NO_SUCH_NAME, 1, len(values), 0, 0)
        records = [struct.pack("!3HIH", NAME_OF_QUESTION, record_type, 1, 5, len(value)) + value for value in values]
        return b"".join([header, query[DNS_HEADER_BYTES : at + 5], *records])


class DelayingRelay:
    """Relays TCP connections, and delays each direction by `delay_s`. Not every kernel can delay packets."""

    def __init__(self, destinations: Mapping[int, tuple[str, int]]) -> None:
        """`destinations` maps each local port to an address and a port."""
        self.delay_s = 0.0
        self._destinations = destinations
        run_in_background(lambda: asyncio.run(self._serve()))

    async def _serve(self) -> None:
        servers = [await asyncio.start_server(self._relay, ADDRESSES[CLIENT], port) for port in self._destinations]
        await asyncio.gather(*(server.serve_forever() for server in servers))

    async def _relay(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        # The TCP handshake with the relay was immediate. One over the slow link would take a round trip.
        await asyncio.sleep(2 * self.delay_s)
        with closing(writer), suppress(OSError):
            destination = self._destinations[writer.get_extra_info("sockname")[1]]
            far_reader, far_writer = await asyncio.open_connection(*destination)
            await asyncio.gather(self._forward(reader, far_writer), self._forward(far_reader, writer))

    async def _forward(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        def write(data: bytes) -> None:
            if not writer.is_closing():
                writer.write(data)

        with suppress(OSError):
            while data := await reader.read(65536):
                asyncio.get_running_loop().call_later(self.delay_s, write, data)
        await asyncio.sleep(self.delay_s)
        writer.close()
