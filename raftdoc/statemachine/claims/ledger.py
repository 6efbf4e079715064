"""Tracks the unique index keys that one command adds or removes, and checks them against its permits."""

from __future__ import annotations

from collections.abc import Callable, Mapping
from collections.abc import Collection as Many
from collections.abc import Set as AbstractSet
from types import MappingProxyType
from typing import Final, NamedTuple

from raftdoc.statemachine.claims.table import ClaimTable
from raftdoc.statemachine.commands.claims import KeyChange, KeyHolding, PackedHoldings, RemoteDuplicate, pack_holdings
from raftdoc.statemachine.effort import INDEX_ENTRY_EFFORT
from raftdoc.statemachine.outcome import Outcome
from raftdoc.statemachine.refusal import RetryableConflict
from raftdoc.statemachine.staging import StagedWrites

UNCLAIMED: Final = "unclaimed"
"""The outcome code for a command that must first reserve unique keys. The sender reserves them and resends it.

The outcome's data has these fields:
- `needs`: the keys to reserve, as [[claim table, is shared, number of the write, (key, document) pairs]].
- `is_over`: whether the command's earlier reservations have expired or were revoked.
- `owner_hashes`: for each collection with a shard key, a hash that identifies this shard.
- `local_keys`: [[claim key, shard key hash, index key]], for unique indexes that contain the shard key.
"""
KEY_CHANGES: Final = "key_changes"
"""The field of a PREPARE's vote or rejection that lists how its writes change unique keys: [[step, `KeyChange`,
holdings]], in write order.
"""


class Permits(NamedTuple):
    granted: AbstractSet[KeyHolding] = frozenset()
    taken: Mapping[bytes, RemoteDuplicate] = MappingProxyType({})
    """The documents in other shards that already hold a key, by claim key."""
    now_ms: int = 0
    """The time of the attempt that requested the keys. Updates use it as the current time. 0 means use the entry's
    time.
    """
    is_over: bool = False
    """Whether the ticket has ended, in which case nothing is granted."""


NO_PERMITS: Final = Permits()


class _NeededPermit(NamedTuple):
    collection_id: int
    table_id: int
    is_shared: bool
    """Whether other documents may have the key too."""
    step: int


class ClaimLedger:
    """The unique keys that one command adds and removes.

    A key needs a permit even if the same command removes it again, because an unsharded database would also report a
    duplicate in that case.
    """

    __slots__ = (
        "_changes",
        "_counts_steps",
        "_gained",
        "_given_up",
        "_is_eager",
        "_local_keys",
        "_names",
        "_permits",
        "_staged",
        "_step",
        "local_checks",
        "met",
        "owner_hashes",
    )

    def __init__(
        self, staged: StagedWrites, permits: Permits, names: Mapping[int, str], *, is_eager: bool, counts_steps: bool
    ) -> None:
        """Create a ledger. `names` maps collection ids to names.

        `is_eager` is set for a single write, which is checked before it changes anything and so needs no savepoint.
        `counts_steps` is set for a PREPARE, whose steps are numbered so that they can be ordered across shards.
        """
        self._staged = staged
        self._permits = permits
        self._names = names
        self._is_eager = is_eager
        self._counts_steps = counts_steps
        self._step = -1 if counts_steps else 0
        self._gained: dict[KeyHolding, _NeededPermit] = {}
        self._given_up: set[KeyHolding] = set()
        """Keys that documents have released. A document needs no new permit to regain one, because it had the key or a
        permit before.
        """
        self._changes: list[tuple[int, int, PackedHoldings]] = []
        self.met: list[tuple[str, bytes]] = []
        """The documents in this shard whose keys conflicted with a write."""
        self.owner_hashes: dict[str, int] = {}
        self.local_checks: dict[tuple[int, int], Callable[[bytes, Many[bytes]], int | None]] = {}
        """For each unique index that contains the shard key, by (collection id, claim table id): the function that
        checks a document's new keys.
        """
        self._local_keys: dict[bytes, tuple[int, bytes]] = {}
        """The (shard key hash, index key) of each unique key that a moving document needs in its new shard."""

    def begin_step(self) -> None:
        if self._counts_steps:
            self._step += 1

    def attach_key_changes(self, vote: Outcome) -> Outcome:
        """Return the vote with KEY_CHANGES added.

        The coordinator combines these from all shards to find out which document holds a key at each step.
        """
        return vote._replace(data={**vote.data, KEY_CHANGES: tuple(self._changes)}) if self._changes else vote

    @property
    def has_remote_duplicate(self) -> bool:
        """Whether the permits report a duplicate in another shard."""
        return bool(self._permits.taken)

    def find_remote_holder(self, table: ClaimTable, value_key: bytes, id_key: bytes) -> bytes | None:
        """Return the id key of another document that the proposer found holding this key, or None."""
        taken = self._permits.taken.get(table.claim_key_of(value_key)) if self._permits.taken else None
        return None if taken is None or taken.holder == id_key or self._step < taken.step else taken.holder

    def record_conflict(self, table: ClaimTable, id_key: bytes) -> None:
        self.met.append((self._names[table.collection_id], id_key))

    def record_key_changes(
        self, table: ClaimTable, id_key: bytes, removed: Many[bytes], made: Many[bytes], *, is_shared: bool
    ) -> None:
        """Record the value keys that a document loses and gains. Keys in both collections are unchanged."""
        self._staged.charge_effort(INDEX_ENTRY_EFFORT * (len(removed) + len(made)))
        lost = [(table.claim_key_of(value_key), id_key) for value_key in removed if value_key not in made]
        new = {table.claim_key_of(value_key): value_key for value_key in made if value_key not in removed}
        got, needs_permits = [(key, id_key) for key in new], True
        if new and (check := self.local_checks.get((table.collection_id, table.id))) is not None:
            if (place := check(id_key, new.values())) is None:
                needs_permits = False
            else:
                self._local_keys |= {key: (place, value_key) for key, value_key in new.items()}
        need = _NeededPermit(table.collection_id, table.id, is_shared, self._step)
        self._given_up.update(lost)
        for holding in got if needs_permits else ():
            if holding not in self._given_up:
                self._gained.setdefault(holding, need)
        if self._counts_steps:
            changes = (KeyChange.LOSES, lost), (KeyChange.SHARES if is_shared else KeyChange.GETS, got)
            self._changes += [(self._step, int(change), pack_holdings(some)) for change, some in changes if some]

    def end_write(self) -> None:
        """Call after recording a write's keys and before changing anything.

        Raises the same errors as `check_permits`.
        """
        if self._is_eager:
            self.check_permits()

    def check_permits(self) -> None:
        """Raise RetryableConflict if a document gets a key without a permit."""
        granted, lacking = self._permits.granted, dict[_NeededPermit, list[KeyHolding]]()
        for holding, need in self._gained.items():
            if holding not in granted:
                lacking.setdefault(need, []).append(holding)
        if not lacking:
            return
        needs = [
            ((self._names[collection_id], collection_id, table_id), is_shared, step, pack_holdings(holdings))
            for (collection_id, table_id, is_shared, step), holdings in lacking.items()
        ]
        data: dict[str, object] = {"needs": tuple(needs), "is_over": self._permits.is_over}
        if self.owner_hashes:
            data["owner_hashes"] = self.owner_hashes
        if self._local_keys:
            data["local_keys"] = tuple([(key, *each) for key, each in self._local_keys.items()])
        raise RetryableConflict(self.attach_key_changes(Outcome(UNCLAIMED, data=data, time_ms=self._staged.time_ms)))
