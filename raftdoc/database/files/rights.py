"""The rights that operations on files need."""

from __future__ import annotations

from raftdoc.access.grants import Verb
from raftdoc.auth.permissions import grant_filter_of
from raftdoc.database.files.layout import CHUNKS, FILES
from raftdoc.routing.requests import Request


def check_rights(request: Request, verb: Verb, database: str) -> None:
    """Check that the caller has all rights that a driver would need for the same operation.

    It needs none on `fs.upkeep`, which the node reads and writes with its own rights.

    Raises:
        AccessDenied: a right is missing. The message names it.
    """
    for collection in (FILES, CHUNKS):
        grant_filter_of(request, verb, database, collection)
        # Changing a file requires reading its versions.
        grant_filter_of(request, Verb.READ, database, collection)
