"""What people type who come from other shells, and the command that there is for it here.

    show dbs                        dbs
    db.orders.find({qty: 3})        find orders {"qty": 3}
    SELECT * FROM orders;           find COLLECTION FILTER

Nothing of it is run: a line that is nearly right may mean something else than it says.
"""

from __future__ import annotations

import re
from typing import Final

SHOWN: Final = {
    "dbs": "dbs",
    "databases": "dbs",
    "collections": "collections",
    "tables": "collections",
    "indexes": "indexes COLLECTION",
}
METHODS: Final = {
    "find": "find",
    "findOne": "find",
    "find_one": "find",
    "insert": "insert",
    "insertOne": "insert",
    "insertMany": "insert",
    "insert_one": "insert",
    "insert_many": "insert",
    "update": "update",
    "updateOne": "update",
    "updateMany": "update",
    "update_one": "update",
    "update_many": "update",
    "remove": "delete",
    "deleteOne": "delete",
    "deleteMany": "delete",
    "delete_one": "delete",
    "delete_many": "delete",
    "count": "count",
    "countDocuments": "count",
    "count_documents": "count",
    "estimatedDocumentCount": "count",
    "distinct": "distinct",
    "aggregate": "aggregate",
    "drop": "drop",
    "rename": "rename",
    "renameCollection": "rename",
    "getIndexes": "indexes",
    "createIndex": "index",
    "create_index": "index",
    "dropIndex": "drop-index",
    "drop_index": "drop-index",
}
OF_FIRST_MATCH: Final = frozenset({"update", "updateOne", "update_one", "deleteOne", "delete_one"})
OF_DATABASES: Final = {
    "dropDatabase": "drop-database NAME",
    "getCollectionNames": "collections",
    "stats": "collections",
    "createCollection": "insert COLLECTION DOCUMENT (a collection comes with its first document)",
}
OF_PSQL: Final = {"l": "dbs", "c": "use NAME", "dt": "collections", "d": "collections", "di": "indexes COLLECTION"}
OF_SQL: Final = {
    "select": "find COLLECTION FILTER (sums and joins: aggregate COLLECTION PIPELINE)",
    "begin": "txn WRITES CHECKS (everything in one line)",
    "create table": "insert COLLECTION DOCUMENT (a collection comes with its first document)",
    "create database": "create NAME",
    "create index": "index COLLECTION FIELDS",
}

_SHOW: Final = re.compile(r"show\s+(\w+)\s*;?", re.IGNORECASE)
_METHOD: Final = re.compile(r"db\.(?:([\w.-]+)\.|getCollection\(['\"](.+?)['\"]\)\.)(\w+)\((.*?)\)(?:\.\w+\(.*\))?;?")
_OF_DATABASE: Final = re.compile(r"db\.(\w+)\(.*\);?")
_PSQL: Final = re.compile(r"\\(\w+)\+?(?:\s+([\w.-]+))?\s*;?")
_SQL: Final = re.compile(r"(select|begin|create (?:table|database|index)(?=\s+\w))\b.*", re.IGNORECASE | re.DOTALL)
_BARE_NAME: Final = re.compile(r"([{,]\s*)([A-Za-z_$][\w$.]*)\s*:")


def here(line: str) -> str | None:
    """Return the command that comes nearest to a line of another shell, or None if the line is not known."""
    line = line.strip()
    if match := _SHOW.fullmatch(line):
        return SHOWN.get(match[1].lower())
    if (match := _METHOD.fullmatch(line)) and match[3] in METHODS:
        arguments = _json(match[4])
        return f"{METHODS[match[3]]} {match[1] or match[2]}" + (f" {arguments}" if arguments else "")
    if match := _OF_DATABASE.fullmatch(line):
        return OF_DATABASES.get(match[1])
    if match := _PSQL.fullmatch(line):
        return f"indexes {match[2]}" if match[2] and match[1] == "d" else OF_PSQL.get(match[1])
    if match := _SQL.fullmatch(line):
        return OF_SQL[match[1].lower()]
    return None


def hint(line: str) -> str | None:
    """Return what to answer to a line of another shell, or None if the line is not known."""
    command = here(line)
    if command is None:
        return None
    if (match := _METHOD.fullmatch(line.strip())) and match[3] in OF_FIRST_MATCH:
        return f"this shell changes ALL documents that match. To change only one, filter by its _id in: {command}"
    return f"in this shell, that is: {command}"


def _json(arguments: str) -> str:
    """Return arguments of JavaScript as this shell takes them: names in quotation marks, blanks between values."""
    text = _BARE_NAME.sub(r'\1"\2":', arguments.replace("'", '"'))
    text = re.sub(r"([}\]])\s*,\s*(?=[{\[])", r"\1 ", text) if not text.lstrip().startswith("[") else text
    return text.strip()
