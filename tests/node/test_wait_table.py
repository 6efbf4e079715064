"""When a hold is granted, and which commands it delays, rejects or admits."""

from __future__ import annotations

from concurrent.futures import Future
from itertools import combinations
from random import Random

import pytest

from raftdoc.document import id_key
from raftdoc.ids import GroupId, NodeId
from raftdoc.node.forwarding import CommandForwarder
from raftdoc.node.proposals import Proposal, ProposalQueue
from raftdoc.node.wait_table import Hold, WaitTable
from raftdoc.statemachine import commands
from raftdoc.statemachine.commands import ParticipantShare
from raftdoc.statemachine.commands.authors import wrap_with_author
from raftdoc.statemachine.commands.bindings import Route, wrap_with_move, wrap_with_routes
from raftdoc.statemachine.commands.documents import PreviousChunk
from raftdoc.statemachine.commands.ops import OP_OFFSET, WRITING_OPS, Op
from raftdoc.statemachine.documents.update_steps import BulkMode, delete_step
from raftdoc.statemachine.idempotency.records import DERIVED_KEY_SEPARATOR
from raftdoc.statemachine.outcome import Idempotency, Outcome
from raftdoc.statemachine.transactions.checks import revision_check
from raftdoc.wire.messages import HolderForwardRequest
from tests.statemachine.transactions.group_commits import decide_group

from .test_large_commands import LARGE, NEVER_NS, Leader, document

KEY, TRANSACTION = Idempotency("key", b"print", 1000), commands.build_transaction_id(1, bytes(7))


def list_write_commands(collection: str, id: str, body: bytes = b"{}") -> list[bytes]:
    """Return a command of each op that writes a document."""
    step, put = delete_step(id_key(id)), commands.put(collection, id, body)
    chunk = commands.write_many(collection, [step], mode=BulkMode.UNORDERED, idempotency=KEY)
    share = ParticipantShare(writes=[(collection, step)])
    return [
        put,
        commands.put(collection, id, body, if_match=1),
        commands.create(collection, id, body),
        commands.create_many(collection, [("other", b"{}"), (id, body)], atomic=False),
        commands.delete(collection, id),
        commands.modify(collection, step),
        chunk,
        commands.put_many(collection, [("key", b"print", id_key(id), body)], KEY),
        commands.transaction([], share.writes),
        commands.prepare(TRANSACTION, share),
        commands.decide(TRANSACTION, share, idempotency=KEY),
        commands.wrap_with_guards(put, lambda _: b'{"owner":"ada"}'),
        commands.wrap_with_permits(put, TRANSACTION, [], {}),
        commands.wrap_following(chunk, PreviousChunk("earlier", 1, BulkMode.UNORDERED)),
        commands.wrap_with_lease(put, collection, 1),
        wrap_with_routes(put, [Route(collection, "tenant", {})]),
        wrap_with_move(put, TRANSACTION),
        wrap_with_author(put, "ada", "script"),
    ]


def join(table: WaitTable, ids: str, ticket: str, age: int = 0, name: str = "stock", *, is_open: bool = False) -> Hold:
    """Queue for the documents whose ids are these characters, or else for the collection."""
    documents = [(name, id_key(id)) for id in ids] or [(name, b"")]
    joined = Hold(ticket, (age,), {table: documents}, lambda: None, lambda *_: None, is_open)
    joined.join()
    joined.grant_if_first()
    return joined


def hold(*ids: str) -> ProposalQueue:
    proposals = ProposalQueue(GroupId(1))
    join(proposals.waits, "".join(ids), "ticket")
    return proposals


def offer(proposals: ProposalQueue, command: bytes, ticket: str = "") -> str:
    """Return "proposed", "waits", or the code with which the command is rejected."""
    waiter: Future[Outcome] = Future()
    proposals.add(Proposal(command, waiter, NEVER_NS, ticket))
    proposals.check_holds()
    return "proposed" if proposals.take_batches() else waiter.result().code if waiter.done() else "waits"


def test_the_examples_cover_every_op_that_nodes_propose_to_write_documents() -> None:
    assert {command[OP_OFFSET] for command in list_write_commands("stock", "a")} >= WRITING_OPS - {Op.DECIDE_GROUP}


@pytest.mark.parametrize("ids", [("a", "b"), ()], ids=["documents", "collection"])
def test_only_the_ticket_lets_a_write_to_a_held_document_pass(ids: tuple[str, ...]) -> None:
    for command in list_write_commands("stock", "a"):
        expected = "busy" if command[OP_OFFSET] == Op.PREPARE else "waits"
        assert [offer(hold(*ids), command, ticket) for ticket in ("", "other", "ticket")] == [
            expected,
            expected,
            "proposed",
        ]


def test_write_that_merely_contains_the_bytes_of_a_held_document_passes() -> None:
    held = commands.delete("stock", "a")
    both = commands.transaction([], [("stock", delete_step(id_key("b"))), ("orders", delete_step(id_key("a")))])
    for command in [*list_write_commands("stock", "b", held), *list_write_commands("orders", "a", held), both]:
        assert offer(hold("a"), command) == "proposed"


def test_expiry_waits_only_for_a_hold_on_the_collection() -> None:
    assert [offer(each, commands.expire("stock", 1, 1, 10)) for each in (hold(), hold("a"))] == ["waits", "proposed"]


def test_decision_that_has_locks_in_other_groups_is_rejected_as_unrecorded_instead_of_waiting() -> None:
    share = ParticipantShare(writes=[("stock", delete_step(id_key("a")))])
    assert offer(hold("a"), commands.decide(TRANSACTION, share, groups=[GroupId(2)], idempotency=KEY)) == "locked"


