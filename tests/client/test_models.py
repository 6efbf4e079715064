"""Dataclasses, pydantic models, numpy values and tables as documents, and missing collections."""

from __future__ import annotations

import dataclasses
from dataclasses import dataclass, field
from datetime import UTC, date, datetime, timedelta
from decimal import Decimal
from enum import Enum
from typing import Any, Literal
from uuid import UUID

import orjson
import pytest

from raftdoc import Database, DeleteMany, InsertOne, ReplaceOne, UpdateOne
from raftdoc.client.errors import BulkWriteError, InvalidRequest, InvalidUse, NotFound
from raftdoc.client.frames import BATCH_ROWS_MAX, frame_to_documents
from raftdoc.client.model_requests import resolve_filter, resolve_request
from raftdoc.client.models import document_to_model, model_class, model_to_document
from raftdoc.client.notebooks import NotebookDocuments
from raftdoc.client.typed import decode_typed
from raftdoc.client.values import Versioned, as_dict, encode

pytestmark = pytest.mark.one_node
AT = datetime(2026, 3, 5, 10, 0, 0, 123000, UTC)


class State(Enum):
    OPEN = "open"
    PAID = "paid"


@dataclass(frozen=True)
class Line:
    item: str
    price: Decimal


@dataclass(frozen=True)
class Gift(Line):
    note: str


@dataclass
class Order:
    id: UUID
    at: datetime
    due: date | None = None
    state: State = State.OPEN
    size: Literal[0, "large"] = 0
    lines: list[Line | Gift] = field(default_factory=list)
    tags: frozenset[str] = frozenset()
    place: tuple[float, bytes] = (float("inf"), b"\0")
    counts: dict[int, State] = field(default_factory=dict)
    earlier: Order | None = None


ORDER = Order(
    UUID(int=1),
    AT,
    date(2026, 4, 1),
    lines=[Line("ink", Decimal("9.50")), Gift("pen", Decimal(2), "for ada")],
    tags=frozenset("ab"),
    counts={7: State.PAID},
    earlier=Order(UUID(int=2), AT),
)


@dataclass
class Note:
    id: str | None = None
    rank: int = 0


@pytest.mark.parametrize(
    ("given", "sent"),
    [
        ({"id.year": 1, "idea": 2, "owner.id": 3}, {"_id.year": 1, "idea": 2, "owner.id": 3}),
        (
            {"$or": [{"$nor": [{"id": 1}]}, {"by": {"id": 1}}]},
            {"$or": [{"$nor": [{"_id": 1}]}, {"by": {"id": 1}}]},
        ),
        ({"$expr": {"$eq": ["$id", {"$literal": "$id"}]}}, {"$expr": {"$eq": ["$_id", {"$literal": "$id"}]}}),
        ({"id": 1, "_id": 2}, {"$and": [{"_id": 1}, {"_id": 2}]}),
        ({"tags": {"$elemMatch": {"id": "$id"}}}, {"tags": {"$elemMatch": {"id": "$id"}}}),
    ],
)
def test_id_in_filter_of_model_means_the_id_of_the_document_only(given: Any, sent: Any) -> None:
    others = [(name, Any) for name in ("idea", "owner", "by", "tags")]
    assert resolve_filter(dataclasses.make_dataclass("WithId", [("id", Any), *others]), given) == sent
    assert resolve_filter(None, given) == given


def test_id_in_filter_of_model_without_that_field_is_rejected() -> None:
    with pytest.raises(InvalidUse, match=r"Line has no field 'id'; did you mean _id\?"):
        resolve_filter(Line, {"id": 1})


def test_id_in_pipeline_is_resolved_until_documents_are_reshaped() -> None:
    later = [{"$set": {"id": 1}}, {"$match": {"id": 1}}]
    assert resolve_request(Note, {"pipeline": [{"$sort": {"id": 1}}, *later]}) == {
        "pipeline": [{"$sort": {"_id": 1}}, *later]
    }


