"""The validation rules of a collection: its schema, its validator, and the time field of a time series."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from contextlib import suppress
from typing import Any, Final, NamedTuple

import orjson

from raftdoc.document.json_writer import encode_json
from raftdoc.document.pieces import decode_json
from raftdoc.document.replay import neutralize_extended_tags
from raftdoc.document.tagged import date_value, tag_of
from raftdoc.document.value import JsonValue
from raftdoc.errors import InvalidRequest
from raftdoc.levels import CLUSTER_VERSION_MAX, Feature
from raftdoc.limits import RULE_STEPS_MAX, RULE_STEPS_PER_BYTE_MAX
from raftdoc.primitives.type_tags import DATE_TAG
from raftdoc.query.context import EvaluationContext
from raftdoc.query.expressions.scope import SpecParseState
from raftdoc.query.filters.collated import apply_collation
from raftdoc.query.filters.filter import Filter, parse_filter
from raftdoc.query.spec_size import SHORT_QUERY_LIMITS
from raftdoc.query.validation.fault import SchemaViolation, ValidationBudgetExceeded, ValidationMeter
from raftdoc.query.validation.schema import Schema, compile_schema
from raftdoc.query.values.collation import parse_collation

ACTION_REJECT: Final = "refuse"
ACTION_WARN: Final = "warn"
VALIDATION_STRICT: Final = "strict"
VALIDATION_MODERATE: Final = "moderate"
"""With this level, updates to a stored document that already violates the rules are not validated."""
VALIDATION_OFF: Final = "off"


class _CompiledRules(NamedTuple):
    schema: Schema | None
    names_id: bool
    validator: Filter | None
    is_collated: bool
    level: int


class CollectionRules:
    """Checks documents. The schema is compiled when it is first needed: a node may have thousands of unused ones."""

    __slots__ = ("_compiled", "_options", "is_warning", "sorted_field", "time_field", "validation")

    def __init__(self, options: bytes) -> None:
        """`options` are the checked options of a collection, as JSON."""
        self._options = options
        self._compiled: _CompiledRules | None = None
        parsed = orjson.loads(options)
        self.is_warning: bool = parsed.get("on_violation") == ACTION_WARN
        """Whether a document that breaks the schema or the validator is still written."""
        self.validation: str = parsed.get(
            "validation", VALIDATION_STRICT if "on_violation" in parsed else VALIDATION_OFF
        )
        self.time_field: str | None = parsed.get("time_series", {}).get("time_field")
        self.sorted_field: str | None = parsed["time_series"].get("meta_field") if "sorted_meta" in parsed else None
        """The meta field of a time series, if the objects in it are stored with their fields sorted by name."""

    @property
    def compile_time_us(self) -> int:
        """The approximate time that the next check needs to compile the rules, in microseconds."""
        if self._compiled is not None:
            return 0
        options = self._options
        return len(options) // 2 + 2000 * (options.count(b'"pattern') + options.count(b'"$regex'))

    def is_time_field_missing(self, body: bytes) -> bool:
        """Return whether this is a time series, and a document, given as JSON, has no date in its time field."""
        if self.time_field is None:
            return False
        time = decode_json(body).get(self.time_field)
        return not isinstance(time, dict) or tag_of(time) != DATE_TAG

    def needs_collation_tables(self, level: int) -> bool:
        """Return whether the validator compares strings under a collation, so that its result depends on ICU."""
        return self._compile(level).is_collated

    def find_violation(
        self,
        body: bytes,
        now_ms: int = 0,
        report: Callable[[int], None] | None = None,
        level: int = CLUSTER_VERSION_MAX,
    ) -> SchemaViolation | None:
        """Return the first rule that a document, given as JSON, violates, or None.

        If a schema never mentions `_id`, it is checked against the document without that field. `now_ms` is the value
        of `$$NOW`. `report` receives step counts: see `ValidationMeter`. Apply passes the cluster version of its group
        as `level`.
        """
        schema, names_id, validator, is_collated, _ = self._compile(level)
        document = decode_json(body)
        if validator is not None:
            if report is not None:
                report(_estimate_steps(validator, body, is_collated=is_collated))
            if not _matches(validator, document, now_ms):
                return SchemaViolation("does not match the validator of the collection", "")
        if schema is None:
            return None
        if not names_id:
            del document["_id"]
        steps_max = max(RULE_STEPS_MAX, RULE_STEPS_PER_BYTE_MAX * len(body))
        try:
            return schema.find_violation(document, ValidationMeter(steps_max, report))
        except ValidationBudgetExceeded:
            return SchemaViolation(f"takes more than {steps_max} steps to judge, or schemas too deep in each other", "")

    def _compile(self, level: int) -> _CompiledRules:
        # Safety: read `_compiled` only once, because a reader thread may replace it with rules for another cluster
        # version.
        compiled = self._compiled
        if compiled is not None and compiled.level == level:
            return compiled
        options = orjson.loads(self._options)
        spec, validator = options.get("schema"), options.get("validator")
        parsed = parse_filter(validator, limits=SHORT_QUERY_LIMITS) if validator else None
        is_collated = False
        # Ignore the collation in a time series, because replicas with different ICU versions could compare strings
        # differently. Only a collated id index guarantees that they have the same version, and a time series has none.
        if (
            parsed is not None
            and "collation" in options
            and self.time_field is None
            and level >= Feature.COLLATED_VALIDATORS
        ):
            collation = parse_collation(options["collation"], "/collation", is_stored=True)
            is_collated = apply_collation(parsed.root, collation) != parsed.root
            parsed = parse_filter(validator, reading=SpecParseState(collation), limits=SHORT_QUERY_LIMITS)
        compiled = self._compiled = _CompiledRules(
            None if spec is None else _compile_stored_schema(level, spec),
            any(text == "_id" for text in _iter_strings(spec)),
            parsed,
            is_collated,
            level,
        )
        return compiled


def validation_rules_of(options: bytes) -> CollectionRules | None:
    """Return the validation rules in a collection's options, or None if there are none."""
    if b'"on_violation":' not in options and b'"time_series":' not in options:
        return None
    return (
        None if orjson.loads(options).keys().isdisjoint(("on_violation", "time_series")) else CollectionRules(options)
    )


