"""JSON encoding of documents, and the immutable result types of client calls."""

from __future__ import annotations

import math
from collections.abc import Awaitable, Callable, Mapping
from dataclasses import dataclass
from datetime import date, datetime
from decimal import Decimal
from types import MappingProxyType
from typing import TYPE_CHECKING, Any, Final, Generic, Protocol, TypeAlias, TypeVar
from uuid import UUID

import orjson

from raftdoc.client import models
from raftdoc.client.errors import DocumentMismatch, InvalidUse
from raftdoc.client.model_types import is_model
from raftdoc.client.options import CallOptions
from raftdoc.client.typed import (
    Long,
    decode_longs_and_uuids,
    decode_typed,
    encode_number,
    encode_tagged,
    encode_uuid,
    is_enum_written_as_value,
    is_object_array,
    require_single_values,
    with_literal_patterns,
)

Json: TypeAlias = Any
"""A JSON value: None, bool, int, float, str, list or dict. A tagged scalar is a dict with one field."""
DocumentId: TypeAlias = "str | int | float | bool | dict[str, Any] | date | bytes | Decimal | UUID | None"
Document: TypeAlias = dict[str, Any]
T = TypeVar("T")
DocumentT = TypeVar("DocumentT")
"""A dict, a TypedDict, a dataclass or a pydantic model."""

if TYPE_CHECKING:
    import typing_extensions

    # With a default, an annotation may leave out the parameter. `typing` supports that only from Python 3.13 on.
    IdT_co = typing_extensions.TypeVar("IdT_co", covariant=True, default=Any)
else:
    IdT_co = TypeVar("IdT_co", covariant=True)

_ORJSON_OPTIONS = orjson.OPT_PASSTHROUGH_DATETIME | orjson.OPT_PASSTHROUGH_DATACLASS
_PATH_DEPTH_MAX: Final = 16
"""The depth limit of the search for a value that cannot be encoded. It ends the search if the value is cyclic."""
_UNCHANGED_TYPES: Final = frozenset({str, int, bool, type(None), datetime, Decimal, bytes})


class HasId(Protocol[IdT_co]):
    """For type checkers: a model with a field `id`."""

    @property
    def id(self) -> IdT_co | None: ...


class StoresIds(Protocol[IdT_co]):
    """For type checkers: a collection of models with a field `id`, from which `insert_one` infers its result type."""

    def get(self, id: Any) -> HasId[IdT_co] | Awaitable[HasId[IdT_co] | None] | None: ...


@dataclass(frozen=True, slots=True)
class Versioned(Generic[DocumentT]):
    """A document with its revision."""

    document: DocumentT
    revision: str
    """An opaque value for the `if_revision` of `put`, `patch` and `delete`."""


@dataclass(frozen=True, slots=True)
class WriteResult:
    """The result of a write of one document by its id."""

    id: Any
    revision: str
    created: bool
    replayed: bool
    """Whether this is the stored result of an earlier attempt with the same idempotency key."""
    violation: str | None = None
    """How the document violates the schema, if the schema only warns."""


@dataclass(frozen=True, slots=True)
class InsertOneResult(Generic[IdT_co]):
    """The result of `insert_one`."""

    inserted_id: IdT_co
    revision: str
    violation: str | None = None
    """How the document violates the schema, if the schema only warns."""


@dataclass(frozen=True, slots=True)
class InsertManyResult:
    """The result of `insert_many`."""

    inserted_ids: tuple[Any, ...]


@dataclass(frozen=True, slots=True)
class UpdateResult:
    """The result of `update_one`, `update_many` and `replace_one`."""

    matched_count: int
    modified_count: int
    upserted_id: Any
    """The id of the document that an upsert created, or None."""


@dataclass(frozen=True, slots=True)
class DeleteResult:
    """The result of `delete_one` and `delete_many`."""

    deleted_count: int


@dataclass(frozen=True, slots=True)
class OperationResult:
    """The result of one operation in a bulk write."""

    status: int
    id: DocumentId | None = None
    revision: str | None = None
    modified: bool = False
    error: Mapping[str, Any] | None = None
    """The problem document, if the operation failed."""


