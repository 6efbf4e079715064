"""The encoding of commands. It must never change, because existing logs contain it."""

from __future__ import annotations

import inspect
import re

import msgpack
import pytest

from raftdoc.access.issuers import Issuer, PublicKey
from raftdoc.access.passwords import PasswordKeys
from raftdoc.access.quotas import Quota
from raftdoc.document import id_key
from raftdoc.document.shard_hash import HashRange
from raftdoc.errors import TooLarge, UpgradeUnfinished
from raftdoc.ids import ClusterId, GroupId, Index, NodeId, StoreId
from raftdoc.levels import CLUSTER_VERSION_MAX, SERVED_VERSION_MIN
from raftdoc.limits import COMMAND_BYTES_MAX, NODE_GROUPS_MAX
from raftdoc.placement import NO_POLICY, PlacementPolicy
from raftdoc.query.indexes.kinds import parse_index_definition
from raftdoc.statemachine import commands
from raftdoc.statemachine.commands import AccessKind, Op, resharding
from raftdoc.statemachine.commands.authors import wrap_with_author
from raftdoc.statemachine.commands.bindings import Route, bind, rebind, revoke_ids, wrap_with_move, wrap_with_routes
from raftdoc.statemachine.commands.claims import ClaimTableRef, ClaimUpdate, RemoteDuplicate
from raftdoc.statemachine.commands.ops import OPS, OpTrait, command_from_array, decode, reencode_transaction
from raftdoc.statemachine.documents import update_steps
from raftdoc.statemachine.documents.update_steps import BulkMode, ChangeKind, DocumentSelection, ReturnDocument
from raftdoc.statemachine.handlers import CATALOG_HANDLERS, DATABASE_HANDLERS
from raftdoc.statemachine.outcome import Idempotency
from raftdoc.statemachine.transactions import checks
from raftdoc.statemachine.transactions.group_commits import GroupMember
from tests.statemachine.old_entries import stamp
from tests.statemachine.resharding.groups import set_shard_schema
from tests.statemachine.transactions.group_commits import decide_group

KEY = Idempotency("k", b"f" * 16, 7)
DOCUMENT = b'{"_id":"a"}'
A = id_key("a")

