"""What an import sends to a cluster below version 3. As in release 0.2.0, a long has no tag, and NaN is null."""

from __future__ import annotations

from typing import Final

import orjson

from raftdoc.document import id_value
from raftdoc.document.document import is_early_id, may_have_dollar_names
from raftdoc.document.field_names import dollar_name_in
from raftdoc.document.later_types import has_later_values
from raftdoc.document.number_forms import with_plain_longs
from raftdoc.document.value import stored_as_id
from raftdoc.tools.transfer.files.bad_file import BadFile, Record
from raftdoc.tools.transfer.files.notes import Notes

NULL_FOR_NAN: Final = "NaN cannot be stored until the upgrade of the cluster is finished, so it was read as null"
_NAN: Final = b'{"$numberDouble":"NaN"}'


def may_need_later_level(record: Record) -> bool:
    """Return False if every cluster version stores a document as it is."""
    return may_have_dollar_names(record.text) or not _has_early_id(record)


def early_text(record: Record) -> bytes:
    """Return the JSON of a document with the substitutes."""
    return with_plain_longs(record.text).replace(_NAN, b"null")


def early_form(record: Record, notes: Notes) -> Record:
    """Return a document with the substitutes. `notes` gets those that change a value.

    Raises:
        BadFile: it has a value, a name or an id for which there is no substitute.
    """
    if not may_need_later_level(record):
        return record
    text = early_text(record)
    document = orjson.loads(text)
    early = record._replace(text=text, id=None if record.id is None else stored_as_id(document["_id"]))
    if has_later_values(text) or dollar_name_in(document) is not None or not _has_early_id(early):
        raise BadFile(
            f"{record.place}: the document has a type of value, a name or an _id that needs cluster version 3. "
            "Finish the upgrade first: raftdoc cluster finish-upgrade"
        )
    if _NAN in record.text:
        notes.substitute(NULL_FOR_NAN, record.line, record.file)
    return early


def _has_early_id(record: Record) -> bool:
    return record.id is None or is_early_id(id_value(record.id))
