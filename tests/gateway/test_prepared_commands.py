"""A prepared command decides only what follows from the names and the types of its fields."""

from __future__ import annotations

from collections.abc import AsyncIterator
from typing import Any

import pytest
import pytest_asyncio
from bson.code import Code

from raftdoc.gateway import dispatcher
from raftdoc.gateway.server import GatewayServer
from tests.gateway.wire import WireClient


@pytest_asyncio.fixture
async def wire(gateway: GatewayServer) -> AsyncIterator[WireClient]:
    wire = await WireClient.open(gateway.port)
    await wire.command(insert="orders", documents=[{"_id": 1}])
    yield wire
    await wire.close()


@pytest.mark.parametrize(
    ("name", "valid", "invalid"),
    [
        ("filter", {}, None),
        ("hint", "_id_", ""),
        ("hint", "_id_", Code("_id_")),
        ("maxTimeMS", 60_000, -1),
        ("readConcern", {}, {"level": "none"}),
        ("writeConcern", {}, {"w": "none"}),
        ("startTransaction", False, True),
        ("returnKey", False, True),
    ],
)
async def test_options_are_checked_for_each_command(wire: WireClient, name: str, valid: Any, invalid: Any) -> None:
    responses = [await wire.command(find="orders", **{name: value}) for value in (valid, invalid) * 2]
    assert [response["ok"] for response in responses] == [1, 0, 1, 0], responses


async def test_emulated_collection_does_not_change_the_handler_of_its_form(wire: WireClient) -> None:
    await wire.command(profile=2)
    responses = [await wire.command(find=name) for name in ("system.profile", "orders") * 2]
    batches = [response["cursor"]["firstBatch"] for response in responses]
    assert batches[1] == batches[3] == [{"_id": 1}]
    assert "shop.orders" in [entry["ns"] for entry in batches[2]]


async def test_forms_take_bounded_memory(
    gateway: GatewayServer, wire: WireClient, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(dispatcher, "FORMS_MAX", 4)
    long_name = "x" * dispatcher.FORM_CHARS_MAX
    for name in (*"abcdefgh", long_name):
        assert not (await wire.command(find="orders", **{name: 1}))["ok"]
    forms = gateway._dispatcher._prepared
    assert 0 < len(forms) <= 4
    assert not any(long_name in form for form in forms)
