"""JSON documents: their validation, their sort order and their byte encodings. Does no I/O.

    parsed = parse_document(body)                 # strict; returns the canonical ("normal") bytes
    id = parse_id(path_segment)
    stored = with_id(parsed.normal, id)           # `_id` first
    key = id_key(id)                              # memcmp order is the order of `compare`

Rules for callers:
1. Pass documents on as the bytes that `with_id` returned. Lower layers do not validate them again.
2. Pass only values from `parse_json` or `parse_document` to `compare`, `sort_key` and `encode_key`. Such values contain
   no NaN or infinite float, no integer outside int64, and no non-JSON Python type.
3. Two ids identify the same document if their `id_key` is equal. Never compare ids with `==`.
4. Use `encode_json` for all JSON that is stored, compared, measured or signed, because nodes may run different library
   versions.
5. Parse a body of more than about 32 KiB in a thread. Parsing takes 10 ms per MiB for canonical JSON, and up to 250 ms
   per MiB otherwise.

This package knows nothing about collections, storage or the query language.

    value         the Python types of values and ids
    types         the table of value types; start here to add one
    tagged        reads and writes the values that JSON has no type for, such as dates
    number_forms  the tagged and plain forms of longs and doubles
    replay        the meaning of values in replayed commands of cluster versions 1 and 2
    order         the total order over all values
    key           order-preserving keys, with `number_key` for numbers and `text_key` for strings
    document      parses and validates documents and ids
    names         the names of databases, collections and indexes
    field_names   which field names that begin with `$` are allowed
    strict_json   the JSON parser, with `json_fault` for the position of an error
    json_writer   the canonical form of JSON
    bson_size     the size of a value in BSON
    pieces        decodes long JSON without holding the GIL for long
    members       decodes only the fields that a caller needs
    member_search finds such fields in a long document
    bulky_fields  skips embeddings and long strings without parsing them
    path          dotted paths, and how they traverse arrays
    differences   the fields in which two versions differ
    patch         JSON Patch and JSON Merge Patch
    shard_hash    the hash of an id
    shard_keys    the value of a shard key

Where to find the logic for:

- the order of values of different types: `types.VALUE_TYPES`; `order.sort_key` and `key.encode_key` follow it
- which names a database, a collection or an index can have: `names`
- whether a document is too large: `parse_document`, `document_from_value`
- whether two ids are the same: `id_key`
- the result of applying a patch: `patch.apply_merge_patch`, `patch.apply_json_patch`
- which shard holds a document: `shard_hash.hash_of`, `shard_hash.shard_of`
"""

from raftdoc.document.document import (
    ParsedDocument,
    can_be_id,
    check_id,
    decode_id_key,
    document_from_value,
    encode_value,
    format_id,
    id_key,
    parse_document,
    parse_id,
    with_id,
)
from raftdoc.document.json_writer import encode_json, is_same_json
from raftdoc.document.key import decode_key, encode_key
from raftdoc.document.names import parse_name
from raftdoc.document.order import compare, sort_key
from raftdoc.document.strict_json import parse_json
from raftdoc.document.value import DocumentId, JsonValue, id_to_json_value
