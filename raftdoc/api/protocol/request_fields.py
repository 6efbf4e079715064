"""Parses the header fields of a request. An error is an InvalidRequest that names the field."""

from __future__ import annotations

import re
from collections.abc import Callable
from functools import lru_cache
from typing import Final, NamedTuple

from raftdoc.api.operation import HEADERS_BY_ACCESS
from raftdoc.api.protocol.targets import percent_decode
from raftdoc.errors import (
    HeadersTooLarge,
    InvalidRequest,
    NotAcceptable,
    UnknownOption,
    UnsupportedCoding,
    UnsupportedExpectation,
    UnsupportedMediaType,
)
from raftdoc.http.codings import CODING_ALIASES, CODINGS
from raftdoc.http.fields import Header, HeaderFields, unquote_value
from raftdoc.ids import GroupId, Index
from raftdoc.limits import (
    HTTP_HEADER_BYTES_MAX,
    IDEMPOTENCY_KEY_BYTES_MAX,
    LABEL_CHARACTERS_MAX,
    REQUEST_TIMEOUT_MS_MAX,
)
from raftdoc.statemachine.catalog.records import NO_ATTEMPT

_RECOGNIZED_HEADERS: Final = frozenset(
    {b"content-range", b"if-match", b"if-unmodified-since", b"raftdoc-collection"}
).union(*HEADERS_BY_ACCESS.values())
"""The headers that are never ignored: an operation either uses or rejects them."""
_LIST_HEADERS: Final = frozenset(
    {b"accept", b"accept-encoding", b"content-encoding", b"expect", b"if-match", b"if-none-match"}
)
"""The headers that are lists, and so may be sent on several lines."""
_LIST_ELEMENT_PATTERN: Final = re.compile(rb'(?:[^,"]++|"(?:[^"\\]++|\\.)*+"?+)++')
"""Matches one element of a list. A comma inside quotes does not end the element."""
_PREFERS_TURN: Final = re.compile(r"(?:^|,)\s*turn(?:=(\w{1,64}))?\s*(?:,|$)", re.IGNORECASE)

_DURATION_PATTERN: Final = re.compile(rb"(\d{1,9})(ms|s)")
_INDEX_TOKEN_PATTERN: Final = re.compile(rb"\d{1,10}:\d{1,19}(?:,\d{1,10}:\d{1,19})*")
_REQUEST_ID_PATTERN: Final = re.compile(rb"[A-Za-z0-9._-]{1,128}")
_CONTENT_TYPE_PATTERN: Final = re.compile(
    rb'\s*+([\w.+/-]++)\s*+(?:;\s*+charset\s*+=\s*+"?utf-?8"?\s*+)?+;?\s*+', re.IGNORECASE
)
"""Uses possessive quantifiers, so that whitespace is never backtracked over."""
CACHED_ACCEPT_BYTES_MAX: Final = 256
"""The longest Accept header whose negotiation result is cached. A browser's Accept header has about 150 bytes."""
_QUALITY_PATTERN: Final = re.compile(r"[01](\.\d{0,3})?|\.\d{1,3}")
"""RFC 9110 requires a digit before the point, but Java sends `q=.2`."""
_VISIBLE_ASCII_PATTERN: Final = re.compile(rb"[\x20-\x7e]+")

ATTEMPT_ID_PATTERN: Final = re.compile(f"{NO_ATTEMPT}|[0-9a-f]{{16}}")
FENCED_OPERATIONS: Final = frozenset(
    {
        *("set_database", "rename_database", "delete_database", "note_restore"),
        *("create_collection", "set_collection", "rename_collection", "delete_collection"),
        *("create_index", "delete_index", "create_documents", "write_bulk", "set_order"),
    }
)
"""The writes that a restore uses. Other operations may send commands that would not carry the attempt id."""