def _compile_stored_schema(level: int, spec: JsonValue) -> Schema:
    """Compile a stored schema. Below `Feature.EXTENDED_TYPES`, the newer type tags in `enum` or `const` are plain
    objects.
    """
    if level >= Feature.EXTENDED_TYPES:
        # Older releases accepted any content under such a tag. If it is invalid, it remains a plain object.
        with suppress(InvalidRequest):
            return compile_schema(spec, "")
    return compile_schema(orjson.loads(neutralize_extended_tags(encode_json(spec))), "")


def _estimate_steps(validator: Filter, body: bytes, *, is_collated: bool) -> int:
    """Estimate the steps that a validator needs. Only arrays and long strings increase them."""
    # A collation raises the estimate, because computing a collation key takes far longer than comparing strings.
    size = 1 + len(body) // (4 if is_collated else 64) + (body.count(b",") if b"[" in body else 0)
    # An expression can go over an array for each element of another one.
    return validator.condition_count * size * (size if validator.uses_expressions else 1)


def _matches(validator: Filter, document: dict[str, Any], now_ms: int) -> bool:
    try:
        return validator.matches(
            document, EvaluationContext(now=date_value(now_ms)) if validator.uses_expressions else None
        )
    except InvalidRequest:
        # As in MongoDB, a document for which an expression fails is not valid.
        return False


def _iter_strings(spec: JsonValue) -> Iterator[str]:
    """Yield every name and every text in a schema."""
    if isinstance(spec, str):
        yield spec
    elif isinstance(spec, list):
        for element in spec:
            yield from _iter_strings(element)
    elif isinstance(spec, dict):
        for name, member in spec.items():
            yield name
            yield from _iter_strings(member)
