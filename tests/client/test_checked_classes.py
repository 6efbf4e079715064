"""A collection with a class checks names and objects, converts values, and continues after a document that differs."""

from __future__ import annotations

import re
from collections.abc import Callable, Iterable
from dataclasses import dataclass, field
from datetime import UTC, date, datetime, timedelta
from typing import Annotated, Any
from uuid import UUID

import pytest
from pydantic import (
    BaseModel,
    ConfigDict,
    Field,
    HttpUrl,
    PlainSerializer,
    SecretStr,
    field_serializer,
    field_validator,
)

from raftdoc import AsyncClient, Database, DocumentMismatch, InsertOne, InvalidUse, ReplaceOne, Transaction, UpdateOne
from raftdoc.client.model_requests import resolve_request
from raftdoc.client.options import CallOptions
from raftdoc.client.transaction import unpack_result
from raftdoc.client.values import encode
from raftdoc.testing import LocalCluster

pytestmark = pytest.mark.one_node


@dataclass
class Line:
    item: str
    qty: int = 1


@dataclass
class Order:
    id: UUID | None = None
    title: str = ""
    lines: list[Line] = field(default_factory=list)
    by_name: dict[str, Line] = field(default_factory=dict)
    extra: Any = None
    at: datetime | None = None


class User(BaseModel):
    id: str
    site: HttpUrl = Field(alias="homepage")
    pause: timedelta
    secret: SecretStr
    days: list[Annotated[date, PlainSerializer(date.isoformat)]]
    code: str = Field(max_length=9)

    @field_serializer("code")
    def _encrypt(self, code: str) -> str:
        return f"#{code[::-1]}"

    @field_validator("code")
    @classmethod
    def _decrypt(cls, code: str) -> str:
        return code[:0:-1] if code.startswith("#") else code


class Profile(BaseModel):
    site: HttpUrl
    day: date
    line: Line


def new_user(name: str, number: int) -> User:
    given = {"homepage": f"https://example.com/{name}", "pause": number, "secret": name, "code": f"{name}{number}"}
    return User.model_validate({"id": name, "days": [date(2026, 3, number)], **given})


@pytest.mark.parametrize(
    "build",
    [
        lambda qty: {"filter": {"$or": [{f"lines.{qty}": 1}]}},
        lambda qty: {"filter": {"lines": {"$not": {"$elemMatch": {qty: {"$gt": 1}}}}}},
        lambda qty: {"filter": {"$expr": {"$in": ["$$NOW", f"$lines.{qty}"]}}},
        lambda qty: {"sort": {f"by_name.any.{qty}": 1, "score": {"$meta": "textScore"}}},
        lambda qty: {"partial": {f"lines.0.{qty}": {"$exists": True}, "extra.any.thing": re.compile("a")}},
        lambda qty: {"update": {"$inc": {f"lines.$[].{qty}": 1}}},
        lambda qty: {"update": {"$set": {"by_name": {"a.b": {"item": "ink", qty: 1}}}}},
        lambda qty: {"update": {"$push": {"lines": {"$each": [{"item": "ink", qty: 1}], "$slice": 3}}}},
        lambda qty: {"update": {"$pull": {"lines": {qty: 0}}}},
        lambda qty: {"update": {"$rename": {"extra": f"by_name.a.{qty}"}}},
        lambda qty: {"update": [{"$set": {"old": "$extra", f"lines.{qty}": 1}}, {"$unset": "old"}]},
        lambda qty: {"update": {"$unset": {"lines.$[x].item": 1}}, "array_filters": [{f"x.{qty}": 0}]},
        lambda qty: {"pipeline": [{"$match": {f"lines.{qty}": 1}}, {"$set": {"n": 1}}, {"$sort": {"n": 1}}]},
    ],
)
def test_known_name_is_sent_unchanged_and_a_misspelt_one_gets_a_suggestion(build: Callable[[str], Any]) -> None:
    assert resolve_request(Order, build("qty")) == build("qty")
    with pytest.raises(InvalidUse, match=r"Order has no field '.*qtty'; did you mean qty\?"):
        resolve_request(Order, build("qtty"))


