"""Tells before its commit that a transaction has read what has changed since. This only reads the change log.

A yes means that the commit would be refused. A no promises nothing.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from contextlib import closing
from typing import Any

from raftdoc.database.calls.values import OUTDATED
from raftdoc.database.queries import Queries
from raftdoc.database.reads import Reads
from raftdoc.database.requests import Request
from raftdoc.database.road import Road
from raftdoc.database.together import together
from raftdoc.database.transactions.asked import TransactionCheck
from raftdoc.database.transactions.transactions import permitted_check
from raftdoc.ids import GroupId, Index
from raftdoc.statemachine.database_machine import DatabaseMachine


class EarlyChecks:
    def __init__(self, road: Road, reads: Reads, queries: Queries) -> None:
        self._road = road
        self._reads = reads
        self._queries = queries
        road.open(OUTDATED, self._are_outdated_here)

    async def are_outdated(
        self, read: Request, database: str, checks: Sequence[TransactionCheck], passed: Mapping[GroupId, Index]
    ) -> bool:
        """Return whether a check of a query fails in one of the groups that have just answered `read`.

        `passed` has the index of each group up to which the checks are known to hold.
        """
        reached = dict(read.indexes)
        asked: dict[GroupId, list[tuple[str, bytes | None, Index]]] = {}
        for check in checks:
            _, condition, since = permitted_check(read, database, check).check
            for group, index in since:
                after = max(index, passed.get(group, 0))
                if after < reached.get(group, 0):
                    asked.setdefault(group, []).append((check.collection, condition, after))
        own = self._road.own_request(read.deadline_ns)
        answers = await together(self._road.do_in(group, OUTDATED, own, database, asked[group]) for group in asked)
        return any(answers)

    async def _are_outdated_here(self, request: Request, database: str, reads: Sequence[Sequence[Any]]) -> bool:
        with closing(await self._reads.pinned(request, database, DatabaseMachine.draft)) as draft:
            return await self._queries.aside(draft.has_changed, reads)
