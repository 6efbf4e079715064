"""One conversion for each field serves every part of a request, and values in an earlier form are not overlooked."""

import os
import re
import subprocess
import sys
from dataclasses import dataclass, field, make_dataclass
from datetime import UTC, datetime, timedelta
from decimal import Decimal
from typing import Annotated, Any, Generic, NamedTuple, TypeVar
from uuid import UUID

import pydantic
import pytest
from bson import ObjectId
from pydantic import (
    AfterValidator,
    BaseModel,
    BeforeValidator,
    ConfigDict,
    Field,
    JsonValue,
    PlainSerializer,
    RootModel,
    create_model,
    field_serializer,
    field_validator,
    model_serializer,
)
from typing_extensions import TypedDict

from raftdoc import Database, DeleteMany, DocumentMismatch, DuplicateKey, InsertOne, InvalidRequest, InvalidUse
from raftdoc.client.model_checks import validate_document
from raftdoc.client.model_requests import resolve_document, resolve_patch, resolve_request
from raftdoc.client.models import document_to_model, model_to_document

pytestmark = pytest.mark.one_node
T = TypeVar("T")


def seal(text: str) -> str:
    return f"#{text[::-1]}"


def unseal(text: str) -> str:
    return text[:0:-1] if text.startswith("#") else text


Sealed = Annotated[str, PlainSerializer(seal), AfterValidator(unseal)]


class Box(BaseModel, Generic[T]):
    value: T


class Record(TypedDict):
    pin: Sealed


class Pair(NamedTuple):
    pin: Sealed
    label: str


class Wrapped(BaseModel):
    pin: Annotated[str, AfterValidator(unseal)]

    @model_serializer(mode="wrap")
    def _seal(self, handler: Any) -> Any:
        return {"pin": seal(handler(self)["pin"])}


class Vault(BaseModel):
    id: Sealed = "id"
    pin: Sealed | None = None
    box: Box[Sealed] | None = None
    record: Record | None = None
    wrapped: Wrapped | None = None
    pair: Pair | None = None
    pins: list[str] = []

    @field_serializer("pins")
    def _seal(self, pins: list[str]) -> list[str]:
        return [*map(seal, pins)]

    @field_validator("pins")
    @classmethod
    def _unseal(cls, pins: list[str]) -> list[str]:
        return [*map(unseal, pins)]


@pytest.mark.parametrize("path", ["pin", "box.value", "record.pin", "wrapped.pin", "pins.0"])
def test_serializer_applies_in_every_part_of_a_request(path: str) -> None:
    def build(value: str) -> list[Any]:
        return [
            {"filter": {path: {"$nin": [value]}, "pins": value}, "update": {"$set": {path: value}}},
            {"update": {"$push": {"pins": value}, "$pull": {"pins": value}, "$pullAll": {"pins": [value]}}},
            {"update": [{"$set": {path: {"$literal": value}}}]},
            {"update": [{"$unset": path}, {"$set": {path: {"$literal": value}}}]},
        ]

    assert [resolve_request(Vault, each) for each in build("12")] == build("#21")
    assert [resolve_request(Vault, each) for each in build("#21")] == build("#21")
    comparison = resolve_request(Vault, {"filter": {"$expr": {"$eq": [f"${path}", "12"]}}})
    assert comparison["filter"]["$expr"]["$eq"][1] == {"$literal": "#21"}
    assert resolve_patch(Vault, {"box": {"value": "12"}, "pin": None}) == {"box": {"value": "#21"}, "pin": None}


@pytest.mark.parametrize(
    "body",
    [
        {"sort": {"pin": 1}},
        {"filter": {"pin": re.compile("1")}},
        {"filter": {"pins": {"$elemMatch": {"$gt": "1"}}}},
        {"filter": {"$expr": {"$lt": ["$pin", "$id"]}}},
        {"update": {"$max": {"pin": "1"}}},
        {"update": {"$set": {"pair.0": "1"}}},
        {"update": {"$push": {"pins": {"$each": [], "$sort": 1}}}},
        {"update": [{"$set": {"pin": {"$concat": ["1", "2"]}}}]},
        {"update": {"$rename": {"pair.1": "pin"}}},
    ],
)
def test_request_that_would_bypass_a_serializer_is_rejected(body: Any) -> None:
    with pytest.raises(InvalidUse, match=r"Vault\.(pin|pair)"):
        resolve_request(Vault, body)


