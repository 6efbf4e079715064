"""Draws the operations of one round, so that they depend on each other.

Independent random operations would seldom meet, and most would be rejected for a trivial reason. So the generator runs
them in two models. In one, the previous operation has had its true outcome. In the other it has had the opposite one:
an accepted operation is missing, and a rejected one has left its writes. A *dependent* step has different results in
the two, so it shows if the database mixes up two neighbours in a queue.
"""

from __future__ import annotations

from itertools import count
from random import Random
from typing import Any, Literal

from raftdoc.document import id_key
from raftdoc.document.shard_hash import hash_of, shard_of
from tests.database.serial_model.features import COLLECTIONS, Features
from tests.database.serial_model.model import (
    ADMIN,
    CLERK,
    FUTURE,
    PAST,
    Document,
    DocumentKey,
    Operation,
    Rejected,
    SerialModel,
    Step,
)

HOT = "shows", "hot"
"""The document that most transactions update, so that they queue. It records their order, which narrows the search."""
SHARD_OF_ID = {id: shard_of(hash_of(id_key(id)), 4) for id in map(str, range(99))}
IDS = [id for shard in range(4) for id in [id for id in SHARD_OF_ID if SHARD_OF_ID[id] == shard][:2]]
"""Two in each of four shards."""
INTERFACES = "http", "client", "driver"
FIELD_VALUES: dict[str, list[Any]] = {
    "seat": [*range(9)],
    "desk": [*range(5)],
    "state": ["open", "done"],
    "team": ["red", "red", "red", "blue"],
    "qty": [-1, *[0, 1, 2, 3] * 2],
    "tags": [["x"], ["y"], ["x", "y"], ["z", "z"]],
    "codes": [[number, number + step] for number in range(14) for step in (0, 1)],
    "until": [PAST, *[FUTURE] * 7],
}
COMMON_FILTERS = [{"state": "open"}, {"team": "red"}, {"tags": "x"}, {"qty": {"$gte": 1}}, {"state": "open", "qty": 1}]
WRITES = ["insert", "put", "update", "delete"]
DRAWS_MAX = 12
"""How often a step is drawn again to get the outcome that is wanted."""
REJECTED = object()

Goal = Literal["accepted", "rejected", "dependent"]


