"""Results as an Arrow stream."""

from __future__ import annotations

import json
from collections.abc import AsyncIterator
from typing import Any

import pytest

from raftdoc.api.protocol.exchange import Streamed
from raftdoc.api.routes import arrow_streams

from .conftest import Api

pytestmark = pytest.mark.extended

C = "/v1/dbs/shop/collections/orders"
ARROW = "application/vnd.apache.arrow.stream"


async def table_of(shop: Api, name: str, body: Any) -> Any:
    import pyarrow

    answer = await shop("POST", f"{C}/{name}", body, Accept=ARROW)
    assert (answer.status, answer["Content-Type"]) == (200, ARROW), answer
    return pyarrow.ipc.open_stream(answer.body).read_all()


async def test_a_page_has_its_cursor_in_the_schema(shop: Api) -> None:
    for number in range(3):
        await shop("POST", f"{C}/docs", {"_id": number, "at": {"$date": {"$numberLong": str(number)}}})
    first = await table_of(shop, "query", {"limit": 2})
    about = json.loads(first.schema.metadata[b"raftdoc"])
    assert (first["_id"].to_pylist(), about["count"]) == ([0, 1], 2)
    assert str(first["at"].type) == "timestamp[ms, tz=UTC]"
    assert (await table_of(shop, "query", {"limit": 2, "cursor": about["cursor"]}))["_id"].to_pylist() == [2]
    assert (await table_of(shop, "query", {"filter": {"_id": 7}})).to_pydict() == {"_id": []}


async def test_the_last_document_of_a_long_result_changes_the_type_of_all(shop: Api) -> None:
    await shop("POST", f"{C}/docs", {"_id": 1, "pad": "x" * 1000})
    late = {"$cond": [{"$eq": ["$n", 19_999]}, "last", "$n"]}
    pipeline = [{"$set": {"n": {"$range": [0, 20_000]}}}, {"$unwind": "$n"}, {"$set": {"n": late}}]
    table = await table_of(shop, "aggregate", {"pipeline": pipeline})
    assert table["n"].num_chunks > 1
    assert table.schema.field("n").metadata == {b"raftdoc:type": b"json"}
    assert [json.loads(text) for text in table["n"].to_pylist()] == [*range(19_999), "last"]


async def test_a_stream_that_breaks_off_does_not_look_complete(shop: Api, monkeypatch: pytest.MonkeyPatch) -> None:
    import pyarrow

    sent: list[bytes] = []

    async def noted(pieces: AsyncIterator[bytes]) -> AsyncIterator[bytes]:
        async for piece in pieces:
            sent.append(piece)
            yield piece

    monkeypatch.setattr(arrow_streams, "BLOCK_BYTES", 1)
    monkeypatch.setattr(arrow_streams, "Streamed", lambda code, fields, pieces: Streamed(code, fields, noted(pieces)))
    for number in range(3):
        await shop("POST", f"{C}/docs", {"_id": number})
    assert (await table_of(shop, "query", {}))["_id"].num_chunks == 3
    for count in range(1, len(sent)):
        with pytest.raises((pyarrow.ArrowInvalid, OSError)):
            pyarrow.ipc.open_stream(b"".join(sent[:count])).read_all()


async def test_too_many_fields_are_refused_before_the_stream_begins(shop: Api) -> None:
    for half in "ab":
        assert (await shop("POST", f"{C}/docs", {f"{half}{n}": 1 for n in range(600)})).status == 201
    answer = await shop("POST", f"{C}/query", {}, Accept=ARROW)
    assert answer.status == 406
    assert "projection" in answer.json()["detail"]


async def test_a_deep_value_is_json_that_readers_of_arrow_take(shop: Api) -> None:
    deep: Any = 1
    for _ in range(70):
        deep = {"a": deep}
    await shop("POST", f"{C}/docs", {"deep": deep})
    assert json.loads((await table_of(shop, "query", {}))["deep"][0].as_py()) == deep
