"""Capped collections: they keep their documents in the order of the inserts, and delete the oldest ones to make room.

    order      the stored order, and how it is read
    handlers   the commands SET_ORDER and COPY_CAPPED

Where it is decided:
- which documents an insert deletes: `documents.writes.make_room`
"""