def read_fields(header: Header) -> HeaderFields:
    """Return the header fields that raftdoc reads.

    Raises:
        InvalidRequest: a field that is not a list is repeated.
        HeadersTooLarge: the combined lines of a list are too long.
        UnknownOption: there is an unknown `Raftdoc-` header.
    """
    fields: HeaderFields = {}
    for name, value in header.fields.items():
        if name in _RECOGNIZED_HEADERS:
            fields[name] = value
        elif name.startswith(b"raftdoc-"):
            raise UnknownOption(f"there is no header {_format_header_name(name)}")
    for name in header.repeated & _RECOGNIZED_HEADERS:
        if name not in _LIST_HEADERS:
            raise InvalidRequest(f"the header {_format_header_name(name)} can be sent only once")
        if len(fields[name]) > HTTP_HEADER_BYTES_MAX:
            what = f"the header {_format_header_name(name)}"
            raise HeadersTooLarge(what, limit=HTTP_HEADER_BYTES_MAX, came=len(fields[name]))
    if b"if-unmodified-since" in fields and fields.get(b"if-match", b"*") != b"*":
        # An entity tag takes precedence over a date (RFC 9110, 13.1.4). Firefox sends both when it resumes a download.
        del fields[b"if-unmodified-since"]
    return fields


def split_list_header(value: bytes) -> list[bytes]:
    """Split a list-valued header into its non-empty elements. Source: RFC 9110, 5.6.1."""
    return [element for part in _LIST_ELEMENT_PATTERN.findall(value) if (element := part.strip(b" \t"))]


def _format_header_name(name: bytes) -> str:
    return name.decode().title()


def check_allowed(fields: HeaderFields, allowed: frozenset[bytes], method: str) -> None:
    """Reject a header that the operation does not use, so that no header is silently ignored.

    Raises:
        UnknownOption: the message names the header.
    """
    for name in fields:
        if name not in allowed:
            raise UnknownOption(f"the header {_format_header_name(name)} cannot be used with this {method}")


def parse_duration_ms(fields: HeaderFields, name: bytes) -> int | None:
    """Parse a duration header such as `500ms` or `2s` into milliseconds. Return None if it is absent."""
    value = fields.get(name)
    if value is None:
        return None
    match = _DURATION_PATTERN.fullmatch(value)
    if match is None:
        raise InvalidRequest(
            f"{_format_header_name(name)} must be a number with its unit, like 500ms or 2s, "
            f"not {_format_header_value(value)}"
        )
    return int(match[1]) * (1 if match[2] == b"ms" else 1000)


def parse_timeout_ms(fields: HeaderFields) -> int | None:
    """Return the value of Raftdoc-Timeout: from 1 ms to REQUEST_TIMEOUT_MS_MAX."""
    asked = parse_duration_ms(fields, b"raftdoc-timeout")
    if asked is not None and not 1 <= asked <= REQUEST_TIMEOUT_MS_MAX:
        raise InvalidRequest(f"Raftdoc-Timeout must be from 1ms to {REQUEST_TIMEOUT_MS_MAX}ms, not {asked}ms")
    return asked


def parse_label(value: bytes) -> str:
    """Return the percent-decoded value of the Raftdoc-Label header."""
    if _VISIBLE_ASCII_PATTERN.fullmatch(value) is None:
        raise InvalidRequest(f"Raftdoc-Label must be percent-encoded UTF-8, not {_format_header_value(value)}")
    if len(label := percent_decode(value.decode())) > LABEL_CHARACTERS_MAX:
        raise InvalidRequest(f"Raftdoc-Label can have at most {LABEL_CHARACTERS_MAX} characters, not {len(label)}")
    return label


def parse_min_index(fields: HeaderFields) -> tuple[tuple[GroupId, Index], ...]:
    """Return the value of Raftdoc-Min-Index: (group, index) pairs, each group once."""
    value = fields.get(b"raftdoc-min-index")
    return () if value is None else parse_index_token("Raftdoc-Min-Index", value)


def parse_turn_ticket(prefer: str) -> str | None:
    """Return the ticket in `Prefer: turn=TICKET`. It is empty in a first run, and None without that preference."""
    found = _PREFERS_TURN.search(prefer)
    return None if found is None else found[1] or ""


def parse_index_token(
    name: str, value: bytes, pick: Callable[[int, int], int] = max
) -> tuple[tuple[GroupId, Index], ...]:
    """Parse a `Raftdoc-Index` token into (group, index) pairs, with each group once.

    `name` is the header or field that holds the token, for error messages.

    A group that was read more than once appears twice in a token. `pick` chooses between its newest and oldest index.

    Raises:
        InvalidRequest: the value is not a token.
    """
    if _INDEX_TOKEN_PATTERN.fullmatch(value) is None:
        raise InvalidRequest(f"{name} must be the value of a Raftdoc-Index header, not {_format_header_value(value)}")
    found: dict[int, int] = {}
    for part in value.split(b","):
        group, index = map(int, part.split(b":"))
        found[group] = pick(index, found.get(group, index))
    return tuple([(GroupId(group), Index(index)) for group, index in found.items()])


