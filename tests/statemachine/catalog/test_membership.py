"""Node states and group placement in the catalog. Every command is validated when it is applied."""

from __future__ import annotations

import pytest
from hypothesis import given
from hypothesis import strategies as st

from raftdoc.ids import CATALOG_GROUP, ClusterId, GroupId, Incarnation, NodeId, StoreId
from raftdoc.limits import CLUSTER_NODES_MAX
from raftdoc.placement import PlacementPolicy
from raftdoc.statemachine import commands
from raftdoc.statemachine.catalog.machine import CatalogMachine, NodeRecord
from raftdoc.statemachine.digest import recompute_digest
from raftdoc.statemachine.outcome import Outcome
from raftdoc.storage.keyspace import GroupKeys
from raftdoc.storage.memory import MemoryEngine
from tests.statemachine.histories import entry

KEYS = GroupKeys(CATALOG_GROUP, Incarnation(1))
CLUSTER = ClusterId("c")
STATES = ("joining", "member", "draining", "leaving", "removed")
G1 = GroupId(1)


class MembershipCatalog:
    def __init__(self, *members: str) -> None:
        self.engine = MemoryEngine()
        self.machine = CatalogMachine(self.engine, KEYS)
        self.run_one(commands.initialise(CLUSTER, b"k" * 32))
        for member in members:
            self.run_one(register_node_command(member))

    def run_one(self, payload: bytes) -> Outcome:
        ((outcome,),) = self.machine.apply([entry(self.machine.applied_index + 1, [payload])])
        return outcome

    def run_for_code(self, payload: bytes) -> str:
        return self.run_one(payload).code

    def node_state(self, node: str) -> str:
        return self.machine.nodes[NodeId(node)].state


def register_node_command(node: str, store: str = "") -> bytes:
    return commands.register_node(NodeId(node), StoreId(store or f"s-{node}"), http="http://h:1", peer="h:2", host="h")


def add_node_command(node: str, store: str = "", *, cluster: ClusterId = CLUSTER, peer: str = "h:2") -> bytes:
    store_id = StoreId(store or f"s-{node}")
    return commands.add_node(cluster, NodeId(node), store_id, http="http://h:1", peer=peer, host="h")


def set_state_command(node: str, wanted: str) -> bytes:
    return commands.set_node_state(NodeId(node), wanted)  # type: ignore[arg-type]


def create_database_command(name: str, *nodes: str) -> bytes:
    return commands.create_database(name, None, replicas=list(map(NodeId, nodes)), preferred_leader=NodeId(nodes[0]))


def place_group_command(generation: int, *nodes: str, note: str = "") -> bytes:
    return commands.place_group(G1, generation, list(map(NodeId, nodes)), note=note)


def test_a_node_joins_becomes_a_member_leaves_and_is_never_forgotten() -> None:
    catalog = MembershipCatalog("n1", "n2", "n3")
    first, again = catalog.run_one(add_node_command("n4")), catalog.run_one(add_node_command("n4", peer="h:9"))
    assert (first.code, first.created, again.code, again.created) == ("ok", True, "ok", False)
    assert catalog.machine.nodes[NodeId("n4")] == NodeRecord(
        NodeId("n4"), StoreId("s-n4"), "http://h:1", "h:9", "h", "joining"
    )
    for wanted in ("member", "draining", "member", "leaving", "removed"):
        assert catalog.run_for_code(set_state_command("n4", wanted)) == "ok"
        assert catalog.run_for_code(set_state_command("n4", wanted)) == "ok"
        assert catalog.node_state("n4") == wanted
    assert (
        catalog.run_for_code(add_node_command("n4"))
        == catalog.run_for_code(register_node_command("n4"))
        == "node_id_used"
    )
    assert catalog.run_for_code(set_state_command("n4", "leaving")) == "ok"
    assert catalog.run_for_code(set_state_command("n4", "member")) == "conflict"
    assert CatalogMachine(catalog.engine, KEYS).nodes == catalog.machine.nodes


def test_node_id_is_bound_to_its_data_directory_and_cluster_id_must_match() -> None:
    catalog = MembershipCatalog("n1")
    assert catalog.run_for_code(add_node_command("n1", "other")) == "node_id_used"
    assert catalog.run_for_code(register_node_command("n1", "other")) == "wrong_store"
    assert catalog.run_for_code(add_node_command("n2", cluster=ClusterId("x"))) == "other_cluster"
    assert catalog.run_for_code(set_state_command("n9", "leaving")) == "node_not_found"