@dataclass(frozen=True, slots=True)
class BulkWriteResult:
    """The result of `bulk_write`."""

    results: tuple[OperationResult, ...]
    inserted_count: int
    matched_count: int
    modified_count: int
    deleted_count: int
    upserted_count: int


@dataclass(frozen=True, slots=True)
class Violation:
    """A document that violates the schema of its collection."""

    id: DocumentId
    pointer: str
    """The location in the document, as a JSON Pointer."""
    rule: str
    """The violated schema keyword, as a JSON Pointer."""
    detail: str


@dataclass(frozen=True, slots=True)
class CollectionInfo:
    """The description of a collection."""

    name: str
    created_ms: int
    document_count: int
    document_bytes: int
    options: Mapping[str, Any]


@dataclass(frozen=True, slots=True)
class DatabaseInfo:
    """The description of a database."""

    name: str
    group: int
    created_ms: int
    options: Mapping[str, Any]
    replicas: tuple[str, ...]
    """The nodes that hold a replica of `group`. For a sharded database, that covers only the primary shard."""
    part_replicas: tuple[tuple[str, ...], ...] = ()
    """The nodes that hold a replica of each shard."""
    placement: Mapping[str, Any] | None = None
    """The fields of the placement that the database sets itself, or None if it follows the cluster's default."""
    quota: Mapping[str, int] | None = None
    """The limits `bytes` and `requests_per_s`, as far as they are set. None if neither is."""


NO_PLACEMENT_CHANGE: Final[Mapping[str, Any]] = MappingProxyType({})


def build_placement_change(placement: Mapping[str, Any] | None, fields: Mapping[str, Any]) -> dict[str, Any]:
    """Merge the arguments of `set_placement`. None stands for unsetting every field."""
    unset = dict.fromkeys(("replicas", "regions", "leader_region", "read_replicas"))
    return {**(unset if placement is None else placement), **fields}


def encode(value: object, *, typed: bool = False, is_document: bool = False) -> bytes:
    """Encode a value as JSON. A datetime, bytes or a Decimal becomes a tagged scalar.

    A UUID becomes a tagged scalar if `typed` is set, and a string otherwise. With `is_document`, compiled patterns are
    encoded as literal values rather than as query conditions.

    Raises:
        InvalidUse: the value contains something that JSON cannot represent; the message names it.
    """
    try:
        if typed:
            value = to_builtin_types(value, encode_uuid)
        data = orjson.dumps(value, _encode_unknown_type, _ORJSON_OPTIONS) if typed else _serialize(value)
        # orjson writes null for NaN and infinities. With `typed`, they are already tagged.
        if not typed and b"null" in data and not _is_finite(value):
            data = _serialize(value := to_builtin_types(value))
        if b'{"$regex":' in data:
            data = _serialize(with_literal_patterns(value, is_stored=is_document))
    except (TypeError, RecursionError) as error:
        cause = error.__cause__ or error
        place = "" if isinstance(error, RecursionError) else _locate_error(value)
        raise InvalidUse(f"this cannot be sent as JSON: {cause}" + (place and f" (at {place[1:]:.200})")) from None
    return data


def _locate_error(value: object, depth: int = 0) -> str:
    """Return the dotted path of the first value that has no JSON form, with a leading dot."""
    parts = value.items() if isinstance(value, dict) else enumerate(value) if isinstance(value, list) else ()
    for name, part in parts if depth < _PATH_DEPTH_MAX else ():
        try:
            _serialize(part)
        except (TypeError, RecursionError):
            return f".{name}{_locate_error(part, depth + 1)}"
    return ""


def _serialize(value: object) -> bytes:
    try:
        # This only detects subclasses. Its output is not used, because with this option orjson would write a `(str,
        # Enum)` member as its `value` instead of its string.
        orjson.dumps(value, _reject_subclass, _ORJSON_OPTIONS | orjson.OPT_PASSTHROUGH_SUBCLASS)
    except TypeError:
        # Convert to built-in types. orjson bypasses a subclass's methods (so an OrderedDict can come out in the wrong
        # order), and rejects StrEnum keys.
        value = to_builtin_types(value)
    return orjson.dumps(value, _encode_unknown_type, _ORJSON_OPTIONS)


