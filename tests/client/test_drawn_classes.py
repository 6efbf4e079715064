"""A class is stored faithfully, or rejected with an error that names the field.

Each seed draws a class with one field under test, and ways to write it. Only the public API is used, so the test also
runs against an earlier release.
"""

import base64
import dataclasses
import json
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from datetime import UTC, date, datetime, time, timedelta
from decimal import Decimal
from enum import IntEnum
from ipaddress import IPv4Address
from random import Random
from typing import Annotated, Any, NamedTuple
from uuid import UUID

import pydantic
import pytest
from bson import ObjectId
from pydantic import AfterValidator, BaseModel, BeforeValidator, ConfigDict, Field, PlainSerializer, computed_field
from typing_extensions import TypeAliasType

from raftdoc import Database, InsertOne, InvalidRequest, InvalidUse, ReplaceOne, UpdateOne

pytestmark = [pytest.mark.one_node, pytest.mark.processes]


class Level(IntEnum):
    LOW = 2
    HIGH = 10


class Shape(BaseModel):
    size: int


class Circle(Shape):
    colour: str


@dataclasses.dataclass
class Part:
    size: int


@dataclasses.dataclass
class Spare(Part):
    shelf: str


class Values(NamedTuple):
    hint: Any
    inputs: list[Any]
    """Different arguments for a constructor."""
    needs_pydantic: bool = False
    is_faithful: bool = True
    """If False, a write may be rejected."""
    is_ordered: bool | None = True
    """If False, a range or a sort may be rejected. None means that Python has no order."""


def unseal(text: str) -> str:
    return text[:0:-1] if text.startswith("#") else text


def from_cents(value: Any) -> Any:
    return Decimal(value) / 100 if isinstance(value, int) else value


AT = datetime(2026, 3, 5, tzinfo=UTC)
AMOUNTS = [Decimal("9.5"), Decimal("10.25"), Decimal(-3)]
VALUES = {
    "int": Values(int, [9, 10, -1]),
    "float": Values(float, [0.5, float("inf"), -2.0]),
    "str": Values(str, ["b", "ab", "é"]),
    "bytes": Values(bytes, [b"b", b"ab", b""], is_ordered=False),
    "decimal": Values(Decimal, AMOUNTS),
    "date": Values(date, [date(2026, 3, 5), date(1969, 12, 31)]),
    "datetime": Values(datetime, [AT, AT - timedelta(milliseconds=1)]),
    "duration": Values(timedelta, [timedelta(days=14), timedelta(days=3), timedelta(microseconds=-1), timedelta.max]),
    "uuid": Values(UUID, [UUID(int=1 << 127), UUID(int=9)]),
    "object id": Values(ObjectId, [ObjectId("ab" * 12), ObjectId("0f" * 12)]),
    "enum": Values(Level, [*Level]),
    "set": Values(frozenset[int], [frozenset([8, 0]), frozenset([1, 2, 3])], is_ordered=None),
    "union": Values(int | str, [1, "1"], is_ordered=None),
    "ambiguous union": Values(datetime | date, [AT.date(), AT + timedelta(1)], is_faithful=False, is_ordered=None),
    "model union": Values(Shape | Circle, [Shape(size=1), Circle(size=2, colour="red")], is_ordered=None),
    "model subclass": Values(Shape, [Circle(size=2, colour="red"), Shape(size=1)], is_faithful=False, is_ordered=None),
    "dataclass subclass": Values(Part, [Spare(2, "top"), Part(1)], is_faithful=False, is_ordered=None),
    "time": Values(time, [time(9), time(10, 0, 0, 5)], True),
    "address": Values(IPv4Address, ["9.0.0.1", "10.0.0.1"], True, is_ordered=False),
    "url": Values(pydantic.HttpUrl, ["https://b.example", "https://a.example/b"], True),
    "secret": Values(pydantic.SecretStr, ["a", "b"], True, is_ordered=None),
    "base64": Values(
        pydantic.Base64Str, [base64.b64encode(each).decode() for each in (b"z!", b"a!")], True, True, False
    ),
    "json": Values(pydantic.Json[dict[str, int]], [json.dumps({"n": n}) for n in (1, 2)], True, is_ordered=None),
    "bounded": Values(Annotated[int, Field(ge=0, le=10, multiple_of=5)], [5, 10], True),
    "money": Values(Annotated[Decimal, Field(max_digits=6, decimal_places=2)], AMOUNTS, True),
    "cents": Values(
        Annotated[Decimal, PlainSerializer(lambda amount: int(amount * 100)), BeforeValidator(from_cents)],
        AMOUNTS,
        True,
    ),
    "digits": Values(Annotated[int, PlainSerializer(str)], [9, 10], True, is_ordered=False),
    "sealed": Values(
        Annotated[str, PlainSerializer(lambda text: f"#{text[::-1]}"), AfterValidator(unseal)],
        ["az", "ba"],
        True,
        is_ordered=False,
    ),
    "rounded": Values(Annotated[float, PlainSerializer(round)], [0.25, 1.75], True, False, False),
    "doubled": Values(Annotated[int, AfterValidator(lambda n: 2 * n)], [1, 2], True, is_faithful=False),
}