EXAMPLES = [
    (commands.put("c", "a", DOCUMENT), [1, 6, None, "c", A, DOCUMENT]),
    (commands.put("c", "a", DOCUMENT, idempotency=KEY), [1, 6, ["k", b"f" * 16, 7], "c", A, DOCUMENT]),
    (commands.put("c", "a", DOCUMENT, if_match=9), [2, 6, None, "c", A, DOCUMENT, 9]),
    (commands.put("c", "a", DOCUMENT, if_none_match=True), [2, 6, None, "c", A, DOCUMENT, 0]),
    (commands.put("c", "a", DOCUMENT, if_match=9, if_none_match=True), [2, 6, None, "c", A, DOCUMENT, -1]),
    (commands.put("c", "a", DOCUMENT, if_match=0), [2, 6, None, "c", A, DOCUMENT, -1]),
    (commands.put("c", "a", DOCUMENT, if_match=1 << 64), [2, 6, None, "c", A, DOCUMENT, -1]),
    (commands.delete("c", "a", if_match=-5), [5, 6, None, "c", A, -1]),
    (commands.create("c", "a", DOCUMENT), [3, 6, None, "c", A, DOCUMENT]),
    (commands.create_many("c", [("a", DOCUMENT)], atomic=True), [4, 6, None, "c", [A, DOCUMENT], True]),
    (commands.delete("c", "a"), [5, 6, None, "c", A, None]),
    (commands.delete("c", "a", if_match=9), [5, 6, None, "c", A, 9]),
    (
        commands.modify(
            "c",
            update_steps.update_step(A, expected=9, base=DOCUMENT),
            [update_steps.encode_change(ChangeKind.UPDATE, {"$inc": {"n": 1}}, guard={"n": 1})],
            answer=ReturnDocument.AFTER,
            bytes_max=90,
            aim=DocumentSelection.FOUND,
        ),
        [6, 6, None, "c", [[0, b'{"$inc":{"n":1}}', None, b'{"n":1}']], [2, A, 9, 0, DOCUMENT], 2, 90, 1],
    ),
    (
        commands.write_many(
            "c",
            [
                update_steps.insert_step("a", DOCUMENT),
                update_steps.replace_step(A, DOCUMENT, upsert=True),
                update_steps.delete_step(A, expected=0),
            ],
            mode=BulkMode.ATOMIC,
            resume=b"r",
            bytes_max=90,
        ),
        [7, 6, None, "c", [], [[0, A, DOCUMENT], [1, A, None, DOCUMENT, True], [3, A, 0, -1]], 2, b"r", 90],
    ),
    (
        commands.transaction(
            [("c", checks.revision_check(A, 9)), ("d", checks.filter_check(A, {"n": 1}))],
            [("d", update_steps.insert_step("a", DOCUMENT)), ("e", update_steps.delete_step(A))],
            bytes_max=90,
            answer=b"7",
        ),
        [
            *[8, 6, None, ["c", "d", "e"], [[0, 0, A, 9], [1, 1, A, b'{"n":1}']], []],
            *[[[1, [0, A, DOCUMENT]], [2, [3, A, None, -1]]], 90, b"7"],
        ],
    ),
    (
        commands.prepare(
            b"t" * 16,
            commands.ParticipantShare(writes=[("c", update_steps.delete_step(A))], numbers=((), (4,))),
            bytes_max=90,
        ),
        [10, 6, None, ["c"], [], [], [[0, [3, A, None, -1]]], 90, None, b"t" * 16, [[], [4]]],
    ),
    (
        commands.decide(
            b"t" * 16, commands.ParticipantShare(), groups=[GroupId(3)], results=[7], bytes_max=90, idempotency=KEY
        ),
        [11, 6, ["k", b"f" * 16, 7], [], [], [], [], 90, None, b"t" * 16, [[], []], [3], [7], None],
    ),
    (
        decide_group(
            b"t" * 16, commands.ParticipantShare(), [GroupId(3)], [7], [GroupMember(KEY, 0, 1, None)], 90, KEY
        ),
        [24, 6, [*KEY[:3]], [], [], [], [], 90, None, b"t" * 16, [[], []], [3], [7], [[[*KEY], 0, 1, None]]],
    ),
    (
        commands.put_many("c", [("k0", b"p" * 16, A, DOCUMENT)], KEY),
        [12, 6, ["k", b"f" * 16, 7], "c", [["k0", b"p" * 16, A, DOCUMENT]]],
    ),
    (commands.finish(b"t" * 16, is_committed=True), [46, 6, None, b"t" * 16, True]),
    (commands.resolve(b"t" * 16), [47, 6, None, b"t" * 16]),
    (commands.create_collection("c"), [32, 6, None, "c", b"{}"]),
    (commands.create_collection("c", {"b": 1, "a": 2}), [32, 6, None, "c", b'{"a":2,"b":1}']),
    (commands.set_collection("c", {"schema": None}), [39, 6, None, "c", b'{"schema":null}']),
    (commands.drop_collection("c"), [33, 6, None, "c"]),
    (commands.rename_collection("c", "d", drop_target=True), [49, 6, None, "c", "d", True]),
    (commands.rebuild_index("c", "b_1", "77.1"), [57, 6, None, "c", "b_1", "77.1"]),
    (commands.set_order("c", [(A, 7)]), [58, 6, None, "c", [[A, 7]]]),
    (commands.copy_capped("c", "d", 4096), [59, 6, None, "c", "d", 4096]),
    (commands.create_indexes("c", [], [("b_1", 9)]), [60, 6, None, "c", [], [["b_1", 9]]]),
    (commands.set_index("c", "b_1", {"hidden": True}), [61, 6, None, "c", "b_1", b'{"hidden":true}']),
    (commands.sweep(10), [34, 6, None, 10]),
    (
        commands.create_index("c", parse_index_definition({"fields": {"b": 1, "a": -1}, "unique": True})),
        [35, 6, None, "c", b'{"name":"b_1_a_-1","fields":{"b":1,"a":-1},"unique":true}'],
    ),
    (commands.drop_index("c", "b_1"), [36, 6, None, "c", "b_1"]),
    (commands.build_index("c", 2, 3, b"", A), [37, 6, None, "c", 2, 3, b"", A]),
    (commands.build_index("c", 2, 3, A, None), [37, 6, None, "c", 2, 3, A, None]),
    (commands.expire("c", 2, 3, 64), [38, 6, None, "c", 2, 3, 64]),
    (commands.expire("c", 2, 3, 64, (A, 9)), [38, 6, None, "c", 2, 3, 64, A, 9]),
    (commands.set_changes(commands.ChangesAction.KEEP, old=True, keep_ms=5), [40, 6, None, 1, True, 5]),
    (commands.close_database("d"), [48, 6, None, "d"]),
    (commands.initialise(ClusterId("x"), b"k" * 32), [64, 6, None, "x", b"k" * 32]),
    (
        commands.register_node(NodeId("n"), StoreId("s"), http="u", peer="p", host="h"),
        [65, 6, None, "n", "s", "u", "p", "h"],
    ),
    (
        commands.create_database("d", None, replicas=[NodeId("n")], preferred_leader=NodeId("n")),
        [66, 6, None, "d", b"{}", ["n"], "n", 3],
    ),
    (
        commands.create_database("d", None, replicas=[NodeId("n")], preferred_leader=NodeId("n"), inherits_quota=True),
        [66, 6, None, "d", b"{}", ["n"], "n", 3, [], NODE_GROUPS_MAX, msgpack.unpackb(msgpack.packb(NO_POLICY)), True],
    ),
    (commands.drop_database("d"), [67, 6, None, "d"]),
    (commands.forget_database("d", GroupId(3)), [68, 6, None, "d", 3]),
    (
        commands.add_node(ClusterId("x"), NodeId("n"), StoreId("s"), http="u", peer="p", host="h"),
        [69, 6, None, "x", "n", "s", "u", "p", "h"],
    ),
    (commands.set_node_state(NodeId("n"), "draining"), [70, 6, None, "n", "draining"]),
    (commands.place_group(GroupId(3), 2, [NodeId("n")], note="why"), [71, 6, None, 3, 2, ["n"], "why"]),
    (
        commands.place_group(GroupId(3), 2, [NodeId("n")], policy=PlacementPolicy(1, ("eu",))),
        [71, 6, None, 3, 2, ["n"], "", None, [1, ["eu"], "", None]],
    ),
    (
        commands.begin_split(GroupId(3), 0, [], 9, policy=PlacementPolicy(1)),
        [87, 6, None, 3, 0, [], 9, "", [1, [], "", None]],
    ),
    (commands.settle_group(GroupId(3), 2), [72, 6, None, 3, 2]),
    (commands.begin_rebalancing(7), [73, 6, None, 7]),
    (commands.end_rebalancing(2, note="why"), [74, 6, None, 2, "why"]),
    (commands.change_policy(GroupId(7), {"replicas": 5}), [92, 6, None, 7, [["replicas", 5]]]),
    (
        commands.register_node(NodeId("n"), StoreId("s"), http="u", peer="p", host="h", labels=("r", ""), mongo="m"),
        [65, 6, None, "n", "s", "u", "p", "h", ["r", ""], "m"],
    ),
    (commands.follow_cluster(7), [94, 6, None, 7]),
    (
        commands.change_quota("shop", {"bytes": 9}, commands.QuotaSubject.NEW, may_raise=True),
        [93, 6, None, "shop", [["bytes", 9]], 1, True],
    ),
    (commands.set_size_limit(9, 2, 7), [126, 6, None, 9, 2, 7]),
    (commands.keep_leader(GroupId(3), NodeId("n")), [85, 6, None, 3, "n"]),
    (
        commands.wrap_with_guards(commands.put("c", "a", DOCUMENT, idempotency=KEY), lambda name: b'{"n":1}'),
        [9, 6, ["k", b"f" * 16, 7], [["c", b'{"n":1}']], [1, 6, None, "c", A, DOCUMENT]],
    ),
    (commands.begin_restore(Index(7)), [41, 6, None, 7]),
    (commands.set_fence("a", 5, 7), [51, 6, None, "a", 5, 7]),
    (commands.take_lease("c", "k", 3, 5, 7), [53, 6, None, "c", "k", 3, 5, 7]),
    (commands.renew_lease("c", "k", 3, 5, 7), [54, 6, None, "c", "k", 3, 5, 7]),
    (commands.raise_lease_epoch("c", 7), [55, 6, None, "c", 7]),
    (commands.watch_collection("c"), [116, 6, None, "c"]),
    (commands.create_staging("c", "d"), [117, 6, None, "c", "d"]),
    (commands.switch_collection("c", "d", 3, 5, 7, b"{}"), [118, 6, None, "c", "d", 3, 5, 7, b"{}"]),
    (commands.store_request_value("v", KEY), [56, 6, ["k", b"f" * 16, 7], "v"]),
    (
        commands.wrap_with_fence(commands.register_idempotency_key(3, KEY), "a"),
        [52, 6, ["k", b"f" * 16, 7], "a", commands.register_idempotency_key(3, KEY)],
    ),
    (
        commands.wrap_following(
            commands.register_idempotency_key(3, KEY), commands.PreviousChunk("j", 128, BulkMode.ORDERED)
        ),
        [23, 6, ["k", b"f" * 16, 7], "j", 128, 1, commands.register_idempotency_key(3, KEY)],
    ),
    (
        commands.wrap_with_permits(
            commands.put("c", "a", DOCUMENT, idempotency=KEY), b"t", [(b"g", A)], {b"h": RemoteDuplicate(A, 4)}
        ),
        [
            18,
            6,
            [*KEY[:3]],
            [b"t", [[A, b"g"]], [[4, [[A, b"h"]]]], 0],
            commands.put("c", "a", DOCUMENT, idempotency=KEY),
        ],
    ),
    (
        commands.take_claims(ClaimTableRef("c", 1, 2), b"t", [ClaimUpdate(b"k", A, [(A, b"s")])]),
        [106, 6, None, "c", 1, 2, b"t", [[b"k", A, [[A, b"s"]], []]], False],
    ),
    (commands.revoke_claims(ClaimTableRef("c", 1, 2), [(b"k", A, b"t")]), [107, 6, None, "c", 1, 2, [[b"k", A, b"t"]]]),
    (commands.fail_index(ClaimTableRef("c", 1, 2), "why"), [108, 6, None, "c", 1, 2, "why"]),
    (resharding.place_keys(GroupId(9), is_late=False), [110, 6, None, 9, False]),
    (bind("c", "of", {A: 7}), [109, 6, None, "c", "of", {A: 7}]),
    (revoke_ids(Route("c", "of", {}), {1: 5}, [A]), [111, 7, None, ["c", "of", {}, 0, None], [[1, 5]], [A], []]),
    (rebind(Route("c", "of", {}), [(A, 5, None)], 9), [114, 7, None, ["c", "of", {}, 0, None], [[A, 5, None]], 9]),
    (wrap_with_move(commands.delete("c", "a"), b"t"), [26, 7, None, b"t", commands.delete("c", "a")]),
    (
        wrap_with_routes(commands.delete("c", "a"), [Route("c", "of", {A: 7}, 1)]),
        [25, 6, None, [["c", "of", {A: 7}, 1, None]], commands.delete("c", "a")],
    ),
    (
        wrap_with_author(commands.delete("c", "a"), "ada", "fix"),
        [27, 7, None, ["ada", "fix"], commands.delete("c", "a")],
    ),
    (commands.set_changes(commands.ChangesAction.KEEP, history=True), [40, 7, None, 1, None, None, True]),
    (commands.drop_database("d", attempt="a"), [67, 6, None, "d", "a"]),
    (resharding.store_copied_documents(1, [2], [3], b"s"), [103, 6, None, 1, [2], [3], b"s"]),
    (resharding.begin_filling(HashRange(0, 8), [5]), [96, 6, None, 0, 7, [5]]),
    (set_shard_schema(1, Index(7), 4, [], []), [97, 6, None, 1, 7, 4, [], []]),
    (resharding.update_shard_schema(1, Index(7), None, 4, [0], [], []), [104, 6, None, 1, 7, None, 4, [0], [], []]),
    (resharding.open_shard([[7]], 2, [("c", 3)]), [98, 6, None, [[7]], 2, [["c", 3]]]),
    (resharding.freeze(2), [99, 6, None, 2]),
    (resharding.thaw(2), [100, 6, None, 2, False]),
    (resharding.retire(2, 1), [101, 6, None, 2, 1]),
    (resharding.look_up_outcome(KEY), [102, 6, [*KEY[:3]], None]),
    (resharding.begin_split(GroupId(3), 0, [(["n"], NodeId("n"))], 9), [87, 6, None, 3, 0, [[["n"], "n"]], 9, ""]),
    (resharding.advance_split(GroupId(3), 2, "frozen"), [88, 6, None, 3, 2, "frozen", ""]),
    (resharding.end_split(GroupId(3), 2, [7], [4], ended_ms=5, keep_ms=6), [89, 6, None, 3, 2, [7], [4], 5, 6]),
    (resharding.set_auto_split(GroupId(3), is_auto=True), [90, 6, None, 3, True]),
    (resharding.queue_split(GroupId(3), 2, 4), [125, 6, None, 3, 2, 4]),
    (resharding.forget_layout(GroupId(3), 0), [91, 6, None, 3, 0]),
    (resharding.archive_layout(GroupId(3), 0, 9), [95, 6, None, 3, 0, 9]),
    (
        resharding.archive_records(0, GroupId(3), b"a", [b"pairs", b"b", 9, [1, 2, 3, 4]]),
        [120, 6, None, 0, 3, b"a", b"pairs", b"b", 9, [1, 2, 3, 4]],
    ),
    (resharding.look_up_archived_outcome(0, GroupId(3), "k", b"f"), [121, 6, None, 0, 3, "k", b"f"]),
    (resharding.drop_archive(1), [122, 6, None, 1]),
    (commands.store_piece(2, b"abc", 9), [112, 6, None, 2, b"abc", 9]),
    (commands.assemble(9), [113, 6, None, 9]),
    (commands.begin_epoch(9), [50, 6, None, 9]),
    (commands.assign_shard_role(None), [42, 6, None, None, None]),
    (commands.assign_shard_role(HashRange(1 << 63, 1 << 64)), [42, 6, None, 1 << 63, (1 << 64) - 1]),
    (
        commands.align_collections(Index(7), [("c", (1, 5, b"{}", [b"i"], False)), ("d", None)]),
        [43, 6, None, 7, [["c", [1, 5, b"{}", [b"i"], False]], ["d", None]]],
    ),
    (commands.settle_collections(Index(7), ["c"]), [44, 6, None, 7, ["c"]]),
    (commands.register_idempotency_key(3, KEY, is_deletion=True), [45, 6, ["k", b"f" * 16, 7], 3, True]),
    (commands.register_idempotency_key(3, KEY), [45, 6, ["k", b"f" * 16, 7], 3]),
    (
        commands.create_database(
            "d", {"parts": 1}, replicas=["n"], preferred_leader=NodeId("n"), parts=[(["n"], NodeId("n"))]
        ),
        [66, 6, None, "d", b'{"parts":1}', ["n"], "n", 3, [[["n"], "n"]], NODE_GROUPS_MAX],
    ),
    (commands.open_database("d", GroupId(3)), [81, 6, None, "d", 3]),
    (commands.rename_database("d", "e"), [80, 6, None, "d", "e"]),
    (commands.set_backup("d", "s3://b", {"b": 1, "a": 2}), [82, 6, None, "d", "s3://b", b'{"a":2,"b":1}']),
    (commands.record_backup_status("d", 9, {"until_ms": 8}), [83, 6, None, "d", 9, b'{"until_ms":8}']),
    (commands.record_restore_progress("d", {"b": 1, "a": 2}), [84, 6, None, "d", b'{"a":2,"b":1}']),
    (commands.raise_cluster_version(2), [75, 2, None, 2]),
    (
        commands.set_user("u", keys=PasswordKeys(b"s", 9, b"k", b"v"), roles=["root"], grants=b"[]", must_exist=False),
        [76, 6, None, "u", [b"s", 9, b"k", b"v"], ["root"], b"[]", False, False],
    ),
    (commands.change_roles("u", granted=["a"], revoked=["b"]), [86, 6, None, "u", ["a"], ["b"]]),
    (commands.set_role("r", b"[]"), [77, 6, None, "r", b"[]", False]),
    (commands.add_token("t", "u", b"h", roles=None, expires_ms=9), [78, 6, None, "t", "u", b"h", None, 9]),
    (
        commands.set_issuer("i", Issuer("u", ("a",), ("r",), Quota(None, 1, 2), Quota(None, 3, 4))),
        [123, 6, None, "i", ["u", ["a"], ["r"], [None, 1, 2], [None, 3, 4], []], False],
    ),
    (commands.set_ban("i", "s", is_banned=True), [119, 6, None, "i", "s", True]),
    (
        commands.set_issuer_keys("i", [PublicKey("d", "k", ("ES256",), b"{}")], expected=7),
        [124, 6, None, "i", [["d", "k", ["ES256"], b"{}"]], 7],
    ),
    (commands.drop_access(AccessKind.ISSUER, "i"), [79, 6, None, 3, "i"]),
    (commands.drop_access(AccessKind.TOKEN, "t"), [79, 6, None, 2, "t"]),
]


