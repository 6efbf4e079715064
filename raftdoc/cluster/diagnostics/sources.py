"""Finds the collections that a request reads. A caller's rights on them determine what diagnostics disclose."""

from __future__ import annotations

from typing import Any, Final, NamedTuple

from raftdoc.access.caller import Caller
from raftdoc.access.grants import Verb
from raftdoc.access.rights import AllDocuments, Rights
from raftdoc.cluster.diagnostics.redaction import DisclosureLevel
from raftdoc.query.collections.views import iter_joined_collections, view_from_options
from raftdoc.query.pipeline_specs import has_write_stage, split_write_stage
from raftdoc.read_sets.dependencies import joined_collections
from raftdoc.routing.directory import ClusterDirectory
from raftdoc.routing.requests import Request
from raftdoc.statemachine.database_machine import DatabaseMachine

ANY_COLLECTION: Final = ""
"""Stands for collections that are not known by name. Only a right on the whole database covers it."""


class ReadSources(NamedTuple):
    """The database and collections that a request reads."""

    database: str | None
    collection: str | None
    """The collection or view that the request names."""
    others: frozenset[str]
    """The collections that the request reads through views and joins."""

    @classmethod
    def from_request(cls, request: Request, database: str | None, collection: str | None) -> ReadSources:
        """Return the sources of the request's most recent query. Its plan and costs depend only on these."""
        if request.report.last_read is None:
            return cls(database, collection, frozenset())
        source, pipeline = request.report.last_read
        return cls(database, collection, frozenset([source, *iter_joined_collections(pipeline or [])]))

    def with_query(
        self, directory: ClusterDirectory, query: dict[str, Any] | None, *, has_succeeded: bool
    ) -> ReadSources:
        """Add the collections that a query refers to, whether or not the request got as far as reading them.

        A request that fails early has not resolved its views, and a writing pipeline resolves them in separate steps.
        So the view definitions are taken from this node's replica. Without a local replica, any name could be a view of
        any collection.
        """
        if self.database is None or query is None:
            return self
        pipeline = query.get("pipeline")
        is_resolved = has_succeeded and not has_write_stage(pipeline)
        machine = primary_machine(directory, self.database)
        names = [
            *dict.fromkeys(
                [self.collection or ANY_COLLECTION, *joined_collections(pipeline), *_merge_targets(pipeline)]
            )
        ]
        for name in names:
            if machine is None or not machine.has_collection(name):
                below = [] if is_resolved else [ANY_COLLECTION]
            else:
                view = view_from_options(machine.collection(name).options) if machine.is_view(name) else None
                below = [] if view is None else view.source_names
            names += [each for each in dict.fromkeys(below) if each not in names]
        return self._replace(others=self.others.union(names))

    def disclosure(self, caller: Caller | None) -> DisclosureLevel:
        """Return what a caller may learn about the request: the lowest level that any of its sources allows."""
        if caller is None or self.database is None:
            return DisclosureLevel.VALUES
        if not caller.rights.can_see(self.database, self.collection):
            return DisclosureLevel.NOTHING
        names = self.others | {self.collection or ANY_COLLECTION}
        return min([_disclosure_of(caller.rights, self.database, name) for name in names])


def _disclosure_of(rights: Rights, database: str, collection: str) -> DisclosureLevel:
    permit = rights.get_permit(Verb.READ, database, collection)
    if isinstance(permit, AllDocuments):
        return DisclosureLevel.VALUES
    # A caller with a row filter can run queries, and their costs would reveal whether a hidden document has a value.
    if collection == ANY_COLLECTION:
        return DisclosureLevel.NAMES if rights.has_filters else DisclosureLevel.COSTS
    return DisclosureLevel.COSTS if permit is None and rights.can_see(database, collection) else DisclosureLevel.NAMES


def _merge_targets(pipeline: Any) -> list[str]:
    """Return the target of a final `$merge`, which also reads it. A non-string target may be in another database."""
    _, last = split_write_stage(pipeline)
    if last is None or "$merge" not in last:
        return []
    spec = last["$merge"]
    target = spec.get("into") if isinstance(spec, dict) else spec
    return [target if isinstance(target, str) else ANY_COLLECTION]


def primary_machine(directory: ClusterDirectory, database: str) -> DatabaseMachine | None:
    """Return the state machine that defines a database's collections, if this node has a replica of it."""
    record = directory.database_record(database)
    replica = None if record is None else directory.group_replica(record.group)
    machine = None if replica is None else replica.machine
    return machine if isinstance(machine, DatabaseMachine) and not machine.is_closed else None
