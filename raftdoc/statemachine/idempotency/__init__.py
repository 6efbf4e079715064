"""Exactly once: the stored outcomes by idempotency key, and when they are forgotten."""
