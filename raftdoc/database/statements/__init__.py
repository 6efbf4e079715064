"""What a write statement means: which documents it selects, what it writes, and what it returns. Nothing here writes.

    plan         parses an update or a deletion, and decides what to do with a document
    step         applies a statement to the documents that it has found
    first_match  the search for one document in one snapshot, and its read set
    batch        combines several single-document statements in one command
    items        writes that name their document by id
    commits      the checks and writes of a transaction
    results      the result of a statement, and how it is derived from the outcomes of its commands
    progress     the progress that each chunk of a multi-document statement records for a retry

Where to find the logic for:

- whether an update is computed by the state machine or before it is proposed:
  `plan.UpdatePlan.runs_in_state_machine`, `build_step`
- which statements of a driver's bulk share a command: `batch.evaluate_batch`
"""
