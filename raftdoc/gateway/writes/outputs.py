"""Adapts MongoDB's $out and $merge stages to `database.outputs`, which does the work."""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Sequence
from contextlib import suppress
from dataclasses import replace
from functools import partial
from typing import Any, Final

from raftdoc.access.grants import Verb
from raftdoc.auth.permissions import grant_filter_of
from raftdoc.database.database import Database
from raftdoc.database.outputs.spec import OutputStage, split_output_stage
from raftdoc.document.names import FILE_COLLECTIONS
from raftdoc.errors import NotFound
from raftdoc.errors.mongo_codes import INVALID_OPTIONS
from raftdoc.gateway.options.field_types import OBJECT, check_types
from raftdoc.gateway.options.time_series import parse_time_series
from raftdoc.gateway.protocol.failures import CommandRefused
from raftdoc.gateway.request.command import MongoCommand
from raftdoc.gateway.request.databases import is_ordered_by_default, write_creating_database
from raftdoc.gateway.request.new_ids import derive_object_id
from raftdoc.gateway.settings import GatewaySettings
from raftdoc.query.reads.answers import FindResult
from raftdoc.query.reads.requests import parse_body_collation

TIME_SERIES_OPTION: Final = "timeseries"
SORTING_STAGES: Final = frozenset({"$sort", "$sortByCount"})
GROUPING_STAGES: Final = frozenset({"$group", "$count", "$facet"})
"""The stages after which an earlier sort no longer determines the order."""
NOT_A_TIME_SERIES: Final = 7268700
TIME_SERIES_OPTIONS_MISMATCH: Final = 7406103

_Pipeline = Callable[[], Awaitable[FindResult | Sequence[bytes]]]
"""A function that runs the aggregation pipeline. Each call uses the latest value of `command.request`."""


class OutputStageRunner:
    def __init__(self, database: Database, settings: GatewaySettings) -> None:
        self._database = database
        self._bytes_max = settings.document_bytes_max

    async def split_output_stage(
        self, command: MongoCommand, collection: str | None, pipeline: list[Any]
    ) -> tuple[list[Any], OutputStage | None]:
        """Split off a pipeline's final $out or $merge stage. If it has none, return the pipeline and None.

        Raises:
            InvalidQuery: the stage is not valid.
            CommandRefused: the command has an option that only read-only pipelines support.
            AccessDenied: the caller may not write to the target.
        """
        if TIME_SERIES_OPTION in _get_out_stage_spec(pipeline):
            _parse_time_series_option(command)
            target = {
                name: value for name, value in _get_out_stage_spec(pipeline).items() if name != TIME_SERIES_OPTION
            }
            pipeline = [*pipeline[:-1], pipeline[-1] | {"$out": target}]
        rest, output = split_output_stage(pipeline, command.database, collection or "")
        if output is not None:
            if not output.matches_by_id:
                spec = command.collation() or await self._database.collations.get_default(
                    command.request, command.database, collection or ""
                )
                output = replace(output, collation=parse_body_collation({"collation": spec}))
            if is_ordered_by_default(command, output.collection) or self._is_sorted_out(rest, output):
                output = replace(output, orders_new_target=True)
            concern = command.body.get("readConcern")
            if isinstance(concern, dict) and concern.get("level") == "linearizable":
                detail = f"{output.name} cannot be used with a 'linearizable' read concern level"
                raise CommandRefused(detail, INVALID_OPTIONS)
            command.to = f"{output.database}.{output.collection}"
            await self._database.outputs.check_allowed(command.request, output)
        return rest, output

    def _is_sorted_out(self, pipeline: list[Any], output: OutputStage) -> bool:
        """Return whether an `$out` writes sorted documents."""
        if output.name != "$out" or output.collection in FILE_COLLECTIONS:
            return False
        names = [name for stage in pipeline for name in stage if name in SORTING_STAGES or name in GROUPING_STAGES]
        return bool(names) and names[-1] in SORTING_STAGES

    async def write(self, command: MongoCommand, output: OutputStage, pipeline: _Pipeline) -> None:
        """Write the output of a pipeline. Raises the same errors as `database.outputs`."""
        if (series := _parse_time_series_option(command)) is not None:
            pipeline = partial(self._run_into_time_series, command, output, series, pipeline)
        write = partial(
            self._database.outputs.write,
            command.build_step_request(),
            output,
            lambda _: pipeline(),
            new_id=partial(derive_object_id, command),
            bytes_max=self._bytes_max,
        )
        await write_creating_database(self._database, command, write, name=output.database)

    async def _run_into_time_series(
        self, command: MongoCommand, output: OutputStage, series: dict[str, Any], pipeline: _Pipeline
    ) -> FindResult | Sequence[bytes]:
        """Run a pipeline whose target must be a time series, creating the target if it does not exist."""
        request, found = command.build_step_request(), None
        with suppress(NotFound):
            found = (await self._database.collection_info(request, output.database, output.collection)).options
        if found is not None and "time_series" not in found:
            raise CommandRefused(f"{command.to} exists, and is not a time series", NOT_A_TIME_SERIES)
        if found is not None and found["time_series"] != series:
            raise CommandRefused(f"{command.to} is a time series with other options", TIME_SERIES_OPTIONS_MISMATCH)
        if found is None:
            grant_filter_of(request, Verb.DEFINE, output.database, output.collection)
            options: dict[str, object] = {"time_series": series}
            if output.orders_new_target:
                options["insertion_order"] = True
            await self._database.create_collection(
                command.build_step_request(), output.database, output.collection, options
            )
        return await pipeline()


def _get_out_stage_spec(pipeline: object) -> dict[str, Any]:
    """Return the argument of a final `$out` stage if it is an object, otherwise {}."""
    last = pipeline[-1] if isinstance(pipeline, list) and pipeline else None
    out = last.get("$out") if isinstance(last, dict) else None
    return out if isinstance(out, dict) else {}


def _parse_time_series_option(command: MongoCommand) -> dict[str, Any] | None:
    """Return the `time_series` option that a command's `$out` requests, or None.

    Raises the same errors as `parse_time_series`.
    """
    out = _get_out_stage_spec(command.body.get("pipeline"))
    check_types(out, {TIME_SERIES_OPTION: OBJECT})
    return None if out.get(TIME_SERIES_OPTION) is None else parse_time_series(out[TIME_SERIES_OPTION])
