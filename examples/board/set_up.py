"""Prepare a cluster for the board: its collections, the rights of its users, and the provider that it trusts.

    RAFTDOC_TOKEN=... python examples/board/set_up.py https://n1.db.example.com https://login.example.com

The token is an administrator's. Running the script again changes nothing.
"""

from __future__ import annotations

import os
import sys

from raftdoc import Client

CLIENT_ID = "board"
"""The name of the board at the provider, which is also the audience of its ID tokens."""
KEY_FETCH_ATTEMPTS = 3
"""On a busy machine, a node's first request to the provider can time out."""

TEXT = {"type": "string", "minLength": 1, "maxLength": 200}
STATUS = {"enum": ["todo", "doing", "done", "deleted"]}


def object_of(**fields: object) -> dict[str, object]:
    """Return the schema of an object with exactly these fields."""
    return {"type": "object", "required": [*fields], "properties": fields, "additionalProperties": False}


STRING = {"type": "string"}
ATTACHMENT = object_of(file=STRING, name=STRING, type=STRING, uploader=STRING, uploaded={"type": "boolean"})
# Users write directly, and need not use the page. So the database checks what the page relies on.
SCHEMAS = {
    "people": object_of(),
    "teams": object_of(name=TEXT, owner=TEXT),
    "members": object_of(team=TEXT, user=TEXT, joined={"type": "boolean"}),
    "tasks": object_of(
        team=TEXT,
        title=TEXT,
        status=STATUS,
        previousStatus=STATUS,
        assignee={"type": ["string", "null"]},
        attachments={"type": "array", "items": ATTACHMENT, "maxItems": 20},
        movedAt={"bsonType": "date"},
    ),
}

ME = "$user.name"
OWNED = {"$inLookup": {"from": "teams", "field": "_id", "filter": {"owner": ME}}}
JOINED = {"$inLookup": {"from": "members", "field": "team", "filter": {"user": ME, "joined": True}}}
INVITED = {"$inLookup": {"from": "members", "field": "team", "filter": {"user": ME, "joined": False}}}


def in_my_teams(field: str) -> dict[str, object]:
    return {"filter": {"$or": [{field: OWNED}, {field: JOINED}]}}


VERBS = {
    # A hash of the id of each user who has logged in.
    "people": ["read", "create"],
    # Nobody deletes a team: whoever created the next team with its id would inherit its tasks.
    "teams": {
        "read": {"filter": {"$or": [{"owner": ME}, {"_id": JOINED}, {"_id": INVITED}]}},
        "create": {"filter": {"owner": ME}},
    },
    # The owner invites and removes. The user accepts or leaves.
    "members": {
        "read": {"filter": {"$or": [{"user": ME}, {"team": OWNED}, {"team": JOINED}]}},
        "create": {"filter": {"team": OWNED, "joined": False}},
        "update": {"filter": {"user": ME}, "fields": ["joined"]},
        "delete": {"filter": {"$or": [{"user": ME}, {"team": OWNED}]}},
    },
    "tasks": {
        "read": in_my_teams("team"),
        "create": in_my_teams("team"),
        "update": in_my_teams("team") | {"fields": ["status", "previousStatus", "assignee", "attachments", "movedAt"]},
        "delete": in_my_teams("team"),
    },
    "fs.files": {"read": in_my_teams("metadata.folder"), "write": in_my_teams("metadata.folder")},
    # Chunks have the rights of their file.
    "fs.chunks": ["read", "write"],
}


def set_up(client: Client, issuer: str) -> None:
    board = client.create_database("board")
    board.set_quota(bytes=10 * 2**30)
    for name, schema in SCHEMAS.items():
        board.create_collection(name, {"schema": schema})
    board["teams"].create_index("owner")
    board["members"].create_index(["user", "joined"])
    board["members"].create_index(["team", "user"], unique=True)
    board["tasks"].create_index({"team": 1, "status": 1, "movedAt": -1})
    grants = [{"database": "board", "collection": name, "verbs": verbs} for name, verbs in VERBS.items()]
    client.create_role("board-member", grants=grants, replace=True)
    for _ in range(KEY_FETCH_ATTEMPTS):
        change = client.create_issuer("board", issuer=issuer, audience=CLIENT_ID, roles=["board-member"], replace=True)
        if not change.keys_error:
            return
    sys.exit(f"the cluster cannot fetch the provider's keys: {change.keys_error}")


if __name__ == "__main__":
    if len(sys.argv) != 3 or "RAFTDOC_TOKEN" not in os.environ:
        sys.exit(__doc__)
    with Client([sys.argv[1]], token=os.environ["RAFTDOC_TOKEN"]) as administrator:
        set_up(administrator, sys.argv[2])