@pytest.mark.parametrize(("encoded", "fields"), EXAMPLES)
def test_command_is_an_array_that_begins_with_op_and_level(encoded, fields) -> None:
    assert msgpack.unpackb(encoded) == fields
    assert commands.is_supported(encoded)


def test_every_op_has_an_encoder_with_an_example() -> None:
    assert {fields[0] for _, fields in EXAMPLES} == set(Op)


def test_op_numbers_are_unique() -> None:
    assert len(Op.__members__) == len(Op)


def test_decoding_names_every_encoded_field() -> None:
    for command, _ in EXAMPLES:
        decoded, array = decode(command), msgpack.unpackb(command, use_list=False)
        named = decoded._asdict()
        if named.get("session") == b"":
            del named["session"]
            if not named["skips_missing"]:
                del named["skips_missing"]
        assert tuple(named.values())[: len(array)] == array
        assert decoded._fields == OPS[decoded.op].fields


@pytest.mark.parametrize(("skips_missing", "session"), [(False, b""), (True, b""), (False, b"s")])
def test_fields_after_the_optional_ones_of_a_transaction_keep_their_names(
    session: bytes, *, skips_missing: bool
) -> None:
    share = commands.ParticipantShare(numbers=((1,), (2,)), skips_missing=skips_missing, session=session)
    decided = commands.decide(b"t", share, groups=[GroupId(7)], idempotency=Idempotency("k", b"f", 1))
    timed = commands.decide(b"t", share, prepared_ms=5, idempotency=Idempotency("k", b"f", 1))
    for command in map(decode, (commands.prepare(b"t", share), decided, timed)):
        assert (command.skips_missing, command.transaction, command.numbers) == (skips_missing, b"t", ((1,), (2,)))
        assert command.session == session
    assert commands.is_supported(decided)
    assert (decode(decided).groups, decode(decided).refusal) == ((7,), None)


