"""$out in several steps: checks the whole result against the schema, as a refusal midway would not undo the steps."""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Iterator
from typing import Any, Final

from raftdoc.database.outputs.merging import Made
from raftdoc.database.outputs.progress import Progress
from raftdoc.database.outputs.results import MadeDocuments
from raftdoc.document import encode_json, id_text
from raftdoc.errors import SchemaViolation
from raftdoc.limits import NS_PER_MS
from raftdoc.query.validation.rules import WARN, CollectionRules
from raftdoc.statemachine.documents.validation import TEXT_MAX

SLICE_NS: Final = 100 * NS_PER_MS
"""A count of documents would not keep the lease: a single one can take some 200 ms."""


async def check_schema(
    progress: Progress, options: dict[str, Any], made: MadeDocuments, now_ns: Callable[[], int]
) -> None:
    """Raise SchemaViolation if a collection with these options would refuse one of the documents."""
    if options.get("schema") is None or options["on_violation"] == WARN:
        return
    rules = CollectionRules(encode_json(options))
    async for batch in made.batches():
        left = iter(batch)
        while await asyncio.to_thread(_check_slice, rules, left, now_ns):
            await progress.keep_lease()
        if batch[-1].sort_key != made.last_sort_key:
            await progress.keep_lease()


def _check_slice(rules: CollectionRules, made: Iterator[Made], now_ns: Callable[[], int]) -> bool:
    """Return whether documents may be left."""
    until_ns = now_ns() + SLICE_NS
    for each in made:
        if (fault := rules.fault(each.text)) is not None:
            error = SchemaViolation(f"document {id_text(each.id)} of the result: {fault.text[:TEXT_MAX]}")
            error.rule = fault.rule
            raise error
        if now_ns() >= until_ns:
            return True
    return False
