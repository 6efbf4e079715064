"""What becomes of an update or a deletion of many documents, if each shard has done its share."""

from __future__ import annotations

from collections.abc import Sequence

from raftdoc.database.updates.results import ERRORS_SHOWN_MAX, Changed, add_changed_count, refusal_of_all
from raftdoc.database.writes.bulk import error_of_all
from raftdoc.document import id_key
from raftdoc.errors import RaftdocError
from raftdoc.statemachine.outcome import Idempotency


def together_changed(answers: Sequence[Changed | BaseException], key: Idempotency | None) -> Changed:
    """Return the results of all shards as one. `key` is that of the request.

    Raises:
        RaftdocError: no document took the change, or a shard did not do its share. If another shard has changed
            documents, the outcome is unknown.
    """
    done: list[Changed] = []
    errors: list[RaftdocError] = []
    for answer in answers:
        if isinstance(answer, Changed):
            done.append(answer)
        elif isinstance(answer, RaftdocError):
            errors.append(answer)
        else:
            raise answer
    modified = sum(changed.modified for changed in done)
    if errors:
        error = error_of_all(errors)
        error.changed_before = modified + sum(each.changed_before for each in errors)
        add_changed_count(error, key)
        raise error
    # The first errors of each shard include the first of all, in the order in which a single group would meet them.
    refused = sorted([each for changed in done for each in changed.errors], key=lambda each: id_key(each.id))
    whole = Changed(
        matched=sum(changed.matched for changed in done),
        modified=modified,
        revision=max(changed.revision for changed in done),
        refused=sum(changed.refused for changed in done),
        errors=refused[:ERRORS_SHOWN_MAX],
        replayed=all(changed.replayed for changed in done),
        time_ms=min(changed.time_ms for changed in done),
    )
    if refused and not modified:
        raise refusal_of_all(whole, key)
    return whole
