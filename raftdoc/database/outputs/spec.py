"""Parses the stages that write: `$out` and `$merge`."""

from __future__ import annotations

from dataclasses import dataclass, replace
from typing import Any, Final, Literal, NamedTuple, cast, get_args

from raftdoc.access.staging import parse_staging_name
from raftdoc.document import JsonValue
from raftdoc.document.names import parse_collection_name, parse_database_name
from raftdoc.document.path import Path, is_object, parse_path
from raftdoc.errors import InvalidName, escape_pointer_token, format_for_message, unknown_field_error
from raftdoc.errors.mongo_codes import BAD_VALUE, INVALID_NAMESPACE, TYPE_MISMATCH
from raftdoc.query.aggregate import Pipeline
from raftdoc.query.expressions.compile import check_outer_variable_name
from raftdoc.query.expressions.expression import Expression, parse_expression
from raftdoc.query.pipeline_specs import split_write_stage
from raftdoc.query.updates.pipeline import parse_update_pipeline
from raftdoc.query.values.collation import Collation
from raftdoc.query.values.literals import invalid_query_error, wrong_value_error
from raftdoc.query.values.type_names import type_name
from raftdoc.read_sets.dependencies import joined_collections

WhenMatched = Literal["replace", "keepExisting", "merge", "fail"]
WhenNotMatched = Literal["insert", "discard", "fail"]
OUT_FIELDS: Final = frozenset({"db", "coll"})
MERGE_FIELDS: Final = frozenset({"into", "on", "let", "whenMatched", "whenNotMatched"})
_MISSING_FIELD_ERROR_CODE: Final = 40414
NEW_DOCUMENT_VARIABLE: Final = "new"
"""The name of the variable that holds the pipeline's document in a `whenMatched` update."""
PER_DOCUMENT_STAGES: Final = frozenset({"$match", "$set", "$addFields", "$unset", "$project"})
"""Stages that process each document independently. They preserve a document's identity unless they mention `_id`."""


class WhenMatchedPipeline(NamedTuple):
    """An update pipeline in `whenMatched`."""

    let: tuple[tuple[str, Expression], ...]
    """Variables that are computed from the pipeline's document."""
    pipeline: Pipeline


@dataclass(frozen=True, slots=True)
class OutputStage:
    name: str
    pointer: str
    """A JSON pointer to the stage in the request."""
    database: str
    collection: str
    on: tuple[Path, ...] = (("_id",),)
    """The fields by which documents are matched."""
    matched: WhenMatched | WhenMatchedPipeline = "merge"
    missing: WhenNotMatched = "insert"
    is_fed_back: bool = False
    """True if the pipeline reads its own target, so that after a partial write it would return a different result."""
    sources: tuple[str, ...] = ()
    """The collections and views in the target's database that the pipeline names."""
    finishes: str | None = None
    """The staging collection of an earlier `$out`, if this `$out` only copies it into the final target."""
    collation: Collation | None = None
    """The pipeline's collation. A `$merge` on fields other than the id uses it to match documents."""
    orders_new_target: bool = False
    """Whether a target that does not exist yet is created with the option `insertion_order`."""

    @property
    def reads_under_lease(self) -> bool:
        """Whether another `$out` into the collection would change what the pipeline reads."""
        return self.name == "$out" and (self.is_fed_back or self.finishes is not None)

    @property
    def creates_missing_target(self) -> bool:
        """Whether a `$merge` inserts its documents if the target does not exist."""
        return self.matches_by_id and self.missing == "insert"

    @property
    def matches_by_id(self) -> bool:
        return self.on == (("_id",),)


def split_output_stage(pipeline: Any, database: str, collection: str = "") -> tuple[Any, OutputStage | None]:
    """Split a pipeline into its reading stages and its parsed output stage, which is None if there is none.

    `database` and `collection` are the pipeline's source. The output goes to the same database unless the stage names
    another.

    Raises:
        InvalidQuery, UnknownOption: the stage is not valid. The error's pointer starts with `/pipeline`.
    """
    rest, stage = split_write_stage(pipeline)
    if stage is None:
        return pipeline, None
    ((name, spec),) = stage.items()
    pointer = f"/pipeline/{len(pipeline) - 1}/{name}"
    if name == "$out":
        output = OutputStage(name, pointer, *_parse_target(name, spec, pointer, database))
        staged = parse_staging_name(collection)
        is_saved = staged is not None and not staged.epoch and staged.target == output.collection
        if not rest and is_saved and database == output.database:
            output = replace(output, finishes=collection)
    else:
        output = _parse_merge(spec, pointer, database)
    sources = (collection, *joined_collections(rest)) if output.database == database else ()
    is_fed_back = output.collection in sources and not _can_resume_merge(output, rest)
    return rest, replace(output, sources=tuple(filter(None, sources)), is_fed_back=is_fed_back)


def _can_resume_merge(output: OutputStage, pipeline: list[JsonValue]) -> bool:
    """Return whether a merge into its own source collection can resume after the documents that are already done."""
    if output.name == "$out" or not output.matches_by_id:
        return False
    return all(
        isinstance(stage, dict) and all(_preserves_id(*member) for member in stage.items()) for stage in pipeline
    )


