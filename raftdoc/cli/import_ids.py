"""Notices that a collection has the documents of a table already, under ids of another type.

A cell does not tell the text "7" from the number 7, nor an ObjectId from its digits. So a table that was exported and
is imported again would replace nothing, and double every document.
"""

from __future__ import annotations

from collections.abc import Sequence
from contextlib import suppress
from typing import TYPE_CHECKING, Any

from raftdoc.cli.files.table_output import PLAIN_TAGS
from raftdoc.cli.import_runs import CannotGoOn
from raftdoc.document import DocumentId, can_be_id, encode_json, id_text, parse_json
from raftdoc.errors import InvalidRequest

if TYPE_CHECKING:
    from raftdoc.client.collection import AsyncCollection


def lookalikes(id: DocumentId) -> list[DocumentId]:
    """Return the ids of other types that a cell shows as it shows this one."""
    if not isinstance(id, str):
        plain = [id[tag] for tag in PLAIN_TAGS if tag in id] if isinstance(id, dict) else []
        return [text for text in (id_text(id), *plain) if can_be_id(text)]
    found = []
    for text in (id.encode(), *(encode_json({tag: id}) for tag in PLAIN_TAGS)):
        with suppress(InvalidRequest):
            found.append(parse_json(text))
    return [value for value in found if can_be_id(value) and not isinstance(value, str)]


async def check_id_types(collection: AsyncCollection[Any], ids: Sequence[DocumentId]) -> None:
    """Refuse ids of which the collection has none, if it has some that look the same.

    Raises:
        CannotGoOn: it says how the caller decides.
    """
    from raftdoc.client.errors import AccessDenied, NotFound

    others = [other for id in ids for other in lookalikes(id)]
    # The caller need not be allowed to read.
    with suppress(NotFound, AccessDenied):
        found = await collection.find_one({"_id": {"$in": others}}, {"_id": 1}) if others else None
        if found is not None and not await collection.count_documents({"_id": {"$in": list(ids)}}):
            raise CannotGoOn(
                f"{collection.name} has the _id {found['_id']!r}, which the file has with another type: such documents "
                "would be there twice, so nothing was created. Say the type, such as --type _id:text or "
                "--type _id:number, or export as NDJSON, which keeps all types. To have texts in any case, use --id _id"
            )
