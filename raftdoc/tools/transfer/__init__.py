"""Imports and exports documents. `files` reads and writes the formats."""