@pytest.mark.parametrize("fields", [("c", A), ("c", A, b"{}", 7)])
def test_command_with_the_wrong_number_of_fields_is_not_decoded(fields: tuple[object, ...]) -> None:
    with pytest.raises(TypeError):
        command_from_array((Op.PUT, 1, None, *fields))


def fields_read_by(handler: object) -> set[str]:
    """Return the attributes of `command` that are read by a handler, or by any handler that it wraps."""
    handler = getattr(handler, "func", handler)
    if not inspect.isfunction(handler):
        return set()
    wrapped = [cell.cell_contents for cell in handler.__closure__ or ()]
    return set(re.findall(r"(?<![\w.])command\.([a-z]\w*)", inspect.getsource(handler))).union(
        *map(fields_read_by, wrapped)
    )


def test_handlers_read_only_fields_that_their_op_declares() -> None:
    # This needs a test, because the type checker does not know the field names.
    assert fields_read_by(CATALOG_HANDLERS[Op.FORGET_LAYOUT]) == {"group", "layout"}
    for op in Op:
        for handler in DATABASE_HANDLERS.get(op) or [CATALOG_HANDLERS[op]]:
            assert fields_read_by(handler) <= set(op.fields), op


def test_every_op_has_a_handler_in_the_one_machine_that_applies_it() -> None:
    of_the_catalog = {op for op in Op if OpTrait.CATALOG in op.row.traits}
    assert CATALOG_HANDLERS.keys() == of_the_catalog
    assert DATABASE_HANDLERS.keys() == set(Op) - of_the_catalog


