"""Binds ids in their home shards, and attaches routes to commands. See `statemachine.shards.bindings` for the rules."""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Sequence

from raftdoc.document.shard_hash import hash_of
from raftdoc.ids import GroupId
from raftdoc.routing.claims import ClaimShardAccess, run_in_chunks
from raftdoc.routing.outcomes import check_outcome
from raftdoc.routing.pacing import iter_cooperatively
from raftdoc.statemachine.commands.bindings import Places, Route, bind, wrap_with_routes
from raftdoc.statemachine.commands.inspection import (
    only_records_answer,
    unwrap_fence,
    unwrap_guard,
    writes_documents,
)
from raftdoc.statemachine.commands.ops import OP_OFFSET, OPS, TRANSACTION_OPS, Op, decode
from raftdoc.statemachine.documents.update_steps import StepKind, creates_document
from raftdoc.statemachine.shards.service import Distribution
from raftdoc.statemachine.transactions.checks import CheckKind


async def ask_homes(
    locate: Callable[[int], GroupId], wanted: Route, ask: Callable[[GroupId, Route], Awaitable[Route]]
) -> Route:
    """Divide the ids of a route among their homes, and return the route with the bindings that `ask` gets from each.

    Raises:
        Moved: the homes have different collections under the name, because it is being replaced.
    """
    by_home: dict[GroupId, list[bytes]] = {}
    async for id_key in iter_cooperatively(wanted.bindings):
        by_home.setdefault(locate(hash_of(id_key)), []).append(id_key)
    bindings: dict[bytes, int | None] = {}
    collection_ids = {wanted.collection_id} - {0}

    async def ask_home(home: GroupId, id_keys: Sequence[bytes]) -> None:
        found = await ask(home, wanted._replace(bindings={id_key: wanted.bindings[id_key] for id_key in id_keys}))
        bindings.update(found.bindings)
        collection_ids.add(found.collection_id)

    await run_in_chunks(by_home, ask_home)
    if len(collection_ids) > 1:
        raise Distribution(shard_key=wanted.shard_key).to_moved()
    return wanted._replace(bindings=bindings, collection_id=max(collection_ids, default=0))


async def bind_ids(shards: ClaimShardAccess, collection: str, shard_key: str, places: Places) -> Route:
    """Bind the ids that are still unbound to these places, and return the bindings of all.

    Raises:
        Moved: the collection does not have this shard key.
        Resharded: a split has replaced the homes.
    """

    async def bind_in_home(home: GroupId, wanted: Route) -> Route:
        outcome = await shards.ask(home, bind(collection, shard_key, wanted.bindings))
        collection_id, bound = check_outcome(outcome, {"collection": collection}).data
        return Route(collection, shard_key, dict(zip(wanted.bindings, bound, strict=True)), collection_id)

    return await ask_homes(shards.locate, Route(collection, shard_key, places), bind_in_home)


def attach_routes(command: bytes, routes: Sequence[Route]) -> bytes:
    """Wrap a command that writes documents with the parts of its request's routes that concern it."""
    if not writes_documents(command):
        return command
    inner, has_one_id = unwrap_guard(unwrap_fence(command)), len(routes) == 1 and len(routes[0].bindings) <= 1
    if has_one_id and (inner[OP_OFFSET] not in TRANSACTION_OPS or only_records_answer(decode(inner))):
        return wrap_with_routes(command, routes)
    fields = decode(inner)
    documents = OPS[fields.op].row.documents
    named = [] if documents is None else [*documents(fields)]
    if fields.op in TRANSACTION_OPS:
        named += [(fields.collections[at], key) for at, kind, key, *_ in fields.checks if kind != CheckKind.SINCE]
    own = [
        route._replace(bindings={key: route.bindings[key] for key in id_keys if key in route.bindings})
        for route in routes
        if (id_keys := [key for name, key in named if name == route.collection]) or route.place is not None
    ]
    return wrap_with_routes(command, own) if own else command


def find_upsert(command: bytes) -> tuple[str, bytes, bytes] | None:
    """Return the collection, id key and starting document of an upsert whose search has found nothing."""
    if (inner := unwrap_guard(unwrap_fence(command)))[OP_OFFSET] != Op.MODIFY:
        return None
    fields = decode(inner)
    kind, id_key, expected, *rest = fields.step
    is_creation = kind == StepKind.UPDATE and expected == 0 and creates_document(fields.step)
    return (fields.collection, id_key, rest[1]) if is_creation else None
