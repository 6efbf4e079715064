"""The stages of pipelines, each a generator over an iterable of documents.

    stage = build(spec, pointer, setting)           # at parse: checks the form
    for document in stage.run(documents, context):  # lazily; None is a pause, see below

A source yields None when it needs to return to the event loop. Every stage passes that on immediately, even a blocking
stage. Documents are never modified in place: a stage copies the parts that it changes. To add a stage, write its
builder in the module for its kind, and add it to that module's table.

    stage          the interfaces of a stage and of a pipeline, and the memory limit
    plain          `$match`, `$project`, `$limit`, `$skip`, `$count`, `$sample`, `$documents`
    fields         `$set`, `$unset`, `$replaceRoot`, `$replaceWith`
    group          `$group`, `$sortByCount`, `$bucket`; with `accumulators` and `group_table`
    bucket_auto    `$bucketAuto`, with `granularity`
    joins          `$lookup` and `$unionWith`, with `join_source`, `join_table` and `correlation`
    graph_lookup   `$graphLookup`
    join_notes     records what the joins read, for transactions; `bound_filters` substitutes their variables
    windows        `$setWindowFields` and `$fill`; `members` validates their specifications, and that of `$densify`
    geo_near       `$geoNear`
    metadata       carries scores and other metadata up to the last stage that reads them
    ranked_search  `$search` and `$searchMeta`
    vector_search  `$vectorSearch`
    rank_fusion    `$rankFusion`
    rewrite        reorders a pipeline so that it does less work
    input_fields   the fields of its input that a pipeline reads

`sort`, `unwind`, `facet`, `densify` and `redact` each implement the stage of the same name.

Where to find the logic for:

- which stages of a pipeline are reordered: `rewrite.choose_stage_order`
- how a `$lookup` finds its documents: `join_source`
"""
