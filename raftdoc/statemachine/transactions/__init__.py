"""Transactions at apply: optimistic checks in one group, and two-phase commit with locks across shards."""
