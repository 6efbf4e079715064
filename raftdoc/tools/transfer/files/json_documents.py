"""Reads the documents of JSON files: one a line, in an array, or one after the other, whatever the file's name."""

from __future__ import annotations

import codecs
import io
import json
import re
from collections.abc import Iterator
from itertools import chain
from typing import Any, Final

import orjson

from raftdoc.document import parse_document
from raftdoc.document.document import ParsedDocument, text_room
from raftdoc.errors import InvalidName, InvalidRequest
from raftdoc.limits import DOCUMENT_BYTES_CEILING, DOCUMENT_BYTES_MAX
from raftdoc.tools.transfer.files.bad_file import BadFile, Question, Record, Unclear
from raftdoc.tools.transfer.files.extended_json import plain
from raftdoc.tools.transfer.files.notes import Notes
from raftdoc.tools.transfer.files.substitutes import RENAMED, with_tagged_doubles, without_scoped_code

READ_BYTES: Final = 1024 * 1024
TEXT_BYTES_MAX: Final = DOCUMENT_BYTES_MAX + text_room(DOCUMENT_BYTES_MAX)
SPACE: Final = " \t\r\n\x1e"
"""Between documents. The last character begins each one in a sequence of RFC 7464."""
_PLACE: Final = re.compile(r"line (\d+), column (\d+): ")
_COMMENT: Final = re.compile(r"(?://|#)[^\r\n\x1e]*(?=[\r\n\x1e])|/\*.*?\*/", re.DOTALL)
_LAST_COMMA: Final = re.compile(r",(?=\s*[\]}])")
_CUT_NUMBER: Final = re.compile(r"(?:\.|[eE][+-]?)?\Z")
"""What the decoder leaves of a text that ends within a number."""
_ONLY_COMMENT: Final = re.compile(rb"(?://|#)[^\r\x1e]*+")
"""Lines are cut at line feeds, but a document may follow these characters too."""
MEMBER_ADVICE: Final = "If a list in it has the documents, name that list with --member"
_COUCHDB: Final = re.compile(rb'\{\s*"total_rows":[^\[]*"rows":\s*\[\s*\{\s*"id":\s*"(?:[^"\\]|\\.)*+",\s*"key":')
"""How `_all_docs` and views begin. Only the start counts, because a large answer is never parsed as a whole."""
COUCHDB_ADVICE: Final = (
    "It looks like an answer of CouchDB, whose rows only wrap the documents. Fetch it with include_docs=true, "
    "and import the member 'doc' of each row: docs/guide/import-export.md shows how"
)
_COUCHBACKUP_HEADER: Final = re.compile(rb'\{"name": ?"@cloudant/couchbackup", ?"version": ?"[^"]*", ?"mode":')
_COUCHBACKUP_RESUMED: Final = b'{"marker":"@cloudant/couchbackup:resume"}'
COUCHBACKUP_NOTE: Final = (
    "left out the header of couchbackup. Unless it ran with --mode shallow, deleted and losing revisions "
    "become ordinary documents, and can replace the winning ones"
)
ONE_OBJECT: Final = (
    "read a file that is one object as one document. If it is a table, write it as a list of its rows "
    '(in pandas, with orient="records")'
)


def record_of(text: bytes, line: int, notes: Notes) -> Record:
    """Return the document of a JSON text that begins in this line. `notes` gets what is not as in the text.

    Raises:
        BadFile: the server would refuse it.
    """
    try:
        parsed = _parse(plain(with_tagged_doubles(text)), line, notes)
    except InvalidRequest as error:
        if place := _PLACE.match(error.detail):
            # Of the document, which may begin far down in the file.
            detail = error.detail[place.end() :]
            raise BadFile(f"line {line + int(place[1]) - 1}, column {place[2]}: {detail}") from None
        where = f" (at {error.pointer})" if error.pointer else ""
        raise BadFile(f"line {line}: {error.detail}{where}") from None
    return Record(parsed.normal, parsed.id, line)


def _parse(text: bytes, line: int, notes: Notes) -> ParsedDocument:
    try:
        return parse_document(text, bytes_max=DOCUMENT_BYTES_CEILING)
    except InvalidName:
        parsed = parse_document(without_scoped_code(text), bytes_max=DOCUMENT_BYTES_CEILING)
    notes.substitute(RENAMED, line)
    return parsed


