"""A database that runs one operation at a time, in dictionaries. It shares no code with the real one."""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from datetime import UTC, datetime
from typing import Any, Literal, NamedTuple

from tests.database.serial_model.features import Features

Document = dict[str, Any]
DocumentKey = tuple[str, str]
"""A collection and an id."""

ADMIN, CLERK = "ada", "clerk"
PAST, FUTURE = datetime(2000, 1, 1, tzinfo=UTC), datetime(2100, 1, 1, tzinfo=UTC)
BY_QTY = [("qty", 1), ("_id", 1)]


class Step(NamedTuple):
    """A read or write. The first six kinds name a document by `id`, and the others search with `filter`.

    require, absent     reject the transaction unless the document matches `filter`, or does not exist
    insert, put         write the document `body`
    update, delete      reject the transaction unless the document matches `filter`. `body` has the operators
    find                return all matches
    update_one          update the first match, and return the number of matches
    delete_one          likewise
    take                update the first match, by BY_QTY if `is_sorted`, and return the document as it was
    upsert              like `update_one`, but insert a document if nothing matches
    """

    kind: str
    collection: str
    id: str = ""
    filter: Mapping[str, Any] = {}
    body: Mapping[str, Any] = {}
    is_sorted: bool = False

    def __repr__(self) -> str:
        return " ".join(str(field) for field in self[:-1] if field) + " sorted" * self.is_sorted


class Operation(NamedTuple):
    """A transaction, or a single write."""

    interface: Literal["http", "client", "driver"]
    user: str
    steps: tuple[Step, ...]
    is_transaction: bool


class Rejected(Exception):
    """The arguments are the error codes that apply. The database reports any one of them."""


class Write(NamedTuple):
    key: DocumentKey
    document: Document | None


def values_of(document: Mapping[str, Any], field: str) -> list[Any]:
    value = document.get(field)
    return value if isinstance(value, list) else [value]


def matches(document: Mapping[str, Any], filter: Mapping[str, Any]) -> bool:
    return all(
        any(
            value >= wanted["$gte"] if isinstance(wanted, dict) else value == wanted
            for value in values_of(document, field)
        )
        for field, wanted in filter.items()
    )


def apply_update(document: Mapping[str, Any], update: Mapping[str, Any]) -> Document:
    sums = {field: document.get(field, 0) + amount for field, amount in update.get("$inc", {}).items()}
    lists = {field: [*document.get(field, []), value] for field, value in update.get("$push", {}).items()}
    return {**document, **update["$set"], **sums, **lists}


def index_keys(document: Document, index: Mapping[str, Any]) -> set[Any]:
    (field,) = index["fields"]
    return set(values_of(document, field)) if matches(document, index.get("partial", {})) else set()


class SerialModel:
    def __init__(self, features: Mapping[str, Features], documents: Mapping[DocumentKey, Document]) -> None:
        self.features = features
        self.documents = dict(documents)
        """In the order of their insertion."""
        self.writes: list[Write] = []
        """The writes since this model was created, including the deletes by a cap."""

    def copy(self) -> SerialModel:
        return SerialModel(self.features, self.documents)

    def find(self, name: str, filter: Mapping[str, Any], user: str = ADMIN) -> list[Document]:
        """Return the matches that a user sees, in the order of a query without a sort."""
        found = [each for key, each in self.documents.items() if key[0] == name and matches(each, filter)]
        found = [each for each in found if self._may_access(name, each, user)]
        return found if self._cap_of(name) else sorted(found, key=lambda each: each["_id"])

    def list_capped(self) -> list[DocumentKey]:
        return [key for key in self.documents if self._cap_of(key[0])]

    def list_expired(self) -> Iterator[DocumentKey]:
        for key, document in self.documents.items():
            for index in self.features[key[0]].indexes.values():
                if "expire_after_s" in index and PAST in index_keys(document, index):
                    yield key

    def run(self, step: Step, user: str, ignored: frozenset[DocumentKey] = frozenset()) -> Any:
        """Run a step, and return its result. A write without a sort passes over the matches in `ignored`.

        Raises:
            Rejected: the step has changed nothing.
        """
        name = step.collection
        if step.id:
            return self._run_by_id(step, user)
        found = self.find(name, step.filter, user)
        if step.kind == "find":
            return found
        if step.is_sorted:
            found.sort(key=lambda each: [each[field] for field, _ in BY_QTY])
        elif not self._cap_of(name):
            found.sort(key=lambda each: (name, each["_id"]) in ignored)
        if found:
            self._run_by_id(step._replace(kind="update" if step.body else "delete", id=found[0]["_id"]), user)
        elif step.kind == "upsert":
            document = apply_update({**step.filter, **step.body["$setOnInsert"]}, step.body)
            self._run_by_id(Step("insert", name, document["_id"], body=document), user)
        return next(iter(found), None) if step.kind == "take" else len(found[:1])

    def _run_by_id(self, step: Step, user: str) -> None:
        key = step.collection, step.id
        old = self.documents.get(key)
        is_visible = old is not None and self._may_access(step.collection, old, user)
        is_match = is_visible and matches(old, step.filter)
        if step.kind in ("require", "absent"):
            if is_match != (step.kind == "require"):
                raise Rejected("transaction_conflict")
        elif step.kind in ("insert", "put"):
            # An upsert does not match a hidden document, so it may collide with that document as an insert does.
            reasons = ["duplicate_key"] * (old is not None and (step.kind == "insert" or not is_visible))
            reasons += ["access_denied"] * (old is not None and not is_visible)
            self._put(key, dict(step.body), user, reasons)
        elif not is_match:
            raise Rejected("document_not_found")
        elif step.kind == "update":
            self._put(key, apply_update(old, step.body), user, [])
        else:
            self.delete(key)

    def _put(self, key: DocumentKey, document: Document, user: str, reasons: list[str]) -> None:
        name, features = key[0], self.features[key[0]]
        others = [each for each in self.find(name, {}) if each["_id"] != key[1]]
        if not self._may_access(name, document, user):
            reasons.append("access_denied")
        if not matches(document, features.merge("requires")):
            reasons.append("schema_violation")
        for index in features.indexes.values():
            if index.get("unique") and any(index_keys(document, index) & index_keys(each, index) for each in others):
                reasons.append("duplicate_key")
        if reasons:
            raise Rejected(*reasons)
        self.documents[key] = document
        self.writes.append(Write(key, document))

    def commit(self) -> None:
        """End an operation: evict the oldest documents of the capped collections."""
        for name in self.features:
            if cap := self._cap_of(name):
                for document in self.find(name, {})[:-cap]:
                    self.delete((name, document["_id"]))

    def delete(self, key: DocumentKey) -> None:
        del self.documents[key]
        self.writes.append(Write(key, None))

    def _cap_of(self, name: str) -> int | None:
        return self.features[name].merge("options").get("cap_documents")

    def _may_access(self, name: str, document: Document, user: str) -> bool:
        return user == ADMIN or matches(document, self.features[name].merge("row_filter"))