def test_op_number_range_determines_its_kind() -> None:
    for op in Op:
        is_of_catalog = 64 <= op < 96 or op == 119 or 123 <= op < 126
        assert (OpTrait.WRITES in op.row.traits, OpTrait.CATALOG in op.row.traits) == (op < 32, is_of_catalog), op


def test_a_write_names_its_documents_unless_the_handlers_of_other_ops_do_its_work() -> None:
    unnamed = {op for op in Op if OpTrait.WRITES in op.row.traits and op.row.documents is None}
    assert unnamed == {Op.AUTHORED, Op.GUARDED, Op.PUT_MANY, Op.PERMITTED, Op.FOLLOWING, Op.ROUTED, Op.MOVE}


def test_op_spec_extracts_the_documents_and_collections_of_a_command() -> None:
    for command, _ in EXAMPLES:
        row, decoded = OPS[command[1]].row, decode(command)
        if row.documents is not None:
            assert set(row.documents(decoded)) <= {("c", A), ("d", A), ("e", A)}
            assert row.documents(decoded) or command[1] in (Op.DECIDE, Op.DECIDE_GROUP)
        if row.collections is not None:
            names = ["c", "d"] if command[1] in (Op.ALIGN, Op.RENAME_COLLECTION) else ["c"]
            assert list(row.collections(decoded)) == names


