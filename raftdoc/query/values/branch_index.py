"""Finds the branches of a long `$or` or `$switch` that can be true, by the equalities that they require.

    index = BranchIndex([{"a": {1}}, {"a": {2, 3}}, {}])        what each branch requires: one of these keys at a place
    index.candidates(lambda place: [3])                         [1, 2]

Libraries write a list of ids, or of composite keys, as one branch each. The caller still evaluates each candidate.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Callable, Collection, Hashable, Iterable, Mapping, Sequence
from typing import Final, Generic, TypeVar

Place = TypeVar("Place", bound=Hashable)

BRANCHES_MIN: Final = 8
"""Fewer branches are evaluated one by one in less time."""
DEPTH_MAX: Final = 4
"""The number of places by which branches are told apart, as the fields of a composite key."""


class BranchIndex(Generic[Place]):
    """A hash table of branches for each place. Branches that share a key are divided by their other places."""

    __slots__ = ("_others", "_tables")

    def __init__(
        self,
        required: Sequence[Mapping[Place, Collection[Hashable]]],
        positions: Iterable[int] | None = None,
        used: frozenset[Place] = frozenset(),
    ) -> None:
        """Index the branches at `positions`, or all. The tables above this one have `used` some places already."""
        usable = {
            # With several keys at each of its places, a branch would get as many entries as their product.
            position: {
                place: keys
                for place, keys in required[position].items()
                if not used or (place not in used and all(len(required[position][each]) == 1 for each in used))
            }
            for position in (range(len(required)) if positions is None else positions)
        }
        distinct: defaultdict[Place, set[Hashable]] = defaultdict(set)
        for places in usable.values():
            for place, keys in places.items():
                distinct[place].update(keys)
        self._others = [position for position, places in usable.items() if not places]
        self._tables: dict[Place, dict[Hashable, list[int] | BranchIndex[Place]]] = {}
        sharing: defaultdict[tuple[Place, Hashable], list[int]] = defaultdict(list)
        for position, places in usable.items():
            if places:
                best = max(places, key=lambda place: len(distinct[place]))
                for key in places[best]:
                    sharing[best, key].append(position)
        for (place, key), some in sharing.items():
            is_divided = len(some) >= BRANCHES_MIN and len(used) + 1 < DEPTH_MAX
            below = BranchIndex(required, some, used | {place}) if is_divided else some
            self._tables.setdefault(place, {})[key] = below

    @property
    def is_empty(self) -> bool:
        """Whether every branch is a candidate for everything."""
        return not self._tables

    def candidates(self, keys_at: Callable[[Place], Iterable[Hashable]]) -> Sequence[int]:
        """Return the positions of the branches that may be true, in their order. `keys_at` tells what is at a place."""
        found: list[int] = []
        for place, table in self._tables.items():
            for key in keys_at(place):
                below = table.get(key)
                if below is not None:
                    found += below if isinstance(below, list) else below.candidates(keys_at)
        return sorted({*found, *self._others}) if found else self._others
