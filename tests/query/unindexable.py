"""A value that no index takes, whatever its other fields are."""

from __future__ import annotations

from raftdoc.limits import INDEX_ENTRIES_PER_DOCUMENT_MAX

TOO_MANY_VALUES = [0] * (INDEX_ENTRIES_PER_DOCUMENT_MAX + 1)
