"""Reverts selected changes of a database with history, and leaves all other writes in place.

    selection   reads the change feed into a temporary table, and orders the selected writes, newest first
    reverting   the inverse of one write, and its conflicts. No I/O
    obstacles   the conflicts that the user cannot override, such as a unique value that is already taken
    runner      plans the undo, and applies it
    migration   undoes the last migration, with its options and indexes

A *write* is one change, or all changes of a transaction or an atomic bulk. The undo is an ordinary client, with its
caller's rights.

Each transaction of an undo reverts some writes, and stores the list of those writes in one document of the collection
`_undo`. That document's history therefore shows which writes are already undone, so an interrupted undo can be resumed.
A list is ignored if the transaction that stored it has itself been undone. A list is also ignored if another user
stored it, because that user could otherwise protect writes by falsely listing them as undone. So another user's undo is
treated like any other later write.
"""