def _encode_unknown_type(value: Any) -> Any:
    if type(value) in _UNCHANGED_TYPES:
        return encode_tagged(value)
    if is_object_array(value):
        return to_builtin_types(value)
    return models.to_stored_value(value) if is_model(type(value)) else encode_tagged(value)


def _reject_subclass(value: object) -> None:
    if isinstance(value, Mapping | list | Long) or hasattr(value, "_type_marker"):
        raise TypeError


def to_builtin_types(value: Any, convert_uuid: Callable[[UUID], Any] = encode_tagged) -> Any:
    """Convert the containers, numbers and UUIDs in a value to the built-in types that are written for them."""
    if type(value) is dict or isinstance(value, Mapping):
        members = {}
        for name, member in require_single_values(value).items():
            key = str.__str__(name) if type(name) is not str and isinstance(name, str) else name
            members[key] = member if type(member) in _UNCHANGED_TYPES else to_builtin_types(member, convert_uuid)
        return members
    if isinstance(value, list | tuple):
        return [each if type(each) in _UNCHANGED_TYPES else to_builtin_types(each, convert_uuid) for each in value]
    if isinstance(value, float | Long):
        return encode_number(value)
    if isinstance(value, UUID):
        return convert_uuid(value)
    if is_object_array(value):
        return to_builtin_types(value.tolist(), convert_uuid)
    if isinstance(value, str | int) and hasattr(value, "_type_marker"):
        # pymongo's Int64 and Code, which orjson would write as a plain number and string.
        if isinstance(value, str):
            raise InvalidUse("a bson.Code would lose its type and scope: pass {'$code': ...} or a string")
        return encode_number(Long(value))
    return to_builtin_types(value.value, convert_uuid) if is_enum_written_as_value(value) else value


def _is_finite(value: object) -> bool:
    if isinstance(value, float):
        return math.isfinite(value)
    if isinstance(value, dict | list | tuple):
        return all(map(_is_finite, value.values() if isinstance(value, dict) else value))
    return not is_enum_written_as_value(value) or _is_finite(value.value)


def as_dict(document: object) -> dict[str, Any]:
    """Return a document as a dict. A plain dict is returned without copying.

    Raises:
        InvalidUse: it is not a mapping, a dataclass or a pydantic model.
    """
    if type(document) is dict:
        return document
    if isinstance(document, Mapping):
        return dict(require_single_values(document).items())
    if is_model(type(document)):
        return models.model_to_document(document)
    raise InvalidUse(f"a document must be a dict, not {document!r:.60}")


def plain_document(document: Any) -> Any:
    """Convert a dataclass or a pydantic model to a document. Return any other value unchanged."""
    return models.model_to_document(document) if is_model(type(document)) else document


def decode(value: Any, options: CallOptions) -> Any:
    """Convert the tagged values in a part of a response to the Python types that the options ask for."""
    if options.typed:
        return decode_typed(value)
    return decode_longs_and_uuids(value) if options.exact is None else value


def read_documents(documents: list[Any], options: CallOptions, kind: type | None = None) -> list[Any]:
    """Decode the documents of a response, to instances of `kind` if there is one. `kind` requires `typed`."""
    decoded: list[Any] = decode(documents, options)
    return decoded if kind is None else [models.document_to_model(kind, each) for each in decoded]


def to_model_or_error(kind: type | None, document: Any) -> Any:
    """Return the object for a decoded document, or the `DocumentMismatch` that says why there is none."""
    try:
        return document if kind is None or document is None else models.document_to_model(kind, document)
    except DocumentMismatch as error:
        return error


def build_result(items: list[Any], build: Callable[[list[Any]], T]) -> T:
    """Return `build` of the results of `to_model_or_error`.

    Raises:
        DocumentMismatch: the first of them. It carries the result, which says where to continue.
    """
    if errors := [each for each in items if type(each) is DocumentMismatch]:
        errors[0].result = build([each.document if type(each) is DocumentMismatch else each for each in items])
        raise errors[0]
    return build(items)


def read_result(documents: list[Any], options: CallOptions, kind: type | None, build: Callable[[list[Any]], T]) -> T:
    """Decode the documents of a response, and pass them to `build_result`."""
    return build_result([to_model_or_error(kind, each) for each in decode(documents, options)], build)