def test_field_goes_by_its_alias_and_an_open_class_accepts_any_name() -> None:
    class Open(BaseModel):
        model_config = ConfigDict(extra="allow")

    with pytest.raises(InvalidUse, match=r"did you mean homepage\?"):
        resolve_request(User, {"filter": {"site": 1}})
    assert resolve_request(Open, {"filter": {"a.b": 1}}) == {"filter": {"a.b": 1}}


def test_serializer_is_applied_once_to_an_attribute_and_to_its_dump() -> None:
    class Plan(BaseModel):
        days: list[date]
        name: Annotated[str, PlainSerializer(str.lower)]

        @field_serializer("days")
        def _format(self, days: list[date]) -> list[str]:
            return [day.isoformat() for day in days]

    for model, names in ((new_user("ada", 1), {"code"}), (Plan(days=[date(2026, 3, 5)], name="A"), {"days", "name"})):
        dumped = model.model_dump(include=names)
        for given in (dumped, {name: getattr(model, name) for name in names}):
            resolved = resolve_request(type(model), {"filter": given, "update": {"$set": given}})
            assert resolved == {"filter": dumped, "update": {"$set": dumped}}


def test_value_that_may_already_be_serialized_is_rejected() -> None:
    class Price(BaseModel):
        cents: int

        @field_serializer("cents")
        def _scale(self, cents: int) -> int:
            return 100 * cents

    with pytest.raises(InvalidUse, match=r"Price\.cents cannot tell whether this value is already serialized"):
        resolve_request(Price, {"update": {"$set": {"cents": 500}}})


def test_iterator_in_a_filter_is_rejected_instead_of_losing_its_types() -> None:
    request = resolve_request(Profile, {"filter": {"day": {"$nin": iter([date(2026, 3, 5)])}}})
    with pytest.raises(InvalidUse, match="iterator has no JSON type"):
        encode(request, typed=True)


def test_stored_result_cannot_name_anything_but_a_loaded_model_class() -> None:
    for name in ("builtins:dict", "this:s"):
        with pytest.raises(InvalidUse, match="cannot be rebuilt") as raised:
            unpack_result({"returned": {}, "types": [[["returned"], "model", name]]}, CallOptions())
        assert raised.value.outcome == "applied"


def read_past_mismatches(items: Iterable[Any], count: int | None = None) -> list[Any]:
    found: list[Any] = []
    while True:
        try:
            for item in items:
                found.append(item)
                if len(found) == count:
                    break
        except DocumentMismatch as error:
            found.append(error.id)
        else:
            return found


