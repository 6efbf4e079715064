"""The keys of unique indexes that one command gives to documents or takes from them, and the permits that it has."""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from collections.abc import Set as AbstractSet
from types import MappingProxyType
from typing import Final, NamedTuple

from raftdoc.statemachine.claims.table import ClaimTable
from raftdoc.statemachine.commands.claims import Holding, Holdings, pack_holdings
from raftdoc.statemachine.effort import INDEX_ENTRY
from raftdoc.statemachine.outcome import Outcome
from raftdoc.statemachine.refusal import Undecided
from raftdoc.statemachine.staging import Staged

UNCLAIMED: Final = "unclaimed"
"""The code for a command that lacks permits. It decides nothing. Its data have `needs`: [[table, is shared, step,
holdings]]; `given_up`: [[step, holdings]]; and `is_over`: whether its ticket has ended."""


class Permits(NamedTuple):
    granted: AbstractSet[Holding] = frozenset()
    taken: Mapping[bytes, bytes] = MappingProxyType({})
    """By claim key: the id key of a document in another shard that has the key."""
    now_ms: int = 0
    """The time of the attempt that asked for the keys, which updates use as the current time. 0: that of the entry."""
    is_over: bool = False
    """Whether the ticket has ended. Then nothing is granted."""


NO_PERMITS: Final = Permits()


class _Need(NamedTuple):
    collection_id: int
    table_id: int
    is_shared: bool
    """Whether other documents may have the key too."""
    step: int


class Ledger:
    """A key needs a permit even if the same command takes it away again: in one group it could be a duplicate too."""

    __slots__ = ("_gained", "_given_up", "_is_eager", "_names", "_permits", "_staged", "_step", "_stride", "met")

    def __init__(
        self, staged: Staged, permits: Permits, names: Mapping[int, str], *, is_eager: bool, counts_steps: bool
    ) -> None:
        """`names` are those of the collections, by id. A command of one write `is_eager`: it is checked before it
        changes anything, so it needs no savepoint. A PREPARE `counts_steps`, for the order among all shards."""
        self._staged = staged
        self._permits = permits
        self._names = names
        self._is_eager = is_eager
        self._step, self._stride = (-1, 1) if counts_steps else (0, 0)
        self._gained: dict[Holding, _Need] = {}
        self._given_up: dict[Holding, int] = {}
        """With the step after which the document does not have the key any more."""
        self.met: list[tuple[str, bytes]] = []
        """The documents of this shard whose keys were in the way of a write."""

    def begin_step(self) -> None:
        self._step += self._stride

    def given_up(self) -> tuple[tuple[int, Holdings], ...]:
        """Return the keys that documents have had before or during the command, and not after it, by step."""
        by_step: dict[int, list[Holding]] = {}
        for holding, step in self._given_up.items():
            by_step.setdefault(step, []).append(holding)
        return tuple([(step, pack_holdings(holdings)) for step, holdings in by_step.items()])

    @property
    def has_taken(self) -> bool:
        """Whether it knows of any duplicate in another shard."""
        return bool(self._permits.taken)

    def holder(self, table: ClaimTable, value_key: bytes, id_key: bytes) -> bytes | None:
        """Return the id key of another document that the proposer has found with a key."""
        taken = self._permits.taken
        holder = taken.get(table.key_of(value_key)) if taken else None
        return None if holder == id_key else holder

    def meet(self, table: ClaimTable, id_key: bytes) -> None:
        self.met.append((self._names[table.collection_id], id_key))

    def note(
        self, table: ClaimTable, id_key: bytes, removed: Iterable[bytes], made: Iterable[bytes], *, is_shared: bool
    ) -> None:
        """Note the value keys that a document loses, and then those that it gets."""
        gained, given_up, key_of = self._gained, self._given_up, table.key_of
        need = _Need(table.collection_id, table.id, is_shared, self._step)
        for value_key in removed:
            self._staged.spend(INDEX_ENTRY)
            given_up[key_of(value_key), id_key] = self._step
        for value_key in made:
            self._staged.spend(INDEX_ENTRY)
            holding = key_of(value_key), id_key
            if given_up.pop(holding, None) is None:
                gained.setdefault(holding, need)

    def end_write(self) -> None:
        """Say that all keys of a write are noted, and that it has changed nothing yet. Raises as `check` does."""
        if self._is_eager:
            self.check()

    def check(self) -> None:
        """Raise Undecided if a document gets a key without a permit."""
        granted, lacking = self._permits.granted, dict[_Need, list[Holding]]()
        for holding, need in self._gained.items():
            if holding not in granted:
                lacking.setdefault(need, []).append(holding)
        if not lacking:
            return
        needs = [
            ((self._names[collection_id], collection_id, table_id), is_shared, step, pack_holdings(holdings))
            for (collection_id, table_id, is_shared, step), holdings in lacking.items()
        ]
        data = {"needs": tuple(needs), "given_up": self.given_up(), "is_over": self._permits.is_over}
        raise Undecided(Outcome(UNCLAIMED, data=data, time_ms=self._staged.time_ms))
