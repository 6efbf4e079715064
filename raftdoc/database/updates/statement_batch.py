"""Statements that each change one document by a filter, done by one command. Pure: `Updates` sends the command.

A bulk of upserts by a key would take one search and one commit after the other. Instead, the statements are worked out
over one snapshot, and each sees what those before it have written. Apply stores the results for as long as the
documents are as they were found (`Mode.PREFIX`). A statement that is refused, here or at apply, ends the batch: the
caller does it alone, which tells the reason.

Safety: the command has the idempotency key of the first statement, and its outcome tells how many statements it has
done. So every attempt goes on at the same statement, whether it has sent the first one alone or with others.
"""

from __future__ import annotations

from collections.abc import Callable, Generator, Iterable, Sequence
from contextlib import suppress
from typing import Final, NamedTuple, TypeAlias

import orjson

from raftdoc.database.updates.plan import Found, Plan
from raftdoc.database.updates.progress import Resume
from raftdoc.database.updates.search import first_match
from raftdoc.document import encode_json
from raftdoc.errors import AccessDenied, InvalidRequest
from raftdoc.limits import KIB
from raftdoc.query.context import Context
from raftdoc.query.plans.execute import Counters, Document
from raftdoc.query.reader import DocumentReader
from raftdoc.statemachine.outcome import StoredDocument
from raftdoc.statemachine.update_steps import Step

EXAMINED_MAX: Final = 8192
"""Documents that the searches of a batch read. A statement that reads many gains nothing from it."""
BYTES_MAX: Final = 512 * KIB
"""Of the documents before and after."""
ID_BYTES_MAX: Final = 16 * KIB
"""Of the ids that upserts make: the idempotency key remembers them."""

Written: TypeAlias = dict[bytes, Document | None]
"""What the statements so far have made of documents, by id key. None: it is deleted."""


class Decided(NamedTuple):
    """What one statement does."""

    step: Step | None = None
    """None: no document matches."""
    queried: bytes | None = None
    """The stored document that the step changes. None: it makes one, or an earlier step has written it."""
    upserted: bytes = b""
    """The JSON of the id that it makes."""
    byte_count: int = 0


def decide(
    plans: Iterable[Plan], reader: DocumentReader, context: Context
) -> Generator[list[Decided] | None, None, None]:
    """Yield None as pauses, and at last what the first statements do: as many as fit into a command."""
    # Each statement parses, plans and changes a document. The loop has no time for that.
    context.budget.on_loop = False
    yield None
    counters = Counters(documents_max=EXAMINED_MAX, budget=context.budget)
    decided: list[Decided] = []
    written: Written = {}
    byte_count = id_bytes = 0
    with suppress(InvalidRequest, AccessDenied):
        for plan in plans:
            if plan.sort is not None or plan.filter.uses_expressions:
                break
            stored = yield from first_match(plan, reader, context, counters)
            one = _decide_one(plan, stored, written)
            if one is None:
                break
            decided.append(one)
            byte_count, id_bytes = byte_count + one.byte_count, id_bytes + len(one.upserted)
            if byte_count >= BYTES_MAX or id_bytes >= ID_BYTES_MAX:
                break
            yield None
    yield decided


def _decide_one(plan: Plan, stored: tuple[bytes, bytes] | None, written: Written) -> Decided | None:
    """Return what a statement does, and add it to `written`. None: its document is not known without another search.

    `stored` has the id key and the JSON of the first match in the snapshot.
    """
    matches = plan.filter.bind(plan.context)
    own = {key: document for key, document in written.items() if document is not None and matches(document)}
    if stored is not None and stored[0] in written and stored[0] not in own:
        return None
    found, queried = None, None
    if own and (stored is None or min(own) <= stored[0]):
        found = Found(min(own), 0, own[min(own)])
    elif stored is not None:
        found, queried = Found(stored[0], 0, orjson.loads(stored[1])), stored[1]
    elif not plan.wanted.upsert:
        return Decided()
    step, id, after = plan.replacement(found)
    written[step[1]] = orjson.loads(after)
    if found is None:
        return Decided(step, None, encode_json(id), len(after))
    # Apply stops at a step that it refuses. So the document that an earlier one has written needs no revision.
    return Decided(_expecting(step, None), queried, b"", len(after) + len(queried or b""))


def with_revisions(decided: Sequence[Decided], get: Callable[[bytes], StoredDocument | None]) -> list[Decided]:
    """Return the statements up to the first whose document has changed since, with steps that expect its revision."""
    kept = []
    for one in decided:
        if one.step is None or one.queried is None:
            kept.append(one)
        elif (stored := get(one.step[1])) is not None and stored.body == one.queried:
            kept.append(one._replace(step=_expecting(one.step, stored.revision)))
        else:
            break
    return kept


def resume_of_batch(decided: Sequence[Decided]) -> Resume:
    """Return what the command records beside the results of its steps."""
    return Resume(is_last=True, statements=tuple([None if one.step is None else one.upserted for one in decided]))


def _expecting(step: Step, revision: int | None) -> Step:
    return *step[:2], revision, *step[3:]
