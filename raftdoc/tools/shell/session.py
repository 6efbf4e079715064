"""The commands of the shell. Each takes the words and values of a line, and returns the text to print."""

from __future__ import annotations

from collections.abc import Callable, Iterable
from contextlib import suppress
from dataclasses import dataclass
from datetime import UTC, datetime
from functools import cache, partial
from typing import Any, Final, NamedTuple

import orjson

from raftdoc.client.blocking import Client, Collection, Database
from raftdoc.client.control import AdminClient, NodeUnreachable, can_reach_majority
from raftdoc.client.errors import NotFound, RaftdocError
from raftdoc.client.history import Version
from raftdoc.document import parse_json
from raftdoc.errors import MalformedJson
from raftdoc.errors.suggestions import did_you_mean
from raftdoc.primitives.type_tags import TAGS
from raftdoc.tools.console import format_table, json_line
from raftdoc.tools.diagnostics import rules_of
from raftdoc.tools.shell.conditions import read_condition, usual_type
from raftdoc.tools.shell.foreign_commands import OF_SQL
from raftdoc.tools.shell.literals import BadLine
from raftdoc.tools.shell.words import Condition, Json, Part, Word, quote_name, split_line
from raftdoc.tools.status import describe, fetch_round_trip_table

SHOWN_MAX: Final = 20
"""The number of documents that `find` shows unless the command has a LIMIT argument."""

COMPLETION_S_MAX: Final = 1.0
"""How long tab completion may wait for the cluster."""
EXIT_COMMANDS: Final = ("exit", "quit", "\\q")
LEVELS: Final = ("linearizable", "snapshot", "stale")
TYPE_SAMPLE_COUNT: Final = 100
"""How many documents decide the type of an unquoted value in a condition."""


@dataclass
class ShellSession:
    """A client, and the selected database."""

    client: Client
    database_name: str | None = None
    consistency: str = "linearizable"
    """The consistency of all reads from the database."""
    control: Callable[[], AdminClient] | None = None
    """Returns an `AdminClient`, which queries the configured addresses one by one."""
    at: datetime | None = None
    """The time at which documents are read, or None for the present."""

    @property
    def database(self) -> Database:
        if self.database_name is None:
            raise BadLine("no database is selected: `use NAME` selects one, `dbs` lists them")
        return self.client.database(self.database_name).with_options(consistency=self.consistency)

    def collection(self, name: str) -> Collection[dict[str, Any]]:
        return self.database.collection(name)

    def field_type(self, collection: str, path: str) -> str | None:
        """Return the usual type of a field in the first documents that have it."""
        projection = {path.partition(".")[0]: 1}
        cursor = self.collection(collection).find(
            {path: {"$exists": True}}, projection, limit=TYPE_SAMPLE_COUNT, at=self.at
        )
        # An upsert may be about to create the collection. Any other command reports that it is missing.
        with suppress(NotFound):
            return usual_type(cursor.to_list(), path)
        return None

    def has_match(self, collection: str, filter: dict[str, Any]) -> bool:
        with suppress(NotFound):
            return self.collection(collection).find_one(filter, {"_id": 1}, at=self.at) is not None
        return False

    def database_names(self) -> dict[str, str]:
        """Return the name of each database with its replica count, for completion."""
        infos = self.client.with_options(timeout_s=COMPLETION_S_MAX).databases()
        return {info.name: f"{len(info.replicas)} replicas" for info in infos}

    def collection_names(self) -> dict[str, str]:
        """Return the name of each collection with its document count, for completion."""
        if self.database_name is None:
            return {}
        infos = self.database.with_options(timeout_s=COMPLETION_S_MAX).collections()
        return {info.name: f"{info.document_count} documents" for info in infos}


class Command(NamedTuple):
    usage: str
    """Uppercase words are placeholders, and those in brackets are optional."""
    help: str
    run: Callable[..., str]
    """Called with the session and one argument for each word of the usage."""


def format_indented(value: object) -> str:
    return orjson.dumps(value, option=orjson.OPT_INDENT_2).decode()


def format_lines(values: Iterable[object]) -> str:
    return "\n".join(orjson.dumps(value).decode() for value in values)


# Commands -----------------------------------------------------------------------------------------


def use(session: ShellSession, name: str) -> str:
    known = [info.name for info in session.client.databases()]
    if name not in known:
        names = (", ".join(known) or "none") + did_you_mean(name, known)
        raise BadLine(f"there is no database {name} that you may see; `create {name}` creates it. There are: {names}")
    session.database_name = name
    return f"using {name}"


