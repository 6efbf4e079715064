"""Diagnostics show the values of a request only to users who may read every collection that it reads.

The tests insert marker values at every position of sample requests, which makes many of the requests invalid. They then
search every diagnostic output for the markers.
"""

from __future__ import annotations

import asyncio
import io
import logging
import re
from collections.abc import AsyncIterator, Iterator
from dataclasses import dataclass
from random import Random
from typing import Any
from urllib.parse import quote, urlencode

import orjson
import pytest
import pytest_asyncio

from raftdoc.database.reads.queries import QueryRunner
from raftdoc.gateway.server import GatewayServer
from raftdoc.gateway.settings import GatewaySettings
from raftdoc.routing.directory import ClusterDirectory
from raftdoc.telemetry.log import TextFormatter
from raftdoc.telemetry.metrics import Registry
from tests.database.world import InProcessCluster
from tests.gateway.test_accounts import log_in
from tests.gateway.wire import WireClient

from .conftest import PASSWORD, SendHttpRequest

WORD, NUMBER = "m4rked", 918273645
VALUE = "<value>"
"""Placeholder for a literal value. In a literal, the keys of an object are user data too."""
HR = "/v1/dbs/hr/collections"
SLOW = "/v1/diagnostics/slow"
GRANTS = {
    "ops": [{"database": "hr", "verbs": ["schema"]}],
    "bob": [
        {"database": "hr", "collection": "pay", "verbs": {"read": {"filter": {"owner": "bob"}}}},
        *[{"database": "hr", "collection": name, "verbs": ["read"]} for name in ("v", "vv", "teams")],
    ],
    "eve": [{"database": "hr", "collection": name, "verbs": ["read"]} for name in ("pay", "v", "vv", "teams")],
}
FILTERS = [
    {"$or": [{"owner": VALUE}, {"salary": {"$gt": VALUE}}]},
    {"salary": {"$in": [VALUE], "$not": {"$eq": VALUE}}, "tags": {"$elemMatch": {"a": VALUE}}},
    {"$expr": {"$eq": ["$owner", {"$literal": VALUE}]}, "owner": {"$regex": "x"}, "$comment": VALUE},
]
JOIN = {"from": "pay", "as": "pay", "let": {"x": VALUE}, "pipeline": [{"$match": {"salary": VALUE}}]}
JOINS = [
    [{"$lookup": JOIN}],
    [{"$facet": {"all": [{"$unionWith": {"coll": "v", "pipeline": [{"$match": {"owner": VALUE}}]}}]}}],
    [{"$graphLookup": {"from": "vv", "startWith": VALUE, "connectFromField": "a", "connectToField": "b", "as": "c"}}],
]
STAGES = [{"$set": {"a": VALUE}}, {"$group": {"_id": VALUE, "n": {"$sum": VALUE}}}, {"$sort": {"n": 1}}, {"$skip": 1}]
OPTIONS = {"sort": {"salary": -1}, "projection": {"owner": 1}, "limit": 5, "hint": "salary_1"}


def marked_variants(part: Any, name: str = "") -> Iterator[Any]:
    """Yield copies of a request fragment, each with a marker in one position."""
    yield WORD
    if name not in ("limit", "$skip"):
        yield NUMBER
    if part == VALUE:
        yield from ({WORD: 1}, [[WORD]])
    elif isinstance(part, dict):
        for key, item in part.items():
            yield from ({**part, key: each} for each in marked_variants(item, key))
    elif isinstance(part, list):
        for position, item in enumerate(part):
            yield from ([*part[:position], each, *part[position + 1 :]] for each in marked_variants(item))


def marked_bodies(body: dict[str, Any]) -> list[dict[str, Any]]:
    return [each for each in marked_variants(body) if isinstance(each, dict)]


def has_marker(output: object) -> bool:
    return WORD in str(output) or str(NUMBER) in str(output)


@dataclass
class DiagnosticsHarness:
    ask: SendHttpRequest
    wires: dict[str, WireClient]
    log: io.StringIO

    async def command(self, user: str, /, **command: Any) -> Any:
        return await self.wires[user].command("hr", **command)

    async def profile_entries(self, user: str) -> list[Any]:
        found = (await self.command(user, find="system.profile", batchSize=1000))["cursor"]["firstBatch"]
        return [entry for entry in found if entry["ns"] != "hr.system.profile"]

    async def slow_requests(self, user: str) -> list[Any]:
        found = (await self.ask("GET", SLOW, by=user)).json()["requests"]
        return [entry for entry in found if entry["collection"] not in (None, "system.profile")]

    async def assert_no_markers(self, users: tuple[str, ...] = ("ops", "bob")) -> None:
        for user in users:
            for entry in (*await self.slow_requests(user), *await self.profile_entries(user)):
                assert not has_marker(entry), user
        for line in self.log.getvalue().splitlines():
            assert not has_marker(line)