class Nesting(NamedTuple):
    hint: Callable[[Any], Any]
    wrap: Callable[[Any], Any] = lambda value: value
    unwrap: Callable[[Any], Any] = lambda value: value
    suffix: str = ""
    """Continues the path of the field to the value."""


NESTINGS = {
    "bare": Nesting(lambda hint: hint),
    "optional": Nesting(lambda hint: hint | None),
    "named": Nesting(lambda hint: TypeAliasType("Named", hint)),
    "list": Nesting(lambda hint: list[hint], lambda value: [value], lambda values: values[0], ".0"),
    "dict": Nesting(lambda hint: dict[str, hint], lambda value: {"k": value}, lambda values: values["k"], ".k"),
}
FIRST_WRITES: dict[str, Callable[[Any, Any], object]] = {
    "insert_one": lambda items, item: items.insert_one(item),
    "insert_many": lambda items, item: items.insert_many([item]),
    "put": lambda items, item: items.put(item),
    "replace_one": lambda items, item: items.replace_one({"id": item.id}, item, upsert=True),
    "bulk insert": lambda items, item: items.bulk_write([InsertOne(item)]),
    "bulk replace": lambda items, item: items.bulk_write([ReplaceOne({"id": item.id}, item, upsert=True)]),
}
UPDATES: dict[str, Callable[[Any, str, Any], object]] = {
    "update_one": lambda items, path, value: items.update_one({"id": "0"}, {"$set": {path: value}}),
    "update_many": lambda items, path, value: items.update_many({"id": "0"}, {"$set": {path: value}}),
    "bulk": lambda items, path, value: items.bulk_write([UpdateOne({"id": "0"}, {"$set": {path: value}})]),
}


class Draw(NamedTuple):
    values: str
    nesting: str
    style: str
    has_alias: bool
    has_computed_field: bool
    first_write: str
    update: str
    is_in_transaction: bool

    @classmethod
    def from_seed(cls, seed: int) -> "Draw":
        random, name = Random(seed), [*VALUES][seed % len(VALUES)]
        style = random.choice(["model", "pydantic dataclass", *([] if VALUES[name].needs_pydantic else ["dataclass"])])
        has_alias, has_computed_field = (style != "dataclass" and random.random() < 0.4 for _ in range(2))
        ways = random.choice([*FIRST_WRITES]), random.choice([*UPDATES]), random.random() < 0.4
        return cls(name, random.choice([*NESTINGS]), style, has_alias, has_computed_field, *ways)

    def build_class(self) -> Any:
        hint = NESTINGS[self.nesting].hint(VALUES[self.values].hint)
        members: dict[str, Any] = {
            "__annotations__": {"id": str, "count": int, "payload": hint},
            "__module__": __name__,
        }
        config = ConfigDict(arbitrary_types_allowed=True)
        if self.has_alias:
            members["payload"] = Field(alias="payloadAlias")
        if self.has_computed_field:
            members["twice"] = computed_field(property(lambda item: 2 * item.count), return_type=int)
        if self.style == "model":
            return type("Item", (BaseModel,), members | {"model_config": config})
        kind = type("Item", (), members)
        if self.style == "dataclass":
            return dataclasses.dataclass(kind)
        return pydantic.dataclasses.dataclass(kind, config=config)