def consistency(session: ShellSession, level: str) -> str:
    if level not in LEVELS:
        raise BadLine(f"the consistency of reads is {' or '.join(LEVELS)}, not {level}{did_you_mean(level, LEVELS)}")
    session.consistency = level
    return (
        f"reads are {level} from now on" if level != "snapshot" else "each read sees a consistent snapshot from now on"
    )


def at(session: ShellSession, time: str) -> str:
    if time == "now":
        session.at = None
        return "reads see the present from now on"
    with suppress(ValueError):
        if (parsed := datetime.fromisoformat(time)).tzinfo is not None:
            session.at = parsed
            return f"reads see the documents of {parsed.isoformat()}, and nothing can be changed, until `at now`"
    raise BadLine(f"a time must be like 2026-12-19T22:15:00Z, or now, not {time}")


def dbs(session: ShellSession) -> str:
    rows = []
    for info in session.client.databases():
        nodes = dict.fromkeys([node for group in (info.replicas, *info.part_replicas) for node in group])
        rows.append((quote_name(info.name), info.group, info.options.get("parts", 1), ", ".join(nodes)))
    return format_table(("DATABASE", "GROUP", "PARTS", "REPLICAS"), rows)


def create(session: ShellSession, name: str, options: object = None) -> str:
    was_there = name in session.client.list_database_names()
    session.client.create_database(name, None if options is None else _require_object(options, "the options"))
    session.database_name = name
    return f"{name} exists already; selected it" if was_there else f"created {name}, and selected it"


def collections(session: ShellSession) -> str:
    infos = session.database.collections()
    rows = [(quote_name(info.name), info.document_count, info.document_bytes) for info in infos]
    return format_table(("COLLECTION", "DOCUMENTS", "BYTES"), rows)


def get(session: ShellSession, collection: str, id: object) -> str:
    if session.at is not None:
        document = session.collection(collection).get(_parse_id(id), at=session.at)
        return "no such document" if document is None else format_indented(document)
    found = session.collection(collection).get_versioned(_parse_id(id))
    return "no such document" if found is None else f"{format_indented(found.document)}\nrevision {found.revision}"


def history(session: ShellSession, collection: str, id: object, limit: object = None) -> str:
    count = SHOWN_MAX if limit is None else _parse_count(limit)
    versions = session.collection(collection).history(_parse_id(id), limit=count)
    return "\n".join(map(_format_version, versions)) or "no changes within the history"


def _format_version(version: Version) -> str:
    """Format a version. Strings are JSON-escaped, so that a label cannot forge a line or control the terminal."""
    time = datetime.fromtimestamp(version.time_ms / 1000, UTC).isoformat(timespec="milliseconds")
    author = [f"{name} {json_line(text)}" for name, text in (("user", version.user), ("label", version.label)) if text]
    lines = [" ".join([time, "expiry" if version.expired else version.operation, *author])]
    if version.operation not in ("update", "replace"):
        lines.append(json_line(version.document or version.previous))
    for field in version.difference:
        old, new = (json_line(field[side]) if side in field else "(missing)" for side in ("old", "new"))
        lines.append(f"{json_line('.'.join(field['path']))}: {old} -> {new}")
    return "\n  ".join(lines)


def put(session: ShellSession, collection: str, id: object, document: object) -> str:
    result = session.collection(collection).put(_parse_id(id), _require_object(document, "a document"))
    return f"{'created' if result.created else 'replaced'}, revision {result.revision}"


def insert(session: ShellSession, collection: str, document: object) -> str:
    if isinstance(document, list):
        result = session.collection(collection).insert_many(document)
        return f"inserted {len(result.inserted_ids)}"
    id = session.collection(collection).insert_one(_require_object(document, "a document")).inserted_id
    return f"inserted {orjson.dumps(id).decode()}"


def delete(session: ShellSession, collection: str, which: object) -> str:
    # The line alone is ambiguous: `delete from t` could also mean the document t in a collection named "from".
    if collection.lower() == "from" and collection not in session.database.list_collection_names():
        raise BadLine(f"there is no collection {collection}. If you mean SQL, that is: {OF_SQL['delete from']}")
    if isinstance(which, dict) and not _is_tagged(which):
        return f"deleted {session.collection(collection).delete_many(which).deleted_count}"
    return "deleted" if session.collection(collection).delete(_parse_id(which)) else "no such document"


