"""The dependencies that the server passes to each resource."""

from __future__ import annotations

from collections.abc import Callable, Mapping
from dataclasses import dataclass
from typing import Any

from raftdoc.api.protocol.exchange import Channel, Responder
from raftdoc.api.protocol.parsing import CallBodyParser
from raftdoc.api.routes.generated_ids import IdGenerator
from raftdoc.api.settings import HttpSettings
from raftdoc.auth.audit import AuditLog
from raftdoc.database.database import Database
from raftdoc.http.bodies import BodyBuffer
from raftdoc.http.requests import RequestHead
from raftdoc.telemetry.metrics import Registry


@dataclass(frozen=True, slots=True, kw_only=True)
class RouteDependencies:
    database: Database
    settings: HttpSettings
    parser: CallBodyParser
    ids: IdGenerator
    audit: AuditLog | None
    registry: Registry
    count_read_lines: Callable[[int], None]
    """Counts the reads in a batch."""
    serve: Callable[[RequestHead, BodyBuffer, Channel, Responder], None]
    """Passes a write of a sequence to the dispatcher."""
    describe_api: Callable[[], Mapping[str, Any]]
    """Returns the OpenAPI description. It is injected because it is built from all resources, so none can import it."""


class Resource:
    """The base class of the handler classes. It holds the dependencies that most handlers use."""

    def __init__(self, dependencies: RouteDependencies) -> None:
        self._database = dependencies.database
        self._parser = dependencies.parser
        self._ids = dependencies.ids
        self._settings = dependencies.settings
        self._bytes_max = dependencies.settings.document_bytes_max
        self._now_ns = dependencies.database.now_ns
