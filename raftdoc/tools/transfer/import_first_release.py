"""Recognises an import that release 0.1.0 has begun, which cannot be continued here.

That command left no mark, and the nodes chose the ids. Only the idempotency keys of its batches show it, as long as
the cluster remembers them.
"""

from __future__ import annotations

import hashlib
from collections.abc import Callable, Sequence
from pathlib import Path
from typing import Final

from raftdoc.client.client import AsyncClient
from raftdoc.limits import MIB
from raftdoc.tools.transfer.files.names import is_standard_input
from raftdoc.tools.transfer.import_runs import CannotGoOn, Policy, Source, open_run

BATCHES_IN_FLIGHT: Final = 4
"""As in release 0.1.0: any of its first batches may be the only one that was done."""


def first_keys(database: str, collection: str, name: str, *, infer: bool, skip: int) -> list[str]:
    """Return the keys that release 0.1.0 gives to the first batches of a file."""
    path = Path(name)
    if is_standard_input(name) or not path.is_file():
        return []
    size = path.stat().st_size
    digest = hashlib.blake2b(f"{database}/{collection}/{infer}{size}".encode(), digest_size=12)
    with path.open("rb") as file:
        digest.update(file.read(MIB))
        file.seek(max(0, size - MIB))
        digest.update(file.read(MIB))
    return [f"import-{digest.hexdigest()}-{skip}-{number}" for number in range(BATCHES_IN_FLIGHT)]


async def check_not_begun(
    client: AsyncClient, database: str, collection: str, source: Source, keys: Callable[[], Sequence[str]]
) -> None:
    """Raise CannotGoOn if the collection has documents that were sent under one of the keys.

    `keys` reads the file, which most imports do not need.
    """
    infos = await client.database(database).collections()
    target = next((info for info in infos if info.name == collection), None)
    # With an open run, the user has chosen --restart already.
    if target is None or not target.document_count or open_run(infos, collection, source, Policy.KEEP):
        return
    for key in keys():
        record = await client.request_outcome(key, database=database)
        if record is not None and record["time_ms"] >= target.created_ms:
            raise CannotGoOn(
                f"raftdoc 0.1.0 has imported this file into {collection}, or a part of it: its documents without an "
                "_id would be there twice. Finish the import with raftdoc 0.1.0, or use --drop to delete the "
                "collection and start again, or --restart to import the whole file again beside what is there"
            )