def test_a_registration_does_not_change_the_state() -> None:
    catalog = MembershipCatalog("n1", "n2")
    catalog.run_one(set_state_command("n2", "draining"))
    assert catalog.run_for_code(register_node_command("n2")) == catalog.run_for_code(add_node_command("n2")) == "ok"
    assert catalog.node_state("n2") == "draining"


def test_one_node_joins_or_leaves_at_a_time() -> None:
    catalog = MembershipCatalog("n1", "n2", "n3")
    catalog.run_one(add_node_command("n4"))
    refused = catalog.run_one(add_node_command("n5"))
    assert (refused.code, refused.data) == ("change_pending", "n4")
    assert catalog.run_for_code(set_state_command("n3", "leaving")) == "change_pending"
    assert catalog.run_for_code(set_state_command("n4", "leaving")) == "ok"
    assert catalog.run_for_code(set_state_command("n3", "leaving")) == "change_pending"
    assert catalog.run_for_code(set_state_command("n3", "draining")) == "ok"
    catalog.run_one(set_state_command("n4", "removed"))
    assert catalog.run_for_code(set_state_command("n3", "leaving")) == "ok"


def test_the_last_member_does_not_leave() -> None:
    catalog = MembershipCatalog("n1", "n2")
    assert catalog.run_for_code(set_state_command("n1", "draining")) == "ok"
    assert catalog.run_for_code(set_state_command("n2", "leaving")) == "quorum_at_risk"
    assert catalog.run_for_code(set_state_command("n1", "leaving")) == "ok"


def test_the_number_of_nodes_is_bounded_without_those_that_were_removed() -> None:
    catalog = MembershipCatalog(*(f"n{number}" for number in range(CLUSTER_NODES_MAX)))
    assert catalog.run_for_code(add_node_command("x")) == "limit_reached"
    catalog.run_one(set_state_command("n1", "leaving"))
    catalog.run_one(set_state_command("n1", "removed"))
    assert catalog.run_for_code(add_node_command("x")) == "ok"


def test_moving_group_lists_old_and_new_replicas_until_it_is_settled() -> None:
    catalog = MembershipCatalog("n1", "n2", "n3", "n4")
    catalog.run_one(create_database_command("shop", "n1", "n2", "n3"))
    assert catalog.run_for_code(place_group_command(0, "n4", "n2", "n3")) == "ok"
    moving = catalog.machine.databases["shop"]
    assert (moving.replicas, moving.wanted, moving.generation) == (("n1", "n2", "n3", "n4"), ("n2", "n3", "n4"), 1)
    assert moving.placement == moving.wanted
    assert catalog.run_for_code(place_group_command(0, "n1")) == "conflict"
    assert catalog.run_for_code(commands.settle_group(G1, 0)) == "conflict"
    assert (
        catalog.run_for_code(commands.settle_group(G1, 1)) == catalog.run_for_code(commands.settle_group(G1, 1)) == "ok"
    )
    settled = catalog.machine.databases["shop"]
    assert (settled.replicas, settled.wanted, settled.placement) == (("n2", "n3", "n4"), (), ("n2", "n3", "n4"))
    assert CatalogMachine(catalog.engine, KEYS).databases["shop"] == settled


@pytest.mark.parametrize("nodes", [(), ("n9",), ("n4",), ("n5",)])
def test_placing_a_group_on_ineligible_nodes_is_rejected(nodes: tuple[str, ...]) -> None:
    catalog = MembershipCatalog("n1", "n2", "n3", "n5")
    catalog.run_one(create_database_command("shop", "n1", "n2", "n3"))
    catalog.run_one(set_state_command("n5", "leaving"))
    catalog.run_one(set_state_command("n5", "removed"))
    catalog.run_one(add_node_command("n4"))
    assert catalog.run_for_code(place_group_command(0, *nodes)) == "conflict"
    assert catalog.run_for_code(commands.place_group(GroupId(9), 0, [NodeId("n1")])) == "group_not_found"
    assert catalog.run_for_code(commands.settle_group(GroupId(9), 0)) == "group_not_found"


@pytest.mark.parametrize("group", [G1, GroupId(2)], ids=["primary", "shard"])
@pytest.mark.parametrize("changed", [G1, CATALOG_GROUP], ids=["own", "default"])
def test_group_is_placed_only_for_its_current_policy(group: GroupId, changed: GroupId) -> None:
    catalog, nodes = MembershipCatalog("n1"), [NodeId("n1")]
    shards = [(nodes, nodes[0])]
    catalog.run_one(commands.create_database("shop", None, replicas=nodes, preferred_leader=nodes[0], parts=shards))
    catalog.run_one(commands.open_database("shop", G1))
    policy = PlacementPolicy(1, ("eu", "uk"), "eu", (("us", 1),))
    catalog.run_one(commands.change_policy(changed, policy._asdict()))
    catalog.machine = CatalogMachine(catalog.engine, KEYS)
    assert catalog.run_for_code(commands.place_group(group, 0, nodes, policy=PlacementPolicy())) == "conflict"
    assert catalog.run_for_code(commands.place_group(group, 0, nodes, policy=policy)) == "ok"


