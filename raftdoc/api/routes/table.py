"""The list of all resources, and the tables derived from it. Only routes declared here exist."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any, Final, NamedTuple, TypeVar

from raftdoc.api.operation import Operation, declared_operations
from raftdoc.api.protocol.exchange import Handler
from raftdoc.api.routes import (
    access,
    backups,
    batch,
    bulk,
    bulk_writes,
    cluster,
    collections,
    databases,
    diagnostics,
    documents,
    dry_runs,
    feeds,
    files,
    history,
    imports,
    indexes,
    issuers,
    live,
    members,
    node,
    page,
    patches,
    queries,
    request_statuses,
    sequences,
    transactions,
    updates,
)
from raftdoc.api.routes.dependencies import RouteDependencies
from raftdoc.api.routes.openapi_schemas import COMMON_PARAMETERS, COMMON_SCHEMAS, Parameter, Schema


class ResourceDeclaration(NamedTuple):
    """The declarations of one resource's module."""

    resource: type[Any]
    """A class that takes `RouteDependencies`. Each of its handlers is decorated with an `Operation`."""
    schemas: Mapping[str, Schema] = {}
    parameters: Mapping[str, Parameter] = {}


RESOURCES: Final = (
    ResourceDeclaration(node.NodeRoutes, node.SCHEMAS),
    ResourceDeclaration(databases.DatabaseRoutes, databases.SCHEMAS, databases.PARAMETERS),
    ResourceDeclaration(collections.CollectionRoutes, collections.SCHEMAS),
    ResourceDeclaration(documents.DocumentRoutes, documents.SCHEMAS, documents.PARAMETERS),
    ResourceDeclaration(bulk.InsertRoutes, bulk.SCHEMAS),
    ResourceDeclaration(patches.PatchRoutes, patches.SCHEMAS),
    ResourceDeclaration(updates.UpdateRoutes, updates.SCHEMAS),
    ResourceDeclaration(bulk_writes.BulkWriteRoutes, bulk_writes.SCHEMAS, bulk_writes.PARAMETERS),
    ResourceDeclaration(imports.ImportRoutes, imports.SCHEMAS, imports.PARAMETERS),
    ResourceDeclaration(batch.BatchRoutes, batch.SCHEMAS),
    ResourceDeclaration(sequences.SequenceRoutes, sequences.SCHEMAS),
    ResourceDeclaration(transactions.TransactionRoutes, transactions.SCHEMAS),
    ResourceDeclaration(request_statuses.RequestStatusRoutes, request_statuses.SCHEMAS),
    ResourceDeclaration(queries.QueryRoutes, queries.SCHEMAS, queries.PARAMETERS),
    ResourceDeclaration(dry_runs.DryRunRoutes, dry_runs.SCHEMAS),
    ResourceDeclaration(indexes.IndexRoutes, indexes.SCHEMAS, indexes.PARAMETERS),
    ResourceDeclaration(feeds.FeedRoutes, feeds.SCHEMAS, feeds.PARAMETERS),
    ResourceDeclaration(history.HistoryRoutes, history.SCHEMAS),
    ResourceDeclaration(live.LiveRoutes, live.SCHEMAS),
    ResourceDeclaration(files.FileRoutes, files.SCHEMAS, files.PARAMETERS),
    ResourceDeclaration(cluster.ClusterRoutes, cluster.SCHEMAS),
    ResourceDeclaration(members.MemberRoutes, members.SCHEMAS),
    ResourceDeclaration(access.AccessRoutes, access.SCHEMAS),
    ResourceDeclaration(issuers.IssuerRoutes, issuers.SCHEMAS),
    ResourceDeclaration(backups.BackupRoutes, backups.SCHEMAS),
    ResourceDeclaration(diagnostics.DiagnosticsRoutes, diagnostics.SCHEMAS, diagnostics.PARAMETERS),
    ResourceDeclaration(page.AdminPageRoutes),
)

T = TypeVar("T")


def _merge_disjoint(*tables: Mapping[str, T]) -> dict[str, T]:
    merged: dict[str, T] = {}
    for table in tables:
        assert merged.keys().isdisjoint(table), f"declared twice: {merged.keys() & table.keys()}"
        merged |= table
    return merged


OPERATIONS: Final = tuple(operation for each in RESOURCES for operation, _ in declared_operations(each.resource))
ROUTE_SCHEMAS: Final = _merge_disjoint(COMMON_SCHEMAS, *(each.schemas for each in RESOURCES))
QUERY_PARAMETERS: Final = _merge_disjoint(COMMON_PARAMETERS, *(each.parameters for each in RESOURCES))


class Routes:
    """The resources of one server."""

    def __init__(self, dependencies: RouteDependencies) -> None:
        resources = {each.resource: each.resource(dependencies) for each in RESOURCES}
        self.handlers: list[tuple[Operation, Handler]] = [
            (operation, getattr(resource, name))
            for cls, resource in resources.items()
            for operation, name in declared_operations(cls)
        ]
        self.feeds: feeds.FeedRoutes = resources[feeds.FeedRoutes]