@pytest.mark.extended
def test_id_is_resolved_only_if_pydantic_stores_that_field_as_the_id() -> None:
    from pydantic import Field, create_model

    assert resolve_filter(create_model("A", id=(int, Field(alias="_id"))), {"id": 1}) == {"_id": 1}
    assert resolve_filter(create_model("B", id=(int, 0), key=(int, Field(alias="_id"))), {"id": 1}) == {"id": 1}


def test_dataclass_round_trips_through_a_document() -> None:
    assert document_to_model(Order, decode_typed(orjson.loads(encode(model_to_document(ORDER))))) == ORDER


def test_error_for_document_that_does_not_match_model_names_the_field() -> None:
    with pytest.raises(InvalidUse, match=r"is not a valid Order: at: it must be datetime, not 'today'"):
        document_to_model(Order, {"_id": UUID(int=1), "at": "today"})


def test_date_is_encoded_the_same_in_filter_and_in_model() -> None:
    assert encode({"due": ORDER.due}) == encode({"due": model_to_document(ORDER)["due"]})


def test_client_result_object_is_rejected_as_document() -> None:
    with pytest.raises(InvalidUse, match="must be a dict"):
        as_dict(Versioned({}, "1"))


def test_notebook_table_escapes_html_and_is_truncated() -> None:
    html = NotebookDocuments([{"<a>": "<script>"}, *[{"n": "x" * 1000}] * 30])._repr_html_() or ""
    assert "<th>&lt;a&gt;</th>" in html
    assert "<td>&lt;script&gt;</td>" in html
    assert "The first 20 documents of 31" in html
    assert len(html) < 4000


