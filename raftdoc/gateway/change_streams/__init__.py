"""MongoDB's change streams, built on the change feeds of `database.changes`.

streams      the $changeStream stage and its events
tokens       the format of resume tokens
sources      reads the events of a collection or a database
matching     the values that a stream's pipeline requires, by which the feed selects its changes
cluster      reads the events of all databases
fragments    splits large events
event_times  the `clusterTime` of an event
differences  the `updateDescription` of an update event

For the position in a resume token, see `database.changes.token` and `cluster`.
"""
