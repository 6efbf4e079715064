"""Feeds: what changes in a database, read from any node.

    scope       what a feed tells of: a collection or all of them, and a filter
    token       how far a feed is, as its reader keeps it
    batches     what comes next, read from the change log and the documents of one moment
    tail        who waits for the next change of a group
    feeds       all of it on this node's replica
    audience    finds the waiting readers that a change concerns
    joining     makes one feed of those of the home group and all parts

Rules, each with a test:

1. A feed has no state on a server. Its token says how far it is; any replica goes on from there.
2. A batch is one or more whole entries of the log, however large one is: never half a transaction.
3. A replica that is behind a token waits until it has come so far; a feed never goes back.
4. Whether the position is still there is read in the snapshot that the batch is read from. If it is not, that is said.
5. A snapshot of the documents pins nothing. It has a watermark in the order of collections and ids: as of one moment,
   what changed at or below it is told, then the next documents above it. So each document comes once, then all its
   later changes. Removals are also told above it: a reader that goes back to an older token has documents there.
6. Nothing is queued for a reader. One who waits is woken with what came; one who does not read holds one batch at most.
7. New entries are read once for all who wait, and each filter is judged once, however many wait with it.
8. A token has the time of the last change up to its position. If all disks are put back from images, no node knows that
   other changes have got the same positions. That time shows it, and the token is refused.

`settings` shows and changes how long the change log is kept.
"""