class Rejected(Exception):
    pass


@contextmanager
def rejected_unless(must_work: bool) -> Iterator[None]:
    """Turn a permitted rejection into `Rejected`. It must name the field."""
    try:
        yield
    except InvalidUse as error:
        if must_work or "payload" not in str(error):
            raise
        raise Rejected from None


def check_class(database: Database, name: str, draw: Draw) -> None:
    kind, values, nesting = draw.build_class(), VALUES[draw.values], NESTINGS[draw.nesting]
    argument = "payloadAlias" if draw.has_alias else "payload"
    path = (argument if draw.style == "model" else "payload") + nesting.suffix
    objects = [kind(id=str(n), count=1, **{argument: nesting.wrap(each)}) for n, each in enumerate(values.inputs)]
    held = {each.id: nesting.unwrap(each.payload) for each in objects}
    items, plain = database.collection(name, kind), database[name].with_options(exact=True)

    def write(change: Callable[[Any], object]) -> None:
        if draw.is_in_transaction:
            database.transaction(lambda txn: change(txn.collection(name, kind)) and None)
        else:
            change(items)

    def ids(filter: Any) -> set[str]:
        return set(items.distinct("id", filter))

    with rejected_unless(values.is_faithful):
        write(lambda handle: FIRST_WRITES[draw.first_write](handle, objects[0]))
        items.insert_many(objects[1:])
    assert items.find().to_list() == objects, "an object is read back differently"

    for id, value in held.items():
        assert ids({path: value}) == {id}, "a filter does not find its value"
        assert ids({path: {"$ne": value}}) == held.keys() - {id}, "$ne does not spare its value"

    if draw.has_computed_field:
        plain.update_one({"_id": "1"}, {"$set": {"twice": 2}})
        item = items.get("1")
        item.count = 5
        write(lambda handle: handle.put(item))
        assert plain.get("1")["twice"] == 10, "a computed field is stale"

    write(lambda handle: UPDATES[draw.update](handle, path, held["1"]))
    updated, inserted = (plain.get(id)[path.partition(".")[0]] for id in "01")
    assert updated == inserted, "an update stores another value than an insert"
    items.put(objects[0])

    if values.is_ordered is not None:
        with suppress(Rejected), rejected_unless(values.is_ordered):
            ascending = sorted(held, key=held.__getitem__)
            assert [each.id for each in items.find().sort(path)] == ascending, "a sort is not in Python's order"
            assert ids({path: {"$gt": held[ascending[0]]}}) == set(ascending[1:]), "a range is not in Python's order"

    with suppress(InvalidRequest):
        plain.update_one({"_id": "0"}, {"$set": {"count": "many"}})
    assert plain.get("0")["count"] == 1, "the collection has no schema"


@pytest.mark.extended
@pytest.mark.parametrize("round_number", [0, *[pytest.param(n, marks=pytest.mark.long) for n in range(1, 10)]])
def test_drawn_class_is_stored_faithfully_or_rejected(raftdoc_database: Database, round_number: int) -> None:
    count, failures = 2 * len(VALUES), []
    for seed in range(round_number * count, (round_number + 1) * count):
        try:
            check_class(raftdoc_database, f"items{seed}", draw := Draw.from_seed(seed))
        except Rejected:
            pass
        except Exception as error:  # noqa: BLE001  # report the failures of all seeds together
            failures.append(f"seed {seed}, {tuple(draw)}: {type(error).__name__}: {' '.join(str(error).split()):.160}")
    assert not failures, "\n".join(failures)
