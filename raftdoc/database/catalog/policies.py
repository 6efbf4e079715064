"""Changes the placement policy of a database, or the cluster's default. The replica scheduler does the moving."""

from __future__ import annotations

from raftdoc.cluster.services import NodeServices
from raftdoc.cluster.view import PlacementViewBuilder
from raftdoc.errors import InvalidRequest, NotFound
from raftdoc.ids import CATALOG_GROUP, GroupId
from raftdoc.placement import NO_POLICY, PlacementPolicy, PolicyChange, check_policy, explain_unmet_policy
from raftdoc.routing.outcomes import check_outcome, mark_errors_applied
from raftdoc.routing.requests import Request, RequestReport
from raftdoc.statemachine import commands
from raftdoc.statemachine.outcome import Outcome


class PlacementPolicies:
    def __init__(self, services: NodeServices, views: PlacementViewBuilder, replica_count: int) -> None:
        self._directory = services.directory
        self._router = services.router
        self._views = views
        self._replica_count = replica_count

    async def change(self, request: Request, database: str, change: PolicyChange) -> Outcome:
        """Change some fields of a database's policy.

        Raises:
            InvalidRequest: the nodes cannot meet the resulting policy.
        """
        await self._router.read_barrier(CATALOG_GROUP, request.deadline_ns)
        record = self._directory.database_record(database)
        if record is None:
            raise NotFound("database", database)
        request.check_bound_database(database, record.group)
        if (policy := record.policy.with_change(change)) != NO_POLICY:
            effective = policy.with_defaults(self._directory.catalog.default_policy)
            check_policy(effective, self._views.build_node_views().values(), record.replica_count)
        return check_outcome(await self._write(request, record.group, change), {"database": database})

    async def get_default(self, request: Request) -> PlacementPolicy:
        await self._router.catalog_barrier(request)
        return self._directory.catalog.default_policy

    async def change_default(self, request: Request, change: PolicyChange) -> tuple[Outcome, PlacementPolicy]:
        """Change some fields of the cluster's default, and so of every database that does not set them itself.

        Raises:
            InvalidRequest: the nodes cannot meet the new default, or could no longer meet the policy of a database.
        """
        default = (await self.get_default(request)).with_change(change)
        check_policy(default, self._views.build_node_views().values(), self._replica_count, pointer="")
        self._check_databases(default)
        outcome = check_outcome(await self._write(request, CATALOG_GROUP, change), {})
        with mark_errors_applied():
            return outcome, await self.get_default(request)

    def _check_databases(self, default: PlacementPolicy) -> None:
        """Reject a default that conflicts with the own policy of a database, unless that is unmet already."""
        # Databases with the same policy and replica count give the same result, so check one of each kind.
        kinds = {(each.policy, each.replica_count): each for each in self._directory.catalog.databases.values()}
        for record in kinds.values():
            view = self._views.build_partial_view([record.group])
            try:
                check_policy(record.policy.with_defaults(default), view.nodes.values(), record.replica_count)
            except InvalidRequest as error:
                if not explain_unmet_policy(view, view.groups[0]):
                    detail = f"with this default, the placement of {record.name} cannot be met: {error.detail}"
                    raise InvalidRequest(detail) from error

    async def _write(self, request: Request, group: GroupId, change: PolicyChange) -> Outcome:
        command = commands.change_policy(group, change, idempotency=request.idempotency)
        # `request` may be bound to a database, and the router would then reject a write to the catalog's group.
        sender = Request(request.deadline_ns, RequestReport(), caller=request.caller)
        has_key = request.idempotency is not None
        outcome = await self._router.write(CATALOG_GROUP, command, request.deadline_ns, has_key=has_key, request=sender)
        request.report.merge_outcome_index(CATALOG_GROUP, outcome)
        return outcome
