"""Parses the response to `GET /v1/cluster`, without trusting its form. Pure."""

from __future__ import annotations

from collections.abc import Mapping, Set
from typing import Any, Final, NamedTuple

from raftdoc.client.errors import InvalidUse
from raftdoc.client.nodes import NodeState, parse_node
from raftdoc.ids import CATALOG_GROUP

FEW_GROUPS: Final = (("Prefer", "groups=few"),)
"""Asks for a few hundred groups at most. The client learns the other leaders from the responses to its calls."""


class ClusterView(NamedTuple):
    cluster_id: str
    members: list[NodeState]
    """The members with an address that the client can use."""
    leaders: Mapping[str, str]
    """The id of the leader of each database."""
    leaderless: frozenset[str]
    """Databases of which this node knows no leader that it reaches."""
    level: int = 0
    """The cluster version, which says what features the nodes have; 0: the node does not say."""
    is_catalog_leaderless: bool = False
    """Whether this node knows no leader of the catalog that it reaches."""
    stores: frozenset[str] = frozenset()
    """The random ids of the members' data directories. Empty: the node does not say."""
    sharded: frozenset[str] = frozenset()
    """The databases that have shards."""

    def is_apart_from(self, stores: Set[str]) -> bool:
        """Return whether this is another cluster than the one with these data directories, whatever its id.

        People choose that id, and start the same configuration on a server and on their own machine.
        """
        return bool(self.stores and stores) and self.stores.isdisjoint(stores)

    def can_answer(self, database: str | None) -> bool:
        """Return whether the node knows the leader that a call needs. None: the call is about the cluster itself."""
        if database in self.leaderless:
            return False
        # The catalog has the databases, the users and the nodes. It also knows a database that is new to the node.
        return database in self.leaders or not self.is_catalog_leaderless


def view_of(body: Mapping[str, Any]) -> ClusterView | None:
    """Return the view of the cluster in a response, or None if the response is not valid. Members and groups that are
    not valid are left out.
    """
    cluster_id = body.get("cluster_id")
    if not isinstance(cluster_id, str):
        return None
    members = [node for member in _dicts(body, "members") if (node := _node_of(member)) is not None]
    groups = [group for group in _dicts(body, "groups") if isinstance(group.get("database"), str)]
    leaders = {group["database"]: group["leader"] for group in groups if isinstance(group.get("leader"), str)}
    # Behind a firewall, a node can hear a leader that it does not reach.
    unreached = [None, *(member.id for member in members if member.is_absent)]
    leaderless = frozenset(group["database"] for group in groups if group.get("leader", "") in unreached)
    level = body.get("level")
    is_catalog_leaderless = any(
        group.get("id") == CATALOG_GROUP and group.get("leader", "") in unreached for group in _dicts(body, "groups")
    )
    stores = frozenset(id for member in _dicts(body, "members") if isinstance(id := member.get("store_id"), str))
    sharded = frozenset(group["database"] for group in groups if group.get("part"))
    known_level = level if type(level) is int else 0
    return ClusterView(cluster_id, members, leaders, leaderless, known_level, is_catalog_leaderless, stores, sharded)


def _node_of(member: Mapping[str, Any]) -> NodeState | None:
    url, id = member.get("http"), member.get("id")
    if not isinstance(url, str) or not isinstance(id, str):
        return None
    try:
        node = parse_node(url)
    except InvalidUse:
        return None  # a node that advertises an address of another kind is reached through the others
    node.id, node.is_absent = id, member.get("alive") is False
    return node


def _dicts(body: Mapping[str, Any], name: str) -> list[dict[str, Any]]:
    elements = body.get(name)
    return [element for element in elements if isinstance(element, dict)] if isinstance(elements, list) else []
