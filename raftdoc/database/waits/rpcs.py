"""The RPCs that take and release advisory document locks (holds), and the types of their arguments."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Final, NamedTuple, TypeAlias

from raftdoc.ids import GroupId, NodeId
from raftdoc.node.wait_table import Age, DocumentKey
from raftdoc.routing.rpc.encoding import RpcKind, passthrough

Owner: TypeAlias = tuple[NodeId, str, int]
"""A driver's open transaction: its node, its session, and its number in that session."""
Shares: TypeAlias = Sequence[tuple[GroupId, Sequence[DocumentKey]]]
"""The documents that a writer wants to lock, listed per Raft group."""


class HoldTerms(NamedTuple):
    name: str
    """Identifies the writer's advisory locks in the call that releases them."""
    ticket: str
    """Identifies the writer's own commands: a command that carries this string is not blocked by the writer's locks."""
    age: Age
    lease_ns: int
    is_transaction: bool = False
    """Whether the writer is a transaction.

    Until such a writer sends its commit, its locks do not block a PREPARE command that only reads the documents.
    """
    owner: Owner | None = None
    """The driver's open transaction that has written the documents, or None for any other writer.

    An open transaction adds each new lock to those that it has. For other writers, a new lock replaces the old ones.
    """
    admits_open: bool = False
    has_written: bool = False
    """Whether the writer is an open transaction that already has locks.

    Such a writer does not wait for the locks of other writers that have `admits_open` set.
    """


TAKE_HOLD: Final[RpcKind[bool]] = RpcKind("take_hold", passthrough, passthrough, is_of_node=True)
RELEASE_HOLDS: Final[RpcKind[None]] = RpcKind("release_holds", passthrough, passthrough, is_of_node=True)
ARE_OWNERS_WRITING: Final[RpcKind[bool]] = RpcKind("are_writing", passthrough, passthrough, is_of_node=True)
TAKE_TURN: Final[RpcKind[tuple[bool, bool]]] = RpcKind("take_turn", passthrough, passthrough, is_of_node=True)
RELEASE_TURN: Final[RpcKind[None]] = RpcKind("release_turn", passthrough, passthrough, is_of_node=True)

# The RPCs of release 0.6.0. They are sent only until the cluster is upgraded to `Feature.WAIT_TABLES`.
RESERVE_DOCUMENTS: Final[RpcKind[tuple[NodeId, int] | None]] = RpcKind("reserve", passthrough, passthrough)
RELEASE_DOCUMENTS: Final[RpcKind[None]] = RpcKind("release", passthrough, passthrough)
TAKE_WRITE_INTENTS: Final[RpcKind[bool]] = RpcKind("intend", passthrough, passthrough, is_of_node=True)