@pytest.fixture
def log(caplog: pytest.LogCaptureFixture, monkeypatch: pytest.MonkeyPatch) -> Iterator[io.StringIO]:
    """Capture the node's log at debug level, with rate limiting disabled."""
    monkeypatch.setattr("raftdoc.api.protocol.refusals.LINES_PER_S_MAX", 10**6)
    monkeypatch.setattr("raftdoc.telemetry.log.RepeatSuppressor.should_log", lambda *_: True)
    caplog.set_level(logging.DEBUG, "raftdoc")
    handler = logging.StreamHandler(stream := io.StringIO())
    handler.setFormatter(TextFormatter())
    logging.getLogger("raftdoc").addHandler(handler)
    yield stream
    logging.getLogger("raftdoc").removeHandler(handler)


@pytest_asyncio.fixture
async def site(locked: SendHttpRequest, world: InProcessCluster, log: io.StringIO) -> AsyncIterator[DiagnosticsHarness]:
    """A deployment in which every request counts as slow and every command is profiled.

    `v` is a view of `pay`, and `vv` is a view of `v`.
    """
    for user, grants in GRANTS.items():
        settings = {"password": PASSWORD, "grants": [*grants, {"verbs": ["monitor"]}]}
        assert (await locked("PUT", f"/v1/users/{user}", settings, by="ada")).status == 201
    database = world.database("n1")
    gateway = GatewayServer(database, GatewaySettings(), Registry(), Random(1), world.members["n1"].fatal.append)
    await gateway.start("127.0.0.1", 0)
    site = DiagnosticsHarness(locked, {user: await log_in(gateway, user, PASSWORD) for user in ("ada", *GRANTS)}, log)
    pay = [{"_id": n, "owner": f"user{n}", "salary": n} for n in range(50)]
    for command in (
        {"insert": "pay", "documents": pay},
        {"insert": "teams", "documents": [{"_id": 1}]},
        {"createIndexes": "pay", "indexes": [{"key": {name: 1}, "name": f"{name}_1"} for name in ("owner", "salary")]},
        {"create": "v", "viewOn": "pay", "pipeline": []},
        {"create": "vv", "viewOn": "v", "pipeline": []},
        {"profile": 2},
    ):
        assert (await site.command("ada", **command))["ok"]
    database.diagnostics.slow.after_ns = 0
    yield site
    for wire in site.wires.values():
        await wire.close()
    await gateway.close(drain_s=1)


@pytest.mark.extended
@pytest.mark.parametrize("name", ["pay", "vv"])
async def test_no_value_of_an_http_request_leaks(site: DiagnosticsHarness, name: str) -> None:
    samples = [
        *[("query", {"filter": each}) for each in FILTERS],
        ("query", OPTIONS),
        ("aggregate", {"pipeline": STAGES}),
        ("distinct", {"field": "owner", "filter": {"owner": VALUE}}),
        ("update", {"filter": {"owner": VALUE}, "update": {"$set": {"a": VALUE}}}),
    ]
    for operation, sample in samples:
        for body in marked_bodies(sample):
            await site.ask("POST", f"{HR}/{name}/{operation}", body, by="ada")
        await site.assert_no_markers()
    for text in (WORD, orjson.dumps({"owner": WORD}).decode()):
        for parameter in ("filter", "sort", "limit", "cursor"):
            await site.ask("GET", f"{HR}/{name}/docs?{urlencode({parameter: text})}", by="ada")
        await site.ask("PUT", f"{HR}/{name}/docs/{quote(text)}", {"_id": NUMBER, "a": {"$date": WORD}}, by="ada")
    await site.assert_no_markers()
    assert has_marker(await site.slow_requests("eve"))
    assert all(event in site.log.getvalue() for event in ("slow request", "request refused"))


@pytest.mark.extended
@pytest.mark.parametrize("name", ["pay", "vv"])
async def test_no_value_of_a_mongodb_command_leaks(site: DiagnosticsHarness, name: str) -> None:
    samples = [
        *[("find", {"filter": each}) for each in FILTERS],
        ("find", {**OPTIONS, "comment": VALUE, "let": {"a": VALUE}, "collation": {"locale": "en"}}),
        ("aggregate", {"pipeline": STAGES, "cursor": {}}),
        ("aggregate", {"pipeline": [{"$match": {"owner": VALUE}}, {"$out": "copy"}], "cursor": {}}),
        ("count", {"query": {"owner": VALUE}}),
        ("update", {"updates": [{"q": {"owner": VALUE}, "u": {"$inc": {"owner": VALUE}}}]}),
        ("findAndModify", {"query": {"owner": VALUE}, "remove": True}),
        ("insert", {"documents": [{"_id": VALUE}, {"_id": VALUE}]}),
    ]
    for command, sample in samples:
        for body in marked_bodies(sample):
            await site.command("ada", **{command: name}, **body)
        await site.assert_no_markers()
        assert command == "insert" or has_marker(await site.profile_entries("eve"))


@pytest.mark.extended
async def test_no_value_of_a_join_leaks(site: DiagnosticsHarness) -> None:
    for pipeline in JOINS:
        for body in marked_bodies({"pipeline": pipeline}):
            await site.ask("POST", f"{HR}/teams/aggregate", body, by="ada")
            await site.command("ada", aggregate="teams", cursor={}, **body)
            # bob may read all of `teams`, so he is allowed to see the values if the marker has replaced the whole join.
            if re.search(rb'"(from|coll)":"(pay|v|vv)"', orjson.dumps(body)):
                assert not has_marker(
                    [(await site.slow_requests("bob"))[:2], (await site.profile_entries("bob"))[-1]]
                ), body
    await site.assert_no_markers(users=("ops",))