@pytest.mark.parametrize(
    "stage",
    [
        {"$replaceWith": {"$mergeObjects": ["$$ROOT", {"pin": "12"}]}},
        {"$replaceRoot": {"newRoot": {"pin": "12"}}},
        {"$project": {"pins": 1, "box": {"value": "12"}}},
    ],
)
def test_pipeline_cannot_rebuild_a_document_that_has_a_serializer(stage: Any) -> None:
    with pytest.raises(InvalidUse, match="would bypass the serializer of Vault"):
        resolve_request(Vault, {"update": [stage]})
    assert resolve_request(Rental, {"update": [stage]}) == {"update": [stage]}
    selection = {"update": [{"$project": {"pins": 1, "box": {"value": True}}}]}
    assert resolve_request(Vault, selection) == selection


@pytest.mark.parametrize("op", ["copy", "move"])
def test_patch_cannot_take_a_value_past_a_serializer(op: str) -> None:
    kind = create_model("Card", note=(str, ...), pins=(list[Sealed], ...))
    for source, target in (("/note", "/pins/-"), ("/pins/0", "/note")):
        with pytest.raises(InvalidUse, match=r"would bypass the serializer of Card\.pins"):
            resolve_patch(kind, [{"op": op, "from": source, "path": target}])
    within = [{"op": op, "from": "/pins/0", "path": "/pins/-"}]
    assert resolve_patch(kind, within) == resolve_patch(Vault, within) == within


@pytest.mark.parametrize("name", ["PIN", "pin", "code"])
def test_serializer_applies_to_a_dict_under_every_name_that_the_class_reads(name: str) -> None:
    class Card(BaseModel, populate_by_name=True):
        pin: Sealed = Field(serialization_alias="PIN", validation_alias=pydantic.AliasChoices("PIN", "code"))

    assert resolve_document(Card, {name: "12"}) == {name: "#21"}


def test_serializer_of_the_id_applies_to_a_dict_that_calls_it_id() -> None:
    assert resolve_document(Vault, {"id": "a1"}) == {"id": "#1a"}


def test_comparison_in_an_update_pipeline_uses_the_stored_form_and_may_name_other_fields() -> None:
    kind = create_model("Card", pin=(Sealed, ...), is_weak=(bool, ...))

    def build(pin: Any) -> Any:
        return {"update": [{"$set": {"is_weak": {"$or": [{"$eq": ["$pin", pin]}, {"$lt": ["$old", 3]}]}}}]}

    assert resolve_request(kind, build("12")) == build({"$literal": "#21"})


@pytest.mark.parametrize("condition", ["P1D", {"$ne": 86400}, {"$nin": [Decimal(86400)]}])
def test_filter_that_would_match_only_one_stored_form_of_a_duration_is_rejected(condition: Any) -> None:
    with pytest.raises(InvalidUse, match=r"Rental\.length is a duration"):
        resolve_request(Rental, {"filter": {"length": condition}})


def test_filter_on_a_field_with_a_random_nonce_is_rejected() -> None:
    salted = PlainSerializer(lambda text: f"#{text}#{os.urandom(8).hex()}")
    opened = AfterValidator(lambda text: text.split("#")[1] if text.startswith("#") else text)
    kind = create_model("Card", pin=(Annotated[str, salted, opened], ...))
    assert resolve_request(kind, {"update": {"$set": {"pin": "12"}}})["update"]["$set"]["pin"].startswith("#12#")
    with pytest.raises(InvalidUse, match=r"Card\.pin gives a different result each time"):
        resolve_request(kind, {"filter": {"pin": "12"}})


def test_update_passes_the_validators_of_its_field() -> None:
    class Account(BaseModel):
        email: Annotated[str, AfterValidator(str.lower)]
        code: str = Field(pattern="^[a-z]+$")
        limit: int

        @field_validator("limit")
        @classmethod
        def _needs_code(cls, limit: int, info: Any) -> int:
            return limit if info.data["code"] else 0

    assert resolve_patch(Account, {"email": "Ada@B", "limit": 5}) == {"email": "ada@b", "limit": 5}
    with pytest.raises(InvalidUse, match=r"not a valid Account\.code"):
        resolve_patch(Account, {"code": "A"})


@dataclass(eq=False)
class Loose:
    id: str | None
    at: datetime
    ratio: float
    tags: list[str]
    anything: Any


class Tree(BaseModel):
    model_config = ConfigDict(extra="allow")
    children: list["Tree"] = []
    data: JsonValue = None
    numbers: RootModel[list[int]] | None = None
    box: Box[int] | None = None
    _cache: int = 0


@pydantic.dataclasses.dataclass(config=ConfigDict(alias_generator=str.upper, populate_by_name=True))
class Shouted:
    name: str
    size: int = field(init=False, default=0)