def test_a_node_with_replicas_is_not_removed() -> None:
    catalog = MembershipCatalog("n1", "n2")
    catalog.run_one(create_database_command("shop", "n1", "n2"))
    catalog.run_one(set_state_command("n2", "leaving"))
    assert catalog.run_for_code(set_state_command("n2", "removed")) == "conflict"
    catalog.run_one(place_group_command(0, "n1", note="why"))
    assert catalog.machine.databases["shop"].note == "why"
    assert catalog.run_for_code(set_state_command("n2", "removed")) == "conflict"
    catalog.run_one(commands.settle_group(G1, 1))
    assert catalog.run_for_code(set_state_command("n2", "removed")) == "ok"


def test_a_database_made_from_an_old_view_gets_no_replica_on_a_removed_node() -> None:
    catalog = MembershipCatalog("n1", "n2")
    catalog.run_one(set_state_command("n1", "leaving"))
    catalog.run_one(set_state_command("n1", "removed"))
    catalog.run_one(create_database_command("shop", "n1", "n2"))
    record = catalog.machine.databases["shop"]
    assert (record.replicas, record.preferred_leader, record.replica_count) == (("n2",), "n2", 3)


nodes = st.sampled_from(["n1", "n2", "n3", "n4"])
steps = st.one_of(
    st.builds(add_node_command, nodes, st.sampled_from(["", "other"])),
    st.builds(register_node_command, nodes),
    st.builds(set_state_command, nodes, st.sampled_from(STATES)),
    st.builds(create_database_command, st.sampled_from(["a", "b"]), nodes, nodes),
    st.builds(place_group_command, st.integers(0, 3), nodes, nodes),
    st.builds(commands.settle_group, st.sampled_from([G1, GroupId(2)]), st.integers(0, 3)),
    st.builds(commands.drop_database, st.sampled_from(["a", "b"])),
    st.builds(commands.forget_database, st.sampled_from(["a", "b"]), st.sampled_from([G1, GroupId(2)])),
)


@given(st.lists(steps, max_size=40))
def test_catalog_invariants_hold_for_any_command_sequence(history: list[bytes]) -> None:
    catalog = MembershipCatalog("n1")
    for step in history:
        before = {id_: record.state for id_, record in catalog.machine.nodes.items()}
        catalog.run_one(step)
        after = {id_: record.state for id_, record in catalog.machine.nodes.items()}
        assert before.keys() <= after.keys()
        assert all(after[id_] == "removed" for id_, was in before.items() if was == "removed")
        assert sum(state in ("joining", "leaving") for state in after.values()) <= 1
        assert any(state in ("member", "draining") for state in after.values())
        for record in catalog.machine.databases.values():
            assert set(record.wanted) <= set(record.replicas)
            assert all(after.get(node) != "removed" for node in record.replicas)
    assert catalog.machine.digest() == recompute_digest(catalog.engine, KEYS)


@given(st.lists(steps, max_size=20))
def test_membership_commands_are_idempotent(history: list[bytes]) -> None:
    once, twice = MembershipCatalog("n1"), MembershipCatalog("n1")
    made_twice = {commands.Op.PLACE_GROUP}
    for step in history:
        once.run_one(step)
        twice.run_one(step)
        if step[1] not in made_twice:
            twice.run_one(step)
    assert dict(once.machine.nodes) == dict(twice.machine.nodes)
    for name, record in once.machine.databases.items():
        assert twice.machine.databases[name] == record


def test_pending_removal_does_not_block_a_join_from_cluster_version_2() -> None:
    catalog = MembershipCatalog("n1", "n2", "n3")
    catalog.run_one(set_state_command("n3", "leaving"))
    ((released,),) = catalog.machine.apply(
        [entry(catalog.machine.applied_index + 1, [add_node_command("n4")], level=1)]
    )
    assert released.code == "change_pending"
    assert catalog.run_for_code(add_node_command("n4")) == "ok"
    assert catalog.run_one(add_node_command("n5")).data == "n4"
    assert catalog.run_for_code(set_state_command("n2", "leaving")) == "change_pending"
    # A joining node can be removed, because one that never starts would otherwise block all other joins.
    assert catalog.run_for_code(set_state_command("n4", "leaving")) == "ok"
    assert catalog.run_for_code(add_node_command("n5")) == "ok"
