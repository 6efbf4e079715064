"""Gateway connections: a client that violates the protocol loses only its own, and the log says why."""

from __future__ import annotations

import asyncio
import struct
from random import Random
from typing import Any

import bson
import pytest
import uvloop
from pymongo.errors import BulkWriteError, OperationFailure, WriteError

from raftdoc.gateway.connection import PIPELINED_BYTES_MAX, PRE_LOGIN_BYTES_MAX, GatewayConnection
from raftdoc.gateway.protocol.framing import BadFrame
from raftdoc.gateway.request.command import ConnectionSession
from raftdoc.gateway.server import TLS_REQUIRED_MESSAGE, GatewayServer
from raftdoc.gateway.settings import GatewaySettings
from raftdoc.limits import DOCUMENT_BYTES_MAX, MONGO_MESSAGE_BYTES_MAX
from raftdoc.telemetry.metrics import Registry
from raftdoc.transport.client_listener import ClientTls
from tests.database.world import InProcessCluster
from tests.support.certificates import Certificates

from .users import add_user
from .wire import TIMEOUT_S, WireClient, body_section, frame_message, op_msg

HELLO_OF_TLS = bytes.fromhex("16030100f6010000f20303") + bytes(range(100))
PING = {"ping": 1, "$db": "admin"}


def logged_refusal_reasons(caplog: pytest.LogCaptureFixture) -> list[str]:
    return [line.partition("reason=")[2] for line in caplog.messages if line.startswith("connection refused")]


@pytest.mark.parametrize(
    ("data", "reason"),
    [
        (frame_message(b"", length=MONGO_MESSAGE_BYTES_MAX + 1), "a message of 48000001 bytes"),
        (frame_message(b"", length=-5), "a message of -5 bytes"),
        (frame_message(bytes(20), opcode=2001), "unknown opcode 2001"),
        (op_msg(b"\1" + struct.pack("<i", 5) + b"x"), "the content is damaged"),
        (op_msg(b"\0" + struct.pack("<i", 1000) + b"x"), "a section of 1000 bytes"),
        (HELLO_OF_TLS, "without TLS: the URI must not have tls=true"),
        (b"GET / HTTP/1.1\r\nHost: localhost\r\n\r\n", "not HTTP"),
    ],
    ids=["too long", "too short", "opcode", "content", "section", "TLS", "HTTP"],
)
async def test_a_malformed_message_closes_only_its_connection(
    gateway: GatewayServer, caplog: pytest.LogCaptureFixture, data: bytes, reason: str
) -> None:
    other = await WireClient.open(gateway.port)
    wire = await WireClient.open(gateway.port)
    await wire.send(data)
    rest = await wire.read_until_closed()
    await wire.close()
    assert (b"400 Bad Request" in rest) == data.startswith(b"GET")
    assert [reason in each for each in logged_refusal_reasons(caplog)] == [True]
    assert (await other.command(ping=1))["ok"] == 1
    await other.close()


async def test_a_string_that_is_not_utf_8_fails_only_its_command(gateway: GatewayServer) -> None:
    wire = await WireClient.open(gateway.port)
    await wire.send(
        op_msg(body_section({"find": "c", "$db": "d", "filter": {"name": "M__ller"}}).replace(b"__", b"\xfc_"))
    )
    answer = await wire.read_response()
    assert (answer["ok"], answer["code"]) == (0, 2)
    assert "utf-8" in answer["errmsg"]
    assert (await wire.command(ping=1))["ok"] == 1
    await wire.close()


async def test_a_client_without_tls_is_disconnected_and_logged(
    world: InProcessCluster, certificates: Certificates, caplog: pytest.LogCaptureFixture
) -> None:
    tls = ClientTls(clients=certificates.server_tls())
    server = GatewayServer(world.database("n1"), GatewaySettings(), Registry(), Random(1), [].append, tls)
    await server.start("127.0.0.1", 0)
    other = await WireClient.open(server.port, certificates.client_tls())
    wire = await WireClient.open(server.port)
    await wire.send(op_msg(body_section(PING)))
    assert await wire.read_until_closed() == b""
    assert logged_refusal_reasons(caplog) == [TLS_REQUIRED_MESSAGE]
    assert (await other.command(ping=1))["ok"] == 1
    for each in (wire, other):
        await each.close()
    await server.close(drain_s=5)


