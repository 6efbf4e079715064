"""$out and $merge as clients of MongoDB send them: see `database.outputs`, which does the work."""

from __future__ import annotations

from dataclasses import replace
from functools import partial
from typing import Any

from raftdoc.database.database import Database
from raftdoc.database.outputs.outputs import RunPipeline
from raftdoc.database.outputs.spec import Output, split_output
from raftdoc.errors.mongo_codes import INVALID_OPTIONS
from raftdoc.gateway.protocol.failures import CommandRefused
from raftdoc.gateway.request.command import Command
from raftdoc.gateway.request.databases import in_database
from raftdoc.gateway.request.new_ids import object_id
from raftdoc.gateway.settings import GatewaySettings
from raftdoc.query.reads.requests import collation_in


class Outputs:
    def __init__(self, database: Database, settings: GatewaySettings) -> None:
        self._database = database
        self._bytes_max = settings.document_bytes_max

    async def split(
        self, command: Command, collection: str | None, pipeline: list[Any]
    ) -> tuple[list[Any], Output | None]:
        """Split off the writing last stage of a pipeline. If there is none, return the whole pipeline and None.

        Raises:
            InvalidQuery: the stage is not valid.
            CommandRefused: the command asks for what only reads can have.
            AccessDenied: the caller may not write there.
        """
        rest, output = split_output(pipeline, command.database, collection or "")
        if output is not None:
            if not output.is_by_id:
                spec = command.collation() or await self._database.collations.of(
                    command.request, command.database, collection or ""
                )
                output = replace(output, collation=collation_in({"collation": spec}))
            concern = command.body.get("readConcern")
            if isinstance(concern, dict) and concern.get("level") == "linearizable":
                detail = f"{output.name} cannot be used with a 'linearizable' read concern level"
                raise CommandRefused(detail, INVALID_OPTIONS)
            command.to = f"{output.database}.{output.collection}"
            await self._database.outputs.check(command.request, output)
        return rest, output

    async def write(self, command: Command, output: Output, pipeline: RunPipeline) -> None:
        """Write what a pipeline returns. Raises as `database.outputs` does."""
        write = partial(
            self._database.outputs.write,
            command.step(),
            output,
            pipeline,
            new_id=partial(object_id, command),
            bytes_max=self._bytes_max,
        )
        await in_database(self._database, command, write, name=output.database)
