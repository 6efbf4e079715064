"""Unique indexes across shards. Each shard checks its own documents; *claims* cover the other shards.

The claim for a key is stored in the shard that owns the hash of the key. It is a list of *entries*. Each entry names a
document, and the *ticket* under which a write may give the key to that document.

Invariant: the claim for a key lists every document that has the key (stored or prepared) or can still get it.

1. A command that gives a document a new key needs a *permit*. Without one it has no effect and returns `unclaimed`.
2. The proposer adds the document to the claim (TAKE_CLAIMS), and resends the command with the permits (PERMITTED).
3. If the claim lists another document, the proposer first sends REVOKE to that document's shard. The shard ends the
   ticket and reports whether the document has the key. If it does, the proposer adds this fact to the command, and
   apply rejects the write like any other duplicate. If not, the document can never get the key under that ticket,
   and its entry is removed.

Stale entries are therefore harmless, and a proposer may crash at any step. Deletes, expiry and failed writes leave
their entries behind. The next writer of the key removes them as in step 3, or else a background task does.

    local      a unique index that contains the shard key needs no claims
    table      the stored claims of one index in one shard
    keys       computes the claims that a document needs
    ledger     tracks the keys that one command adds and removes, and its permits
    guard      PERMITTED, and the wrappers that check the permits of writes and index builds
    handlers   TAKE_CLAIMS, REVOKE and FAIL_INDEX
    view       read access to the claims, for the node

`routing.claims` is the proposer's side, and `database.indexes.claims` has the background work.

Where to find the logic for:

- whether a write lacks a permit: `ledger.ClaimLedger.check_permits`
- whether a document is added to a claim: `handlers._apply_claim_update`
- whether an entry may be removed: `handlers.revoke_claims`
"""
