"""Presents the nodes as members of a replica set, for clients whose URI has `replicaSet=`.

Such a client sends its writes to one node, the primary, which here is the leader of the catalog. In fact any node
accepts any write. So it is harmless if a client has not learned of a new leader yet, or writes directly to a secondary.

A node that runs several processes is one member, represented by its first process.
"""

from __future__ import annotations

from typing import Final, NamedTuple
from urllib.parse import urlsplit

from bson.datetime_ms import DatetimeMS
from bson.int64 import Int64
from bson.objectid import ObjectId

from raftdoc.database.database import Database
from raftdoc.gateway.protocol.failures import HOST_UNREACHABLE, NETWORK_TIMEOUT, REPLICA_STATE_CHANGED, code_name_of
from raftdoc.gateway.protocol.framing import Body
from raftdoc.gateway.settings import GatewaySettings
from raftdoc.ids import NodeId, Term, node_of_process

ELECTION_ID_PREFIX: Final = b"\x7f\xff\xff\xff"
"""The first bytes of an `electionId`.

They are high, so that the id exceeds any that a client remembers from another server at these addresses.
"""
STATE_PRIMARY: Final = 1
STATE_SECONDARY: Final = 2
STATE_STARTING: Final = 5
STATE_DOWN: Final = 8
STATE_NAMES: Final = {STATE_PRIMARY: "PRIMARY", STATE_SECONDARY: "SECONDARY", STATE_DOWN: "(not reachable/healthy)"}


class ReportedRole(NamedTuple):
    """The role that a node presents to drivers."""

    is_writable: bool
    """Whether clients may send it writes."""
    shown: Body
    """The other fields of the hello response that describe the role."""


ROUTER_ROLE: Final = ReportedRole(is_writable=True, shown={"msg": "isdbgrid"})
STANDALONE_ROLE: Final = ReportedRole(is_writable=True, shown={})
DEFAULT_SET_NAME: Final = "raftdoc"
"""The name that `rs.status()` shows if the nodes present themselves as routers."""


class EmulatedReplicaSet:
    def __init__(self, database: Database, settings: GatewaySettings) -> None:
        self._database = database
        self._name = settings.mongo_replica_set or DEFAULT_SET_NAME
        self._port = settings.port
        self._addresses = settings.mongo_advertise

    def role(self, *, is_well: bool = True) -> ReportedRole:
        """Return this node's current role in the set. An unhealthy node is neither primary nor secondary."""
        hosts = self.member_addresses()
        me = hosts.get(self._database.node)
        if me is None:
            # This node is not a member yet. With this response, clients wait until it is.
            return ReportedRole(is_writable=False, shown={"isreplicaset": True})
        leader, term = self._primary_and_term()
        is_primary = is_well and leader == self._database.node
        shown: Body = {
            "setName": self._name,
            "setVersion": 1,
            "hosts": [*hosts.values()],
            "me": me,
            "secondary": is_well and not is_primary,
            # Drivers skip nodes that are too stale for the application. Each database has its own age here, and the
            # node enforces the limit for each read, so report the current time.
            "lastWrite": {"lastWriteDate": DatetimeMS(self._database.wall_ms())},
        }
        shown |= self._tags_field(self._database.node)
        if leader in hosts:
            shown["primary"] = hosts[leader]
        if is_primary:
            # If two nodes both claim to be the primary, clients believe the one with the later election.
            shown["electionId"] = _election_id(term)
        return ReportedRole(is_primary, shown)

    def status(self) -> Body:
        """Return the members as this node sees them. Each group has its own log, so there are no optimes."""
        leader, term = self._primary_and_term()
        alive = {member.id for member in self._database.cluster_status(is_brief=True).members if member.alive}
        members, my_state = [], STATE_STARTING
        for number, (node, host) in enumerate(self.member_addresses().items()):
            state = STATE_DOWN if node not in alive else STATE_PRIMARY if node == leader else STATE_SECONDARY
            member = {"_id": number, "name": host, "health": float(node in alive), "state": state}
            member["stateStr"] = STATE_NAMES[state]
            if node == self._database.node:
                member["self"], my_state = True, state
            members.append(member)
        date = DatetimeMS(self._database.wall_ms())
        return {"set": self._name, "date": date, "myState": my_state, "term": Int64(term), "members": members}

    def config(self) -> Body:
        members = [
            {"_id": number, "host": host, **self._tags_field(node)}
            for number, (node, host) in enumerate(self.member_addresses().items())
        ]
        return {"_id": self._name, "version": 1, "members": members}

    def topology_fingerprint(self) -> object:
        """Return a value that changes with the primary, the members and this node's tags."""
        hosts, me = self.member_addresses(), self._database.node
        return hosts, (self._primary_and_term(), self._tags_field(me)) if me in hosts else None

    def _tags_field(self, node: NodeId) -> Body:
        """Return the field `tags` with a member's region and zone, or no field if it has neither."""
        record = self._database.known_nodes()[node]
        tags = {name: value for name, value in (("region", record.region), ("zone", record.zone)) if value}
        return {"tags": tags} if tags else {}

    def build_redirect_response(self, command: Body, failure: Body, version: Body) -> Body:
        """Return the response to a failed command, with an error code that directs the retry to the primary.

        A driver retries a write only once. After a network error code it selects the same node again, even though that
        node may be partitioned or removed. The response includes `version`, because without it a driver that already
        knows the new role would avoid this node until its pending hello returns.
        """
        is_repeated = "txnNumber" in command and failure["code"] in (HOST_UNREACHABLE, NETWORK_TIMEOUT)
        if is_repeated and not self.role().is_writable:
            return {
                **failure,
                "code": REPLICA_STATE_CHANGED,
                "codeName": code_name_of(REPLICA_STATE_CHANGED),
                "topologyVersion": version,
            }
        return failure

    def _primary_and_term(self) -> tuple[NodeId | None, Term]:
        leader, term = self._database.catalog_leader()
        return None if leader is None else node_of_process(leader), term

    def member_addresses(self) -> dict[NodeId, str]:
        """Return the addresses of the members, ordered by node name.

        This node's `mongo_advertise` overrides what a member has registered. Without either, assume this node's port.
        """
        nodes = sorted(self._database.known_nodes().items())
        return {
            node: self._addresses.get(node) or record.mongo or self._to_mongo_address(record.http)
            for node, record in nodes
            if record.state != "joining" and node == node_of_process(node)
        }

    def _to_mongo_address(self, http: str) -> str:
        host = urlsplit(http).hostname or ""
        return f"[{host}]:{self._port}" if ":" in host else f"{host}:{self._port}"


def _election_id(term: Term) -> ObjectId:
    return ObjectId(ELECTION_ID_PREFIX + term.to_bytes(8, "big"))