def read_json(
    file: io.BufferedReader, notes: Notes, *, is_array_expected: bool, member: str | None = None
) -> Iterator[Record]:
    """Yield the documents of a text in UTF-8.

    `is_array_expected`: a file that is one object with a list of objects and no `_id` is asked about, for the list may
    be what was meant. `member`: the name of this list, if the caller says so.

    Raises:
        BadFile: names the line.
    """
    if member is not None:
        return _Values(b"", file, 1, notes).read_member(member)
    start, line = _first_line(file)
    # If the first line is a whole document, so are the others. Then each line is checked separately, which is quick.
    if _is_object(start):
        records, is_array = _records_of_lines(start, file, line, notes), False
    else:
        values = _Values(start, file, line, notes)
        records, is_array = values.read(), values.is_array()
    if _COUCHBACKUP_HEADER.match(start):
        notes.guess(COUCHBACKUP_NOTE)
        return (record for record in records if record.line != line and record.text != _COUCHBACKUP_RESUMED)
    if not is_array_expected or is_array:
        return records
    first = next(records, None)
    second = next(records, None)
    if first is None:
        return iter(())
    if first.id is None and _COUCHDB.match(first.text):
        raise BadFile(f"the file begins with an object that has rows. {COUCHDB_ADVICE}")
    if second is not None:
        return chain((first, second), records)
    if first.id is None:
        whole = orjson.loads(first.text)
        _ask_about_lists(whole)
        if _is_like_table(whole):
            notes.guess(ONE_OBJECT)
    return iter((first,))


def _advice(text: bytes) -> str:
    """Return what helps with an object that is too large for a document."""
    return COUCHDB_ADVICE if _COUCHDB.match(text) else MEMBER_ADVICE


def _is_like_table(whole: dict[str, Any]) -> bool:
    """Return whether an object has only rows or only columns, as pandas and Firebase write a table."""
    if {"columns", "data"} <= whole.keys():
        return True
    return len(whole) > 1 and all(isinstance(value, dict) for value in whole.values())


def _ask_about_lists(whole: dict[str, Any]) -> None:
    for name, value in whole.items():
        if isinstance(value, list) and value and all(isinstance(element, dict) for element in value):
            text = (
                f"the file is one object, and its member {name!r} is a list of {len(value)} objects. These may be the "
                "documents; if the whole file is one, use --format ndjson"
            )
            raise Unclear([], [Question(text, ("--member", name))])


def _first_line(file: io.BufferedReader) -> tuple[bytes, int]:
    """Read the first line that is not empty and not a comment; return it, and its number."""
    line = 1
    while (start := file.readline(TEXT_BYTES_MAX)) and _has_nothing(start):
        line += 1
    return start, line


def _records_of_lines(start: bytes, file: io.BufferedReader, line: int, notes: Notes) -> Iterator[Record]:
    for number, text in enumerate(chain((start,), file), line):
        if _has_nothing(text):
            continue
        try:
            yield record_of(text.strip(), number, notes)
        except BadFile:
            # Comments, and commas behind the last member, are read with more patience.
            yield from _Values(text.strip(), io.BufferedReader(io.BytesIO()), number, notes).read()


def _has_nothing(line: bytes) -> bool:
    """Return whether a line between documents is empty, or a comment."""
    line = line.strip()
    return not line or _ONLY_COMMENT.fullmatch(line) is not None


def _is_object(text: bytes) -> bool:
    try:
        return isinstance(orjson.loads(text), dict)
    except ValueError:
        return False


