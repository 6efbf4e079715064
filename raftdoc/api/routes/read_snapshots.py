"""`Prefer: snapshot` on a read: reports whether its result also holds in a transaction's snapshot.

See `database.transaction_snapshots`.
"""

from __future__ import annotations

import re
from collections.abc import Awaitable, Callable
from contextlib import suppress
from typing import Final, TypeVar

from raftdoc.api.protocol.exchange import Call
from raftdoc.api.protocol.request_fields import parse_index_token
from raftdoc.database.database import Database
from raftdoc.database.snapshots.standstill import Snapshot
from raftdoc.database.statements.commits import TransactionCheck
from raftdoc.errors import Compacted, NotFound
from raftdoc.ids import CATALOG_GROUP
from raftdoc.routing.requests import Request

T = TypeVar("T")

PREFERS_SNAPSHOT: Final = re.compile(rb'(?:^|,)\s*snapshot(?:="([\d:,]+)")?\s*(?:,|$)', re.IGNORECASE)


def format_snapshot(snapshot: Snapshot, rights_index: int = 0) -> str:
    """Format a snapshot. If it can be the `since` of a check, it needs `Authenticator.catalog_index_of_rights`."""
    pairs = [*snapshot, (CATALOG_GROUP, rights_index)] if rights_index else snapshot
    return ",".join(f"{group}:{index}" for group, index in pairs)


def parse_snapshot(name: str, token: bytes) -> Snapshot:
    """Reverse `format_snapshot`. Raises like `parse_index_token`."""
    pairs = parse_index_token(name, token)
    return tuple([pair for pair in pairs if pair[0] != CATALOG_GROUP]) or pairs


async def read_and_compare(
    database: Database,
    call: Call,
    token: bytes | None,
    read: Callable[[Request], Awaitable[T]],
    checks_of: Callable[[T | None], list[TransactionCheck] | None],
    *,
    can_read_snapshot: bool,
) -> T:
    """Run a read of a transaction, and set the `Raftdoc-Snapshot` header of its response.

    `token` names the transaction's snapshot, and is None for the transaction's first read. `checks_of` takes the read's
    result, or None if the collection is missing. It returns the checks that validate that result, or None if there are
    no such checks. `can_read_snapshot` says whether `read` supports `Request.at`.
    """
    name, snapshots = call.parameters[0], database.transaction_snapshots
    call.request = call.request._replace(is_validated=True)
    known = None if token is None else parse_snapshot("snapshot", token)
    if token is None:
        known = await snapshots.take_from_local_shards(call.request, name) or None
        if known and can_read_snapshot:
            # Read in the snapshot. That is linearizable, because the snapshot was taken after the request arrived. A
            # read of the current state would have to be validated against the snapshot, and the validation fails
            # whenever a prepared transaction has locked a matching document.
            with suppress(Compacted):
                return await _read_in_snapshot(call, known, read)
            call.snapshot_header = ""

    async def report(result: T | None) -> None:
        snapshot, checks = known, checks_of(result) if known else None
        if snapshot and checks is not None and not snapshots.holds_at(call.request, name, snapshot, checks):
            # A write between the snapshot and the read may have changed the result. If this is the transaction's first
            # read, no other read depends on the snapshot yet, so try a newer snapshot.
            snapshot = await snapshots.take_from_local_shards(call.request, name) if token is None else ()
            snapshot = snapshot if snapshots.holds_at(call.request, name, snapshot, checks) else ()
        if snapshot and checks is not None:
            verdict = format_snapshot(snapshot)
        elif token is not None:
            verdict = "changed"
        else:
            verdict = format_snapshot(snapshots.adopt(call.request, name))
        call.snapshot_header = _format_header(verdict or "none")

    try:
        result = await read(call.request)
    except NotFound as error:
        if error.what == "collection":
            await report(None)
        raise
    await report(result)
    return result


async def _read_in_snapshot(call: Call, snapshot: Snapshot, read: Callable[[Request], Awaitable[T]]) -> T:
    # Set the header before reading, so that the error response for a missing collection has the header too.
    call.snapshot_header = _format_header(format_snapshot(snapshot))
    return await read(call.request._replace(at=snapshot))


def _format_header(verdict: str) -> str:
    return f"Raftdoc-Snapshot: {verdict}\r\n"
