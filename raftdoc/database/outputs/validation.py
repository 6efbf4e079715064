"""$out in several steps: checks the whole result against the schema, as a refusal midway would not undo the steps."""

from __future__ import annotations

import asyncio
from collections.abc import Sequence
from typing import Any

from raftdoc.database.outputs.merging import Made
from raftdoc.database.outputs.pacing import SLICE_COUNT
from raftdoc.database.outputs.progress import Progress
from raftdoc.document import encode_json, id_text
from raftdoc.errors import SchemaViolation
from raftdoc.query.rules.rules import WARN, Rules
from raftdoc.statemachine.validation import TEXT_MAX


async def check_schema(progress: Progress, options: dict[str, Any], made: Sequence[Made]) -> None:
    """Raise SchemaViolation if a collection with these options would refuse one of the documents."""
    if options.get("schema") is None or options["on_violation"] == WARN:
        return
    rules = Rules(encode_json(options))
    for start in range(0, len(made), SLICE_COUNT):
        await progress.keep_lease()
        # One document can take some 200 ms.
        await asyncio.to_thread(_check, rules, made[start : start + SLICE_COUNT])


def _check(rules: Rules, made: Sequence[Made]) -> None:
    for each in made:
        if (fault := rules.fault(each.text)) is not None:
            error = SchemaViolation(f"document {id_text(each.id)} of the result: {fault.text[:TEXT_MAX]}")
            error.rule = fault.rule
            raise error