def drop(session: ShellSession, collection: str) -> str:
    return f"dropped {collection}" if session.database.drop_collection(collection) else "no such collection"


def rename(session: ShellSession, collection: str, name: str) -> str:
    session.collection(collection).rename(name)
    return f"{collection} is called {name} now"


def drop_database(session: ShellSession, name: str) -> str:
    if not session.client.drop_database(name):
        return "no such database"
    session.database_name = None if session.database_name == name else session.database_name
    return f"dropped {name}"


def drop_index(session: ShellSession, collection: str, name: str) -> str:
    return f"dropped {name}" if session.collection(collection).drop_index(name) else "no such index"


def find(
    session: ShellSession, collection: str, filter: object = None, sort: object = None, limit: object = None
) -> str:
    if isinstance(sort, Word) and sort.isdecimal() and limit is None:
        sort, limit = None, sort
    count = SHOWN_MAX if limit is None else _parse_count(limit)
    cursor = session.collection(collection).find(
        _require_object(filter or {}, "a filter"), limit=count + 1, at=session.at
    )
    if sort is not None:
        cursor = cursor.sort(_require_object(sort, "a sort"))
    return _format_first(cursor.to_list(), count)


def search(session: ShellSession, collection: str, text: object, limit: object = None) -> str:
    if not isinstance(text, str):
        raise BadLine('the text of a search must be a word, or a string such as "cafe near station"')
    count = SHOWN_MAX if limit is None else _parse_count(limit)
    return _format_first(
        session.collection(collection).search(str(text), limit=count + 1, at=session.at).to_list(), count
    )


def nearest(session: ShellSession, collection: str, field: str, vector: object, limit: object = None) -> str:
    if not isinstance(vector, list):
        raise BadLine("a vector must be an array of numbers, such as [0.9, 0.1]")
    count = SHOWN_MAX if limit is None else _parse_count(limit)
    return format_lines(session.collection(collection).nearest(field, vector, limit=count, at=session.at)) or "nothing"


def _format_first(documents: list[Any], count: int) -> str:
    more = f"\n(there are more: add a limit above {count})" if len(documents) > count else ""
    return format_lines(documents[:count]) + more if documents else "nothing matches"


def update(session: ShellSession, collection: str, filter: object, change: object, option: str | None = None) -> str:
    if not isinstance(change, dict | list):
        raise BadLine('an update must be a JSON object of operators, such as {"$set": {"seen": true}}, or a pipeline')
    if option not in {None, "upsert"}:
        raise BadLine(f"only `upsert` can follow the update, not {option}")
    docs = session.collection(collection)
    result = docs.update_many(_require_object(filter, "a filter"), change, upsert=option is not None)
    created = "" if result.upserted_id is None else f", created the id {orjson.dumps(result.upserted_id).decode()}"
    return f"matched {result.matched_count}, modified {result.modified_count}{created}"


def indexes(session: ShellSession, collection: str) -> str:
    rows = [
        (
            quote_name(index["name"]),
            orjson.dumps(index["fields"]).decode(),
            index["state"],
            index["entry_count"],
            rules_of(index),
        )
        for index in session.collection(collection).indexes()
    ]
    return format_table(("INDEX", "FIELDS", "STATE", "ENTRIES", "RULE"), rows)


def index(session: ShellSession, collection: str, fields: object) -> str:
    name = session.collection(collection).create_index(_require_object(fields, "the fields of an index"), wait=False)
    return f"building {name}; `indexes {collection}` shows when it is ready"


def vector_index(session: ShellSession, collection: str, field: str, dimensions: object) -> str:
    name = session.collection(collection).create_vector_index(field, _parse_count(dimensions))
    return f"building {name}; `indexes {collection}` shows when it is ready"


def distinct(session: ShellSession, collection: str, field: str, filter: object = None) -> str:
    chosen = _require_object(filter or {}, "a filter")
    return format_lines(session.collection(collection).distinct(field, chosen, at=session.at)) or "nothing"


def count(session: ShellSession, collection: str, filter: object = None) -> str:
    return str(session.collection(collection).count_documents(_require_object(filter or {}, "a filter"), at=session.at))


def aggregate(session: ShellSession, collection: str, pipeline: object) -> str:
    if not isinstance(pipeline, list):
        raise BadLine("a pipeline must be a JSON array of stages")
    return format_lines(session.collection(collection).aggregate(pipeline, at=session.at)) or "nothing"