async def test_an_oversized_document_fails_only_its_own_insert(orders: Any) -> None:
    large = {"_id": 2, "text": "a" * DOCUMENT_BYTES_MAX}
    with pytest.raises(BulkWriteError) as refused:
        await orders.insert_many([{"_id": 1}, large, {"_id": 3}], ordered=False)
    assert [(each["index"], each["code"]) for each in refused.value.details["writeErrors"]] == [(1, 10334)]
    assert await orders.distinct("_id") == [1, 3]


@pytest.mark.extended
async def test_a_document_of_the_greatest_length_can_be_read_and_written_again(orders: Any) -> None:
    # In JSON the binary data is a third longer.
    longest = {"data": bytes(DOCUMENT_BYTES_MAX - 32)}
    await orders.insert_one({"_id": 1, **longest})
    found = await orders.find_one()
    assert (await orders.replace_one({"_id": 1}, found)).matched_count == 1
    with pytest.raises(WriteError, match=f"limit of {DOCUMENT_BYTES_MAX} bytes: it has"):
        await orders.update_one({"_id": 1}, {"$set": {"more": "x" * 32}})


async def test_an_oversized_response_becomes_an_error_that_states_the_limit(
    orders: Any, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Numbers can be six times larger in BSON. On an oversized message, a driver just closes the connection."""
    await orders.insert_one({"list": [1] * 5000})
    monkeypatch.setattr("raftdoc.gateway.server.MONGO_MESSAGE_BYTES_MAX", 48_000)
    with pytest.raises(OperationFailure, match="limit of 48000 bytes") as refused:
        await orders.find_one()
    assert refused.value.code == 10334


async def test_an_oversized_response_error_says_that_its_write_was_applied(
    orders: Any, monkeypatch: pytest.MonkeyPatch
) -> None:
    await orders.insert_one({"list": [1] * 5000})
    monkeypatch.setattr("raftdoc.gateway.server.MONGO_MESSAGE_BYTES_MAX", 48_000)
    with pytest.raises(OperationFailure, match=r"^the answer"):
        await orders.find_one()
    async with orders.database.client.start_session() as session:
        await session.start_transaction()
        with pytest.raises(OperationFailure, match="its changes stay in its transaction, but the answer"):
            await orders.find_one_and_delete({}, session=session)
        assert not await orders.count_documents({}, session=session)
        await session.abort_transaction()
    with pytest.raises(OperationFailure, match=r"^the command has run and its changes stay, but the answer"):
        await orders.find_one_and_delete({})
    assert not await orders.count_documents({})


async def test_a_cursor_does_not_continue_after_an_oversized_batch(
    orders: Any, monkeypatch: pytest.MonkeyPatch
) -> None:
    await orders.insert_many([{"_id": 1}, {"_id": 2, "list": [1] * 5000}, {"_id": 3}])
    monkeypatch.setattr("raftdoc.gateway.server.MONGO_MESSAGE_BYTES_MAX", 48_000)
    cursor = (await orders.database.command("find", orders.name, batchSize=1))["cursor"]
    more = {"getMore": cursor["id"], "collection": orders.name, "batchSize": 1}
    with pytest.raises(OperationFailure, match="limit of 48000 bytes"):
        await orders.database.command(more)
    with pytest.raises(OperationFailure, match="not found"):
        await orders.database.command(more)


async def test_an_applied_change_with_an_unencodable_result_is_reported_as_applied(
    world: InProcessCluster, orders: Any
) -> None:
    """An HTTP client has written a field name with a NUL character, which BSON cannot represent."""
    await orders.insert_one({"_id": 1})
    stored = b'{"_id":1,"a\\u0000":1,"count":0}'
    await world.database("n1").put_document(
        world.request(), "shop", "orders", 1, stored, if_match=None, if_none_match=False
    )
    with pytest.raises(OperationFailure, match="the change was made"):
        await orders.find_one_and_update({"_id": 1}, {"$inc": {"count": 1}})
    assert await orders.find_one({"_id": 1}, ["count"]) == {"_id": 1, "count": 1}


async def test_messages_may_arrive_byte_by_byte_or_pipelined(gateway: GatewayServer) -> None:
    wire = await WireClient.open(gateway.port)
    for place in range(len(data := op_msg(body_section(PING)))):
        await wire.send(data[place : place + 1])
    assert (await wire.read_response())["ok"] == 1
    await wire.send(data * 2000)
    for _ in range(2000):
        assert (await wire.read_response())["ok"] == 1
    await wire.close()


class MessageRecordingServer:
    """Records the messages that a connection passes to it."""

    def __init__(self) -> None:
        self.messages: list[bytes] = []
        self.is_lost = False

    def on_connection_opened(self, connection: GatewayConnection) -> None: ...

    def on_connection_lost(self, connection: GatewayConnection) -> None:
        self.is_lost = True

    def on_client_refused(self, address: str, reason: str) -> None: ...

    def message_bytes_max(self, session: ConnectionSession) -> int:
        return MONGO_MESSAGE_BYTES_MAX

    def serve_message(self, connection: GatewayConnection, data: bytes) -> None:
        self.messages.append(data)


class DiscardingTransport(asyncio.Transport):
    def write(self, data: object) -> None: ...


def test_a_client_that_does_not_read_its_responses_gets_no_more() -> None:
    served, ping = MessageRecordingServer(), op_msg(body_section(PING))
    connection = GatewayConnection(served, 1)
    connection.connection_made(DiscardingTransport())
    connection.data_received(ping * 2)
    connection.pause_writing()
    connection.finish_message(b"an answer")
    connection.data_received(ping)
    assert len(served.messages) == 1
    connection.resume_writing()
    connection.finish_message(b"an answer")
    assert len(served.messages) == 3


async def test_an_unauthenticated_client_cannot_send_large_messages(
    world: InProcessCluster, gateway: GatewayServer
) -> None:
    await add_user(world, "ada", "root")
    wire = await WireClient.open(gateway.port)
    assert (await wire.command(ping=1))["ok"] == 1
    await wire.send(frame_message(b"", length=PRE_LOGIN_BYTES_MAX + 1))
    assert await wire.read_until_closed() == b""
    await wire.close()


async def test_an_unacknowledged_write_is_applied(gateway: GatewayServer, orders: Any) -> None:
    wire = await WireClient.open(gateway.port)
    await wire.send(op_msg(body_section({"insert": "orders", "documents": [{"_id": 1}], "$db": "shop"}), flags=2))
    assert (await wire.command(count="orders"))["n"] == 1
    await wire.close()


def unacknowledged_insert(id: int, text: str = "") -> bytes:
    return op_msg(body_section({"insert": "orders", "documents": [{"_id": id, "text": text}], "$db": "shop"}), flags=2)


async def test_unacknowledged_writes_are_applied_after_their_client_disconnects(gateway: GatewayServer) -> None:
    """A program that uses `w=0` can exit long before its writes are applied."""
    other, wire = await WireClient.open(gateway.port), await WireClient.open(gateway.port)
    await wire.send(b"".join(map(unacknowledged_insert, range(5))) + unacknowledged_insert(5)[:-1])
    await wire.close()
    count = 0
    async with asyncio.timeout(TIMEOUT_S):
        while count < 5:
            count = (await other.command(count="orders"))["n"]
    await other.close()


@pytest.mark.parametrize("end", ["served", "aborted", "refused"])
def test_a_closed_connection_is_counted_until_its_queued_messages_are_served(end: str) -> None:
    """Otherwise clients could leave unlimited queued messages behind, and shutdown would wait forever."""
    served = MessageRecordingServer()
    connection = GatewayConnection(served, 1)
    connection.connection_made(DiscardingTransport())
    connection.data_received(unacknowledged_insert(1) + unacknowledged_insert(2) + unacknowledged_insert(3)[:-1])
    connection.connection_lost(None)
    connection.finish_message(None)
    assert (len(served.messages), served.is_lost) == (2, False)
    if end == "served":
        connection.finish_message(None)
    elif end == "aborted":
        connection.abort()
    else:
        connection.close_with_error(BadFrame("it is damaged"))
    assert (len(served.messages), served.is_lost) == (2, True)


class PausableTransport(DiscardingTransport):
    is_paused = False

    def is_closing(self) -> bool:
        return False

    def pause_reading(self) -> None:
        self.is_paused = True

    def resume_reading(self) -> None:
        self.is_paused = False


@pytest.mark.parametrize("waits", [True, False])
async def test_a_client_that_sends_faster_than_it_is_served_gets_backpressure(waits: bool) -> None:
    """Otherwise a single program that uses `w=0` could exhaust the node's memory."""
    served, transport = MessageRecordingServer(), PausableTransport()
    connection = GatewayConnection(served, 1)
    if not waits:
        served.serve_message = lambda _, data: (served.messages.append(data), connection.finish_message(None))
    connection.connection_made(transport)
    many, long = [unacknowledged_insert(1, "a" * 500)] * 300, unacknowledged_insert(2, "a" * 2 * PIPELINED_BYTES_MAX)
    connection.data_received(b"".join(many) + long[:-1])
    while len(served.messages) < len(many):
        assert transport.is_paused
        if waits:
            connection.finish_message(None)
        await asyncio.sleep(0)
    connection.finish_message(None)
    assert not transport.is_paused
    connection.data_received(long[-1:])
    assert served.messages == [*many, long]


def test_messages_buffered_by_tls_are_served_after_the_client_disconnects(certificates: Certificates) -> None:
    """Runs on uvloop, as nodes do, because uvloop's TLS layer has its own buffer."""
    served, sent = (
        MessageRecordingServer(),
        [unacknowledged_insert(1), unacknowledged_insert(2, "a" * PIPELINED_BYTES_MAX), unacknowledged_insert(3)],
    )
    connection = GatewayConnection(served, 1)

    async def run_loop_iterations() -> None:
        for _ in range(20):
            await asyncio.sleep(0)

    async def run() -> None:
        loop = asyncio.get_running_loop()
        server = await loop.create_server(lambda: connection, "127.0.0.1", 0, ssl=certificates.server_tls())
        async with server, asyncio.timeout(TIMEOUT_S):
            client, _ = await loop.create_connection(
                asyncio.Protocol, *server.sockets[0].getsockname(), ssl=certificates.client_tls()
            )
            for message in sent:
                client.write(message)
                await run_loop_iterations()
            # Close without a TLS close_notify, as drivers do.
            client.abort()
            await run_loop_iterations()
            while not served.is_lost:
                connection.finish_message(None)
                await asyncio.sleep(0)

    uvloop.run(run())
    assert served.messages == sent


async def test_the_initial_hello_describes_the_servers_capabilities(gateway: GatewayServer) -> None:
    wire = await WireClient.open(gateway.port)
    body = bson.encode({"ismaster": 1, "helloOk": True, "client": {}, "compression": ["none"]})
    await wire.send(
        frame_message(struct.pack("<i", 0) + b"admin.$cmd\0" + struct.pack("<ii", 0, -1) + body, opcode=2004)
    )
    answer = bson.decode((await wire.read_raw_response())[20:])
    assert answer.items() >= {"ismaster": True, "msg": "isdbgrid", "helloOk": True, "minWireVersion": 0}.items()
    answer = await wire.command(hello=1)
    assert answer["isWritablePrimary"]
    assert "ismaster" not in answer
    await wire.close()


async def test_a_closing_server_responds_before_it_disconnects(gateway: GatewayServer) -> None:
    wire = await WireClient.open(gateway.port)
    await wire.send(op_msg(body_section({"insert": "orders", "documents": [{"_id": 1}], "$db": "shop"})))
    idle = await WireClient.open(gateway.port)
    assert (await wire.read_response())["n"] == 1
    await gateway.close(drain_s=5)
    assert await wire.read_until_closed() == await idle.read_until_closed() == b""
    await wire.close()
    await idle.close()