def test_object_that_loses_nothing_is_accepted() -> None:
    now, shouted = datetime(2026, 3, 5, 1, 2, 3, 456789, UTC), Shouted("a")
    tree = Tree(children=[Tree(data={"a": [1, None]})], numbers=[1], box=Box(value=1), seen=now)  # type: ignore[call-arg]
    tree._cache = shouted.size = 1
    loose = Loose(None, now, float("nan"), ("a",), {1: (now.date(), tree)})  # type: ignore[arg-type]
    for each in (loose, tree, shouted):
        validate_document(type(each), model_to_document(each), each)
    assert model_to_document(shouted) == {"name": "a", "size": 1}


def test_path_into_a_recursive_type_is_accepted() -> None:
    body = {"filter": {"children.data.a.b": 1}, "update": {"$set": {"data": {"a": [1]}}}}
    assert resolve_request(Tree, body) == body


def test_set_is_matched_in_any_order_but_cannot_seed_an_upsert() -> None:
    kind, body = make_dataclass("Chat", [("members", set[int])]), {"filter": {"members": {1, 2}}}
    assert resolve_request(kind, body) == {"filter": {"members": {"$all": [1, 2], "$size": 2}}}
    with pytest.raises(InvalidUse, match="cannot take the set 'members'"):
        resolve_request(kind, {**body, "upsert": True})


def test_dataclass_reads_a_named_tuple() -> None:
    kind = make_dataclass("Card", [("pair", Pair)])
    assert document_to_model(kind, model_to_document(kind(Pair("1", "a")))).pair.label == "a"


def test_value_without_a_stored_form_is_rejected_with_its_field() -> None:
    model = create_model("Job", __config__=ConfigDict(arbitrary_types_allowed=True), steps=(list[Any], ...))
    for kind in (model, make_dataclass("Job", [("steps", list[Any])])):
        for value in (object(), datetime(2026, 3, 5)):
            with pytest.raises(InvalidUse, match=r"\(at steps\.1\)"):
                validate_document(kind, model_to_document(kind(steps=[0, value])))


def test_object_id_is_not_read_into_a_field_that_would_save_a_string() -> None:
    kind = create_model("Person", id=(Annotated[str, BeforeValidator(str)], Field(alias="_id")))
    with pytest.raises(DocumentMismatch, match=r"declare its field as bson\.ObjectId"):
        document_to_model(kind, {"_id": {"$oid": "ab" * 12}})


@pytest.mark.extended
def test_dataclass_needs_neither_pydantic_nor_pymongo() -> None:
    program = """
import dataclasses, datetime, sys
sys.modules.update(pydantic=None, pydantic_core=None, bson=None)
from raftdoc.client import model_checks, model_requests, model_schemas, models, uuids
kind = dataclasses.make_dataclass("Call", [("took", datetime.timedelta)])
call = kind(datetime.timedelta(3))
model_checks.validate_document(kind, models.model_to_document(call), call)
uuids.widen_request(model_requests.resolve_request(kind, {"filter": vars(call), "update": {"$set": vars(call)}}))
print(model_schemas.schema_of(kind)["properties"])
"""
    assert subprocess.check_output([sys.executable, "-c", program], text=True) == "{'took': {'type': 'number'}}\n"


class Rental(BaseModel):
    id: str
    shop: str = "north"
    length: timedelta


