"""A compiled JSON Schema: the parts of drafts 6 to 2020-12 that all replicas evaluate identically.

Every keyword is either supported or rejected by name. Annotation keywords are accepted and ignored. As in
`$jsonSchema`, `bsonType` distinguishes types that JSON lacks. Dates, object ids and binary data count as scalars, not
as objects.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable
from functools import partial
from typing import Any, Final
from urllib.parse import unquote

from raftdoc.document.tagged import tag_of
from raftdoc.document.types import NUMBER_TAGS
from raftdoc.document.value import JsonValue
from raftdoc.errors import unknown_field_error
from raftdoc.query.validation import applicators, keywords
from raftdoc.query.validation.fault import KeywordCheck, SchemaViolation, ValidationMeter, preview_value
from raftdoc.query.validation.keywords import reject_schema
from raftdoc.query.values.literals import child_pointer

NUMERIC_TYPES: Final = (int, float)
JSON_TYPES: Final = (str, int, float, bool, type(None), list, dict)

_NUMBER_KEYWORDS: Final[dict[str, Callable[[JsonValue, str], KeywordCheck | None]]] = {
    "minimum": keywords.make_bound_compiler(lambda value, bound: value >= bound, "at least"),
    "maximum": keywords.make_bound_compiler(lambda value, bound: value <= bound, "at most"),
    "exclusiveMinimum": keywords.make_bound_compiler(lambda value, bound: value > bound, "above"),
    "exclusiveMaximum": keywords.make_bound_compiler(lambda value, bound: value < bound, "below"),
    "multipleOf": keywords.compile_multiple_of,
}
_STRING_KEYWORDS: Final[dict[str, Callable[[JsonValue, str], KeywordCheck | None]]] = {
    "minLength": keywords.make_size_compiler("character", is_least=True),
    "maxLength": keywords.make_size_compiler("character", is_least=False),
    "pattern": keywords.compile_pattern_keyword,
    "format": keywords.compile_format,
}
_ARRAY_KEYWORDS: Final[dict[str, Callable[[JsonValue, str], KeywordCheck | None]]] = {
    "minItems": keywords.make_size_compiler("element", is_least=True),
    "maxItems": keywords.make_size_compiler("element", is_least=False),
    "uniqueItems": keywords.compile_unique_items,
}
_OBJECT_KEYWORDS: Final[dict[str, Callable[[JsonValue, str], KeywordCheck | None]]] = {
    "minProperties": keywords.make_size_compiler("member", is_least=True),
    "maxProperties": keywords.make_size_compiler("member", is_least=False),
    "required": applicators.compile_required,
}
_ANY_TYPE_KEYWORDS: Final[dict[str, Callable[[JsonValue, str], KeywordCheck | None]]] = {
    "type": keywords.compile_type,
    "bsonType": keywords.compile_bson_type,
    "enum": keywords.compile_enum,
    "const": keywords.compile_const,
}
_SIMPLE_KEYWORDS: Final = (
    (JSON_TYPES, _ANY_TYPE_KEYWORDS),
    (NUMERIC_TYPES, _NUMBER_KEYWORDS),
    ((str,), _STRING_KEYWORDS),
    ((list,), _ARRAY_KEYWORDS),
    ((dict,), _OBJECT_KEYWORDS),
)

_SUBSCHEMA_KEYWORDS: Final = {
    "allOf": (JSON_TYPES, applicators.compile_all_of),
    "anyOf": (JSON_TYPES, applicators.compile_any_of),
    "oneOf": (JSON_TYPES, applicators.compile_one_of),
    "not": (JSON_TYPES, applicators.compile_not),
    "propertyNames": ((dict,), applicators.compile_property_names),
    "dependencies": ((dict,), applicators.compile_dependencies),
    "dependentRequired": ((dict,), applicators.compile_dependencies),
    "dependentSchemas": ((dict,), applicators.compile_dependencies),
}
_KEYWORD_GROUPS: Final = (
    (("properties", "patternProperties", "additionalProperties"), (dict,), applicators.compile_properties),
    (("items", "prefixItems", "additionalItems"), (list,), applicators.compile_items),
    (("contains", "minContains", "maxContains"), (list,), applicators.compile_contains),
    (("if", "then", "else"), JSON_TYPES, applicators.compile_if_then_else),
)
"""Keywords that only have a meaning together."""

_ANNOTATION_KEYWORDS: Final = frozenset(
    {"title", "description", "$comment", "default", "examples", "deprecated", "readOnly", "writeOnly"}
)
_DEFINITION_KEYWORDS: Final = frozenset({"$defs", "definitions"})
_ROOT_ONLY_KEYWORDS: Final = frozenset({"$schema", "$id"})
_UNSUPPORTED_KEYWORDS: Final = frozenset(
    {
        "$anchor",
        "$dynamicAnchor",
        "$dynamicRef",
        "$recursiveAnchor",
        "$recursiveRef",
        "$vocabulary",
        "contentEncoding",
        "contentMediaType",
        "contentSchema",
        "unevaluatedItems",
        "unevaluatedProperties",
    }
)
_KNOWN_KEYWORDS: Final = (
    frozenset({"$ref"}).union(
        *[table for _, table in _SIMPLE_KEYWORDS],
        _SUBSCHEMA_KEYWORDS,
        *[names for names, _, _ in _KEYWORD_GROUPS],
        _DEFINITION_KEYWORDS,
    )
    | _ANNOTATION_KEYWORDS
    | _ROOT_ONLY_KEYWORDS
)

PATTERNS_MAX: Final = 100
"""The maximal number of patterns in a schema. Each takes 0.25 ms to prepare, and up to 5 ms with many repeats."""

DRAFT_7: Final = "http://json-schema.org/draft-07/schema"
DRAFTS: Final = frozenset(
    {
        "http://json-schema.org/draft-06/schema",
        DRAFT_7,
        "https://json-schema.org/draft/2019-09/schema",
        "https://json-schema.org/draft/2020-12/schema",
    }
)
OLD_DRAFTS: Final = frozenset({"http://json-schema.org/draft-06/schema", DRAFT_7})
"""The drafts in which a `$ref` hides the keywords next to it."""


class Schema:
    """Validates a value. The checks are grouped by the type of value that they apply to."""

    __slots__ = ("_checks",)

    def __init__(self) -> None:
        self._checks: dict[type, list[KeywordCheck]] = {kind: [] for kind in (*JSON_TYPES, TaggedScalarType)}

    def add(self, kinds: tuple[type, ...], check: KeywordCheck) -> None:
        for kind in kinds:
            self._checks[kind].append(check)
        if len(kinds) == len(JSON_TYPES):
            self._checks[TaggedScalarType].append(check)

    def find_violation(self, value: Any, meter: ValidationMeter, /) -> SchemaViolation | None:
        """Return the first rule that a value violates, or None if it matches the schema.

        Raises:
            ValidationBudgetExceeded: the check needs more steps than allowed.
        """
        kind: type = type(value)
        if kind is dict and len(value) == 1 and (tag := tag_of(value)) is not None:
            # A decimal is a number like any other.
            kind = float if tag in NUMBER_TAGS else TaggedScalarType
        meter.enter()
        for check in self._checks[kind]:
            fault = check(value, meter)
            if fault is not None:
                meter.leave()
                return fault
        meter.leave()
        return None


class TaggedScalarType:
    """Used as the type of a date, an object id or binary data."""


def compile_schema(spec: JsonValue, pointer: str) -> Schema:
    """Return the compiled schema.

    Raises:
        InvalidRequest: the schema is not valid, or has a keyword that is not supported; `pointer` leads to it.
    """
    return _SchemaCompiler(spec, pointer).compile_root()


class _SchemaCompiler:
    def __init__(self, spec: JsonValue, pointer: str) -> None:
        self._spec = spec
        self._pointer = pointer
        self._schemas: dict[str, Schema] = {}
        """The schemas by location, so that a schema may contain itself."""
        self._left: deque[tuple[Schema, JsonValue, str]] = deque()
        """The schemas that have no checks yet."""
        self._same_value: dict[str, set[str]] = {}
        """For each schema, the subschemas that apply to the same value rather than to a part of it."""
        self._hides_siblings = False
        self._pattern_count = 0

    def compile_root(self) -> Schema:
        if isinstance(self._spec, dict):
            self._check_draft(self._spec.get("$schema"))
        schema = self.get_or_queue_schema(self._spec, self._pointer)
        while self._left:
            self._compile_checks(*self._left.popleft())
        self._check_no_cycles()
        return schema

    def _check_draft(self, draft: JsonValue) -> None:
        if draft is None:
            return
        name = draft.removesuffix("#") if isinstance(draft, str) else ""
        if name not in DRAFTS:
            drafts = ", ".join(sorted(DRAFTS))
            reject_schema(
                f"{preview_value(draft)} is no draft that is judged here; there is: {drafts}",
                f"{self._pointer}/$schema",
            )
        self._hides_siblings = name in OLD_DRAFTS

    def get_or_queue_schema(self, spec: JsonValue, at: str) -> Schema:
        """Return the schema at a location. Its checks are compiled later, to avoid deep recursion on long chains of
        references.
        """
        schema = self._schemas.get(at)
        if schema is None:
            schema = self._schemas[at] = Schema()
            self._left.append((schema, spec, at))
        return schema

    def _compile_checks(self, schema: Schema, spec: JsonValue, at: str) -> None:
        if isinstance(spec, bool):
            if not spec:
                schema.add(JSON_TYPES, lambda value, meter: SchemaViolation("must not be there", at))
            return
        if not isinstance(spec, dict):
            reject_schema(f"a schema is an object, true or false, not {preview_value(spec)}", at)
        self._check_keywords(spec, at)
        self._count_patterns(spec, at)
        self._add_simple_checks(schema, spec, at)
        self._add_subschema_checks(schema, spec, at)

    def _check_keywords(self, spec: dict[str, JsonValue], at: str) -> None:
        for name in spec:
            keyword_at = child_pointer(at, name)
            if name in _UNSUPPORTED_KEYWORDS:
                reject_schema(f"the keyword {name} is not judged here", keyword_at)
            if name not in _KNOWN_KEYWORDS or (name in _ROOT_ONLY_KEYWORDS and at != self._pointer):
                error = unknown_field_error(name, _KNOWN_KEYWORDS - _ROOT_ONLY_KEYWORDS)
                error.pointer = keyword_at
                raise error

    def _count_patterns(self, spec: dict[str, JsonValue], at: str) -> None:
        named = spec.get("patternProperties")
        self._pattern_count += ("pattern" in spec) + (len(named) if isinstance(named, dict) else 0)
        if self._pattern_count > PATTERNS_MAX:
            reject_schema(f"a schema has at most {PATTERNS_MAX} patterns", at)

    def _add_simple_checks(self, schema: Schema, spec: dict[str, JsonValue], at: str) -> None:
        for kinds, table in _SIMPLE_KEYWORDS:
            for name, make in table.items():
                if name in spec:
                    check = make(spec[name], child_pointer(at, name))
                    if check is not None:
                        schema.add(kinds, check)

    def _add_subschema_checks(self, schema: Schema, spec: dict[str, JsonValue], at: str) -> None:
        if "$ref" in spec:
            schema.add(JSON_TYPES, self._resolve_reference(spec, at).find_violation)
        same_value = partial(self._same_value_subschema, at)
        for name, (kinds, make) in _SUBSCHEMA_KEYWORDS.items():
            if name in spec:
                read = self.get_or_queue_schema if name == "propertyNames" else same_value
                schema.add(kinds, make(spec[name], child_pointer(at, name), read))
        for names, kinds, combine in _KEYWORD_GROUPS:
            if not spec.keys().isdisjoint(names):
                schema.add(kinds, combine(spec, at, same_value if names[0] == "if" else self.get_or_queue_schema))
        for name in _DEFINITION_KEYWORDS & spec.keys():
            definitions, keyword_at = spec[name], child_pointer(at, name)
            if not isinstance(definitions, dict):
                reject_schema(f"{name} is an object of schemas, not {preview_value(definitions)}", keyword_at)
            for key, inner in definitions.items():
                self.get_or_queue_schema(inner, child_pointer(keyword_at, key))

    def _same_value_subschema(self, at: str, spec: JsonValue, keyword_at: str) -> Schema:
        """Return a schema that checks the same value as the one around it."""
        self._same_value.setdefault(at, set()).add(keyword_at)
        return self.get_or_queue_schema(spec, keyword_at)

    def _resolve_reference(self, spec: dict[str, JsonValue], at: str) -> Schema:
        """Return the schema within this one that a `$ref` names."""
        reference, keyword_at = spec["$ref"], child_pointer(at, "$ref")
        if not isinstance(reference, str) or not (reference == "#" or reference.startswith("#/")):
            reject_schema(
                f"a $ref leads into the same schema, like #/$defs/name, not to {preview_value(reference)}", keyword_at
            )
        if self._hides_siblings and spec.keys() - _ANNOTATION_KEYWORDS - _DEFINITION_KEYWORDS - _ROOT_ONLY_KEYWORDS != {
            "$ref"
        }:
            reject_schema("in this draft a $ref hides what stands beside it: put it into allOf", keyword_at)
        target, target_at = self._spec, self._pointer
        for part in unquote(reference).split("/")[1:]:
            name = part.replace("~1", "/").replace("~0", "~")
            if (
                isinstance(target, list)
                and name.isascii()
                and name.isdecimal()
                and len(name) < 10
                and int(name) < len(target)
            ):
                target = target[int(name)]
            elif isinstance(target, dict) and name in target:
                target = target[name]
            else:
                reject_schema(f"there is nothing at {reference}", keyword_at)
            target_at = child_pointer(target_at, name)
        return self._same_value_subschema(at, target, target_at)

    def _check_no_cycles(self) -> None:
        """Reject schemas that refer back to themselves for the same value, because validation would never terminate."""
        done: set[str] = set()
        for start in self._same_value:
            path: dict[str, list[str]] = {start: list(self._same_value[start])}
            while path:
                at, left = next(reversed(path.items()))
                if not left:
                    done.add(at)
                    del path[at]
                    continue
                inner = left.pop()
                if inner in path:
                    reject_schema("the schema leads back to itself without going into the value", inner)
                if inner not in done:
                    path[inner] = list(self._same_value.get(inner, ()))
