"""$out and $merge: the last stage of a pipeline, which writes its documents to a collection.

    spec            what such a stage says
    outputs         does it all
    results         the documents of the pipeline, in the order in which they are written
    progress        its steps, and how far an earlier attempt came
    merging         $merge: the writes of one step
    replacing       $out: the order of its writes and deletions
    staging         $out: saves a result that no second run could make again
    unique_values   $out: which new document has which value of a unique index
    validation      $out: whether the schema takes the whole result

1. **The pipeline is done before anything is written**, so it may write to the collection that it reads.
2. **A step is a transaction**: everything in it, or nothing. `$out` is one step if a transaction can hold it.
3. **Each step has a key made from the caller's**, and remembers up to where it came. All attempts go through the
   documents in the same order, so a retry goes on behind the last step, also if the pipeline returns other documents by
   then. When all is done, that is remembered under the caller's key itself.
4. **All attempts take the keys of their steps from one row**, whose last step says that all is done. So an attempt that
   is late finds its next key used, and writes nothing. An attempt at `$out` says so only if no other one has done a
   step since it looked at the collection: the collection then has the result of one run of the pipeline.
5. **Requests with `$out` into one collection follow each other**, by a lease: see `database.outputs.lease`.
   A pipeline that reads that collection runs under the lease, too.
"""
