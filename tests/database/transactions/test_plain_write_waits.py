"""A driver's plain write waits for an open transaction on its document for as long as in MongoDB."""

from __future__ import annotations

import asyncio

import pytest

from tests.database.virtual_time import let_pass

from .test_turns import Shop, shop

__all__ = ["shop"]

ADD_TEN = {"$inc": {"n": 10}}
WRITES = {
    "by id": {"update": "stock", "updates": [{"q": {"_id": "a"}, "u": ADD_TEN}]},
    "many": {"update": "stock", "updates": [{"q": {"_id": {"$lt": "b"}}, "u": ADD_TEN, "multi": True}]},
    "sorted": {"findAndModify": "stock", "query": {}, "sort": {"_id": 1}, "update": ADD_TEN},
}


@pytest.mark.parametrize("name", WRITES)
async def test_plain_write_waits_for_a_slow_transaction_and_occupies_no_slot(shop: Shop, name: str) -> None:
    slow, other = shop.connect_to_one_node("driver", 2)
    await slow.write("a", 1)
    waiting = asyncio.ensure_future(other.send(**WRITES[name]))
    await let_pass(1)
    assert not any(shop.world.node(id).admission.count_requests() for id in shop.world.ids)
    await let_pass(11)
    await slow.commit()
    await waiting
    assert await shop.connect().read("a") == 11


async def test_plain_write_that_times_out_behind_a_transaction_is_not_applied(shop: Shop) -> None:
    slow, other = shop.connect_to_one_node("driver", 2)
    await slow.write("a", 1)
    with pytest.raises(RuntimeError, match="'code': 50"):
        await other.count_view(maxTimeMS=500)
    await slow.commit()


async def test_plain_write_whose_client_has_left_is_dropped_while_it_waits(shop: Shop) -> None:
    slow, other = shop.connect_to_one_node("driver", 2)
    await slow.write("a", 1)
    waiting = asyncio.ensure_future(other.send(**WRITES["by id"]))
    await let_pass(0.1)
    other._transport._connection.connection_lost(None)
    await let_pass(0.5)
    await slow.commit()
    await let_pass(0.5)
    assert await shop.connect().read("a") == 1
    waiting.cancel()


@pytest.mark.parametrize("shop", [3], indirect=True)
async def test_update_whose_target_was_taken_waits_for_the_transaction_that_has_written_the_next(shop: Shop) -> None:
    first, second, other = shop.connect_to_one_node("driver", 3)
    await first.write("a", 1)
    waiting = asyncio.ensure_future(other.send(update="stock", updates=[{"q": {"n": 0}, "u": {"$inc": {"views": 1}}}]))
    await let_pass(1)
    await second.write("b", 1)
    assert not waiting.done()
    await first.commit()
    await let_pass(1)
    assert not waiting.done()
    await second.commit()
    assert (await waiting)["nModified"] == 1