@pytest.mark.processes
class TestWithNode:
    def test_every_method_checks_names(self, raftdoc_database: Database) -> None:
        def calls(orders: Any) -> list[Callable[[], object]]:
            return [
                lambda: orders.find({"titel": 1}),
                lambda: orders.find().sort("titel"),
                lambda: orders.distinct("titel"),
                lambda: orders.delete_many({"titel": None}),
                lambda: orders.update_many({}, {"$set": {"titel": 1}}),
                lambda: orders.bulk_write([UpdateOne({"id": 1}, {"$set": {"titel": 1}})]),
            ]

        def check(*attempts: Callable[[], object]) -> None:
            for attempt in attempts:
                with pytest.raises(InvalidUse, match="did you mean title"):
                    attempt()

        orders = raftdoc_database.collection("orders", Order)
        orders.insert_one(Order())
        check(*calls(orders), lambda: orders.watch({"titel": 1}), lambda: orders.create_index("titel"))
        check(lambda: orders.patch(1, {"titel": 1}), lambda: orders.patch(1, [{"op": "remove", "path": "/titel"}]))
        raftdoc_database.transaction(lambda txn: check(*calls(txn.collection("orders", Order))))

    def test_values_in_filters_and_updates_are_stored_as_in_an_insert(self, raftdoc_database: Database) -> None:
        users, plain = raftdoc_database.collection("users", User), raftdoc_database["users"]
        ada, bob = new_user("ada", 1), new_user("bob", 2)
        users.insert_many([ada, bob])

        def values(user: User) -> dict[str, Any]:
            return {"homepage": user.site} | {name: getattr(user, name) for name in ("pause", "secret", "days", "code")}

        assert users.find(values(ada)).limit(5).first() == users.find_one({"days": {"$in": ada.days}}) is not None
        users.update_one(values(ada), {"$set": values(bob)})
        assert users.count_documents(values(bob)) == 2
        raftdoc_database.transaction(
            lambda txn: txn.collection("users", User).update_many(values(bob), {"$set": values(ada)})
        )
        plain.insert_one(ada.model_copy(update={"id": "inserted"}))  # type: ignore[call-overload]
        first, *others = plain.find({}, {"_id": 0})
        assert others == [first, first]

    def test_invalid_object_is_not_written(self, raftdoc_database: Database) -> None:
        raftdoc_database["lines"].put("a", {"item": "ink"})
        bad = Line("ink", "many")  # type: ignore[arg-type]

        def check(lines: Any) -> None:
            for write in (
                lambda: lines.put("a", bad),
                lambda: lines.insert_one(bad),
                lambda: lines.insert_many([Line("pen"), bad]),
                lambda: lines.replace_one({"_id": "a"}, bad),
                lambda: lines.find_one_and_replace({}, bad),
                lambda: lines.bulk_write([InsertOne(bad)]),
                lambda: lines.bulk_write([ReplaceOne({"_id": "a"}, bad)]),
            ):
                with pytest.raises(InvalidUse, match="not a valid Line, so it was not written: qty"):
                    write()

        check(raftdoc_database.collection("lines", Line))
        raftdoc_database.transaction(lambda txn: check(txn.collection("lines", Line)))
        assert raftdoc_database["lines"].find().to_list() == [{"_id": "a", "item": "ink"}]

    def test_generated_id_is_a_uuid_if_the_class_has_one(self, raftdoc_database: Database) -> None:
        orders = raftdoc_database.collection("orders", Order)
        ids = [orders.insert_one(Order()).inserted_id, *orders.insert_many([Order()]).inserted_ids]
        ids += [orders.bulk_write([InsertOne(Order())]).results[0].id]
        ids += [raftdoc_database.transaction(lambda txn: txn.collection("orders", Order).insert_one(Order()))]
        assert [order.id for order in orders.find()] == ids
        with pytest.raises(InvalidUse, match="set the object's id"):
            orders.with_options(idempotency_key="k").insert_one(Order())

    async def test_cursor_and_watch_continue_after_a_document_that_does_not_fit(
        self, raftdoc_cluster: LocalCluster, raftdoc_database: Database
    ) -> None:
        items = [0, "a", 2, 3, "b", 5]
        raftdoc_database["lines"].insert_many([{"_id": id, "item": item} for id, item in enumerate(items)])
        lines, expected = raftdoc_database.collection("lines", Line), [0, Line("a"), 2, 3, Line("b"), 5]
        assert read_past_mismatches(lines.find()) == expected
        assert read_past_mismatches(lines.find().pages()) == [0, [Line("a")], 2, 3, [Line("b")], 5]
        changes = read_past_mismatches(lines.watch(snapshot=True), 7)
        assert [getattr(each, "document", each) for each in changes] == [*expected, None]
        with pytest.raises(DocumentMismatch) as raised:
            lines.find().page(4)
        assert raised.value.result.documents[:2] == [{"_id": 0, "item": 0}, Line("a")]
        assert lines.find().page(1, raised.value.result.token).documents == [Line("b")]
        async with AsyncClient(raftdoc_cluster.urls) as client:
            same = client[raftdoc_database.name].collection("lines", Line)
            source: Any
            for source in (same.find(), same.watch(snapshot=True)):
                with pytest.raises(DocumentMismatch, match="the document 0 is not a valid Line"):
                    await anext(aiter(source))
                item = await anext(rest := aiter(source))
                assert getattr(item, "document", item) == Line("a")
                await rest.aclose()

    def test_keyed_transaction_replays_objects(self, raftdoc_database: Database) -> None:
        order = Order(UUID(int=1), lines=[Line("ink")], at=datetime(2026, 3, 5, 1, 2, 3, 456789, UTC))
        result = order, {"all": [Profile(site=HttpUrl("https://example.com"), day=date(2026, 3, 5), line=Line("a"))]}

        def write(txn: Transaction) -> object:
            txn["runs"].insert_one({})
            return result

        keyed = raftdoc_database.with_options(idempotency_key="k")
        assert [keyed.transaction(write) for _ in range(2)] == [result, result]
        assert raftdoc_database["runs"].count_documents() == 1