def explain(session: ShellSession, collection: str, filter: object = None) -> str:
    chosen = _require_object(filter or {}, "a filter")
    return format_indented(session.collection(collection).find(chosen, at=session.at).explain())


def txn(session: ShellSession, writes: object, checks: object = None) -> str:
    if not isinstance(writes, list) or not isinstance(checks or [], list):
        raise BadLine("writes and checks must be JSON arrays, as in POST /v1/dbs/{db}/txn")
    results = session.database.commit(writes, checks or [])  # type: ignore[arg-type]  # the cluster checks the rest
    return format_lines(results) or "all checks hold"


def status(session: ShellSession) -> str:
    # Query through the client first, because it also knows nodes whose addresses were not given.
    cluster = session.client.cluster()
    if session.control is None:
        return describe(cluster)
    control = session.control()
    if can_reach_majority(cluster):
        return describe(cluster, round_trips=fetch_round_trip_table(control, cluster))
    with suppress(NodeUnreachable, RaftdocError):
        cluster = control.fetch_best_view()
    return describe(cluster, control.urls, fetch_round_trip_table(control, cluster))


def help(session: ShellSession, command: str | None = None) -> str:
    if command is not None:
        known = COMMANDS.get(command)
        if known is None:
            raise _unknown_command_error(command)
        return f"{known.usage}\n{known.help}"
    rows = [(known.usage, known.help) for known in COMMANDS.values()]
    return format_table(("COMMAND", ""), [*rows, (EXIT_COMMANDS[0], "end the shell; Ctrl-D does the same")])


def _unknown_command_error(name: str) -> BadLine:
    advice = did_you_mean(name, [*COMMANDS, *EXIT_COMMANDS]) or "; `help` lists them"
    return BadLine(f"there is no command {name}{advice}")


def _require_object(value: object, what: str) -> dict[str, Any]:
    if not isinstance(value, dict):
        raise BadLine(f"{what} must be a JSON object, such as {{}}")
    return value


def _is_tagged(value: dict[str, Any]) -> bool:
    """Return whether an object is an id such as {"$oid": "..."}, and not a filter."""
    return len(value) == 1 and next(iter(value)) in TAGS


def _parse_id(value: object) -> Any:
    """Parse an id argument. A bare word is a string, unless it begins with `=`, which introduces a JSON value.

    Inside quotation marks, `=` has no special meaning.
    """
    if isinstance(value, Word) and value.startswith("="):
        try:
            return parse_json(value[1:].encode(errors="surrogateescape"))
        except MalformedJson as error:
            raise BadLine(
                f"{value[1:]} is not a valid id ({error.detail}); an id that is a string is written without `=`"
            ) from None
    return value


def _parse_count(value: object) -> int:
    if isinstance(value, str) and value.isdecimal() and int(value) > 0:
        return int(value)
    raise BadLine(f"{value} is not a valid count: it must be a whole number above 0")


