"""Fencing tokens, which keep out the late writes of a restore or an `$out` that has been taken over."""
