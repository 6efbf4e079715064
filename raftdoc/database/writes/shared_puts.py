"""Combines independent puts of a batch in one command and idempotency record: see `statemachine.documents.shared_puts`.

This is a fast path that does not change any response. The caller sends each put that is left out as a separate command.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Final, NamedTuple

from raftdoc.cluster.services import NodeServices
from raftdoc.database.writes.bulk import CHUNK_BYTES, CHUNK_DOCUMENTS
from raftdoc.database.writes.predecessors import PreSplitKeyLookup
from raftdoc.database.writes.writes import CommandWriter
from raftdoc.document import DocumentId, id_key
from raftdoc.errors import RaftdocError
from raftdoc.ids import GroupId
from raftdoc.routing.fingerprints import NO_FINGERPRINT
from raftdoc.routing.requests import Request
from raftdoc.statemachine import commands
from raftdoc.statemachine.idempotency.records import SHARED_PREFIX_LENGTH, shared_record_key
from raftdoc.statemachine.outcome import OK, Idempotency, Outcome

SHARED_PUTS_MIN: Final = 2


class KeyedPut(NamedTuple):
    """An unconditional create or replace of one document, with an idempotency key."""

    number: int
    """The number by which the caller identifies this put."""
    collection: str
    id: DocumentId
    document: bytes
    key: str
    fingerprint: bytes


class PutGroup(NamedTuple):
    """The puts of one command."""

    key: str
    collection: str
    shard: GroupId | None
    """None if the database is not sharded."""
    puts: list[KeyedPut]


class PutCoalescer:
    def __init__(self, services: NodeServices, writes: CommandWriter, predecessors: PreSplitKeyLookup) -> None:
        self._directory = services.directory
        self._router = services.router
        self._placements = services.placements
        self._writes = writes
        self._predecessors = predecessors

    def group_puts(self, request: Request, database: str, puts: Sequence[KeyedPut]) -> list[PutGroup]:
        """Group puts into shared commands. A put that is in none of them has to be sent alone."""
        is_one_group = self._directory.database_replica(database) is not None
        # In a sharded database, the primary shard has to register every key that is not fresh.
        if not (is_one_group or request.has_fresh_key):
            return []
        candidates: dict[tuple[str, str, GroupId | None], dict[str, KeyedPut]] = {}
        for put in puts:
            key = shared_record_key(put.key)
            if not is_one_group and self._predecessors.may_predate_split(
                database, Idempotency(put.key, put.fingerprint)
            ):
                continue
            replica = (
                None if is_one_group else self._placements.local_replica(request, database, put.collection, put.id)
            )
            if key is not None and (is_one_group or replica is not None):
                shard = None if replica is None else replica.group
                candidates.setdefault((key, put.collection, shard), {}).setdefault(put.key, put)
        shares = [PutGroup(*names, _take_fitting_prefix([*by_key.values()])) for names, by_key in candidates.items()]
        return [share for share in shares if len(share.puts) >= SHARED_PUTS_MIN]

    async def write(self, request: Request, database: str, share: PutGroup, retention_ms: int) -> list[Outcome | None]:
        """Return the outcome of each put, or None for a put that the command has not applied and never will.

        Raises:
            RaftdocError: it is unknown which puts were applied.
        """
        key = Idempotency(share.key, NO_FINGERPRINT, retention_ms, owner=request.key_owner)
        request = request.fork()._replace(idempotency=key, shard=share.shard)
        puts = [(put.key, put.fingerprint, id_key(put.id), put.document) for put in share.puts]
        command = commands.put_many(share.collection, puts, key)
        try:
            outcome = await self._writes.write(request, database, command, collection=share.collection)
        except RaftdocError as error:
            if error.outcome != "not_applied":
                raise
            return [None] * len(puts)
        return [self._extract_put_outcome(request, put, outcome) for put in share.puts]

    def _extract_put_outcome(self, request: Request, put: KeyedPut, shared: Outcome) -> Outcome | None:
        # The record may belong to an earlier batch with different puts.
        done = shared.data.get(put.key[SHARED_PREFIX_LENGTH:])
        if done is None or done[0] != put.fingerprint:
            return None
        _, revision, created, violation = done
        outcome = Outcome(OK, revision, created, shared.replayed, None, shared.time_ms)
        if violation is not None and not shared.replayed:
            outcome = outcome._replace(violations=(1, violation))
            self._router.record_violations(request, outcome)
        return outcome


def _take_fitting_prefix(puts: list[KeyedPut]) -> list[KeyedPut]:
    """Return the longest prefix of the puts that fits in one chunk of a bulk."""
    byte_count = 0
    for count, put in enumerate(puts[:CHUNK_DOCUMENTS]):
        byte_count += len(put.document)
        if byte_count > CHUNK_BYTES:
            return puts[:count]
    return puts[:CHUNK_DOCUMENTS]
