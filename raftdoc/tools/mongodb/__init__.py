"""Moves a MongoDB database into a new raftdoc one: `raftdoc copy mongodb://...`, and `raftdoc import` of a dump.

    moving         the phases of a copy, from the survey to the final rename
    follower       keeps the new database in sync with its source
    comparison     compares the two while the source is being written to
    time_series    reconciles time series by ranges of time
    shard_keys     gives the finished copy the shard keys of a sharded source
    source         reads a running MongoDB
    change_stream  reads and resumes its change stream
    driver_errors  retries and translates the driver's errors
    address        parses the URI, and keeps its secrets out of messages
    dump_import    the phases of an import
    dump           reads a folder of mongodump
    target         reads and writes the new database
    misfits        counts and reports what raftdoc cannot store
    forms          translates the options and indexes of a collection
    documents      translates documents and their ids

Both translations are the gateway's. So a moved database contains what a driver would have written, and a value is never
changed to make it fit. This package needs the extra `mongo`.

Where to find the logic for:

- which collections and documents cannot be copied: `forms.translate_collection`, `documents.make_record`
- how a change in the source is applied to the copy, and where a copy resumes: `follower.MongoFollower`
- when a copy has caught up with the primary: `source.MongoSource.barrier`
- when the copy gets its final name: `moving._find_written_collections`
"""