class OperationGenerator:
    def __init__(self, random: Random, features: Features, users: list[str]) -> None:
        self._random = random
        self._has_snapshot_isolation = "snapshot isolation" in features
        self._users = users
        self._versions = count(1)
        """Every write sets a new `version`, so none is a no-op, and a document shows which step wrote it."""
        # Each seed has favourite filters, because programs repeat theirs and nodes cache what they have seen.
        self._filters = random.sample(COMMON_FILTERS, 2)
        self._filters.append({"tenant": random.choice("abc"), **random.choice(({}, *COMMON_FILTERS))})
        self._models: list[SerialModel] = []
        """The true model and the other one, with the steps of the current operation so far."""
        self._is_rejected = False
        self._overwritten: list[tuple[str, Document]] = []
        """The documents that the previous operation has changed, deleted or evicted, if only until its rejection."""
        self._evicted: list[DocumentKey] = []

    def draw_round(self, model: SerialModel, count: int, transaction_probability: float) -> list[Operation]:
        random, operations, other = self._random, [], model
        # Shortcuts tend to apply to requests that are alike, so most operations of a round share these choices.
        usual, self._overwritten, self._evicted = self._draw_style(), [], []
        for number in range(count):
            interface, user, name, has_reads = usual if random.random() < 0.9 else self._draw_style()
            is_dependent = number > 0 and random.random() < (0.9 if number == 1 else 0.3)
            self._models, self._is_rejected = [model.copy(), other.copy()], False
            if is_transaction := random.random() < transaction_probability:
                steps = self._draw_transaction(interface, user, name, has_reads, is_dependent)
                # The head of a queue acts while all the others wait, so its rejection can affect the most.
                if not self._is_rejected and random.random() < (0.1 if number else 0.6):
                    steps.append(
                        self._draw_step(["update", "delete", *WRITES], user, random.choice(COLLECTIONS), "rejected")
                    )
            else:
                kinds = ["insert", "put", "update_one", "update_one", "delete_one", "take", "upsert"]
                steps = [self._draw_step(kinds, user, name, "dependent" if is_dependent else "accepted")]
            operations.append(Operation(interface, user, tuple(steps), is_transaction))
            changed = self._models[0]
            changed.commit()
            self._evicted = [key for key in model.list_capped() if key not in changed.documents]
            self._overwritten = [
                (key[0], each) for key, each in model.documents.items() if changed.documents.get(key) != each
            ]
            model, other = (model, changed) if self._is_rejected else (changed, model)
        return operations

    def _draw_style(self) -> tuple[str, str, str, bool]:
        choice = self._random.choice
        return choice(INTERFACES), choice(self._users), choice(COLLECTIONS), self._random.random() < 0.5

    def _draw_transaction(
        self, interface: str, user: str, name: str, has_reads: bool, is_dependent: bool
    ) -> list[Step]:
        random, kinds, steps = self._random, [*WRITES], []
        # Under snapshot isolation, only a transaction that writes all that it reads has a place in a serial order.
        may_read = interface != "driver" or not self._has_snapshot_isolation
        wants_check = may_read and random.random() < (0.5 if has_reads else 0)
        if may_read and self._evicted and random.random() < 0.5:
            # No step names a document that a cap evicts, so the database can easily overlook that it has changed.
            steps.append(Step("require", *random.choice(self._evicted)))
            self._is_rejected = _try_step(self._models[0], steps[0], user) is REJECTED
        elif wants_check:
            checks = ["require", "require", "require", "absent"]
            steps.append(self._draw_step(checks, user, name, "dependent" if is_dependent else "accepted"))
        if may_read and has_reads and interface != "http":
            kinds += ["find", "find", "take"]
        if random.random() < 0.95:
            version = next(self._versions)
            steps.append(Step("update", *HOT, body={"$push": {"order": version}, "$set": {"version": version}}))
        if is_dependent:
            # Only a whole document is likely to need a unique value that the previous operation has freed.
            steps.append(self._draw_step(["insert", "insert", "put", *kinds], user, name, "dependent"))
        else:
            steps.append(self._draw_step(["delete", *kinds], user, name, "accepted"))
        for _ in range(random.choice((0, 0, 1, 2))):
            steps.append(self._draw_step(kinds, user, random.choice((name, *COLLECTIONS)), "accepted"))
        return steps

    def _draw_step(self, kinds: list[str], user: str, name: str, goal: Goal) -> Step:
        """Draw a step that probably meets the goal, and run it in both models."""
        for number in range(DRAWS_MAX):
            # Keep a kind for a while, or the kinds that meet the goal most easily would crowd out the others.
            if number % 4 == 0:
                kind = self._random.choice(kinds)
            step = self._build_step(kind, name, goal)
            result, other = (_try_step(model.copy(), step, user) for model in self._models)
            if result != other if goal == "dependent" else (result is REJECTED) == (goal == "rejected"):
                break
        else:
            if goal == "dependent":
                return self._draw_step(kinds, user, name, "accepted")
        for model in self._models:
            _try_step(model, step, user)
        self._is_rejected |= result is REJECTED
        return step

    def _build_step(self, kind: str, name: str, goal: Goal) -> Step:
        choice, version = self._random.choice, next(self._versions)
        stored, others = (model.find(name, {}) for model in self._models)
        differing = [each for each in stored + others if each not in stored or each not in others]
        overwritten = [each for collection, each in self._overwritten if collection == name]
        fresh = {"_id": choice(IDS), **{field: choice(values) for field, values in FIELD_VALUES.items()}}
        id = choice([fresh] if kind == "insert" else [fresh, *stored])["_id"]
        document = {**fresh, "_id": id, "version": version}
        if goal == "dependent" and differing:
            # Take the id or the values of a document that the previous operation has written, mostly as it was before.
            known = choice(choice([overwritten or differing] * 4 + [differing]))
            takes_values = kind in ("insert", "put", "update") and self._random.random() < 0.8
            id = id if takes_values else known["_id"]
            document = {**(known if takes_values else fresh), "_id": id, "version": version}
        document["tenant"] = choice("abc")
        field = choice(list(FIELD_VALUES))
        update = choice(({"$inc": {"qty": choice((-2, 1))}, "$set": {}}, *[{"$set": {field: document[field]}}] * 3))
        update["$set"]["version"] = version
        if self._random.random() < 0.2:
            update["$set"]["tenant"] = document["tenant"]
        by_value = {"seat": choice([fresh, *stored])["seat"]}
        filter = choice((*self._filters, *self._filters, by_value))
        match kind:
            case "require":
                return Step(kind, name, id, choice(({}, filter)))
            case "absent" | "delete":
                return Step(kind, name, id)
            case "insert" | "put":
                return Step(kind, name, id, body=document)
            case "update":
                return Step(kind, name, id, choice(({}, {}, filter)), update)
            case "find" | "delete_one":
                return Step(kind, name, filter=filter)
            case "upsert":
                by_value |= choice(({}, {"tenant": document["tenant"]}))
                rest = {field: value for field, value in document.items() if field not in (*by_value, "version")}
                return Step(kind, name, filter=by_value, body={"$set": {"version": version}, "$setOnInsert": rest})
            case _:
                return Step(kind, name, filter=filter, body=update, is_sorted=kind == "take" and choice((False, True)))


def _try_step(model: SerialModel, step: Step, user: str) -> Any:
    try:
        return model.run(step, user)
    except Rejected:
        return REJECTED


def list_users(features: dict[str, Features]) -> list[str]:
    return [ADMIN, CLERK] if any(each.merge("row_filter") for each in features.values()) else [ADMIN]