def test_group_commit_of_an_older_node_is_rejected_like_a_decision() -> None:
    share = ParticipantShare(writes=[("stock", delete_step(id_key("a")))])
    assert offer(hold("a"), decide_group(TRANSACTION, share, [GroupId(2)], [None], [], 1000, KEY)) == "locked"


def test_prepare_that_only_checks_a_held_document_passes_until_the_holder_commits() -> None:
    proposals = hold("a")
    checking = commands.prepare(TRANSACTION, ParticipantShare([("stock", revision_check(id_key("a"), 1))]))
    assert offer(proposals, checking) == "proposed"
    assert offer(proposals, commands.delete("stock", "a"), "ticket") == "proposed"
    assert offer(proposals, checking) == "busy"


def test_later_chunks_of_a_bulk_wait_behind_a_held_chunk_and_other_bulks_do_not() -> None:
    def chunk(bulk: str, id: str) -> bytes:
        key = KEY._replace(key=f"{bulk}{DERIVED_KEY_SEPARATOR}{id}")
        return commands.write_many("stock", [delete_step(id_key(id))], mode=BulkMode.UNORDERED, idempotency=key)

    proposals, chunks = hold("b"), [chunk("one", "a"), chunk("one", "b"), chunk("one", "c"), chunk("two", "c")]
    assert [offer(proposals, each) for each in chunks] == ["proposed", "waits", "waits", "proposed"]
    next(iter(proposals.waits.holds)).leave()
    proposals.check_holds()
    assert [proposal.command for proposal in proposals.take_batches()[0]] == chunks[1:3]


def test_large_commit_of_a_turn_overtakes_a_large_write_that_waits_for_it() -> None:
    leader = Leader()
    turn = join(leader.proposals.waits, "a", "ticket", name="c")
    rival, own = leader.add(LARGE), Future[Outcome]()
    leader.propose()
    leader.proposals.add(Proposal(commands.put("c", "a", document("a", 300)), own, NEVER_NS, "ticket"))
    while leader.propose():
        leader.commit()
    assert (own.done(), rival.done()) == (True, False)
    turn.leave()
    leader.proposals.is_due = True
    leader.finish()
    assert (own.result().created, rival.result().is_ok) == (True, True)


def test_commands_that_a_holder_needs_share_no_forward_with_writes_that_may_wait() -> None:
    forwarder, write = CommandForwarder(1), commands.delete("stock", "a")
    finish = commands.finish(TRANSACTION, is_committed=True)
    for command, ticket in [(write, ""), (write, "ticket"), (finish, ""), (write, "")]:
        forwarder.add(NodeId("n1"), GroupId(1), Proposal(command, Future[Outcome](), NEVER_NS, ticket))
    plain, own, step = [message for _, _, message in forwarder.take_messages(0)]
    assert (plain.commands, step.commands) == ((write, write), (finish,))
    assert type(own) is HolderForwardRequest


@pytest.mark.parametrize("seed", range(5))
def test_hold_is_granted_exactly_when_no_holder_and_no_older_waiter_wants_its_documents(seed: int) -> None:
    random, table, wanted = Random(seed), WaitTable(GroupId(1)), dict[Hold, set[str]]()
    for age in random.sample(range(300), 300):
        holders = [each for each in wanted if each.is_granted]
        if wanted and random.random() < 0.45:
            del wanted[left := random.choice([*wanted])]
            left.leave()
        else:
            ids = "".join(random.sample("abcdef", random.randint(0, 3)))
            wanted[join(table, ids, str(age), age)] = set(ids or "abcdef")
        by_age = sorted(wanted, key=lambda each: (each not in holders, each.age))
        blocked = {later for earlier, later in combinations(by_age, 2) if wanted[earlier] & wanted[later]}
        assert {each for each in wanted if not each.is_granted} == blocked
    for each in wanted:
        each.leave()
    assert (table.holds, table.lines) == ({}, {})


def test_command_goes_before_the_holds_that_are_granted_while_it_waits() -> None:
    proposals = ProposalQueue(GroupId(1))
    first, second = join(proposals.waits, "a", "first", 1), join(proposals.waits, "a", "second", 2)
    assert offer(proposals, commands.delete("stock", "a")) == "waits"
    first.leave()
    assert second.is_granted
    assert proposals.find_writes_ahead({("stock", id_key("a"))}, "second")
    proposals.check_holds()
    assert proposals.take_batches()


def test_hold_that_admits_open_transactions_delays_only_their_first_write() -> None:
    proposals = ProposalQueue(GroupId(1))
    join(proposals.waits, "", "search", 1).admits_open = True
    write = join(proposals.waits, "a", "/open", 2, is_open=True)
    assert not write.is_granted
    write.has_written = True
    assert write.grant_if_first()
    assert [offer(proposals, commands.delete("stock", "b"), ticket) for ticket in ("/open", "")] == [
        "proposed",
        "waits",
    ]


def test_holder_passes_an_older_waiter_that_waits_for_it() -> None:
    table = WaitTable(GroupId(1))
    join(table, "a", "holder", 2, is_open=True)
    join(table, "ab", "waiter", 1)
    assert not join(table, "b", "newcomer", 3, is_open=True).is_granted
    assert join(table, "b", "holder", 2, is_open=True).is_granted


def test_hold_on_a_collection_delays_the_commit_of_an_open_transaction_until_it_needs_its_document() -> None:
    proposals, write = ProposalQueue(GroupId(1)), commands.delete("stock", "a")
    join(proposals.waits, "a", "/open", 1, is_open=True)
    assert join(proposals.waits, "", "search", 2).is_granted
    assert [offer(proposals, write, ticket) for ticket in ("/open", "search")] == ["waits", "waits"]
    proposals.check_holds()
    assert [proposal.ticket for proposal in proposals.take_batches()[0]] == ["/open"]
