"""Unique indexes over shards. Each shard checks its own documents, and *claims* keep the shards apart.

The claim of a key is in the shard that the hash of the key names. It lists *entries*: a document, and the *ticket*
under which a write may give it the key.

Invariant: a document that has a key, stored or prepared, or can still get it, is listed in the claim of that key.

1. A command that gives a document a new key needs a *permit*. Without one it does nothing, and answers `unclaimed`.
2. Its proposer has the document listed (TAKE_CLAIMS), and sends the command again with the permits (PERMITTED).
3. If the claim lists another document, the proposer first asks that document's shard (REVOKE). The shard ends the
   ticket, and says whether the document has the key. If so, the command is told so, and apply refuses the write like
   any duplicate. If not, the document never gets the key under that ticket, and its entry is removed.

So a stale entry does no harm, and a proposer may die at any step. Deletes, expiry and failed writes leave their
entries behind; the next writer of the key removes them as in step 3, or else a background task does.

    table      the stored claims of one index in one shard
    keys       the claims that a document needs
    ledger     what one command gains and gives up, and its permits
    guard      PERMITTED, and the wrappers that check the permits of writes and builds
    handlers   TAKE_CLAIMS, REVOKE and FAIL_INDEX
    view       what a node reads of them

`routing.claims` is the proposer's side, and `database.indexes.claims` has the background work.

Where it is decided:
- whether a write lacks a permit: `ledger.Ledger.check`
- whether a document is listed: `handlers._take`
- whether an entry may be removed: `handlers.revoke`
"""