def _preserves_id(stage: str, spec: JsonValue) -> bool:
    """Return whether a stage processes each document independently, and changes no part of its `_id`."""
    if stage not in PER_DOCUMENT_STAGES:
        return False
    paths = spec if isinstance(spec, dict | list) else [spec]
    return stage == "$match" or not any(isinstance(path, str) and path.partition(".")[0] == "_id" for path in paths)


def _parse_merge(spec: Any, pointer: str, database: str) -> OutputStage:
    if isinstance(spec, str):
        return OutputStage("$merge", pointer, *_parse_target("$merge", spec, pointer, database))
    if not is_object(spec):
        raise invalid_query_error(
            f"$merge needs the name of a collection or an object, not {type_name(spec)}", pointer, TYPE_MISMATCH
        )
    for member in spec:
        if member not in MERGE_FIELDS:
            error = unknown_field_error(member, MERGE_FIELDS)
            error.pointer = f"{pointer}{error.pointer}"
            raise error
    if "into" not in spec:
        raise invalid_query_error("$merge needs the member into", pointer, _MISSING_FIELD_ERROR_CODE)
    on = _parse_on_fields(spec.get("on", "_id"), f"{pointer}/on")
    matched = spec.get("whenMatched", "merge")
    if not isinstance(matched, list) and matched not in get_args(WhenMatched):
        wanted = f"{', '.join(get_args(WhenMatched))} or a pipeline"
        code = BAD_VALUE if isinstance(matched, str) else 51191
        raise wrong_value_error("whenMatched", wanted, matched, f"{pointer}/whenMatched", code)
    missing = "insert" if spec.get("whenNotMatched") is None else spec["whenNotMatched"]
    if missing not in get_args(WhenNotMatched):
        wanted = f"one of {', '.join(get_args(WhenNotMatched))}"
        code = BAD_VALUE if isinstance(missing, str) else TYPE_MISMATCH
        raise wrong_value_error("whenNotMatched", wanted, missing, f"{pointer}/whenNotMatched", code)
    return OutputStage(
        "$merge",
        pointer,
        *_parse_target("$merge", spec["into"], f"{pointer}/into", database),
        on=on,
        matched=_parse_update_pipeline(spec, matched, pointer)
        if isinstance(matched, list)
        else cast("WhenMatched", matched),
        missing=cast("WhenNotMatched", missing),
    )


def _parse_on_fields(fields: JsonValue, pointer: str) -> tuple[Path, ...]:
    names = [fields] if isinstance(fields, str) else fields
    if not isinstance(names, list) or not names or not all(isinstance(name, str) for name in names):
        mongo_code = 51186 if not isinstance(names, list) else 51134 if names else 51187
        raise wrong_value_error("on", "a field or an array of fields", fields, pointer, mongo_code)
    if len(set(names)) < len(names):
        raise invalid_query_error("on cannot name a field twice", pointer, 31465)
    return tuple([parse_path(cast("str", name), pointer) for name in names])


def _parse_update_pipeline(spec: dict[str, Any], stages: list[JsonValue], pointer: str) -> WhenMatchedPipeline:
    variables = {} if spec.get("let") is None else spec["let"]
    if not is_object(variables):
        raise wrong_value_error("let", "an object", variables, f"{pointer}/let", TYPE_MISMATCH)
    if variables.get(NEW_DOCUMENT_VARIABLE, "$$ROOT") != "$$ROOT":
        raise invalid_query_error(
            f"let cannot define {NEW_DOCUMENT_VARIABLE}: that is the document of the pipeline",
            f"{pointer}/let/{NEW_DOCUMENT_VARIABLE}",
            51273,
        )
    let = []
    for name, value in {NEW_DOCUMENT_VARIABLE: "$$ROOT", **variables}.items():
        at = f"{pointer}/let/{escape_pointer_token(name)}"
        let.append((check_outer_variable_name(name, at), parse_expression(value, at)))
    pipeline = parse_update_pipeline(stages, f"{pointer}/whenMatched", variables=frozenset([name for name, _ in let]))
    return WhenMatchedPipeline(tuple(let), pipeline)


def _parse_target(stage: str, into: Any, pointer: str, database: str) -> tuple[str, str]:
    is_out = stage == "$out"
    named = {"coll": into} if isinstance(into, str) else into
    form = f"{stage} must name a collection, or {{db, coll}}, not {format_for_message(into)}"
    if not is_object(named):
        raise invalid_query_error(form, pointer, 16990 if is_out else 51178)
    if named.keys() - OUT_FIELDS:
        raise invalid_query_error(form, pointer, 40415)
    # Only `$merge` treats a null database as omitted.
    is_own = "db" not in named or (named["db"] is None and not is_out)
    target: Any = database if is_own else named["db"], named.get("coll")
    if not is_out and target[1] in (None, ""):
        raise invalid_query_error(form, pointer, 5786800 if into == "" else 5786801)
    for name, parse in zip(target, (parse_database_name, parse_collection_name), strict=True):
        if not isinstance(name, str):
            detail = f"{stage} must name a collection by a string, not {format_for_message(name)}"
            raise invalid_query_error(detail, pointer, _MISSING_FIELD_ERROR_CODE if name is None else TYPE_MISMATCH)
        try:
            parse(name)
        except InvalidName as error:
            raise invalid_query_error(error.detail, pointer, INVALID_NAMESPACE) from None
    return target[0], target[1]
