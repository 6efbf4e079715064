"""The options of a collection: its schema, what happens to a document that breaks it, and how documents are spread.

`near` and `whole` only matter in a sharded database. They decide where each document is, so they never change.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator, Mapping
from string import punctuation
from typing import Any, Final

import orjson

from raftdoc.document.json_writer import encode_json
from raftdoc.document.strict_json import is_too_deep
from raftdoc.document.value import JsonValue
from raftdoc.errors import InvalidRequest, TooLarge, unknown_member
from raftdoc.limits import DOCUMENT_DEPTH_MAX, OPTIONS_BYTES_MAX, RULE_STEPS_MAX, RULE_STEPS_PER_BYTE_MAX
from raftdoc.query.validation.fault import Fault, Meter, Overworked, as_text
from raftdoc.query.validation.schema import Schema, compile_schema

REFUSE: Final = "refuse"
WARN: Final = "warn"
SPREADING: Final = ("near", "whole")
MEMBERS: Final = ("schema", "on_violation", *SPREADING)
"""The names of the options of a collection."""
SCHEMA_BYTES_MAX: Final = OPTIONS_BYTES_MAX - 64
SCHEMA_DEPTH_MAX: Final = DOCUMENT_DEPTH_MAX - 1
"""A restore or a copy sends a schema with the other options in one body of HTTP, whichever protocol has brought it."""


class CollectionRules:
    """Checks documents. The schema is parsed when it is first needed: a node may have thousands of unused ones."""

    __slots__ = ("_names_id", "_options", "_schema", "is_warning")

    def __init__(self, options: bytes) -> None:
        """`options` are the checked options of a collection, as JSON, with a schema."""
        self._options = options
        self._schema: Schema | None = None
        self._names_id = False
        self.is_warning = False
        """Whether a document that breaks the rules is still written. Known after the first check."""

    @property
    def preparation_us(self) -> int:
        """The approximate effort of the next check, besides that for the document."""
        return 0 if self._schema is not None else len(self._options) // 2 + 2000 * self._options.count(b'"pattern')

    def fault(self, body: bytes, report: Callable[[int], None] | None = None) -> Fault | None:
        """Return the first rule that a document, given as JSON, breaks. None: it breaks none.

        If `_id` does not occur in a schema, the schema is about the document without it. `report` gets the number of
        steps, see `Meter`.
        """
        schema = self._schema or self._prepare()
        document = orjson.loads(body)
        if not self._names_id:
            del document["_id"]
        steps_max = max(RULE_STEPS_MAX, RULE_STEPS_PER_BYTE_MAX * len(body))
        try:
            return schema.fault(document, Meter(steps_max, report))
        except Overworked:
            return Fault(f"takes more than {steps_max} steps to judge, or schemas too deep in each other", "")

    def _prepare(self) -> Schema:
        options = orjson.loads(self._options)
        spec = options["schema"]
        self._names_id = any(text == "_id" for text in _texts(spec))
        self.is_warning = options["on_violation"] == WARN
        self._schema = compile_schema(spec, "")
        return self._schema


def _texts(spec: JsonValue) -> Iterator[str]:
    """Yield every name and every text in a schema."""
    if isinstance(spec, str):
        yield spec
    elif isinstance(spec, list):
        for element in spec:
            yield from _texts(element)
    elif isinstance(spec, dict):
        for name, member in spec.items():
            yield name
            yield from _texts(member)


def check_options(options: Mapping[str, Any]) -> None:
    """Check all or some options of a collection. A schema of null means no schema.

    Raises:
        UnknownOption: there is no such option; the error names it.
        InvalidRequest: an option has an impossible value; `pointer` leads to it.
    """
    for name in options:
        if name not in MEMBERS:
            raise unknown_member(name, MEMBERS)
    on_violation = options.get("on_violation", REFUSE)
    if on_violation not in (REFUSE, WARN):
        raise InvalidRequest(f"on_violation is refuse or warn, not {as_text(on_violation)}", pointer="/on_violation")
    if options.get("schema") is not None:
        _check_schema(options["schema"])
    near = options.get("near")
    if near is not None and (not isinstance(near, str) or len(near) != 1 or near not in punctuation):
        raise InvalidRequest(f'near must be one sign, such as "/", not {as_text(near)}', pointer="/near")
    if not isinstance(options.get("whole", False), bool):
        raise InvalidRequest(f"whole must be true or false, not {as_text(options['whole'])}", pointer="/whole")
    if near is not None and options.get("whole"):
        raise InvalidRequest(
            "near has no meaning in a whole collection: all documents are in one group", pointer="/near"
        )


def _check_schema(schema: JsonValue) -> None:
    text = encode_json(schema)
    if len(text) > SCHEMA_BYTES_MAX:
        raise TooLarge("the schema", limit=SCHEMA_BYTES_MAX, came=len(text))
    if is_too_deep(schema, text, depth_max=SCHEMA_DEPTH_MAX):
        raise TooLarge("the schema", limit=SCHEMA_DEPTH_MAX, unit="levels")
    compile_schema(schema, "/schema")


def new_options(options: Mapping[str, Any]) -> dict[str, Any]:
    """Return the options of a new collection, without those that have their default value. Raises as below."""
    spreading = {name: options[name] for name in SPREADING if options.get(name)}
    return merged_options(spreading, {name: value for name, value in options.items() if name not in SPREADING})


def merged_options(options: Mapping[str, Any], changes: Mapping[str, Any]) -> dict[str, Any]:
    """Return the options of a collection after changes.

    Raises:
        InvalidRequest: the changes are about violations, but there is no schema; or about how documents are spread.
    """
    for name in SPREADING:
        if name in changes and (changes[name] or None) != options.get(name):
            raise InvalidRequest(f"{name} can only be set when the collection is created", pointer=f"/{name}")
    spreading = {name: options[name] for name in SPREADING if name in options}
    ruling = {name: value for name, value in {**options, **changes}.items() if name not in SPREADING}
    if ruling.get("schema") is not None:
        return {"on_violation": REFUSE, **ruling, **spreading}
    if "on_violation" in changes:
        raise InvalidRequest("on_violation can only be used with a schema", pointer="/on_violation")
    return spreading


def needs_whole(indexes: Iterable[Mapping[str, Any]]) -> bool:
    """Return whether a collection with these indexes has to be `whole` in a sharded database."""
    return any(index.get("unique") or index.get("prepare_unique") for index in indexes)
