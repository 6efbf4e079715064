"""The RPCs that update or delete documents by filter, and search a shard for one."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any, Final, NamedTuple

from raftdoc.database.statements.plan import UpdateSpec
from raftdoc.database.statements.progress import ProcessedRange
from raftdoc.database.statements.results import FilterUpdateResult, RejectedUpdate
from raftdoc.document.value import NULL_ID, id_from_stored_value, id_to_json_value
from raftdoc.routing.rpc.encoding import (
    MsgpackValue,
    RpcKind,
    passthrough,
    tuples_to_lists,
)
from raftdoc.routing.rpc.errors import decode_error, encode_error
from raftdoc.statemachine.claims.view import ValueClaim
from raftdoc.statemachine.documents.searches import SearchReadSet
from raftdoc.statemachine.documents.update_steps import ReturnDocument

_TARGET_FIELD: Final = "pinned_id"
"""The name of `FilterUpdateResult.target_id` between nodes."""
SENT_SPEC_FIELDS: Final = (
    "filter",
    "update",
    "array_filters",
    "is_delete",
    "upsert",
    "multi",
    "atomic",
    "sort",
    "answer",
    "projection",
    "new_id",
    "named",
    "if_match",
    "bytes_max",
    "is_share",
    "collection_id",
    "own_filter",
    "is_refusal_final",
    "refusal",
    "following",
    "is_ordered",
    "collation",
    "covered",
    "stops_at_rejection",
)
"""The fields of an `UpdateSpec` that are sent to other nodes.

A node rejects unknown fields, so sending a new field requires a new cluster version.
"""


class ShardMatch(NamedTuple):
    """A shard's first match, as in `first_match.FirstMatch`. The id key is empty if nothing matches there."""

    read_set: SearchReadSet
    id_key: bytes = b""
    revision: int = 0
    body: bytes = b""
    rank: bytes = b""
    is_unique: bool = False


def _encode_update_result(changed: FilterUpdateResult) -> MsgpackValue:
    members = {name: getattr(changed, name) for name in changed.__struct_fields__}
    members["following"] = [_encode_update_result(each) for each in changed.following]
    if (target := members.pop("target_id")) is not None:
        members[_TARGET_FIELD] = id_to_json_value(target)
    if changed.upserted_id is NULL_ID:
        members |= {"upserted_id": None, "upserts_null": True}
    return members | {
        "errors": [(id_to_json_value(refused.id), encode_error(refused.error)) for refused in changed.errors]
    }


def _decode_update_result(value: MsgpackValue) -> FilterUpdateResult:
    refused = [
        RejectedUpdate(id_from_stored_value(tuples_to_lists(id_)), decode_error(*fault))
        for id_, fault in value.pop("errors")
    ]
    value["upserted_id"] = NULL_ID if value.pop("upserts_null", False) else tuples_to_lists(value["upserted_id"])
    if _TARGET_FIELD in value:
        value["target_id"] = id_from_stored_value(tuples_to_lists(value.pop(_TARGET_FIELD)))
    following = [_decode_update_result(each) for each in value.pop("following", ())]
    return FilterUpdateResult(**value, errors=refused, following=following)


def _encode_spec(arguments: Sequence[Any]) -> MsgpackValue:
    collection, spec, *rest = arguments
    return collection, _spec_to_fields(spec), *rest


def _spec_to_fields(spec: UpdateSpec) -> MsgpackValue:
    members = {name: getattr(spec, name) for name in SENT_SPEC_FIELDS}
    members["following"] = [_spec_to_fields(each) for each in spec.following]
    if spec.named is NULL_ID:
        members |= {"named": None, "names_null": True}
    return members


def _decode_spec(arguments: Sequence[Any]) -> Sequence[Any]:
    collection, members, *rest = arguments
    return collection, _spec_from_fields(members), *rest


def _spec_from_fields(members: MsgpackValue) -> UpdateSpec:
    following = tuple([_spec_from_fields(each) for each in members.get("following", ())])
    members["covered"] = tuple([ProcessedRange(*each) for each in members.get("covered", ())])
    if members.pop("names_null", False):
        members["named"] = NULL_ID
    return UpdateSpec(**(members | {"answer": ReturnDocument(members["answer"]), "following": following}))


CHANGE_BY_FILTER: Final[RpcKind[FilterUpdateResult]] = RpcKind(
    "change",
    _encode_update_result,
    _decode_update_result,
    is_write=True,
    is_queued=True,
    has_routes=True,
    encode_arguments=_encode_spec,
    decode_arguments=_decode_spec,
)
SEARCH_SHARD: Final[RpcKind[ShardMatch]] = RpcKind(
    "search_shard",
    passthrough,
    lambda fields: ShardMatch(SearchReadSet(*fields[0]), *fields[1:]),
    encode_arguments=_encode_spec,
    decode_arguments=_decode_spec,
)
FIND_CLAIM: Final[RpcKind[ValueClaim | None]] = RpcKind(
    "find_claim", passthrough, lambda fields: fields and ValueClaim(*fields)
)
