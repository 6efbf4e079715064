"""$out and $merge: the last stage of a pipeline, which writes its documents to a collection.

    spec            parses such a stage
    outputs         runs the pipeline, and writes its result
    results         the documents of the pipeline, in the order in which they are written
    progress        the steps of a request, and how far an earlier attempt came
    merging         $merge: the writes of one step
    replacing       $out: the order of its writes and deletions
    lease           $out: keeps other requests out of the collection
    staging         $out: saves a result that no second run could make again
    unique_values   $out: which new document has which value of a unique index

1. **The pipeline ends before anything is written**, so it may write to the collection that it reads.
2. **A step is a transaction**: everything in it, or nothing. `$out` is one step if a transaction can hold it.
3. **Each step has a key derived from the caller's**, and records how far it came. All attempts go through the documents
   in the same order, so a retry continues after the last step, also if the pipeline returns other documents by then.
   When all is done, that is recorded under the caller's key itself.
4. **All attempts take the keys of their steps from one sequence**, whose last step says that all is done. So a late
   attempt finds its next key used, and writes nothing. An attempt at `$out` writes that last step only if no other one
   has done a step since it looked at the collection: the collection then has the result of one run of the pipeline.
5. **Requests with `$out` into one collection follow each other**, by a lease: see `database.outputs.lease`.
   A pipeline that reads that collection runs under the lease, too.

Where it is decided:

- whether an `$out` takes one step or several: `replacing.Replacing.run`
- whether a `$merge` tries again after a duplicate key: `outputs._is_overtaken`
"""
