"""The RPCs of the wait tables, and the terms on which a writer takes its holds."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Final, NamedTuple, TypeAlias

from raftdoc.ids import GroupId, NodeId
from raftdoc.node.wait_table import Age, DocumentKey
from raftdoc.routing.rpc.encoding import RpcKind, passthrough

Owner: TypeAlias = tuple[NodeId, str, int]
"""A driver's open transaction: its node, its session, and its number in that session."""
Shares: TypeAlias = Sequence[tuple[GroupId, Sequence[DocumentKey]]]
"""A writer's documents, by group."""


class HoldTerms(NamedTuple):
    name: str
    """The name by which the holds are released."""
    ticket: str
    """Commands that are proposed with this ticket are not blocked by the holds."""
    age: Age
    lease_ns: int
    is_transaction: bool = False
    """Whether the writer is a transaction. Its holds start with `Hold.blocks_locks` off."""
    owner: Owner | None = None
    """The open transaction that has written the documents, if any.

    With an owner, the new holds are added to the earlier holds of the same name. Without one, they replace them.
    """
    admits_open: bool = False
    has_written: bool = False
    """`admits_open` and `has_written` mean the same as in `Hold`."""


TAKE_HOLD: Final[RpcKind[bool]] = RpcKind("take_hold", passthrough, passthrough, is_of_node=True)
RELEASE_HOLDS: Final[RpcKind[None]] = RpcKind("release_holds", passthrough, passthrough, is_of_node=True)
ARE_OWNERS_WRITING: Final[RpcKind[bool]] = RpcKind("are_writing", passthrough, passthrough, is_of_node=True)
TAKE_TURN: Final[RpcKind[tuple[bool, bool]]] = RpcKind("take_turn", passthrough, passthrough, is_of_node=True)
RELEASE_TURN: Final[RpcKind[None]] = RpcKind("release_turn", passthrough, passthrough, is_of_node=True)

# Sent only below `Feature.WAIT_TABLES`.
RESERVE_DOCUMENTS: Final[RpcKind[tuple[NodeId, int] | None]] = RpcKind("reserve", passthrough, passthrough)
RELEASE_DOCUMENTS: Final[RpcKind[None]] = RpcKind("release", passthrough, passthrough)
TAKE_WRITE_INTENTS: Final[RpcKind[bool]] = RpcKind("intend", passthrough, passthrough, is_of_node=True)
