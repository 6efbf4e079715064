"""Reads: read barriers and consistency levels (`documents`), queries, cursors and kept results."""