@pytest.mark.processes
class TestWithNode:
    def test_durations_stored_as_strings_are_matched_or_reported(self, raftdoc_database: Database) -> None:
        rentals, days = raftdoc_database.collection("rentals", Rental), timedelta(days=1)
        # The document and the schema are those of release 0.6.0.
        schema = {"$comment": "From the Python class Rental", "properties": {"length": {"type": "string"}}}
        raftdoc_database["rentals"].put("old", {"shop": "north", "length": "P14D"})
        raftdoc_database["rentals"].set_schema(schema)
        rentals.insert_many([Rental(id="new", length=14 * days), Rental(id="short", shop="south", length=days)])
        assert [each.id for each in rentals.find({"length": 14 * days})] == ["new", "old"]
        assert rentals.distinct("id", {"length": {"$ne": 14 * days}}) == ["short"]
        short = {"length": {"$lt": 3 * days}}
        assert rentals.count_documents({"shop": "south", **short}) == 1

        def check(handle: Any) -> None:
            for call in (
                lambda: handle.delete_many(short),
                lambda: handle.find_one({}, sort={"length": 1}),
                lambda: handle.count_documents({"$expr": {"$lt": ["$length", days]}}),
                lambda: handle.aggregate([{"$sort": {"length": 1}}]),
                lambda: handle.update_many({}, [{"$set": {"shop": {"$cond": [{"$lt": ["$length", days]}, "a", "b"]}}}]),
            ):
                with pytest.raises(InvalidUse, match=r"Rental\.length has durations that an earlier release"):
                    call()

        check(rentals)
        raftdoc_database.transaction(lambda txn: check(txn.collection("rentals", Rental)))
        with pytest.raises(InvalidUse, match="earlier release"):
            rentals.bulk_write([DeleteMany(short)])
        with pytest.raises(InvalidUse, match="earlier release"):
            next(iter(rentals.watch(short, snapshot=True)))
        longest = {"$max": {"length": 20 * days}}
        with pytest.raises(InvalidUse, match="earlier release"):
            raftdoc_database.transaction(
                lambda txn: txn.collection("rentals", Rental).update_one({"id": "old"}, longest)
            )
        for each in rentals.find({"length": {"$type": "string"}}):
            rentals.put(each)
        rentals.update_one({"id": "new"}, {"$inc": {"length": days}})
        assert rentals.delete_many(short).deleted_count == 1
        assert [each.length.days for each in rentals.find().sort("length")] == [14, 15]

    def test_class_does_not_repeat_a_uuid_string_in_a_unique_index(self, raftdoc_database: Database) -> None:
        kind, key = make_dataclass("Account", [("key", UUID)]), UUID(int=1)
        plain, accounts = raftdoc_database["accounts"], raftdoc_database.collection("accounts", kind)
        plain.create_index("key", unique=True)
        plain.insert_one({"key": key})
        with pytest.raises(InvalidUse, match=r"has values of Account\.key as strings"):
            accounts.insert_one(kind(key))
        plain.update_many({"key": {"$type": "string"}}, [{"$set": {"key": {"$toUUID": "$key"}}}])
        with pytest.raises(DuplicateKey):
            accounts.insert_one(kind(key))

    def test_object_ids_are_generated_and_name_documents(self, raftdoc_database: Database) -> None:
        kind = make_dataclass("Person", [("name", str), ("id", ObjectId | None, None)])
        people = raftdoc_database.collection("people", kind)
        people.insert_many([kind("ada"), kind("bob")])
        ada = people.find_one({"name": "ada"})
        assert isinstance(ada.id, ObjectId)
        people.put(kind("Ada", ada.id))
        assert people.get(ada.id) == kind("Ada", ada.id)
        assert people.delete(ada.id)
        assert people.distinct("name") == ["bob"]

    def test_serializer_applies_to_ids_and_to_documents_given_as_dicts(self, raftdoc_database: Database) -> None:
        vaults: Any = raftdoc_database.collection("vaults", Vault)
        vaults.insert_one({"_id": "a1", "pin": "12"})
        vaults.put("a2", {"pin": "12"})
        vaults.bulk_write([InsertOne({"_id": "a3", "pin": "12"})])
        raftdoc_database.transaction(lambda txn: txn.collection("vaults", Vault).insert_one({"_id": "a4", "pin": "12"}))
        assert raftdoc_database["vaults"].find().to_list() == [{"_id": f"#{n}a", "pin": "#21"} for n in "1234"]
        assert vaults.get("a1") == raftdoc_database.transaction(lambda txn: txn.collection("vaults", Vault).get("a1"))
        assert (vaults.get("a1").pin, vaults.delete("a1"), vaults.exists("a2")) == ("12", True, True)

    def test_decimal_keeps_its_places(self, raftdoc_database: Database) -> None:
        kind = create_model("Invoice", total=(Decimal, Field(max_digits=4, decimal_places=2)))
        invoices = raftdoc_database.collection("invoices", kind)
        invoices.insert_one(kind(total=Decimal("1.01")))
        with pytest.raises(InvalidUse, match=r"Invoice\.total has at most 2 decimal places"):
            invoices.update_one({}, {"$inc": {"total": Decimal("0.005")}})
        for factor in (Decimal("0.5"), 100):
            with pytest.raises(InvalidRequest, match="total"):
                invoices.update_one({}, {"$mul": {"total": factor}})

    @pytest.mark.parametrize("isolation", ["serializable", "snapshot"])
    def test_transaction_reads_its_write_under_a_widened_schema(
        self, raftdoc_database: Database, isolation: Any
    ) -> None:
        def write(txn: Any, value: Any) -> int:
            kind = make_dataclass("Note", [("title", type(value))])
            notes = txn.collection("notes", kind)
            notes.get("missing")
            notes.insert_one(kind(value))
            return int(notes.count_documents({"title": value}))

        assert raftdoc_database.transaction(lambda txn: write(txn, "a"), isolation=isolation) == 1
        assert raftdoc_database.transaction(lambda txn: write(txn, 1), isolation=isolation) == 1
