"""One random program: it loads documents, then mixes reads with writes, transactions, index changes and renames.

MongoDB serves every read by a collection scan. raftdoc has the indexes and chooses its own plan; some reads are
repeated with a hint. So a difference is either a difference of the dialect or a wrong plan.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Sequence
from copy import deepcopy
from typing import Any, NamedTuple

from pymongo.database import Database
from pymongo.errors import OperationFailure

from .comparison import ComparedRead
from .documents import COLLATIONS
from .pipelines import PipelineGenerator

SCAN = {"$natural": 1}
VISIBLE = {"vis": True}
"""Matches every document that both servers have."""
CUSTOMER_COUNT = 50
INDEXES_MAX = 8
INDEX_EXISTS = {85, 86}
"""The error codes for an index with the keys of another one."""
NO_SESSIONS = (None, None)


class GeneratedIndex(NamedTuple):
    keys: list[tuple[str, Any]]
    options: dict[str, Any]
    paths: list[str]

    @property
    def has_all_documents(self) -> bool:
        is_wildcard = any("$**" in path for path, _ in self.keys)
        return not is_wildcard and not {"sparse", "partialFilterExpression"} & self.options.keys()


class RandomProgram:
    def __init__(self, seed: int, raftdoc: Database, mongodb: Database, filtered: Database | None = None) -> None:
        """`filtered` is raftdoc's database for a user whose row filter is `VISIBLE`.

        With it, raftdoc alone gets hidden documents too, and that user does the reads. Any trace of a hidden document
        is then a difference.
        """
        self.differences: list[str] = []
        self.counts: Counter[str] = Counter()
        self._draw = PipelineGenerator(seed)
        self._raftdoc, self._mongodb = self._both = raftdoc, mongodb
        self._is_filtered = filtered is not None
        self._reader = raftdoc if filtered is None else filtered
        self._indexes: dict[str, GeneratedIndex] = {}

    def run(self, document_count: int, step_count: int) -> None:
        self._load(document_count)
        for _ in range(step_count):
            draw = self._draw.random.random()
            if draw < 0.15:
                self._write()
            elif draw < 0.18 and not self._is_filtered:
                self._run_transaction()
            elif draw < 0.195:
                self._change_schema()
            else:
                self._compare_read(*self._generate_read())
        self._compare_read(ComparedRead("find", {"sort": {"_id": 1}}, is_ordered=True))

    def _load(self, document_count: int) -> None:
        draw = self._draw
        self._insert("orders", [draw.order() for _ in range(document_count)])
        self._insert("customers", [draw.customer(number) for number in range(CUSTOMER_COUNT)])
        if draw.chance(0.5):
            self._raftdoc.customers.create_index(draw.pick("no", "city", "tier", "likes"))
        view = [{"$match": draw.filter(1, plain=True)}]
        view += draw.pick([], [{"$set": {"qty": "$cust"}}], [{"$unset": "status"}])
        for database in self._both:
            database.command("create", "recent", viewOn="orders", pipeline=view)
        for _ in range(draw.pick(0, 2, 4, 6, INDEXES_MAX)):
            self._add_index()

    def _insert(self, collection: str, documents: list[dict[str, Any]]) -> None:
        for database in self._both:
            database[collection].insert_many(deepcopy(documents))
        if self._is_filtered:
            self._raftdoc[collection].insert_many(
                [self._make_hidden_document(collection) for _ in range(len(documents) // 2 + 1)]
            )

    def _make_hidden_document(self, collection: str) -> dict[str, Any]:
        self.counts["hidden"] += 1
        draw, number = self._draw, self.counts["hidden"]
        # The fraction makes the id of a hidden customer unique, and sorts it among the ids that orders refer to.
        customer_id = CUSTOMER_COUNT + number % 9 + number / 1e7
        return draw.hidden_variant(
            draw.customer(customer_id) if collection == "customers" else draw.order(f"h{number}")
        )

    def _add_index(self) -> None:
        self.counts["indexes"] += 1
        index, name = GeneratedIndex(*self._draw.index()), f"i{self.counts['indexes']}"
        try:
            self._raftdoc.orders.create_index(index.keys, name=name, **index.options)
        except OperationFailure as error:
            if error.code not in INDEX_EXISTS:
                raise
        else:
            self._indexes[name] = index

    def _change_schema(self) -> None:
        draw = self._draw
        match draw.random.randrange(5):
            case 0 | 1 if len(self._indexes) < INDEXES_MAX:
                self._add_index()
            case 2 if self._indexes:
                name = draw.pick(*self._indexes)
                self._raftdoc.orders.drop_index(name)
                del self._indexes[name]
            case 3:
                # For one read, the name belongs to another collection. Nothing that was cached for it may be used.
                self._rename("orders", "spare")
                self._insert("orders", [draw.order() for _ in range(5)])
                indexes, self._indexes = self._indexes, {}
                self._compare_read(*self._generate_read())
                self._rename("spare", "orders")
                self._indexes = indexes
            case 4 if draw.chance(0.3):
                for database in self._both:
                    database.orders.aggregate([{"$match": {"cust": {"$ne": 7}}}, {"$out": "spare"}])
                self._rename("spare", "orders")
                self._indexes = {}

    def _rename(self, name: str, to: str) -> None:
        for database in self._both:
            database[name].rename(to, dropTarget=True)

    def _run_transaction(self) -> None:
        with self._raftdoc.client.start_session() as ours, self._mongodb.client.start_session() as theirs:
            sessions = ours, theirs
            for session in sessions:
                session.start_transaction()
            steps = range(self._draw.pick(1, 3))
            is_alive = all(
                self._write(sessions) and self._compare_read(*self._generate_read(), sessions) for _ in steps
            )
            commits = self._draw.chance(0.6) and is_alive
            for session in sessions:
                (session.commit_transaction if commits else session.abort_transaction)()
        self.counts["transactions"] += 1

    def _write(self, sessions: Sequence[Any] = NO_SESSIONS) -> bool:
        """Do a random write on both servers. Return whether they report the same result."""
        draw = self._draw
        by_id = {"_id": draw.id_of(draw.random.randint(1, draw.next_id))}
        some = VISIBLE | {"cust": draw.integer(0, 60)} | draw.pick({}, {"$and": [draw.filter(1, plain=True)]})
        new, other = [draw.order() for _ in range(draw.pick(1, 3, 20))], draw.order(by_id["_id"])
        field, sample = draw.pick("status", "qty", "price", "at", "tags", "items", "addr", "mix"), draw.order(0)
        change = {"$set": {field: sample[field]}} if field in sample else {"$unset": {field: 1}}
        small, newest = {"qty": {"$type": "int", "$lt": 99}}, [("at", -1), ("_id", 1)]
        customer = {"_id": len(new) * 2}, {"$set": {"tier": len(field), "no": len(field)}}
        writes: dict[str, Callable[..., Any]] = {
            "insert": lambda db, **how: db.orders.insert_many(deepcopy(new), **how).inserted_ids,
            "update many": lambda db, **how: db.orders.update_many(some, change, **how).matched_count,
            "update one": lambda db, **how: db.orders.update_one(by_id, change, **how).matched_count,
            "replace": lambda db, **how: db.orders.replace_one(by_id, other, upsert=True, **how).matched_count,
            "delete": lambda db, **how: db.orders.delete_many(some | {"flag": True}, **how).deleted_count,
            "reinsert": lambda db, **how: (
                db.orders.delete_one(by_id, **how).deleted_count,
                db.orders.insert_one(dict(other), **how).inserted_id,
            ),
            "add": lambda db, **how: db.orders.update_many(some | small, {"$inc": {"qty": 1}}, **how).matched_count,
            "claim": lambda db, **how: db.orders.find_one_and_update(some, change, {"_id": 1}, sort=newest, **how),
            "customer": lambda db, **how: db.customers.update_one(*customer, **how).matched_count,
        }
        name = draw.pick(*writes)
        ours, theirs = (writes[name](db, session=session) for db, session in zip(self._both, sessions, strict=True))
        if ours != theirs:
            self.differences.append(f"{name} {some} {change}\n  raftdoc: {ours}\n  MongoDB: {theirs}")
        return ours == theirs

    def _generate_read(self) -> tuple[ComparedRead, str | None]:
        """Return a read, and the index that it is aimed at."""
        draw = self._draw
        name = draw.pick(*self._indexes) if self._indexes and draw.chance(0.7) else None
        _, options, paths = self._indexes.get(name, GeneratedIndex([], {}, []))
        filter = draw.filter(0, paths) if draw.chance(0.9) else {}
        if "partialFilterExpression" in options and draw.chance(0.5):
            filter = {"$and": [options["partialFilterExpression"], filter]}
        kind = draw.random.random()
        if kind < 0.25:
            read = self._generate_find(filter, paths)
        elif kind < 0.37:
            read = ComparedRead("count_documents", {"filter": filter})
        elif kind < 0.45:
            key = draw.pick(*(path for path in paths or draw.PATHS if path != "tags.0"))
            read = ComparedRead("distinct", {"filter": filter, "key": key})
        else:
            pipeline = draw.pipeline(paths)
            stages = [operator for stage in pipeline for operator in stage if operator not in ("$set", "$skip")]
            read = ComparedRead("aggregate", {"pipeline": pipeline}, is_ordered=stages[-2:] == ["$sort", "$limit"])
        if "collation" in options and draw.chance(0.7):
            read.arguments["collation"] = options["collation"]
        elif draw.chance(0.05):
            read.arguments["collation"] = draw.pick(*COLLATIONS)
        elif draw.chance(0.06):
            read = read._replace(collection="recent")
        return read, name

    def _generate_find(self, filter: dict[str, Any], paths: list[str]) -> ComparedRead:
        draw = self._draw
        covered = {path.partition(".")[0]: 1 for path in paths or ["qty"]}
        projection = draw.pick({"_id": 1}, covered, {"items.n": 1, "addr.city": 1}, None)
        arguments = {"filter": filter, "projection": projection, "batch_size": draw.pick(0, 0, 7, 50)}
        if draw.chance(0.3):
            return ComparedRead("find", arguments)
        page = {"sort": draw.sort(paths), "skip": draw.pick(0, 0, 3, 50), "limit": draw.pick(1, 10, 10, 150, 0)}
        # MongoDB may project before it sorts. A dotted projection drops the scalars of an array, which sort as null,
        # so MongoDB's order would then depend on the projection.
        arguments["projection"] = projection and {
            path.partition(".")[0] if path in page["sort"] else path: 1 for path in projection
        }
        return ComparedRead("find", arguments | page, is_ordered=True)

    def _compare_read(
        self, read: ComparedRead, index: str | None = None, sessions: Sequence[Any] = NO_SESSIONS
    ) -> bool:
        """Compare the results of a read. Return False if it failed, which aborts a transaction."""
        ours, theirs = sessions
        is_view = read.collection != "orders"
        # The second run may use what the first one cached.
        hints = [None] * self._draw.pick(1, 1, 2)
        if self._draw.chance(0.3) and not is_view and ours is None:
            hints.append(index if index is not None and self._indexes[index].has_all_documents else SCAN)
        expected = read.run(self._mongodb, hint=None if is_view else SCAN, session=theirs)
        has_failed = isinstance(expected, OperationFailure)
        if has_failed and ours is not None:
            return False
        self.counts["errors" if has_failed else "empty" if expected in ([], [0]) else "results"] += 1
        for hint in hints:
            found = read.run(self._reader, hint=hint, session=ours)
            if not read.is_same(found, expected):
                self.differences.append(
                    f"{read}, hint {hint}, indexes {self._indexes}, in a transaction: {ours is not None}\n"
                    f"  raftdoc: {read.describe_difference(found, expected)}\n  MongoDB: "
                    f"{read.describe_difference(expected, found)}"
                )
                return not isinstance(found, OperationFailure)
        return True
