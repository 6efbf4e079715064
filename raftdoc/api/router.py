"""Maps a raw path to a resource. A path is split once and decoded once, and never normalized."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass, field
from typing import Final, TypeAlias

from raftdoc.api.operation import (
    COLLECTION_PATH,
    DATABASE_PATH,
    EVENT_STREAM,
    FILE_SEGMENT,
    READ,
    READ_WRITE,
    WRITE,
    AccessKind,
    BodyKind,
    Operation,
)
from raftdoc.api.protocol.exchange import Handler, Route
from raftdoc.api.protocol.targets import percent_decode
from raftdoc.api.routes.table import ROUTE_SCHEMAS
from raftdoc.errors import NotFound

PATH_CACHE_SIZE: Final = 1024
CACHED_PATH_LENGTH_MAX: Final = 512


class Resource:
    """The routes of one path template, by method."""

    __slots__ = ("methods", "routes")

    def __init__(self) -> None:
        self.routes: dict[str, Route] = {}
        self.methods: tuple[str, ...] = ()

    def add(self, route: Route) -> None:
        assert route.method not in self.routes, route
        self.routes[route.method] = route
        if route.method == "GET":
            # HEAD is GET without its body: for every resource, not only for documents.
            self.routes["HEAD"] = route
        self.methods = (*sorted(self.routes), "OPTIONS")


_PathCache: TypeAlias = dict[str, tuple[Resource, tuple[str, ...]]]


@dataclass(slots=True)
class _Node:
    """A node in the tree of path segments. A literal child takes precedence over the parameter child."""

    literals: dict[str, _Node] = field(default_factory=dict)
    parameter: _Node | None = None
    file: _Node | None = None
    """The child that matches all remaining segments."""
    resource: Resource | None = None


class Router:
    def __init__(self, handlers: Sequence[tuple[Operation, Handler]]) -> None:
        self.methods = (*sorted({operation.method for operation, _ in handlers} | {"HEAD"}), "OPTIONS")
        """The methods of all resources together."""
        self._root = _Node()
        self._parents: _PathCache = {}
        """A cache of raw parent paths whose children all belong to one resource, such as a collection's documents.

        Each entry has the resource and the parameters in the parent path.
        """
        self._paths: _PathCache = {}
        """A cache of short raw paths that end in a literal, such as query paths, with their parameters."""
        for operation, handler in handlers:
            node = self._root
            for segment in operation.path.split("/")[1:]:
                node = _get_or_add_child(node, segment)
            if node.resource is None:
                node.resource = Resource()
            node.resource.add(_build_route(operation, handler))

    def find(self, path: str) -> tuple[Resource, Sequence[str]]:
        """Return the resource of a raw path, and the parameters in it, decoded.

        Raises:
            InvalidRequest: the path has an invalid percent-encoding.
            NotFound: no resource has this path. An empty segment matches no parameter.
        """
        parent, _, last = path.rpartition("/")
        known = self._parents.get(parent)
        if known is not None and last and "%" not in last:
            return known[0], (*known[1], last)
        return self._paths.get(path) or self._search(path, parent)

    def _search(self, path: str, parent: str) -> tuple[Resource, Sequence[str]]:
        first, *segments = [percent_decode(segment) for segment in path.split("/")]
        if first:
            raise NotFound("path", path)
        node = above = self._root
        parameters: list[str] = []
        for position, segment in enumerate(segments):
            above = node
            literal = node.literals.get(segment)
            if literal is not None:
                node = literal
            elif segment and node.parameter is not None:
                parameters.append(segment)
                node = node.parameter
            elif segment and node.file is not None and node.file.resource is not None:
                # The parent is not cached: a file's name has slashes, so its parent identifies no resource.
                return node.file.resource, (*parameters, "/".join(segments[position:]))
            else:
                raise NotFound("path", path)
        if node.resource is None:
            raise NotFound("path", path)
        if not above.literals:
            _cache_path(self._parents, parent, node.resource, parameters[:-1])
        elif node is not above.parameter and len(path) <= CACHED_PATH_LENGTH_MAX:
            _cache_path(self._paths, path, node.resource, parameters)
        return node.resource, parameters


def _cache_path(known: _PathCache, path: str, resource: Resource, parameters: list[str]) -> None:
    if len(known) >= PATH_CACHE_SIZE:
        known.clear()
    known[path] = resource, tuple(parameters)


def _build_route(operation: Operation, handler: Handler) -> Route:
    return Route(
        operation.id,
        operation.method,
        handler,
        operation.access is AccessKind.WRITE,
        operation.body is BodyKind.NONE,
        operation.body,
        operation.accepted_headers,
        frozenset(operation.query),
        operation.media_types,
        operation.has_database,
        operation.needs,
        operation.access in (AccessKind.WRITE, AccessKind.MEMBERSHIP),
        2 if operation.path.startswith(COLLECTION_PATH) else 1 if operation.path.startswith(DATABASE_PATH) else 0,
        operation.collection,
        operation.id if _needs_slot(operation) else "",
        tuple(ROUTE_SCHEMAS[operation.request].get("properties", ())) if operation.request else (),
    )


def _needs_slot(operation: Operation) -> bool:
    """Return whether an operation works on documents, at the node's pace and for longer than a rejection would take."""
    is_paced_by_client = EVENT_STREAM in operation.media_types or operation.body is BodyKind.FILE
    is_for_documents = operation.needs in (READ, WRITE, READ_WRITE) or operation.body in (
        BodyKind.WRITES,
        BodyKind.LINES,
    )
    return operation.has_database and is_for_documents and not is_paced_by_client and operation.id != "get_document"


def _get_or_add_child(node: _Node, segment: str) -> _Node:
    if segment == FILE_SEGMENT:
        node.file = node.file or _Node()
        return node.file
    if segment.startswith("{"):
        if node.parameter is None:
            node.parameter = _Node()
        return node.parameter
    return node.literals.setdefault(segment, _Node())
