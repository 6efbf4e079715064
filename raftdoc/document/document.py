"""Parses and validates documents and ids.

Two ids are equal if their keys are. 1 and 1.0 are the same id, even inside an object, but `{"a": 1, "b": 2}` and `{"b":
2, "a": 1}` are different ids. A document stores its id as it was written.

A document is stored as *normal* bytes: canonical JSON as `json_writer` writes it, with `_id` first. Input that is
already in this form (`strict_json.try_parse_canonical`) is used as is, and only needs a check for reserved names.

The size of a document is the length of its normal bytes without the `_id`, because a request can also give the id in
its path. So any document that can be read can be written back through any API. At the highest size limit, a document
also fits if its BSON encoding does.
"""

from __future__ import annotations

import re
from typing import Final, NamedTuple, TypeGuard

import orjson

from raftdoc.document.bson_size import bson_size
from raftdoc.document.field_names import RESERVED_TYPE_NAMES, STREAM_MARKER_NAMES, find_dollar_name
from raftdoc.document.json_writer import encode_json, encode_json_trimmed
from raftdoc.document.key import ascending_key, decode_key, encode_key
from raftdoc.document.number_forms import with_plain_longs, with_stored_numbers
from raftdoc.document.pieces import SINGLE_DECODE_BYTES_MAX, decode_json
from raftdoc.document.replay import RESERVED_NAMES, UNTAGGED_SUFFIX, tag_at_version
from raftdoc.document.strict_json import (
    WHITE_SPACE,
    NestingTooDeep,
    is_surely_within_limits,
    is_too_deep,
    may_have_large_integers,
    parse_json,
    parse_strictly,
    try_parse_canonical,
)
from raftdoc.document.tagged import tag_of
from raftdoc.document.types import check_tagged
from raftdoc.document.value import NULL_ID, DocumentId, JsonValue
from raftdoc.errors import InvalidDocument, InvalidId, InvalidName, TooLarge, escape_pointer_token
from raftdoc.levels import CLUSTER_VERSION_MAX, Feature
from raftdoc.limits import (
    DOCUMENT_BYTES_CEILING,
    DOCUMENT_BYTES_MAX,
    DOCUMENT_DEPTH_MAX,
    DOCUMENT_ID_BYTES_MAX,
    DOCUMENT_ROOM_BYTES,
    DOCUMENT_TEXT_FACTOR,
)
from raftdoc.primitives.type_tags import DECIMAL_TAG, OBJECT_ID_TAG, REGEX_TAG

_ID_TEXT_BYTES_MAX: Final = 16 * DOCUMENT_ID_BYTES_MAX
"""An id with longer JSON always has a key longer than DOCUMENT_ID_BYTES_MAX, so the key need not be computed."""
_ID_FIELD: Final = b'"_id":'
_ID_PREFIX: Final = b"{" + _ID_FIELD
_TOKEN_PATTERN = re.compile(rb'"(?:[^"\\]|\\.)*"|[{},]')
"""Matches a string, a brace or a comma."""
_DOLLAR_NAME_PATTERN = re.compile(
    rb"""
    "\$ (?<=[{,]"\$)
    (?! (?<=.\{"\$) (?:
        oid":"[0-9a-f]{24}
        | date":" (?!0000)[0-9]{4} - (?: (?:0[1-9]|1[0-2])-(?:0[1-9]|1[0-9]|2[0-8])
                                       | (?:0[13-9]|1[0-2])-(?:29|30) | (?:0[13578]|1[02])-31 )
          T (?:[01][0-9]|2[0-3]) : [0-5][0-9] : [0-5][0-9] (?:\.[0-9]{3})? Z
    ) "\} )
    """,
    re.VERBOSE,
)
"""Matches a possible `$` field name in canonical JSON, except the tag of a clearly valid ObjectId or date.

It cannot match inside a string: a name follows `{` or `,`, while a quotation mark in a string follows a backslash.
"""
_LOOKAHEAD_BYTES_MAX: Final = 64
"""The maximum distance that `_DOLLAR_NAME_PATTERN` looks ahead."""


RESERVED_NAME_PHRASE: Final = "is reserved"
"""The phrase in the error message for a reserved name. It is followed by what the name is reserved for."""
BASIC_ID_BYTES_MAX: Final = 512
"""The size limit of an id below cluster version 3."""


class ParsedDocument(NamedTuple):
    normal: bytes
    id: DocumentId | None
    """The document's `_id`, or None if it has none."""