COMMANDS: Final[dict[str, Command]] = {
    "dbs": Command("dbs", "list the databases", dbs),
    "use": Command("use NAME", "use this database", use),
    "create": Command(
        "create NAME [OPTIONS]", 'create a database and use it; with shards: create shop {"parts": 8}', create
    ),
    "collections": Command("collections", "list the collections of the database", collections),
    "get": Command("get COLLECTION ID", 'show a document; 7 is the id "7", =7 the number', get),
    "history": Command("history COLLECTION ID [LIMIT]", "show who has changed a document, and how", history),
    "put": Command("put COLLECTION ID DOCUMENT", "create or replace a document", put),
    "insert": Command("insert COLLECTION DOCUMENT", "create a document, or the documents of a JSON array", insert),
    "delete": Command("delete COLLECTION ID-OR-FILTER", "delete a document, or all that match", delete),
    "update": Command(
        "update COLLECTION FILTER UPDATE [upsert]", "update all documents that match; `upsert`: or create one", update
    ),
    "indexes": Command("indexes COLLECTION", "list the indexes of a collection", indexes),
    "index": Command("index COLLECTION FIELDS", 'build an index: index orders {"customer": 1}', index),
    "drop-index": Command("drop-index COLLECTION INDEX", "delete an index", drop_index),
    "drop": Command("drop COLLECTION", "delete a collection with its documents and indexes", drop),
    "rename": Command("rename COLLECTION NAME", "give a collection another name", rename),
    "drop-database": Command("drop-database NAME", "delete a database with everything in it", drop_database),
    "find": Command("find COLLECTION [FILTER] [SORT] [LIMIT]", "show the documents that match", find),
    "search": Command("search COLLECTION TEXT [LIMIT]", 'show the best matches: search places "cafe station"', search),
    "nearest": Command(
        "nearest COLLECTION FIELD VECTOR [LIMIT]", "show the documents with the nearest vectors", nearest
    ),
    "vector-index": Command(
        "vector-index COLLECTION FIELD DIMENSIONS", "build the index that `nearest` needs, by cosine", vector_index
    ),
    "count": Command("count COLLECTION [FILTER]", "count the documents that match", count),
    "distinct": Command("distinct COLLECTION FIELD [FILTER]", "show the different values of a field", distinct),
    "aggregate": Command("aggregate COLLECTION PIPELINE", "show the result of a pipeline", aggregate),
    "explain": Command("explain COLLECTION [FILTER]", "show how a query is answered, and what it costs", explain),
    "txn": Command(
        "txn WRITES [CHECKS]",
        'write to several collections or to none: txn [{"collection": "orders", "insert": {"sku": "ink"}}, ...]',
        txn,
    ),
    "consistency": Command(
        "consistency LEVEL",
        "of all reads that follow: linearizable, or stale; snapshot: each read sees all shards at one time",
        consistency,
    ),
    "at": Command("at TIME", "read the documents of a past time, such as 2026-12-19T22:15:00Z, until `at now`", at),
    "status": Command("status", "show nodes, groups and leaders", status),
    "help": Command("help [COMMAND]", "show this list, or one command", help),
}


NAMES: Final = frozenset({"COLLECTION", "NAME", "INDEX", "FIELD", "LEVEL", "TIME", "COMMAND", "upsert"})
"""The usage placeholders that take a name rather than JSON."""
COMMANDS_IN_THE_PAST: Final = "at use dbs get history find search nearest count distinct aggregate explain status help"
"""The commands that work while `at` is set. All others would write, or would show the current state."""


def split_command(line: str) -> list[Part]:
    """Return the parts of a line, with a condition where its command takes a filter.

    Raises:
        BadLine: a value or the condition is not valid.
    """
    command = COMMANDS.get(next(iter(line.split(maxsplit=1)), ""))
    placeholders = [] if command is None else [word.strip("[]") for word in command.usage.split()]
    if "ID-OR-FILTER" in placeholders:
        # Safety: an id may contain any character, so a single word such as `a!=b` is never a condition.
        with suppress(BadLine):
            if len(parts := split_line(line)) <= len(placeholders):
                return parts
        if len(line.split()) <= len(placeholders):
            return split_line(line)
    return split_line(line, next((at for at, word in enumerate(placeholders) if word.endswith("FILTER")), None))


def run_line(session: ShellSession, parts: list[Part]) -> str:
    """Run one non-empty line, and return its output.

    Raises:
        BadLine: there is no such command, or the arguments do not match its usage.
        RaftdocError: the client call failed.
    """
    name, *arguments = parts
    if not isinstance(name, str):
        raise BadLine("a line must begin with a command; `help` lists them")
    command = COMMANDS.get(name)
    if command is None:
        raise _unknown_command_error(name)
    if session.at is not None and name not in COMMANDS_IN_THE_PAST.split():
        raise BadLine(f"{name} works only in the present: `at now` returns there")
    words = command.usage.split()[1:]
    needed = sum(not word.startswith("[") for word in words)
    if not needed <= len(arguments) <= len(words):
        raise BadLine(f"usage: {command.usage} ({command.help})")
    values = [part.value if isinstance(part, Json) else part for part in arguments]
    for word, value in zip(words, values, strict=False):
        if word.strip("[]") in NAMES and not isinstance(value, str):
            raise BadLine(f"{word.strip('[]')} must be a name, not JSON; usage: {command.usage}")
    for index, value in enumerate(values):
        if isinstance(value, Condition):
            type_at = cache(partial(session.field_type, str(values[0])))
            values[index], _ = read_condition(value.text, 0, type_at, partial(session.has_match, str(values[0])))
    try:
        return command.run(session, *values)
    except NotFound as error:
        if error.code == "collection_not_found" and words[:1] == ["COLLECTION"]:
            known = session.collection_names()
            error.detail += "" if values[0] in known else did_you_mean(str(values[0]), known)
        raise
