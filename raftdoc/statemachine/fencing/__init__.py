"""Fencing tokens, which keep out the late writes of a restore or an `$out` that has been taken over.

    fences          SET_FENCE and FENCED: the attempt at a restore that owns a database
    output_leases   TAKE_LEASE, RENEW_LEASE and RAISE_EPOCH: the request that may replace a collection

Where it is decided:
- whether a write with a token is accepted: `fences.do_fenced`
"""
