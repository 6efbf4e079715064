"""A driver makes the name of an index from its fields, whatever their names are."""

from __future__ import annotations

from typing import Any

import pytest
from pymongo.errors import DuplicateKeyError, OperationFailure


async def test_an_index_works_under_the_name_that_its_driver_has_made(orders: Any) -> None:
    fields = ["número", "名前", "住所", "first name", "@type", "long" * 40]
    for field in fields:
        for _ in range(2):
            name = await orders.create_index(field, unique=True, sparse=True)
        await orders.insert_one({field: 1})
        with pytest.raises(DuplicateKeyError) as refused:
            await orders.insert_one({field: 1})
        assert (refused.value.details or {})["keyValue"] == {field: 1}
        assert await orders.count_documents({field: 1}, hint=name) == 1
        assert (await orders.delete_one({field: 1}, hint=name)).deleted_count == 1
    assert set(await orders.index_information()) == {"_id_", *[f"{field}_1" for field in fields]}
    for field in fields:
        await orders.drop_index([(field, 1)])
    assert set(await orders.index_information()) == {"_id_"}


async def test_a_chosen_name_that_could_not_be_listed_again_is_refused(orders: Any) -> None:
    with pytest.raises(OperationFailure, match="'by name' does not match"):
        await orders.create_index("name", name="by name")