class TestWithNode:
    pytestmark = [pytest.mark.processes, pytest.mark.extended]

    def test_reads_and_writes_accept_and_return_model_objects(self, raftdoc_database: Database) -> None:
        orders = raftdoc_database.collection("orders", Order)
        other, paid = dataclasses.replace(ORDER, id=UUID(int=3)), dataclasses.replace(ORDER, state=State.PAID)
        assert orders.insert_one(ORDER).inserted_id == ORDER.id
        orders.bulk_write([InsertOne(other), ReplaceOne({"_id": other.id}, other)])
        assert orders.get(ORDER.id) == orders.find_one({"at": AT}) == ORDER
        assert orders.get_many([other.id]) == orders.find().skip(1).to_list() == [other]
        assert orders.find_one_and_replace({"_id": ORDER.id}, paid, return_after=True) == paid
        assert orders.find_one({}, ["at"]) == {"_id": ORDER.id, "at": AT}
        assert next(iter(orders.watch(snapshot=True))).document == paid

        def add_line(txn: Any) -> Any:
            mine = txn.collection("orders", Order)
            mine.put(ORDER.id, dataclasses.replace(mine.get(ORDER.id), lines=[]))
            mine.update_one({"_id": ORDER.id}, {"$push": {"lines": ORDER.lines[0]}})
            return mine.get(ORDER.id).lines

        assert raftdoc_database.transaction(add_line) == ORDER.lines[:1]

    def test_id_means_the_document_id_in_every_method(self, raftdoc_database: Database) -> None:
        notes = raftdoc_database.collection("notes", Note)
        notes.insert_many([Note(name) for name in "abcdef"])
        assert notes.find_one({"id": "b"}) == notes.find({"id": {"$lt": "c"}}).sort("id", -1).first() == Note("b")
        assert notes.find({}, {"id": 0}).first() == {"rank": 0}
        assert notes.find({}, ["id"]).sort("id", -1).first() == {"_id": "f"}
        assert notes.distinct("id", {"id": "a"}) == ["a"]
        assert notes.count_documents({"id": "a"}) == notes.count_documents({"id": "a"}, limit=5) == 1
        assert notes.aggregate_cursor([{"$match": {"id": "a"}}]).to_list() == [{"_id": "a", "rank": 0}]
        assert next(iter(notes.watch({"id": "c"}, snapshot=True))).id == "c"
        assert notes.index(notes.create_index(["rank", "id"]))["fields"] == {"rank": 1, "_id": 1}
        assert notes.update_one({"rank": 9}, {"$setOnInsert": {"id": "g"}}, upsert=True).upserted_id == "g"
        assert notes.find_one_and_delete({}, sort={"id": -1}) == Note("g", 9)
        for id in (None, "a"):
            assert notes.update_one({"id": "a"}, {"$set": {"id": id}}).modified_count == 0
        assert notes.delete_one({"id": "a"}).deleted_count == 1
        notes.bulk_write([UpdateOne({"id": "b"}, {"$inc": {"rank": 1}}), DeleteMany({"id": {"$gt": "d"}})])

        def change(txn: Any) -> None:
            txn.collection("notes", Note).update_one({"id": "b"}, {"$inc": {"rank": 1}})
            txn.collection("notes", Note).find_one_and_delete({"id": {"$gt": "b"}}, sort={"id": -1})

        raftdoc_database.transaction(change)
        assert notes.find().to_list() == [Note("b", 2), Note("c")]

    def test_indexes_on_id_from_earlier_releases_can_be_created_again(self, raftdoc_database: Database) -> None:
        plain, notes = raftdoc_database["notes"], raftdoc_database.collection("notes", Note)
        assert notes.index(notes.create_index(["id", "rank"], name="new"))["fields"] == {"_id": 1, "rank": 1}
        assert plain.create_index(["rank", "id"], name="old") == notes.create_index(["rank", "id"], name="old")
        assert notes.create_indexes([{"fields": ["rank", "id"], "name": "old"}, {"fields": "id"}]) == ["old", "id_1"]
        with pytest.raises(InvalidRequest, match="_id alone"):
            notes.create_index("id", unique=True)

    def test_put_takes_the_id_from_a_lone_document(self, raftdoc_database: Database) -> None:
        notes = raftdoc_database.collection("notes", Note)
        assert notes.put(Note("a")).id == "a"
        raftdoc_database.transaction(lambda txn: txn.collection("notes", Note).put(Note("b")))
        assert notes.find().to_list() == [Note("a"), Note("b")]
        for incomplete in (Note(), "a"):
            with pytest.raises(InvalidUse, match=r"no id|not only 'a'"):
                notes.put(incomplete)

    def test_first_write_sets_model_schema_but_keeps_a_user_defined_schema(self, raftdoc_database: Database) -> None:
        def write(kind_of_due: type, due: object) -> None:
            kind = dataclasses.make_dataclass("Task", [("due", kind_of_due)])
            raftdoc_database.collection("tasks", kind).with_options(idempotency_key=repr(due)).insert_one(kind(due))

        tasks = raftdoc_database["tasks"]
        write(datetime, AT)
        with pytest.raises(InvalidRequest, match="due"):
            tasks.insert_one({"due": "today"})
        write(str, "today")
        tasks.set_schema({"required": ["owner"]})
        with pytest.raises(InvalidRequest, match="owner"):
            write(str, "tomorrow")

    def test_pydantic_model_round_trips_and_its_constraints_are_enforced(self, raftdoc_database: Database) -> None:
        from pydantic import BaseModel, ConfigDict, Field, HttpUrl, SecretStr, computed_field

        class User(BaseModel):
            model_config = ConfigDict(extra="forbid", strict=True)
            key: str | None = Field(None, alias="_id")
            name: str = Field(pattern=r"^\p{L}+$", max_length=5)
            born: date
            seen: datetime
            credit: Decimal = Field(ge=0)
            site: HttpUrl
            secret: SecretStr
            pause: timedelta
            state: State
            friends: list[User] = []

            @computed_field
            def initial(self) -> str:
                return self.name[0]

        users = raftdoc_database.collection("users", User)
        given = {"name": "ada", "born": "1815-12-10", "seen": AT, "credit": "1.5", "site": "https://example.com"}
        given |= {"secret": "hidden", "pause": 5, "state": "open"}
        user = User.model_validate(given | {"friends": [given]}, strict=False)
        id = users.insert_one(user).inserted_id
        assert users.get(id) == user.model_copy(update={"key": id})
        for change in ({"seen": "today"}, {"name": "adelaide"}, {"state": "lost"}):
            with pytest.raises(InvalidRequest, match=next(iter(change))):
                raftdoc_database["users"].update_one({}, {"$set": change})
            with pytest.raises(InvalidUse, match=f"User.{next(iter(change))}"):
                users.update_one({}, {"$set": change})

    def test_numpy_values_work_as_ids_dates_and_strings(self, raftdoc_database: Database) -> None:
        import numpy as np

        values: Any = raftdoc_database["values"].with_options(typed=True)
        times = np.array(["2026-03-05T10:00:00.123", "NaT"], "datetime64[ns]")
        values.put(np.int64(7), {"at": times, "names": np.array(["a"]), "n": np.float32(0.5)})
        assert values.get(np.int32(7)) == {"_id": 7, "at": [AT, None], "names": ["a"], "n": 0.5}

    def test_documents_round_trip_through_arrow(self, raftdoc_database: Database) -> None:
        documents = [{"_id": {"$oid": "ab" * 12}, "mixed": "5"}, {"_id": {"$oid": "cd" * 12}, "mixed": 5}]
        raftdoc_database["one"].insert_many(documents)
        raftdoc_database["other"].insert_many(raftdoc_database["one"].find().to_arrow().to_reader())
        assert raftdoc_database["other"].find().to_list() == documents

    def test_id_column_of_table_becomes_document_id_in_model_collection(self, raftdoc_database: Database) -> None:
        import pyarrow

        kind = dataclasses.make_dataclass("Item", [("id", str | None), ("qty", int)])
        items = raftdoc_database.collection("items", kind)
        ids = items.insert_many(pyarrow.table({"id": ["ink", None], "qty": [1, 2]})).inserted_ids
        assert items.get_many(["ink", ids[1]]) == [kind("ink", 1), kind(ids[1], 2)]

    def test_bulk_write_error_message_explains_the_first_failure(self, raftdoc_database: Database) -> None:
        with pytest.raises(BulkWriteError, match=r"The first failure is results\[1\]: .*key exists"):
            raftdoc_database["items"].insert_many([{"_id": 1}] * 3)

    def test_large_table_insert_repeated_with_its_key_is_applied_once(self, raftdoc_database: Database) -> None:
        import pyarrow

        rows = raftdoc_database["rows"].with_options(timeout_s=120)
        table = pyarrow.table({"_id": [1, *[None] * BATCH_ROWS_MAX, 1]})
        with pytest.raises(BulkWriteError, match=f"1 of {len(table)} documents") as raised:
            rows.insert_many(table)
        assert raised.value.outcome == "applied"
        with pytest.raises(BulkWriteError, match=f"1 of {len(table)} documents"):
            rows.with_options(idempotency_key=raised.value.idempotency_key).insert_many(table)
        assert rows.estimated_document_count() == len(table) - 1

    def test_missing_collection_reads_as_empty_only_with_missing_is_empty(self, raftdoc_database: Database) -> None:
        with pytest.raises(NotFound, match="missing_is_empty=True"):
            raftdoc_database["new"].find_one()
        new = raftdoc_database["new"].with_options(missing_is_empty=True)
        assert new.find().to_list() == new.aggregate([]) == new.aggregate_cursor([]).to_list() == []
        assert new.distinct("a") == new.get_many([1]) == new.indexes() == []
        assert new.count_documents() == new.count_documents(limit=1) == new.estimated_document_count() == 0
        assert new.update_many({}, {"$set": {"a": 1}}).matched_count == new.delete_many({}).deleted_count == 0
        assert new.find_one_and_delete({}) is None
        with pytest.raises(NotFound):
            new.aggregate([{"$unionWith": "other"}])

    def test_transaction_that_read_missing_collection_retries_if_it_is_created(
        self, raftdoc_database: Database
    ) -> None:
        counts: list[int] = []

        def count(txn: Any) -> None:
            counts.append(len(txn["new"].find().to_list()))
            if counts == [0]:
                raftdoc_database["new"].put("a", {})
            txn["counts"].put("new", {"count": counts[-1]})

        raftdoc_database.with_options(missing_is_empty=True).transaction(count)
        assert counts == [0, 1]

    def test_notebook_display_does_not_consume_cursor(self, raftdoc_database: Database) -> None:
        orders = raftdoc_database["orders"]
        orders.insert_many([{"_id": n} for n in range(30)])
        for cursor in (orders.find(), orders.aggregate_cursor([])):
            assert "<td>19</td></tr></tbody></table><p>The first 20 documents</p>" in cursor._repr_html_()
            assert type(found := cursor.to_list()) is list
            assert len(found) == 30
            assert "<td>0</td>" in cursor._repr_html_()
        assert isinstance(orders.with_options(notebook_tables=True).aggregate([]), NotebookDocuments)


