"""Computes the claims that a document needs. Like index entries, they depend only on the document."""

from __future__ import annotations

from collections.abc import Collection as Many
from collections.abc import Iterable, Iterator, Sequence

from raftdoc.document.member_search import decode_named_fields
from raftdoc.errors import NotIndexable
from raftdoc.query.indexes.entries import KeyMaker
from raftdoc.query.indexes.work import IndexingBudget
from raftdoc.statemachine.claims.table import claim_key
from raftdoc.statemachine.collection import Collection
from raftdoc.statemachine.commands.claims import ClaimTableRef, KeyHolding
from raftdoc.statemachine.commands.ops import TRANSACTION_OPS, Command, Op, command_from_array, decode
from raftdoc.statemachine.documents.update_steps import StepKind, WriteStep
from raftdoc.statemachine.effort import DOCUMENT_EFFORT, INDEX_ENTRY_EFFORT, PARSED_BYTES_PER_US, estimate_element_count
from raftdoc.statemachine.indexes.records import CollectionIndex


def compute_value_keys(maker: KeyMaker, body: bytes | None) -> Many[bytes]:
    """Return the index keys of a document (normalised JSON), or nothing if it is not indexable."""
    if body is None:
        return ()
    try:
        return maker.build_entries(decode_named_fields(body, maker.source_fields), IndexingBudget(len(body))).entries
    except NotIndexable:
        return ()


def estimate_keys_effort(body: bytes) -> int:
    """Return the estimated effort of calling `compute_value_keys` on a document."""
    return DOCUMENT_EFFORT + len(body) // PARSED_BYTES_PER_US + INDEX_ENTRY_EFFORT * estimate_element_count(body)


def fresh_key_maker(index: CollectionIndex) -> KeyMaker:
    """Return an object that computes index keys without sharing state with apply, for work that not all replicas do.

    Safety: the filter of a partial index counts its evaluations, and the counts affect the result of apply. Sharing the
    filter would let the replicas diverge.
    """
    return index.maker if index.definition.partial is None else index.definition.create_key_maker()


def compute_claims(
    collection: Collection, documents: Sequence[tuple[bytes, bytes]], *, includes_local: bool = False
) -> dict[ClaimTableRef, list[KeyHolding]]:
    """Return the claims for (id key, normalised JSON) pairs, in order. Safe to run concurrently with apply.

    `collection` may come from any group of the database, including the single group of an unsharded database.
    """
    claims = {}
    for index in collection.indexes:
        definition = index.definition
        is_claimed = includes_local or not collection.is_index_local(index)
        if definition.rejects_duplicates and definition.state != "failed" and is_claimed:
            table = ClaimTableRef(
                collection.name, collection.id, definition.id if index.claims is None else index.claims.id
            )
            maker = fresh_key_maker(index)
            claims[table] = [
                (claim_key(collection.id, table.table_id, value_key), id_key)
                for id_key, body in documents
                for value_key in compute_value_keys(maker, body)
            ]
    return claims


def iter_whole_documents(command: Command) -> Iterator[tuple[str, bytes, bytes]]:
    """Yield the collection, id key and body of each whole document that a command creates or puts."""
    op = command.op
    if op == Op.GUARDED:
        yield from iter_whole_documents(command_from_array(command.inner))
    elif op == Op.FOLLOWING:
        yield from iter_whole_documents(decode(command.inner))
    elif op in (Op.PUT, Op.PUT_IF, Op.CREATE):
        yield command.collection, command.id_key, command.document
    elif op == Op.CREATE_MANY:
        for id_key, body in zip(command.items[::2], command.items[1::2], strict=True):
            yield command.collection, id_key, body
    elif op == Op.PUT_MANY:
        for _, _, id_key, body in command.puts:
            yield command.collection, id_key, body
    elif op == Op.WRITE_MANY:
        yield from iter_inserted_documents((command.collection, step) for step in command.steps)
    elif op in TRANSACTION_OPS:
        yield from iter_inserted_documents((command.collections[number], step) for number, step in command.writes)


def iter_inserted_documents(writes: Iterable[tuple[str, WriteStep]]) -> Iterator[tuple[str, bytes, bytes]]:
    """Yield the collection, id key and body of each insert among the write steps."""
    return ((name, step[1], step[2]) for name, step in writes if step[0] == StepKind.INSERT)