def test_op_spec_marks_the_key_or_hash_field_as_secret() -> None:
    rows = [(OPS[fields[0]].row, fields) for _, fields in EXAMPLES]
    secrets = {
        row.number: getattr(command_from_array(fields), row.secret) for row, fields in rows if row.secret is not None
    }
    assert secrets == {Op.INITIALISE: b"k" * 32, Op.SET_USER: [b"s", 9, b"k", b"v"], Op.ADD_TOKEN: b"h"}


@pytest.mark.usual_cases(4)
@pytest.mark.parametrize("count", [0, 1, 15, 16, 300, 70_000])
def test_batch_is_an_array_of_the_commands(count) -> None:
    command = commands.drop_collection("c")
    for level in range(SERVED_VERSION_MIN, CLUSTER_VERSION_MAX + 1):
        assert msgpack.unpackb(commands.encode_batch([command] * count, level)) == [[33, level, None, "c"]] * count


def test_batched_commands_carry_the_cluster_version_or_the_higher_one_they_need() -> None:
    drop, raised = commands.drop_collection("c"), commands.raise_cluster_version(CLUSTER_VERSION_MAX)
    levels = [
        command[1] for command in msgpack.unpackb(commands.encode_batch([drop, raised, drop], SERVED_VERSION_MIN))
    ]
    assert levels == [SERVED_VERSION_MIN, CLUSTER_VERSION_MAX, SERVED_VERSION_MIN]


