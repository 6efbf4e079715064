"""An exhaustive model of snapshots by the cluster clock: every order of the steps, under every skew of the clocks.

Each group and each reader has a logical clock, which every message advances. A *transfer* is prepared in the shards `a`
and `b`, decided in the primary shard `p`, and finished in both. A *write* commits in one shard. All work on the same
document of a shard, so each depends on those that the shard has applied before it.
"""

from __future__ import annotations

from collections.abc import Iterator
from itertools import combinations, product
from math import inf
from typing import NamedTuple

import pytest

GROUPS = "abp"


class Entry(NamedTuple):
    kind: str
    name: str
    time: int


class Reader(NamedTuple):
    kind: tuple[str, ...]
    steps: tuple[str, ...]
    clock: int
    time: int = 0
    cuts: tuple[tuple[str, int], ...] = ()
    """The number of included entries of each group."""
    intervals: tuple[tuple[int, int], ...] = ()
    acknowledged: frozenset[str] | None = None
    """What was acknowledged when the reader began."""
    begun_by: tuple[tuple[str, int], ...] = ()
    """The readings of the groups' clocks that the reader has received."""
    is_lost: bool = False


class World(NamedTuple):
    logs: tuple[tuple[Entry, ...], ...]
    clocks: tuple[int, ...]
    readers: tuple[Reader, ...]

    def log(self, group: str) -> tuple[Entry, ...]:
        return self.logs[GROUPS.index(group)]

    def find(self, group: str, kind: str, name: str) -> Entry | None:
        return next((each for each in self.log(group) if each[:2] == (kind, name)), None)

    def receive(self, group: str, time: int) -> World:
        at = GROUPS.index(group)
        return self._replace(clocks=(*self.clocks[:at], max(self.clocks[at], time), *self.clocks[at + 1 :]))

    def commit(self, group: str, kind: str, name: str, after: int = 0) -> World:
        at = GROUPS.index(group)
        time = max(self.clocks[at], after) + 1
        logs = (*self.logs[:at], (*self.logs[at], Entry(kind, name, time)), *self.logs[at + 1 :])
        return self.receive(group, time)._replace(logs=logs)

    def acknowledged(self) -> frozenset[str]:
        return frozenset(each.name for log in self.logs for each in log if each.kind in ("write", "decide"))


QUERY = ("now a", "now b", "agree", "cut a", "cut b", "cut p")
TRANSACTION = ("ask b", "ask p", "pin a", "settle a", "cut b", "cut p")
OTHER_TRANSACTION = ("ask a", "pin b", "settle b", "cut a", "cut p")
IMPATIENT_TRANSACTION = ("pin a", "ask b", "settle a", "cut b", "cut p")
"""The clock of `b` arrives after the first read, and the clock of `p` never."""


def list_prepared(entries: tuple[Entry, ...]) -> set[str]:
    return {each.name for each in entries if each.kind == "prepare"} - {
        each.name for each in entries if each.kind == "finish"
    }


def step_writers(world: World, transfers: str, writes: dict[str, str], bug: str) -> Iterator[World]:
    for name, shard in writes.items():
        if not world.find(shard, "write", name) and not list_prepared(world.log(shard)):
            yield world.commit(shard, "write", name)
    for name in transfers:
        votes, decision = [world.find(shard, "prepare", name) for shard in "ab"], world.find("p", "decide", name)
        for shard, vote in zip("ab", votes, strict=True):
            if not vote and not list_prepared(world.log(shard)):
                yield world.commit(shard, "prepare", name)
            if decision and not world.find(shard, "finish", name):
                yield world.commit(shard, "finish", name, 0 if bug == "decision has no time" else decision.time)
        if all(votes) and not decision:
            after = 0 if bug == "vote has no time" else max(vote.time for vote in votes if vote)
            yield world.commit("p", "decide", name, after)


def step_reader(world: World, reader: Reader, bug: str) -> tuple[World, Reader]:
    if reader.acknowledged is None:
        reader = reader._replace(acknowledged=world.acknowledged())
    action, _, group = reader.steps[0].partition(" ")
    if action == "agree":
        time = min(until for _, until in reader.intervals)
        time = time if bug == "earliest time" else max(time, *[since for since, _ in reader.intervals])
        return world, reader._replace(steps=reader.steps[1:], time=time, intervals=())
    if action == "now" and bug != "decided transfer is left prepared":
        for name in list_prepared(world.log(group)):
            if decision := world.find("p", "decide", name):
                world = world.commit(group, "finish", name, decision.time)
    if bug != "request has no time":
        world = world.receive(group, reader.clock)
    log, clock = world.log(group), world.clocks[GROUPS.index(group)]
    reader = reader._replace(steps=reader.steps[1:], clock=max(reader.clock, clock))
    if action == "ask":
        return world, reader._replace(begun_by=(*reader.begun_by, (group, clock)))
    if action == "now":
        return world, reader._replace(intervals=(*reader.intervals, (log[-1].time if log else 0, clock)))
    if action == "pin":
        # The response of a read barrier takes a while, and the leader can commit more meanwhile.
        return world, reader._replace(cuts=((group, len(log)),), clock=reader.clock + 3, time=reader.clock + 3)
    if action == "settle":
        later = [] if bug == "time is not settled" else log[dict(reader.cuts)[group] :]
        return world, reader._replace(time=min([reader.time, *[each.time - 1 for each in later]]))
    count = len(log) if bug == f"present of {group}" else sum(each.time <= reader.time for each in log)
    is_uncertain = count < len(log) and log[count].time <= dict(reader.begun_by).get(group, inf)
    if is_uncertain and reader.kind is not QUERY and bug != "uncertain cut is used":
        return world, Reader(reader.kind, (), 0, is_lost=True)
    return world, reader._replace(cuts=(*reader.cuts, (group, count)))


