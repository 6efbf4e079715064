"""Gives a new index the default collation of its collection, and checks that all nodes can build it."""

from __future__ import annotations

from collections.abc import Mapping
from contextlib import suppress
from typing import Any

from raftdoc.cluster.diagnostics.libraries import check_library
from raftdoc.cluster.diagnostics.nodes import DiagnosticsFanOut
from raftdoc.cluster.diagnostics.tables import COMPACT_LOG_TOPIC, common_tables_version
from raftdoc.cluster.services import NodeServices
from raftdoc.database.default_collations import DefaultCollations
from raftdoc.database.indexes.segmentation import IndexSegmentation
from raftdoc.database.rpcs import INDEXES
from raftdoc.errors import CollationTablesDiffer, NotFound
from raftdoc.levels import Feature
from raftdoc.query.indexes.definition import IndexDefinition
from raftdoc.query.indexes.kinds import parse_index_definition
from raftdoc.query.indexes.ordered import has_array_position
from raftdoc.routing.requests import Request


class IndexCollations:
    def __init__(
        self,
        services: NodeServices,
        nodes: DiagnosticsFanOut,
        defaults: DefaultCollations,
        segmentation: IndexSegmentation,
    ) -> None:
        self._directory = services.directory
        self._dispatcher = services.dispatcher
        self._nodes = nodes
        self._defaults = defaults
        self._segmentation = segmentation

    async def get_tables_version(self, request: Request) -> str:
        """Return the version of the collation tables for a new build.

        Raises CollationTablesDiffer if the nodes disagree.
        """
        return await common_tables_version(self._nodes, request)

    async def get_id_tables(self, request: Request, database: str, name: str, options: Mapping[str, Any]) -> str | None:
        """Return the `tables` for `commands.create_collection`. Raises the same errors as `get_tables_version`."""
        if "collation" not in options or "view_on" in options:
            return None
        try:
            return await self.get_tables_version(request)
        except CollationTablesDiffer:
            # Applications create their collections at every start, even during an upgrade.
            if await self._defaults.get_default(request, database, name) is None:
                raise
            return None

    async def truncate_logs(self, request: Request) -> None:
        """Make the nodes truncate the log entries that were applied with earlier collation tables."""
        await self._nodes.query_all(request, COMPACT_LOG_TOPIC)

    async def resolve_definition(
        self, request: Request, database: str, collection: str, specification: Mapping[str, Any], pointer: str = ""
    ) -> IndexDefinition:
        """Return the definition of a new index. Also raises the errors of `parse_index_definition`.

        Raises:
            CollationTablesDiffer: the index has a collation, and the nodes would compute different keys.
            LibraryMissing: the index needs a library that a node lacks.
        """
        # A restore or a copy may send `tables` (the ICU version) and `positional`. They describe how the source cluster
        # built its index entries. Ignore them, because this cluster builds its own entries.
        asked = {name: value for name, value in specification.items() if name not in ("tables", "positional")}
        asked = await self._segmentation.resolve(request, database, collection, asked, pointer)
        definition = parse_index_definition(asked, pointer)
        if has_array_position(definition) and self._directory.cluster_version >= Feature.POSITIONAL_INDEXES:
            asked["positional"] = True
            definition = parse_index_definition(asked, pointer)
        if (library := definition.kind.library) is not None:
            await check_library(self._nodes, request, library)
        if definition.is_atlas_search:
            # As in Atlas, a search index ignores the default collation.
            return definition
        if definition.collation is None:
            default = await self._defaults.get_default(request, database, collection)
            if default is None or definition.is_simple_by_choice:
                return definition._replace(is_simple_by_choice=default is not None)
            definition = parse_index_definition(asked | {"collation": default}, pointer)
        try:
            definition = definition._replace(tables=await self.get_tables_version(request))
        except CollationTablesDiffer:
            # Accept a request for an existing suspended index: applications create their indexes at every start, even
            # during an upgrade.
            if not await self._is_suspended(request, database, collection, definition):
                raise
        # Parse again: with `get_tables_version` added, the definition must still fit the size limit that the state
        # machine checks.
        return parse_index_definition(definition.to_specification(), pointer)

    async def _is_suspended(self, request: Request, database: str, collection: str, wanted: IndexDefinition) -> bool:
        with suppress(NotFound):
            statuses = await self._dispatcher.dispatch(INDEXES, request.subrequest(), database, collection)
            known = [status.info.definition for status in statuses]
            return any(each.is_suspended and each.is_same_index(wanted) for each in known)
        return False