@pytest.mark.extended
def test_id_is_no_alias_if_another_field_is_stored_under_that_name() -> None:
    from pydantic import Field, create_model

    key: Any = (str, Field(alias="_id"))
    assert resolve_filter(create_model("Plain", id=key), {"id": 7}) == {"_id": 7}
    assert resolve_filter(create_model("Imported", id=key, number=(int, Field(alias="id"))), {"id": 7}) == {"id": 7}


@pytest.mark.extended
def test_model_with_different_read_and_write_aliases_is_rejected() -> None:
    from pydantic import AliasChoices, Field, create_model

    for names in ({"serialization_alias": "_id"}, {"validation_alias": "_id"}):
        inner = create_model("Inner", id=(int, Field(0, **names)))
        for kind in (inner, create_model("Outer", all=(list[inner] | None, None))):
            with pytest.raises(InvalidUse, match=r"Inner\.id is written as"):
                model_class(kind)
    for names in ({"alias": "_id"}, {"validation_alias": AliasChoices("key", "id")}):
        kind = create_model("Fine", id=(int, Field(0, **names)))
        assert model_class(kind) is not None
        assert model_to_document(document_to_model(kind, {"_id": 7})) == {"_id": 7}


@pytest.mark.extended
@pytest.mark.parametrize("unit", ["s", "ms", "us", "ns"])
def test_arrow_timestamp_of_any_unit_becomes_a_date(unit: str) -> None:
    import pyarrow

    at, kind = AT.replace(microsecond=0), pyarrow.timestamp(unit, "Asia/Tokyo")
    table = pyarrow.table({"at": [at], "all": [[at, None]]}, pyarrow.schema({"at": kind, "all": pyarrow.list_(kind)}))
    assert decode_typed(list(frame_to_documents(table))) == [{"at": at, "all": [at, None]}]


@pytest.mark.extended
def test_pandas_nat_becomes_null_at_any_depth() -> None:
    pandas = pytest.importorskip("pandas")
    assert encode({"at": pandas.NaT}) == b'{"at":null}'
    assert list(frame_to_documents(pandas.DataFrame({"all": [[pandas.NaT]]}))) == [{"all": [None]}]


@pytest.mark.extended
def test_dataframe_conversion_is_lossless_or_rejected() -> None:
    pandas = pytest.importorskip("pandas")
    frame = pandas.DataFrame({"item": ["pen", "ink", "pen"], "qty": [1, 2, 3]})
    for kept in (frame, frame.set_index("item"), frame.set_index("item", drop=False), frame.set_axis([7, 5, 3])):
        assert list(frame_to_documents(kept)) == frame.to_dict("records")
    days = pandas.date_range("2026-03-05", periods=3)
    for lossy in (frame.set_axis(days), frame.groupby("item").agg({"item": "count"})):
        with pytest.raises(InvalidUse, match="its index needs a name"):
            list(frame_to_documents(lossy))
    with pytest.raises(InvalidUse, match="'month' has periods"):
        list(frame_to_documents(frame.assign(month=days.to_period("M"))))