def parse_document(
    body: bytes, *, bytes_max: int = DOCUMENT_BYTES_MAX, level: int = CLUSTER_VERSION_MAX
) -> ParsedDocument:
    """Parse and validate a document, and return its canonical bytes and its id.

    `level` is the cluster version. When a command is applied, it is the version of that command.

    Raises:
        TooLarge: the document is larger than bytes_max.
        MalformedJson: the text is not JSON, or the strict parser rejects it (see `strict_json`).
        InvalidDocument: the root is not an object, the nesting is too deep, or a tagged scalar is not valid.
        InvalidName: a name is reserved (see `field_names`).
        InvalidId: `_id` is not a valid id.
    """
    check_text_length(body, bytes_max)
    value, normal = _parse_to_canonical(body)
    if type(value) is not dict:
        raise InvalidDocument(f"a document is a JSON object, not {normal[:60].decode(errors='ignore')}")
    return _validate_document(value, normal, bytes_max, level)


def is_within_size_limit(normal: bytes, bytes_max: int) -> bool:
    """Return whether a valid document fits within a size limit."""
    try:
        parse_document(normal, bytes_max=bytes_max)
    except TooLarge:
        return False
    return True


def json_bytes_max(bytes_max: int, level: int = CLUSTER_VERSION_MAX) -> int:
    """Return the maximum JSON length of a document that fits within `bytes_max`."""
    return DOCUMENT_BYTES_CEILING if bytes_max >= DOCUMENT_BYTES_MAX and level >= Feature.BSON_SIZE_LIMIT else bytes_max


def input_slack_bytes(bytes_max: int) -> int:
    """Return by how much a document's input text may exceed the limit, to allow for `_id`, white space and escapes."""
    return (DOCUMENT_TEXT_FACTOR - 1) * bytes_max + DOCUMENT_ROOM_BYTES


def check_text_length(text: bytes, bytes_max: int, what: str = "the document") -> None:
    """Reject a text that is too long to be a document (or a request with one), before spending time parsing it.

    Raises:
        TooLarge: the text is too long.
    """
    if len(text) <= bytes_max and len(text) <= DOCUMENT_BYTES_MAX:
        return
    excess = len(text) - json_bytes_max(bytes_max) - DOCUMENT_ROOM_BYTES
    if excess <= 0:
        return
    if len(text) <= bytes_max + input_slack_bytes(bytes_max):
        # Discount white space and escapes. A Unicode escape takes six bytes, and stands for at least one.
        excess -= len(text) - len(text.translate(None, WHITE_SPACE)) + 5 * text.count(b"\\u") + text.count(b"\\/")
    if excess > 0:
        raise TooLarge(what, limit=bytes_max, came=len(text))


def _validate_document(value: dict[str, JsonValue], normal: bytes, bytes_max: int, level: int) -> ParsedDocument:
    length = len(normal)
    if length > bytes_max:
        length -= len(_ID_FIELD) + len(encode_value(value["_id"])) + len(b",") if "_id" in value else 0
        if length > json_bytes_max(bytes_max, level):
            raise TooLarge("the document", limit=bytes_max, came=length)
    if may_have_dollar_names(normal):
        _check_names(value, level)
        for name in STREAM_MARKER_NAMES:
            if name in value:
                raise InvalidName(
                    f"the field name {name!r} {RESERVED_NAME_PHRASE} for the end of a stream",
                    pointer=_pointer_segment(name),
                )
        normal = with_stored_numbers(normal)
    # Check this last, because the BSON size of a tagged scalar is defined only once it is known to be valid.
    if length > bytes_max and bson_size({name: value[name] for name in value if name != "_id"}) > bytes_max:
        raise TooLarge("the document", limit=bytes_max, came=length)
    return ParsedDocument(normal, check_id(value["_id"]) if "_id" in value else None)


def may_have_dollar_names(normal: bytes) -> bool:
    """Return False only if canonical JSON has no `$` field names, apart from the tags of common dates and ObjectIds."""
    if len(normal) <= SINGLE_DECODE_BYTES_MAX:
        return ord("$") in normal and _DOLLAR_NAME_PATTERN.search(normal) is not None
    for start in range(0, len(normal), SINGLE_DECODE_BYTES_MAX):
        stop = start + SINGLE_DECODE_BYTES_MAX
        if normal.find(b"$", start, stop + 1) >= 0:
            # A match after `stop` may be truncated, so ignore it. The next search sees all of it.
            found = _DOLLAR_NAME_PATTERN.search(normal, start, stop + _LOOKAHEAD_BYTES_MAX)
            if found is not None and found.start() < stop:
                return True
    return False


def document_from_value(
    value: dict[str, JsonValue], *, bytes_max: int = DOCUMENT_BYTES_MAX, level: int = CLUSTER_VERSION_MAX
) -> ParsedDocument:
    """Like `parse_document`, but for a value that the server assembled from parts of documents.

    It raises the same errors. The error for excessive nesting has no line and column, because no client sent this text.
    """
    normal = encode_value(value)
    if is_too_deep(value, normal):
        raise InvalidDocument(f"more than {DOCUMENT_DEPTH_MAX} levels")
    if may_have_large_integers(normal):
        return parse_document(normal, bytes_max=bytes_max, level=level)
    return _validate_document(value, normal, bytes_max, level)