def test_command_needing_a_higher_cluster_version_is_rejected_with_a_remedy() -> None:
    command = stamp(commands.drop_collection("c"), CLUSTER_VERSION_MAX)
    commands.check_proposable(command, CLUSTER_VERSION_MAX)
    told = (
        f"needs cluster version {CLUSTER_VERSION_MAX}, .* has {CLUSTER_VERSION_MAX - 1}: "
        ".* `raftdoc cluster finish-upgrade`"
    )
    with pytest.raises(UpgradeUnfinished, match=told):
        commands.check_proposable(command, CLUSTER_VERSION_MAX - 1)


def test_command_too_large_to_replicate_is_rejected_before_it_enters_the_log() -> None:
    command = commands.create("c", "id", b" " * COMMAND_BYTES_MAX)
    with pytest.raises(TooLarge, match=str(COMMAND_BYTES_MAX)):
        commands.check_proposable(command, CLUSTER_VERSION_MAX)


def test_wrapper_needs_the_version_of_its_inner_command() -> None:
    inner = stamp(commands.put("c", "a", DOCUMENT), CLUSTER_VERSION_MAX)
    wrappers = (
        commands.wrap_with_guards(inner, lambda _: b"{}"),
        commands.wrap_with_fence(inner, "a"),
        commands.wrap_with_permits(inner, b"t", [], {}),
        commands.wrap_following(inner, commands.PreviousChunk("j", 128, BulkMode.ORDERED)),
    )
    assert {wrapper[2] for wrapper in wrappers} == {CLUSTER_VERSION_MAX}