def request_id(fields: HeaderFields) -> str:
    """Return the caller's X-Request-Id, or an empty string if there is none or it is not safe to pass on."""
    value = fields.get(b"x-request-id")
    return value.decode() if value is not None and _REQUEST_ID_PATTERN.fullmatch(value) else ""


def idempotency_key(fields: HeaderFields) -> str | None:
    """Return the Idempotency-Key, unquoted if necessary, or None. It must be 1-128 visible ASCII characters."""
    value = fields.get(b"idempotency-key")
    if value is None:
        return None
    return check_idempotency_key(unquote_value(value))


def is_key_fresh(fields: HeaderFields) -> bool:
    """Return whether the client declares that it generated the idempotency key for this request only.

    Raises:
        InvalidRequest: Idempotency-Scope has a value other than `request`.
    """
    scope = fields.get(b"idempotency-scope")
    if scope not in (None, b"request"):
        raise InvalidRequest(f"Idempotency-Scope must be request, not {_format_header_value(scope)}")
    return scope is not None


def check_idempotency_key(value: bytes) -> str:
    if not 1 <= len(value) <= IDEMPOTENCY_KEY_BYTES_MAX or _VISIBLE_ASCII_PATTERN.fullmatch(value) is None:
        raise InvalidRequest(f"an idempotency key must be 1 to {IDEMPOTENCY_KEY_BYTES_MAX} visible ASCII characters")
    return value.decode()


def media_type(fields: HeaderFields, accepted: tuple[str, ...]) -> str:
    """Return the media type of the body.

    Raises:
        UnsupportedMediaType: the type, its character set or its coding is not supported.
    """
    if b"content-encoding" in fields:
        content_coding(fields)
    value = fields.get(b"content-type", b"")
    if value == b"application/json" and "application/json" in accepted:
        return "application/json"
    match = _CONTENT_TYPE_PATTERN.fullmatch(value)
    sent = match[1].decode().lower() if match else ""
    if sent not in accepted:
        found = f"it is {_format_header_value(value)}" if value else "there is no such header"
        if sent == "application/x-www-form-urlencoded":
            found += ", which curl sends unless another one is given with -H"
        raise UnsupportedMediaType(f"Content-Type must be {' or '.join(accepted)}, in UTF-8; {found}")
    return sent


def content_coding(fields: HeaderFields) -> str | None:
    """Return the body's Content-Encoding, which is one of CODINGS, or None if it has none.

    Raises:
        UnsupportedMediaType: the coding is not supported, or there are several.
    """
    value = fields.get(b"content-encoding", b"")
    names = [name.decode("latin-1").lower() for name in split_list_header(value)]
    if all(name == "identity" for name in names):
        return None
    coding = CODING_ALIASES.get(names[0], names[0])
    if len(names) == 1 and coding in CODINGS:
        return coding
    error = UnsupportedMediaType(
        f"Content-Encoding can be {' or '.join(CODINGS)}, one of them, not {_format_header_value(value)}"
    )
    error.accept_encoding = CODINGS
    raise error


class AcceptedCoding(NamedTuple):
    """The preferences in an Accept-Encoding."""

    coding: str | None
    """The best of CODINGS, or None if the response should not be compressed."""
    is_needed: bool
    """Whether the client accepts only compressed responses."""


@lru_cache(maxsize=256)
def accepted_coding(value: bytes) -> AcceptedCoding:
    """Return the preferences in an Accept-Encoding. Source: RFC 9110, 12.5.3."""
    qualities = _parse_qualities(value)
    others = qualities.get("*", 0.0)
    best = max(CODINGS, key=lambda coding: qualities.get(coding, others))
    quality = qualities.get(best, others)
    if quality <= 0 or quality < qualities.get("identity", 0.0):
        return AcceptedCoding(None, False)
    return AcceptedCoding(best, qualities.get("identity", qualities.get("*", 1.0)) <= 0)


