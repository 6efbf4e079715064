"""An exhaustive model of the rules in `statemachine.shards.bindings`: they are enough, and each is needed.

One id can be in shard 0 or 1. The home and each shard are atomic state machines, and any step can be delayed for ever,
which also covers crashes. Beside a settler that may take the binding over at any time, a few clients run. Feeds,
splits and the sweep are not modelled. Shard 0 is the home, so it can bind the id itself.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Iterator
from typing import Any, NamedTuple

import pytest


class State(NamedTuple):
    docs: frozenset[int] = frozenset({0})
    place: int = 0
    ballot: int = 0
    is_bound: bool = True
    is_moving: bool = False
    """Whether the other shard is the binding's target."""
    has_former: bool = False
    floors: tuple[int, ...] = (0, 0)
    locks: frozenset[int] = frozenset()
    records: frozenset[int] = frozenset()
    """The shards that have recorded the idempotency key of the attempts."""
    was_absent: bool = False
    has_missed: bool = False
    applied: int = 0
    clients: tuple[tuple[Any, ...], ...] = ()


Steps = Iterator[tuple[State, tuple[Any, ...]]]
DONE = ("done",)


def raise_floor(s: State, shard: int, ballot: int) -> State:
    return s._replace(
        floors=tuple([max(each, ballot + 1) if at == shard else each for at, each in enumerate(s.floors)])
    )


def insert(s: State, fault: str, shard: int, ballot: int | None = None) -> Steps:
    if ballot is None:
        if not s.is_bound or (s.place == shard and not s.is_moving):
            yield s._replace(place=shard, ballot=s.ballot + 1, is_bound=True), (insert, shard, s.ballot + 1)
    elif shard not in s.locks:
        is_valid = ballot >= s.floors[shard] or fault == "no_floor"
        yield s._replace(docs=s.docs | {shard}) if is_valid else s, DONE


def insert_in_home(s: State, fault: str) -> Steps:
    if 0 not in s.locks and (not s.is_bound or fault == "home_ignores_binding"):
        bound = s if fault == "home_stores_no_binding" else s._replace(place=0, ballot=s.ballot + 1, is_bound=True)
        yield bound._replace(docs=s.docs | {0}), DONE
    else:
        yield s, (insert, 0)


def delete(s: State, _: str) -> Steps:
    for shard in s.docs - s.locks:
        yield s._replace(docs=s.docs - {shard}, was_absent=True), DONE


def settle(
    s: State, fault: str, ballot: int | None = None, left: tuple[int, ...] = (), place: int | None = None
) -> Steps:
    if ballot is None and not s.is_bound:
        return
    if ballot is None:
        shards = (s.place, 1 - s.place) if s.is_moving else (s.place,)
        yield s, (settle, s.ballot, shards[::-1] if fault == "target_first" else shards)
    elif left:
        if left[0] not in s.locks:
            rest = ((), left[0]) if left[0] in s.docs else (left[1:],)
            yield raise_floor(s, left[0], ballot), (settle, ballot, *rest)
    elif place is None:
        for wanted in (0, 1):
            yield raise_floor(s, wanted, ballot), (settle, ballot, (), wanted)
    elif ballot == s.ballot or fault == "no_ballot_check":
        has_former = s.has_former or s.is_moving or place != s.place
        yield s._replace(place=place, ballot=s.ballot + 1, is_moving=False, has_former=has_former), DONE


def move(s: State, fault: str, source: int | None = None, ballot: int = 0, phase: str = "") -> Steps:
    if source is None:
        if s.is_bound and not s.is_moving:
            yield s._replace(ballot=s.ballot + 1, is_moving=True), (move, s.place, s.ballot + 1, "prepare")
    elif phase == "prepare":
        if source in s.docs - s.locks and ballot >= s.floors[source]:
            voided = s if fault == "no_exit_floor" else raise_floor(s, source, ballot)
            yield voided._replace(locks=s.locks | {source}), (move, source, ballot, "arrive")
    elif phase == "arrive":
        yield s._replace(locks=s.locks - {source}), DONE
        # A read makes a committed transaction visible, so the commit can be one step.
        yield s._replace(docs=s.docs - {source} | {1 - source}, locks=s.locks - {source}), DONE


def attempt(s: State, fault: str, shard: int | None = None, seen: int = 0, checks_former: bool = False) -> Steps:
    if shard is None:
        if not s.is_moving:
            yield s, (attempt, s.place, s.ballot, s.has_former and fault != "no_formers")
    elif checks_former:
        yield s, DONE if 1 - shard in s.records else (attempt, shard, seen, False)
    elif shard not in s.locks:
        runs = shard in s.docs - s.records and (seen >= s.floors[shard] or fault == "no_seen")
        yield s._replace(records=s.records | {shard}, applied=s.applied + 1) if runs else s, DONE


def read(s: State, fault: str, ballot: int | None = None, left: tuple[int, ...] = ()) -> Steps:
    if left:
        yield s, DONE if left[0] in s.docs else (read, ballot, left[1:])
    elif ballot == s.ballot or (ballot is not None and fault == "no_second_lookup"):
        yield s._replace(has_missed=not s.was_absent), DONE
    else:
        yield s, (read, s.ballot, (s.place, 1 - s.place) if s.is_moving else (s.place,))


PROGRAMS = (
    ((insert, 0), (insert, 1), (delete,), (move,), (settle,), (settle,)),
    ((attempt,), (attempt,), (move,), (move,), (settle,), (settle,)),
    ((attempt,), (attempt,), (insert, 1), (delete,), (settle,)),
    ((read,), (move,), (move,), (settle,), (settle,)),
)
UNBOUND_PROGRAM = ((insert_in_home,), (insert, 1), (delete,), (move,), (settle,))


def find_violation(fault: str) -> str:
    seen = {State(clients=clients) for clients in PROGRAMS}
    seen.add(State(frozenset(), is_bound=False, clients=UNBOUND_PROGRAM))
    queue = deque(seen)
    while queue:
        s = queue.popleft()
        if len(s.docs) > 1 or not (s.is_moving or s.docs <= {s.place}):
            return "a document is not where its id leads"
        if s.applied > 1 or s.has_missed:
            return "a read has missed the document" if s.has_missed else "a request was applied twice"
        for number, (client, *fields) in enumerate(s.clients):
            for after, phase in () if client == "done" else client(s, fault, *fields):
                if (new := after._replace(clients=(*s.clients[:number], phase, *s.clients[number + 1 :]))) not in seen:
                    seen.add(new)
                    queue.append(new)
    return ""


@pytest.mark.extended
@pytest.mark.parametrize(
    "fault",
    [
        *("", "no_floor", "no_ballot_check", "no_exit_floor", "target_first", "no_formers", "no_seen"),
        *("no_second_lookup", "home_ignores_binding", "home_stores_no_binding"),
    ],
)
def test_rules_hold_unless_one_is_left_out(fault: str) -> None:
    assert bool(find_violation(fault)) == bool(fault)