class _Values:
    """Cuts objects out of a text with or without an array around them, and keeps their very characters."""

    def __init__(self, start: bytes, file: io.BufferedReader, line: int, notes: Notes) -> None:
        self._file = file
        self._notes = notes
        self._decode = codecs.getincrementaldecoder("utf-8")().decode
        self._text = self._decode(start)
        self._at = 0
        self._line = line
        self._counted = 0
        """Up to here the line ends are in `_line`."""
        self._decoder = json.JSONDecoder()

    def is_array(self) -> bool:
        """Return whether the next value is an array."""
        return self._next() == "["

    def read(self) -> Iterator[Record]:
        if self.is_array():
            yield from self._array()
            if self._next():
                raise BadFile(f"line {self._here()}: {self._shown()} stands behind the end of the array")
            return
        while character := self._next():
            if character == "]":
                raise BadFile(f"line {self._here()}: a ']' without an array")
            yield self._document()

    def read_member(self, name: str) -> Iterator[Record]:
        """Yield the objects in a list that is a member of the object in the file.

        There may be several such objects, one after the other, as the pages of an answer are saved.
        """
        if self._next() != "{":
            raise BadFile(f"the file is not one object with the member {name!r}, but begins with {self._shown()}")
        while self._next():
            yield from self._members(name)

    def _members(self, wanted: str) -> Iterator[Record]:
        """Yield the objects in a list of an object, and move past it."""
        line, names, is_found = self._here(), [], False
        if self._next() != "{":
            raise BadFile(f"line {line}: an object with the member {wanted!r} must stand there, not {self._shown()}")
        while self._next() in {"{", ","}:
            self._at += 1
            if self._next() != '"':
                break
            names.append(json.loads(self._value()[0]))
            if self._next() != ":":
                break
            self._at += 1
            if names[-1] == wanted and self._next() == "[":
                is_found = True
                yield from self._array()
            else:
                self._pass_over()
        if not is_found:
            has = ", ".join(names) or "no members"
            raise BadFile(f"line {line}: the object has no list {wanted!r}; it has {has}")
        if self._next() != "}":
            raise BadFile(f"line {self._here()}: the object must continue or end before {self._shown()}")
        self._at += 1

    def _pass_over(self) -> None:
        """Skip a value; a list may be longer than a document."""
        if self._next() != "[":
            self._value()
            return
        self._at += 1
        while self._next() not in {"]", ""}:
            self._value()
            self._comma()
        self._at += 1

    def _array(self) -> Iterator[Record]:
        self._at += 1
        while (character := self._next()) != "]":
            if not character:
                raise BadFile(f"the file ends in line {self._here()}, before its array does")
            yield self._document()
            self._comma()
        self._at += 1

    def _comma(self) -> None:
        character = self._next()
        if character == ",":
            # One behind the last object, too: programs that write object by object leave it there.
            self._at += 1
        elif character not in {"", "]"}:
            raise BadFile(f"line {self._here()}: a comma is missing before {self._shown()}")

    def _document(self) -> Record:
        if self._next() != "{":
            raise BadFile(f"line {self._here()}: a document must be a JSON object, not {self._shown()}")
        text, line = self._value()
        try:
            return record_of(text, line, self._notes)
        except BadFile as error:
            if len(text) <= DOCUMENT_BYTES_CEILING:
                raise
            raise BadFile(f"{error}. {_advice(text)}") from None

    def _value(self) -> tuple[bytes, int]:
        """Return the text of the next value, and its line; move past it."""
        self._next()
        line = self._here()
        while True:
            try:
                _, stop = self._decoder.raw_decode(self._text, self._at)
                # A number may have been cut.
                if self._text[stop - 1] in '}]"' or not _CUT_NUMBER.match(self._text, stop) or not self._more():
                    break
            except RecursionError:
                raise BadFile(f"line {line}: an object with too many levels") from None
            except ValueError as error:
                if isinstance(error, json.JSONDecodeError) and self._blank_out(error.pos):
                    continue
                # It may only have been cut: the reading continues as long as a document can be.
                if len(self._text) - self._at < TEXT_BYTES_MAX and self._more():
                    continue
                raise self._fault(error) from None
        text = self._text[self._at : stop]
        self._at = stop
        return text.encode(), line

    def _blank_out(self, place: int) -> bool:
        """Put blanks over a comment, or over a comma that no member follows, if one of these is the fault here."""
        # By its version, Python names the comma, or what follows it.
        comma = len(self._text[: place + 1].rstrip("]} \t\r\n")) - 1
        found = _COMMENT.match(self._text, place) or _LAST_COMMA.match(self._text, comma)
        if found is None or (found[0] == "," and self._text[:comma].rstrip().endswith(",")):
            return False
        blank = re.sub(r"[^\n]", " ", found[0])
        self._text = self._text[: found.start()] + blank + self._text[found.end() :]
        return True

    def _fault(self, error: ValueError) -> BadFile:
        if not isinstance(error, json.JSONDecodeError):
            return BadFile(f"line {self._here()}: {error}")
        # Of a string that was cut, the error names the start.
        is_long = error.pos - self._at > DOCUMENT_BYTES_CEILING or error.msg.startswith("Unterminated string")
        if len(self._text) - self._at >= TEXT_BYTES_MAX and is_long:
            # The reading has stopped within the value, which may be valid.
            limit = f"the limit of {DOCUMENT_BYTES_CEILING} bytes"
            advice = _advice(self._text[self._at : self._at + READ_BYTES].encode())
            return BadFile(f"line {self._here()}: the document is over {limit}. {advice}")
        self._at = error.pos
        return BadFile(f"line {self._here()} is not JSON: {error.msg}, at {self._shown()}")

    def _next(self) -> str:
        """Go to the next character that is not white space and return it; an empty text: the file has ended."""
        while True:
            while self._at < len(self._text) and self._text[self._at] in SPACE:
                self._at += 1
            character = self._text[self._at : self._at + 1]
            if character and character not in "/#":
                return character
            if comment := _COMMENT.match(self._text, self._at):
                self._at = comment.end()
            elif not self._more():
                # A comment may end with the file.
                return "" if self._text.startswith(("//", "#"), self._at) else character

    def _more(self) -> bool:
        """Read more, and discard what was consumed. At the end of the file, all offsets in the text stay valid."""
        # A value that was cut is parsed again from its start, so a long one needs growing steps.
        data = self._file.read(max(READ_BYTES, (len(self._text) - self._at) // 2))
        if not data:
            return False
        self._here()
        self._text = self._text[self._at :] + self._decode(data)
        self._at = self._counted = 0
        return True

    def _here(self) -> int:
        """Return the line of the current offset."""
        self._line += self._text.count("\n", self._counted, self._at)
        self._counted = self._at
        return self._line

    def _shown(self) -> str:
        return repr(self._text[self._at : self._at + 20]) if self._at < len(self._text) else "the end of the file"