def accepts_etag_coding(fields: HeaderFields, tag: bytes) -> bool:
    """Return whether the client accepts the content coding, if any, that an entity tag ends with.

    A cache sends the tags of all its stored responses, and gives its client the one that the server names (RFC 9111,
    4.1).
    """
    coding = tag.partition(b"-")[2].decode("latin-1")
    qualities = _parse_qualities(fields.get(b"accept-encoding", b"")) if coding else {}
    return not coding or qualities.get(coding, qualities.get("*", 0.0)) > 0


def _parse_qualities(value: bytes) -> dict[str, float]:
    """Return the quality of each coding in an Accept-Encoding."""
    ranges = [_parse_accept_element(part.decode("latin-1").lower()) for part in split_list_header(value)]
    return {CODING_ALIASES.get(name, name): quality for name, quality in ranges}


def accepted_media(fields: HeaderFields, available: tuple[str, ...]) -> str:
    """Return the available media type that Accept prefers, or the first one if there is no preference.

    Raises:
        NotAcceptable: the client accepts none of them.
    """
    value = fields.get(b"accept")
    if value is None:
        return available[0]
    choose = _choose_media if len(value) <= CACHED_ACCEPT_BYTES_MAX else _choose_media.__wrapped__
    return choose(value, available)


@lru_cache(maxsize=256)
def _choose_media(value: bytes, available: tuple[str, ...]) -> str:
    ranges = [_parse_accept_element(part.decode("latin-1").lower()) for part in split_list_header(value)]
    if not ranges:
        return available[0]
    best = max(available, key=lambda media: _media_quality(media, ranges))
    if _media_quality(best, ranges) <= 0:
        raise NotAcceptable(available)
    return best


def _parse_accept_element(part: str) -> tuple[str, float]:
    """Parse one element of Accept or Accept-Encoding into (range, quality). An invalid quality counts as 0."""
    media, *parameters = (piece.strip() for piece in part.split(";"))
    for parameter in parameters:
        name, _, value = parameter.partition("=")
        if name.strip() == "q":
            return media, float(value) if _QUALITY_PATTERN.fullmatch(value.strip()) else 0.0
    return media, 1.0


def _media_quality(media: str, ranges: list[tuple[str, float]]) -> float:
    """Return the quality of the most specific range that a media type falls into. Source: RFC 9110, 12.5.1."""
    for wanted in (media, media.partition("/")[0] + "/*", "*/*"):
        for name, quality in ranges:
            if name == wanted:
                return quality
    return 0.0


def expects_continue(fields: HeaderFields) -> bool:
    """Return whether the client waits for 100 Continue before it sends its body.

    Raises:
        UnsupportedExpectation: Expect has another value.
    """
    expectations = split_list_header(fields.get(b"expect", b""))
    for expectation in expectations:
        if expectation.lower() != b"100-continue":
            raise UnsupportedExpectation(f"Expect must be 100-continue, not {_format_header_value(expectation)}")
    return bool(expectations)


def check_transfer_coding(fields: HeaderFields) -> None:
    """Reject any transfer coding other than chunked, because the body would be stored still encoded.

    Raises:
        UnsupportedCoding: the body has another transfer coding.
    """
    for coding in split_list_header(fields.get(b"transfer-encoding", b"")):
        if coding.lower() != b"chunked":
            raise UnsupportedCoding(f"Transfer-Encoding must be chunked, not {_format_header_value(coding)}")


def _format_header_value(value: bytes) -> str:
    return repr(value[:60].decode("latin-1"))


def parse_restore_attempt(value: bytes, operation: str) -> str | None:
    """Return the attempt id in the header, or None for `yes`.

    Raises:
        InvalidRequest: the value is not valid for this operation.
    """
    text = value.decode("latin-1")
    if text == "yes":
        return None
    if operation not in FENCED_OPERATIONS:
        raise InvalidRequest(f"Raftdoc-Restore must be yes, not {text[:60]}")
    if not ATTEMPT_ID_PATTERN.fullmatch(text):
        raise InvalidRequest(f"Raftdoc-Restore must be yes, {NO_ATTEMPT} or 16 hexadecimal digits, not {text[:60]}")
    return text
