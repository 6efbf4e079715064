"""Moves a MongoDB database into a new raftdoc one: `raftdoc copy mongodb://...`, and `raftdoc import` of a dump.

    moving       a copy from the first report to the new name
    follower     keeps the new database in step with its source
    comparison   compares the two while the source is written to
    source       reads a running MongoDB; the one door to pymongo
    address      its URI, whose password no message may show
    dump_import  an import from the first report to the new name
    dump         reads a folder of mongodump
    target       the new database
    misfits      counts and reports what raftdoc cannot hold
    forms        translates the options and indexes of a collection
    documents    translates documents

Both translations are the gateway's. So a moved database holds what a driver would have written, and a value is never
changed to make it fit. This package needs the extra `mongo`.

Where it is decided:
- what does not fit: `forms.form_of`, `documents.record_of`
- what a change of the source does to the copy, and where a copy resumes: `follower.Follower`
- when a copy has caught up: `source.Changes`
- when it gets its name: `moving._finish`
"""
