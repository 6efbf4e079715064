"""Obtains the permits that a write needs for unique indexes across shards. The protocol is in `statemachine.claims`.

    claimer = router.create_claimer(group, deadline_ns)
    await claimer.claim_in_advance(wants)                        # optional: saves a rejected attempt
    outcome = await send(claimer.attach_permits(group, command))
    if outcome.code == UNCLAIMED:
        await claimer.acquire_permits(unclaimed_keys(group, outcome), [outcome])    # then send the command again

One claimer serves one command, or all PREPAREs of one transaction, and holds no state that must outlive it. It protects
a key against other writers. Conflicts between the writes of one transaction are checked by
`database.transactions.permits`.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Container, Iterable, Iterator, Mapping, Sequence
from typing import Final, NamedTuple, TypeVar

from raftdoc.document.shard_hash import hash_of, hash_of_place
from raftdoc.ids import GroupId
from raftdoc.routing.fan_out import fan_out
from raftdoc.routing.pacing import iter_cooperatively
from raftdoc.statemachine import commands
from raftdoc.statemachine.claims.table import ClaimEntry
from raftdoc.statemachine.commands.claims import (
    ClaimTableRef,
    ClaimUpdate,
    KeyHolding,
    KeyPossession,
    ListedClaim,
    RemoteDuplicate,
    unpack_holdings,
)
from raftdoc.statemachine.outcome import Outcome

S = TypeVar("S")
T = TypeVar("T")

KEYS_PER_COMMAND: Final = 256
"""An id can be 2 KiB long, so this keeps a command within the size of an entry."""
CONCURRENT_COMMANDS_MAX: Final = 16


class WantedUniqueKey(NamedTuple):
    """A unique index key that a write assigns to a document."""

    group: GroupId
    """The shard of the document."""
    table: ClaimTableRef
    key: bytes
    owner: bytes
    is_shared: bool = False
    step: int = 0
    """The position of the write in its PREPARE."""
    owner_hash: int | None = None
    """See `ClaimUpdate.owner_hash`."""
    place: int | None = None
    value_key: bytes | None = None
    """The index key. This field and `place` (the shard key hash) are set only if the index contains the shard key."""

    def to_update(self, cleared: Sequence[ClaimEntry] = (), beside: Sequence[ClaimEntry] = ()) -> ClaimUpdate:
        return ClaimUpdate(self.key, self.owner, cleared, beside, self.owner_hash, self.value_key)


class ClaimShardAccess(NamedTuple):
    """How to reach the shards of one database."""

    locate: Callable[[int], GroupId]
    """Returns the shard of a hash."""
    ask: Callable[[GroupId, bytes], Awaitable[Outcome]]
    """Sends an idempotent command to a group, and returns its outcome."""


class ClaimRetryNeeded(Exception):
    """A shard does not have the index yet, or another write is about to decide who owns a key.

    The caller waits briefly, and sends its command again.
    """


def unclaimed_keys(group: GroupId, refusal: Outcome) -> list[WantedUniqueKey]:
    """Return the keys for which a command was rejected as `unclaimed`."""
    owner_hashes = refusal.data.get("owner_hashes", {})
    local = {key: rest for key, *rest in refusal.data.get("local_keys", ())}
    return [
        WantedUniqueKey(
            group, table, key, owner, is_shared, step, owner_hashes.get(table.collection), *local.get(key, ())
        )
        for fields, is_shared, step, holdings in refusal.data["needs"]
        for table in [ClaimTableRef(*fields)]
        for key, owner in unpack_holdings(holdings)
    ]


class UniqueKeyClaimer:
    def __init__(self, shards: ClaimShardAccess, new_ticket: Callable[[int], bytes]) -> None:
        """`new_ticket` creates a ticket that is valid beyond the given log time."""
        self._shards = shards
        self._new_ticket = new_ticket
        self._ticket = b""
        """Created on first use."""
        self._granted: dict[GroupId, list[KeyHolding]] = {}
        self._found_free: dict[GroupId, list[KeyHolding]] = {}
        """The keys that were found unused in unique indexes that contain the shard key.

        Nothing reserves these keys, so this result is valid for only one attempt.
        """
        self._taken: dict[GroupId, dict[bytes, RemoteDuplicate]] = {}
        self._found_held: set[tuple[bytes, *tuple[ListedClaim, ...]]] = set()
        """The claims that earlier calls found held by another document, each as its key and its entries."""
        self._was_refused = False
        self._now_ms = 0
        """The log time that updates use as the current time. While it is 0, they use the time of their own entry."""
        self.handed_over: set[KeyHolding] = set()
        """Safety: a transaction may commit only if its votes say what happens to these keys."""

    def attach_permits(self, group: GroupId, command: bytes) -> bytes:
        """Return a command for a group, with the permits and known duplicates for its keys attached."""
        granted, taken = [*self._granted.get(group, ()), *self._found_free.get(group, ())], self._taken.get(group, {})
        return (
            commands.wrap_with_permits(command, self._ticket, granted, taken, self._now_ms)
            if granted or taken
            else command
        )

    def record_duplicate(self, group: GroupId, key: bytes, taken: RemoteDuplicate) -> None:
        """Record that a key is taken, so that the group rejects the write that assigns it."""
        known = self._taken.setdefault(group, {})
        if key not in known or taken.step < known[key].step:
            known[key] = taken

    def clear_duplicates(self) -> None:
        """Forget the duplicates and the free keys that were found, because documents may have changed since."""
        self._found_free.clear()
        self._taken.clear()
        self._was_refused, self._now_ms = False, 0

    def restart(self, log_ms: int) -> None:
        """Discard all permits, and take a new ticket."""
        self._ticket = self._new_ticket(log_ms)
        self._granted, self._found_free, self._taken, self.handed_over = {}, {}, {}, set()

    async def claim_in_advance(self, wants: Sequence[WantedUniqueKey]) -> None:
        """Claim the keys that are free, before a shard asks for them.

        Keys that are not free are left for `acquire_permits`.
        """
        seen: dict[bytes, WantedUniqueKey] = {}
        firsts = [want for want in wants if seen.setdefault(want.key, want) is want]
        try:
            await self._take_claims({want: want.to_update() for want in firsts})
        except ClaimRetryNeeded:
            # Ignore this: the shard of the write knows its indexes better than this node does.
            return

    async def acquire_permits(
        self,
        wants: Sequence[WantedUniqueKey],
        refusals: Iterable[Outcome],
        changed: Container[KeyHolding] = frozenset(),
        unprepared: Container[GroupId] = (),
        moving: Container[KeyHolding] = (),
    ) -> None:
        """Reserve each wanted key of a cross-shard unique index, or find the document that already has it.

        `changed` contains the keys that writes of the same transaction add to or remove from documents. Those documents
        do not count as conflicts here, because the caller knows which write adds or removes each key.

        `unprepared` contains the shards that hold no locks for the transaction. A document in such a shard may have
        acquired a wanted key since the shard voted. That key is neither reserved nor reported as a duplicate: the
        caller must collect new votes from the shards, and call again.

        `moving` contains the keys of the documents that the transaction moves between shards. The shards report that
        these keys depend on a prepared transaction. This method does not wait for that transaction, because it is the
        caller's own.

        Raises:
            ClaimRetryNeeded: the reservations have expired, a shard lacks the index, or another write is taking a key.
        """
        for refusal in refusals:
            if refusal.data["is_over"]:
                self.restart(refusal.time_ms)
                raise ClaimRetryNeeded
            if self._was_refused:
                # Fix the time. Otherwise a key computed from the current time would differ on each attempt.
                self._now_ms = self._now_ms or refusal.time_ms
        self._was_refused = True
        own = {want: want.to_update() async for want in iter_cooperatively(wants)}
        blocked = await self._take_claims(own)
        entries = [(want.table, want.key, entry) for want, in_the_way in blocked.items() for entry in in_the_way]
        tenures = await revoke_tickets(self._shards, entries)
        decided = {
            want: self._decide_claim(want, in_the_way, tenures, changed, unprepared, moving)
            for want, in_the_way in blocked.items()
        }
        self._found_held.update((want.key, *blocked[want]) for want, take in decided.items() if take is None)
        if await self._take_claims({want: take for want, take in decided.items() if take is not None}):
            raise ClaimRetryNeeded

    def _decide_claim(
        self,
        want: WantedUniqueKey,
        in_the_way: Sequence[ListedClaim],
        tenures: Mapping[tuple[bytes, ListedClaim], KeyPossession],
        changed: Container[KeyHolding],
        unprepared: Container[GroupId],
        moving: Container[KeyHolding],
    ) -> ClaimUpdate | None:
        """Decide how to take a claim whose conflicting tickets have been revoked.

        If another document has the key, return None, and record the duplicate once it is certain.

        Raises:
            ClaimRetryNeeded: the outcome depends on a prepared transaction.
        """
        cleared, beside = list[ClaimEntry](), list[ClaimEntry]()
        for listed in in_the_way:
            entry, tenure, holding = listed[:2], tenures[want.key, listed], (want.key, listed.owner)
            if tenure == KeyPossession.LACKS:
                cleared.append(entry)
            elif listed.owner == want.owner:
                # Safety: keep the existing entry. The new one cannot replace it, because its ticket may have expired,
                # and a competing write may still remove it.
                beside.append(entry)
            elif holding in changed:
                # The entry stays listed, because the transaction may abort, or give the key back.
                self.handed_over.add(holding)
                beside.append(entry)
            elif holding in moving:
                self.record_duplicate(want.group, want.key, RemoteDuplicate(listed.owner, want.step))
                return None
            elif tenure == KeyPossession.IN_DOUBT:
                raise ClaimRetryNeeded
            elif self._shards.locate(listed.owner_hash) == want.group and not want.is_shared:
                # Both documents are in one shard, so its index decides. The same command may delete the other document
                # first.
                beside.append(entry)
            else:
                # A document cannot regain a key under a revoked ticket. So if the claim is the same as before the last
                # vote, the document had the key during that vote.
                is_vote_current = self._shards.locate(listed.owner_hash) not in unprepared
                if is_vote_current or (want.key, *in_the_way) in self._found_held:
                    self.record_duplicate(want.group, want.key, RemoteDuplicate(listed.owner, want.step))
                return None
        return want.to_update(cleared, beside)

    async def _take_claims(
        self, takes: Mapping[WantedUniqueKey, ClaimUpdate]
    ) -> dict[WantedUniqueKey, list[ListedClaim]]:
        """Add documents to the claims of their keys. Return the rejected keys, each with its conflicting entries."""
        self._ticket = self._ticket or self._new_ticket(0)
        blocked: dict[WantedUniqueKey, list[ListedClaim]] = {}
        by_shard: dict[tuple[GroupId, ClaimTableRef, bool], list[WantedUniqueKey]] = {}
        async for want in iter_cooperatively(takes):
            home = self._shards.locate(hash_of(want.key) if want.place is None else hash_of_place(want.place))
            by_shard.setdefault((home, want.table, want.is_shared), []).append(want)

        async def claim_chunk(scope: tuple[GroupId, ClaimTableRef, bool], wants: Sequence[WantedUniqueKey]) -> None:
            group, table, is_shared = scope
            command = commands.take_claims(table, self._ticket, [takes[want] for want in wants], is_shared=is_shared)
            refused = dict(_require_ok(await self._shards.ask(group, command)).data)
            for position, want in enumerate(wants):
                if position in refused:
                    blocked[want] = [ListedClaim(*entry) for entry in refused[position]]
                else:
                    permits = self._granted if want.place is None else self._found_free
                    permits.setdefault(want.group, []).append((want.key, want.owner))

        await run_in_chunks(by_shard, claim_chunk)
        return blocked


async def revoke_tickets(
    shards: ClaimShardAccess, entries: Iterable[tuple[ClaimTableRef, bytes, ListedClaim]]
) -> dict[tuple[bytes, ListedClaim], KeyPossession]:
    """Revoke the tickets of (table, claim key, entry) triples. Return whether each document really has its key.

    Raises:
        ClaimRetryNeeded: a shard does not have the index.
    """
    tenures: dict[tuple[bytes, ListedClaim], KeyPossession] = {}
    by_shard: dict[tuple[GroupId, ClaimTableRef], list[tuple[bytes, ListedClaim]]] = {}
    async for table, key, listed in iter_cooperatively(entries):
        by_shard.setdefault((shards.locate(listed.owner_hash), table), []).append((key, listed))

    async def revoke_chunk(scope: tuple[GroupId, ClaimTableRef], left: Sequence[tuple[bytes, ListedClaim]]) -> None:
        group, table = scope
        while left:
            command = commands.revoke_claims(table, [(key, listed.owner, listed.ticket) for key, listed in left])
            tenures.update(
                zip(left, map(KeyPossession, _require_ok(await shards.ask(group, command)).data), strict=True)
            )
            left = [each for each in left if tenures[each] == KeyPossession.NOT_ASKED]

    await run_in_chunks(by_shard, revoke_chunk)
    return tenures


async def run_in_chunks(items: Mapping[S, Sequence[T]], act: Callable[[S, Sequence[T]], Awaitable[None]]) -> None:
    """Process all items in chunks of one command each, running a few commands concurrently."""
    chunks = [*_interleave_chunks(items)]
    for start in range(0, len(chunks), CONCURRENT_COMMANDS_MAX):
        await fan_out(act(scope, chunk) for scope, chunk in chunks[start : start + CONCURRENT_COMMANDS_MAX])


def _interleave_chunks(items: Mapping[S, Sequence[T]]) -> Iterator[tuple[S, Sequence[T]]]:
    """Yield the first chunk of each scope, then the second, and so on, so that all shards work in parallel."""
    for start in range(0, max(map(len, items.values()), default=0), KEYS_PER_COMMAND):
        for scope, some in items.items():
            if start < len(some):
                yield scope, some[start : start + KEYS_PER_COMMAND]


def _require_ok(outcome: Outcome) -> Outcome:
    if not outcome.is_ok:
        raise ClaimRetryNeeded
    return outcome