def validate_changed_documents(texts: list[bytes], *, bytes_max: int, level: int) -> list[bytes]:
    """Validate the canonical JSON of small documents whose ids are known to be valid. Return their stored forms.

    This is a fast path of `document_from_value`. It rejects the same documents, but its error messages may differ.
    """
    joined = b"".join(texts)
    if (
        max(map(len, texts), default=0) <= bytes_max
        and is_surely_within_limits(joined)
        and not may_have_dollar_names(joined)
    ):
        return texts
    return [parse_document(text, bytes_max=bytes_max, level=level).normal for text in texts]


def _parse_to_canonical(body: bytes) -> tuple[JsonValue, bytes]:
    if (parsed := try_parse_canonical(body)) is not None:
        return parsed
    try:
        value = parse_strictly(body)
    except NestingTooDeep as error:
        raise InvalidDocument(error.detail) from None
    return value, encode_json_trimmed(value)


def _check_names(value: JsonValue, level: int = CLUSTER_VERSION_MAX) -> None:
    """Check that no field name is reserved. The value's depth must already have been checked.

    The error's pointer is built only while an error propagates. Building one for every field would cost time
    proportional to fields times depth.
    """
    if isinstance(value, list):
        for position, element in enumerate(value):
            if type(element) is dict or type(element) is list:
                _check_nested_names(element, position, level)
    elif isinstance(value, dict):
        for name, member in value.items():
            if level >= Feature.EXTENDED_NAMES:
                if name in RESERVED_TYPE_NAMES:
                    raise InvalidName(
                        f"the field name {name!r} {RESERVED_NAME_PHRASE} for a type of value",
                        pointer=_pointer_segment(name),
                    )
            elif name.startswith("$"):
                purpose = f" for {RESERVED_NAMES[name]}, which cannot be stored yet" if name in RESERVED_NAMES else ""
                raise InvalidName(
                    f"the field name {name!r} {RESERVED_NAME_PHRASE}{purpose}", pointer=_pointer_segment(name)
                )
            if type(member) is dict or type(member) is list:
                _check_nested_names(member, name, level)


def _check_nested_names(value: JsonValue, step: str | int, level: int) -> None:
    """Check a nested object or array. Prefix the pointer of any error with `step`, its position in its parent."""
    try:
        if isinstance(value, dict) and tag_at_version(level, value) is not None:
            is_untagged_nan = level < Feature.EXTENDED_TYPES and value.get(DECIMAL_TAG) == "NaN"
            check_tagged({DECIMAL_TAG: f"NaN{UNTAGGED_SUFFIX}"} if is_untagged_nan else value)
        else:
            _check_names(value, level)
    except (InvalidName, InvalidDocument) as error:
        error.pointer = _pointer_segment(step) + (error.pointer or "")
        raise


def _pointer_segment(step: str | int) -> str:
    return f"/{escape_pointer_token(str(step))}"


def encode_value(value: JsonValue) -> bytes:
    """Encode a value that the server assembled as canonical JSON.

    Raises:
        InvalidDocument: the value is nested too deeply to encode, which is far deeper than a document may be.
    """
    try:
        return encode_json_trimmed(value)
    except orjson.JSONEncodeError:
        raise InvalidDocument(f"more than {DOCUMENT_DEPTH_MAX} levels") from None


def with_id(normal: bytes, id: DocumentId) -> bytes:
    """Return a document's canonical bytes with `id` as its first field, replacing any existing `_id`."""
    head = b'{"_id":' + encode_json(id)
    if normal.startswith(head) and normal[len(head)] in b",}":
        return normal
    if _ID_FIELD not in normal:
        return head + b"}" if normal == b"{}" else head + b"," + normal[1:]
    fields = decode_json(normal)
    fields.pop("_id", None)
    return encode_json_trimmed({"_id": id, **fields})


def leading_id_json(normal: bytes | memoryview) -> bytes | None:
    """Return the JSON of the leading `_id` in canonical bytes, without reading the rest.
    Return None if there is none.
    """
    start, depth = len(_ID_PREFIX), 0
    if normal[:start] == _ID_PREFIX:
        for token in _TOKEN_PATTERN.finditer(normal, start):
            if depth == 0 and token[0] in (b",", b"}"):
                return bytes(normal[start : token.start()])
            depth += (token[0] == b"{") - (token[0] == b"}")
    return None


def id_json(document: bytes) -> bytes:
    """Return a stored document's id in the current canonical JSON form, without reading the rest of the document."""
    id = leading_id_json(document)
    assert id is not None, document[:60]
    return encode_json(orjson.loads(id))


