"""explain: the plan of a query in MongoDB's format, together with raftdoc's own description."""

from __future__ import annotations

import sys
from collections.abc import Callable, Mapping
from contextlib import aclosing
from dataclasses import replace
from types import MappingProxyType
from typing import Any, Final

from raftdoc.access.grants import Verb
from raftdoc.auth.permissions import filter_of
from raftdoc.database.database import Database
from raftdoc.errors import NotFound
from raftdoc.errors.mongo_codes import TYPE_MISMATCH
from raftdoc.gateway.protocol.failures import NOT_SUPPORTED, CommandRefused
from raftdoc.gateway.protocol.framing import Body
from raftdoc.gateway.reads.cursors import BATCH_BYTES, FIRST_BATCH
from raftdoc.gateway.request.command import Command, Row, shown_bson
from raftdoc.gateway.request.hints import Hints, in_order
from raftdoc.limits import LIST_LIMIT_MAX
from raftdoc.query.reads import answers, requests
from raftdoc.query.reads.answers import Answer, Stats, Work
from raftdoc.query.reads.paging import NO_LIMIT, Paging
from raftdoc.query.reads.prepared import PreparedRead
from raftdoc.query.reads.requests import Query, ReadRequest

STAGES: Final[Mapping[str, str]] = MappingProxyType({"scan": "COLLSCAN", "ids": "IDHACK", "index": "IXSCAN"})
"""MongoDB's stage names, by the `access` of a plan."""
FIND_MEMBERS: Final = ("filter", "sort", "projection", "skip")


class Explains:
    def __init__(self, database: Database) -> None:
        self._database = database
        self._hints = Hints(database)

    def rows(self) -> Mapping[str, Row]:
        return {"explain": Row(self.explain, frozenset({"verbosity"}), does=(Verb.READ,))}

    async def explain(self, command: Command) -> Body:
        # A long query must not run to its end if the client asks only for the plan.
        has_costs = command.body.get("verbosity") != "queryPlanner"
        explained = await self._explain(command, is_whole=has_costs)
        return {name: value for name, value in explained.items() if has_costs or name != "executionStats"}

    async def _explain(self, command: Command, *, is_whole: bool) -> Body:
        asked = command.body[command.name]
        if not isinstance(asked, dict):
            raise CommandRefused(f"explain must have a command, not {shown_bson(asked)}", TYPE_MISMATCH)
        inner = command.about(asked)
        if not inner.collation().is_simple:
            raise CommandRefused("a query with a collation cannot be explained", NOT_SUPPORTED)
        collection = inner.collection()
        # The collection is in the nested command, so the dispatcher has not checked the privileges for it.
        is_hidden = filter_of(command.request, Verb.READ, command.database, collection) is not None
        body = {**_query(inner), **await self._hint(inner, collection)}
        if inner.name == "find" and "sort" not in body and (order := await self._hints.sort(inner, collection)):
            body["sort"] = order
        try:
            found = await self._run(
                inner, await self._parsed(command, requests.parse_explain, body), answers.explain_work
            )
            returned, costs = found.members["returned"], [found.stats]
            if is_whole and inner.name != "aggregate":
                # That was only one page of documents.
                returned, costs = await self._run_whole(inner, body)
        except NotFound:
            return _explained(inner.namespace(collection), {"stage": "EOF"}, [], 0, 0, 0)
        if is_hidden:
            # The plan and the costs would reveal documents that the caller must not see.
            stats = {"executionSuccess": True, "nReturned": returned}
            planner = {"namespace": inner.namespace(collection), "winningPlan": {}, "rejectedPlans": []}
            return {"queryPlanner": planner, "executionStats": stats, "ok": 1.0}
        return _explained(
            inner.namespace(collection),
            _shown(found.members["plan"]),
            [*map(_shown, found.members["rejected"])],
            returned,
            sum(cost.keys_examined for cost in costs),
            sum(cost.documents_examined for cost in costs),
        )

    async def _run_whole(self, command: Command, body: Body) -> tuple[int, list[Stats]]:
        """Run a find, a count or a distinct. Return the number of its results, and what each of its queries cost."""
        if command.name == "distinct":
            asked = await self._parsed(command, requests.parse_distinct, {**body, "field": command.json("key")})
            different = await self._run(command, asked, answers.distinct_work)
            return len(different.members["values"]), [different.stats]
        limit = command.integer("limit", 0) or sys.maxsize
        if command.name == "count":
            counted = await self._run(
                command, await self._parsed(command, requests.parse_count, body), answers.count_work
            )
            return min(limit, max(0, counted.members["count"] - command.integer("skip", 0))), [counted.stats]
        request = await self._parsed(command, requests.parse_find, body)
        query, returned, costs = requests.with_page_bytes(request.query, BATCH_BYTES), 0, []
        while True:
            work = PreparedRead.of(replace(request, query=query), answers.find_work)
            if query.sort is not None:
                paging = Paging(query.limit, BATCH_BYTES, min(limit - returned, NO_LIMIT))
                work = work.paged(paging, self._database.level)
            names = command.database, command.collection()
            page = await self._database.run_query(command.request, *names, work, max_time_ms=None)
            costs.append(page.stats)
            async with aclosing(self._database.results.pages(command.request, page)) as pages:
                async for documents in pages:
                    returned += len(documents)
                    if returned >= limit:
                        break
            if page.after is None or page.rest is not None or returned == limit:
                return returned, costs
            query = requests.go_on(query, page.after, limit=min(limit - returned, LIST_LIMIT_MAX))

    async def _parsed(
        self, command: Command, parse: Callable[[Body], ReadRequest[Query]], body: Body
    ) -> ReadRequest[Query]:
        return await self._database.aside_if_large(command.size, parse, body)

    async def _run(
        self, command: Command, request: ReadRequest[Query], work: Callable[[Query], Work[Answer]]
    ) -> Answer:
        return await self._database.run_query(
            command.request, command.database, command.collection(), PreparedRead.of(request, work), max_time_ms=None
        )

    async def _hint(self, command: Command, collection: str) -> Body:
        name = await self._hints.name(command, collection)
        return {} if name is None else {"hint": name}


def _explained(namespace: str, plan: Body, rejected: list[Body], returned: int, keys: int, documents: int) -> Body:
    return {
        "queryPlanner": {"namespace": namespace, "winningPlan": plan, "rejectedPlans": rejected},
        "executionStats": {
            "executionSuccess": True,
            "nReturned": returned,
            "totalKeysExamined": keys,
            "totalDocsExamined": documents,
        },
        "ok": 1.0,
    }


def _query(command: Command) -> Body:
    """Return the query of a command that reads, in raftdoc's form.

    Raises:
        CommandRefused: it is another command.
    """
    if command.name == "aggregate":
        return {"pipeline": command.json("pipeline")}
    if command.name in ("count", "distinct"):
        return {"filter": command.json("query") or {}}
    if command.name != "find":
        raise CommandRefused(f"{shown_bson(command.name)} cannot be explained", NOT_SUPPORTED)
    found = {name: command.json(name) for name in FIND_MEMBERS}
    found["sort"] = in_order(found["sort"], command.body.get("hint"))
    # The plan is chosen for the first batch.
    found["limit"] = min(command.integer("limit", 0) or FIRST_BATCH, FIRST_BATCH)
    return {name: value for name, value in found.items() if value}


def _shown(plan: dict[str, Any]) -> Body:
    stage = STAGES[plan["access"]]
    return {"stage": stage, **({"indexName": plan["index"]} if plan["access"] == "index" else {}), "raftdoc": plan}