async def test_the_ranges_of_a_union_of_indexes_are_hidden(site: DiagnosticsHarness) -> None:
    await site.command("ada", find="pay", filter={"$or": [{"owner": WORD}, {"salary": NUMBER}]})
    ((full,), (redacted,)) = await site.slow_requests("eve"), await site.slow_requests("ops")
    assert has_marker(full["plan"]["branches"])
    assert [branch["index"] for branch in redacted["plan"]["branches"]] == ["owner_1", "salary_1"]
    await site.assert_no_markers()


@pytest.mark.parametrize(
    "command",
    [
        {"find": "vv", "filter": {"salary": 7}},
        {"aggregate": "teams", "pipeline": [{"$unionWith": "v"}], "cursor": {}},
        # This query is too long for diagnostics to store.
        {"aggregate": "teams", "pipeline": [{"$unionWith": "pay"}, {"$set": {"a": "x" * 5000}}], "cursor": {}},
    ],
)
async def test_a_row_filter_below_a_view_or_join_hides_the_costs(
    site: DiagnosticsHarness, monkeypatch: pytest.MonkeyPatch, command: dict[str, Any]
) -> None:
    finish, is_read, may_end = QueryRunner.run_steps, asyncio.Event(), asyncio.Event()

    async def finish_and_wait(*arguments: Any, **options: Any) -> Any:
        answer = await finish(*arguments, **options)
        monkeypatch.setattr(QueryRunner, "run_steps", finish)
        is_read.set()
        # A fast path gets its task at such a pause.
        await asyncio.sleep(0)
        await may_end.wait()
        return answer

    monkeypatch.setattr(QueryRunner, "run_steps", finish_and_wait)
    running = asyncio.ensure_future(site.command("ada", **command))
    await is_read.wait()
    counts: dict[str, list[int | None]] = {"bob": [], "eve": []}
    for user, seen in counts.items():
        listed = (await site.ask("GET", "/v1/diagnostics/requests", by=user)).json()["requests"]
        current = (await site.wires[user].command("admin", currentOp=1))["inprog"]
        seen += [each["docs_examined"] for each in listed if each["user"] == "ada"]
        seen += [each["docsExamined"] for each in current if each["effectiveUsers"][0]["user"] == "ada"]
    may_end.set()
    assert (await running)["ok"]
    for user, seen in counts.items():
        seen += [
            (await site.slow_requests(user))[0]["docs_examined"],
            (await site.profile_entries(user))[0].get("docsExamined"),
        ]
    assert counts["bob"] == [None] * 4
    assert len(counts["eve"]) == 4
    assert all(counts["eve"])


async def test_explain_shows_no_plan_if_a_joined_collection_has_a_row_filter(site: DiagnosticsHarness) -> None:
    body = {"pipeline": [{"$unionWith": "pay"}]}
    for user, has_plan in (("bob", False), ("eve", True)):
        over_http = (await site.ask("POST", f"{HR}/teams/explain", body, by=user)).json()
        by_driver = await site.command(user, explain={"aggregate": "teams", **body, "cursor": {}})
        assert (bool(over_http["plan"]), bool(by_driver["queryPlanner"]["winningPlan"])) == (has_plan, has_plan)


async def test_a_node_without_a_replica_assumes_that_a_failed_request_names_a_view(
    site: DiagnosticsHarness, monkeypatch: pytest.MonkeyPatch
) -> None:
    def find_no_replica(_directory: ClusterDirectory, _database: str) -> None:
        return None

    monkeypatch.setattr("raftdoc.cluster.diagnostics.sources.primary_machine", find_no_replica)
    assert (await site.command("ada", find="v", filter={"owner": WORD}))["ok"]
    assert not (await site.command("ada", find="v", filter={"owner": WORD, "$nonsense": 1}))["ok"]
    assert (await site.command("ada", aggregate="v", pipeline=[{"$set": {"a": WORD}}, {"$out": "w"}], cursor={}))["ok"]
    await site.assert_no_markers()
    assert [*map(has_marker, await site.profile_entries("eve"))] == [True, False, False]
    assert [*map(has_marker, await site.profile_entries("ada"))] == [True, True, True]


async def test_the_traceback_of_a_bug_has_no_values(site: DiagnosticsHarness, monkeypatch: pytest.MonkeyPatch) -> None:
    def fail(*_: object, **__: object) -> None:
        raise KeyError(WORD)

    with monkeypatch.context() as patch:
        patch.setattr(QueryRunner, "_run_slice", fail)
        assert (await site.ask("POST", f"{HR}/pay/query", {"filter": {"owner": WORD}}, by="ada")).status == 500
        with pytest.raises(asyncio.IncompleteReadError):
            await site.command("ada", find="pay", filter={"owner": WORD})
    assert site.log.getvalue().count("\nKeyError\n") == 2
    await site.assert_no_markers()