def id_key(id: DocumentId) -> bytes:
    """Return the storage key for an id. Ids that are equal by value, such as 1 and 1.0, have the same key."""
    return ascending_key(None if id is NULL_ID else id)


def decode_id_key(key: bytes) -> DocumentId:
    """Return an id that has this storage key. The key does not show whether the id was 1 or 1.0."""
    return check_id(decode_key(key)[0])


def format_id(id: DocumentId) -> str:
    """Format an id for messages: a string as it is, and any other id as JSON."""
    return id if isinstance(id, str) else with_plain_longs(encode_json(id)).decode()


def check_id(value: JsonValue) -> DocumentId:
    """Validate a document id, and return it with its numbers in the stored form.

    Raises:
        InvalidId: the value is an array, a regular expression, too long, or an object that cannot be stored or that has
            an operator as a field name.
    """
    if type(value) is str:
        _check_string_id(value)
    elif isinstance(value, dict):
        _check_compound_id(value)
        return value if OBJECT_ID_TAG in value else _to_stored_form(value)
    elif value is None:
        return NULL_ID
    elif isinstance(value, list):
        raise InvalidId("an _id cannot be an array", pointer="/_id")
    return value


def _to_stored_form(id: dict[str, JsonValue]) -> DocumentId:
    text = encode_json(id)
    stored = with_stored_numbers(text)
    return id if stored == text else orjson.loads(stored)


def can_be_id(value: JsonValue) -> bool:
    """Return whether a value can be the id of a document."""
    try:
        check_id(value)
    except InvalidId:
        return False
    return True


def is_basic_id(value: JsonValue) -> TypeGuard[DocumentId]:
    """Return whether a value can be the id of a document below cluster version 3."""
    if type(value) is str:
        return value not in ("", ".", "..") and can_be_id(value) and len(value.encode()) <= BASIC_ID_BYTES_MAX
    if value is None or not can_be_id(value):
        return False
    if type(value) is not dict or OBJECT_ID_TAG in value:
        return True
    return len(encode_key(value)) <= BASIC_ID_BYTES_MAX and find_dollar_name(value) is None


def _check_string_id(text: str) -> None:
    try:
        size = len(text.encode())
    except UnicodeEncodeError:
        raise InvalidId("an _id with a lone surrogate", pointer="/_id") from None
    if size > DOCUMENT_ID_BYTES_MAX:
        raise InvalidId(f"an _id has at most {DOCUMENT_ID_BYTES_MAX} bytes, this one {size}", pointer="/_id")


def _check_compound_id(value: dict[str, JsonValue]) -> None:
    """Validate an id that is an object or a tagged scalar."""
    if tag_of(value) == REGEX_TAG:
        raise InvalidId("an _id cannot be a regular expression", pointer="/_id")
    try:
        is_short = tag_of(value) is not None or _validate_if_short(value)
        size = len(encode_key(value)) if is_short else None
    except (InvalidDocument, InvalidName) as error:
        raise InvalidId(error.detail, pointer=f"/_id{error.pointer or ''}") from error
    if size is None or size > DOCUMENT_ID_BYTES_MAX:
        came = "many more" if size is None else size
        raise InvalidId(f"an _id has at most {DOCUMENT_ID_BYTES_MAX} bytes, this one {came}", pointer="/_id")


def _validate_if_short(value: dict[str, JsonValue]) -> bool:
    """Return False if an object id is too long to compute its key. Otherwise validate it, and return True.

    Raises:
        InvalidDocument, InvalidName: the object is not allowed in a document or as an id.
    """
    # The value does not always come from a validated document.
    text = encode_value([value])
    if len(text) > _ID_TEXT_BYTES_MAX:
        return False
    if is_too_deep([value], text):
        raise InvalidDocument(f"more than {DOCUMENT_DEPTH_MAX} levels")
    if ord("$") not in text:
        return True
    _check_names(value)
    if (name := find_dollar_name(value, in_references=False)) is not None:
        # A filter would interpret that name as an operator.
        raise InvalidName(f"an _id cannot have the name {name!r}: only those of a DBRef can begin with $", pointer="")
    return True


def parse_id(text: str, *, is_json: bool = False) -> DocumentId:
    """Parse the id in a path segment, which is either a literal string or (if `is_json`) a JSON value.

    Raises:
        InvalidId: the value is not a valid document id.
        MalformedJson: `is_json` is set, and the text is not JSON.
    """
    if not is_json:
        if text in (".", ".."):
            raise InvalidId(f"browsers and proxies take {text!r} out of a path: send it as JSON, with id_type=json")
        return check_id(text)
    return check_id(parse_json(text.encode(errors="surrogatepass")))