def test_raise_level_command_is_accepted_below_its_own_cluster_version() -> None:
    commands.check_proposable(commands.raise_cluster_version(CLUSTER_VERSION_MAX), CLUSTER_VERSION_MAX - 1)


@pytest.mark.parametrize(
    "command",
    [b"", b"\x94", b"\x94\x01", b"\x94\x7f\x01\xc0", b"\x94\x01%c\xc0" % (CLUSTER_VERSION_MAX + 1), b"\xc0\x01\x01"],
)
def test_command_of_another_version_is_not_known(command) -> None:
    assert not commands.is_supported(command)


@pytest.mark.parametrize("atomic", [True, False])
def test_number_of_documents_of_a_command_is_bounded(atomic) -> None:
    with pytest.raises(TooLarge, match="16384 documents"):
        commands.create_many("c", [("a", DOCUMENT)] * (commands.CREATE_MANY_ITEMS_MAX + 1), atomic=atomic)


def test_bulk_size_is_read_without_decoding_the_command() -> None:
    items = [(f"d{k}", b'{"_id":"d%d"}' % k) for k in range(300)]
    steps = [update_steps.update_step(id_key(id)) for id, _ in items]
    change = update_steps.encode_change(update_steps.ChangeKind.UPDATE, {"$inc": {"n": 1}})
    assert commands.bulk_size(commands.create_many("orders", items, atomic=True)) == (("orders",), 300)
    many = commands.write_many("orders", steps, [change], mode=update_steps.BulkMode.ATOMIC)
    assert commands.bulk_size(many) == (("orders",), 300)
    assert commands.bulk_size(commands.write_many("orders", [], mode=update_steps.BulkMode.UNORDERED)) == (
        ("orders",),
        0,
    )
    both = commands.transaction(
        [("stock", checks.revision_check(A, 0))], [("orders", step) for step in steps], [change]
    )
    assert commands.bulk_size(both) == (["stock", "orders"], 300)


def test_command_with_the_most_fields_is_still_recognized() -> None:
    """A longer array would get a longer msgpack header, and then the op would no longer be the second byte."""
    key = Idempotency("k", b"f" * 16, 7)
    command = commands.decide(b"t" * 16, commands.ParticipantShare(skips_missing=True), idempotency=key)
    assert msgpack.unpackb(command)[9:11] == [True, b"t" * 16]
    assert commands.is_supported(command)


@pytest.mark.parametrize("options", [{}, {"skips_missing": True}, {"session": b"s"}])
def test_a_decoded_transaction_is_encoded_again_to_the_same_bytes(options):
    command = commands.transaction([], [], **options)
    assert reencode_transaction(decode(command)) == command