def list_visible(world: World, reader: Reader, shard: str, bug: str) -> set[str]:
    entries, decided = (world.log(group)[: dict(reader.cuts)[group]] for group in (shard, "p"))
    commits = set() if bug == "prepared transfer is invisible" else {each.name for each in decided}
    return {each.name for each in entries if each.kind != "prepare"} | (list_prepared(entries) & commits)


def find_violation(world: World, transfers: str, bug: str) -> str:
    views = []
    for reader in world.readers:
        if reader.is_lost:
            if reader.kind is TRANSACTION:
                return "a snapshot is lost although all clocks were read"
            continue
        a, b = (list_visible(world, reader, shard, bug) for shard in "ab")
        if (a ^ b) & set(transfers):
            return "half a transaction"
        for shard, seen in (("a", a), ("b", b)):
            order = [each.name for each in world.log(shard) if each.kind != "finish"]
            if set(order[: len(seen)]) != seen:
                return "a write without an earlier one of its document"
        if not (reader.acknowledged or set()) <= a | b:
            return "an acknowledged write is missing"
        views.append(a | b)
    return "a long fork" if any(one - other and other - one for one, other in combinations(views, 2)) else ""


def explore(kinds: tuple[tuple[str, ...], ...], transfers: str, writes: dict[str, str], bug: str = "") -> str:
    """Return the first violation in any reachable state, or an empty string."""
    readers = tuple(Reader(kind, kind, 0) for kind in kinds)
    stack = [World(((), (), ()), skews, readers) for skews in product((0, 9), repeat=3) if 0 in skews]
    seen = set(stack)
    while stack:
        world = stack.pop()
        if not any(reader.steps for reader in world.readers):
            if violation := find_violation(world, transfers, bug):
                return violation
            continue
        following = [*step_writers(world, transfers, writes, bug)]
        for at, reader in enumerate(world.readers):
            if reader.steps:
                after, moved = step_reader(world, reader, bug)
                following.append(after._replace(readers=(*world.readers[:at], moved, *world.readers[at + 1 :])))
        stack += [each for each in following if each not in seen]
        seen.update(following)
    return ""


@pytest.mark.parametrize("kind", [QUERY, TRANSACTION, IMPATIENT_TRANSACTION], ids=["query", "transaction", "impatient"])
def test_snapshot_has_whole_transactions_and_all_that_was_acknowledged(kind: tuple[str, ...]) -> None:
    assert explore((kind,), "T", {"w": "a"}) == explore((kind,), "", {"v": "a", "w": "b"}) == ""


@pytest.mark.extended
@pytest.mark.parametrize("kind", [QUERY, TRANSACTION], ids=["query", "transaction"])
def test_snapshot_is_consistent_under_two_transfers(kind: tuple[str, ...]) -> None:
    assert explore((kind,), "TU", {"w": "b"}) == ""


@pytest.mark.extended
def test_one_of_any_two_snapshots_contains_the_other() -> None:
    assert explore((TRANSACTION, OTHER_TRANSACTION), "", {"v": "a", "w": "b"}) == ""


@pytest.mark.parametrize(
    ("bug", "kind", "violation"),
    [
        ("decision has no time", QUERY, "half a transaction"),
        ("vote has no time", TRANSACTION, "half a transaction"),
        ("request has no time", TRANSACTION, "half a transaction"),
        ("prepared transfer is invisible", QUERY, "half a transaction"),
        ("present of p", QUERY, "half a transaction"),
        ("present of b", TRANSACTION, "half a transaction"),
        ("time is not settled", TRANSACTION, "half a transaction"),
        ("earliest time", QUERY, "an acknowledged write is missing"),
        ("uncertain cut is used", IMPATIENT_TRANSACTION, "an acknowledged write is missing"),
        ("decided transfer is left prepared", QUERY, "an acknowledged write is missing"),
    ],
)
def test_each_rule_is_needed(bug: str, kind: tuple[str, ...], violation: str) -> None:
    assert explore((kind,), "T", {"w": "b"} if bug == "earliest time" else {}, bug) == violation
