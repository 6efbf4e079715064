"""MongoDB's change streams, built on the change feeds of `database.changes`.

streams      the $changeStream stage and its events
tokens       the format of resume tokens
sources      reads the events of a collection or a database
matching     finds the field values that a stream's pipeline requires, so that the feed can skip other changes
cluster      reads the events of all databases
fragments    splits large events
event_times  the `clusterTime` of an event
differences  the `updateDescription` of an update event

A resume token contains a position in the feed. `database.changes.token` defines that position for one database, and
`cluster` for a stream of all databases.
"""
