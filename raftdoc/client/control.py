"""Single blocking requests to named nodes, for commands that make a few of them.

These use the standard library's urllib, not `connection`. Such a command asks about a cluster that may be broken: it
needs the response of one particular node whatever its status, and no discovery, retry or event loop.
"""

from __future__ import annotations

import http.client
import json
import socket
import ssl
import urllib.error
import urllib.request
from collections.abc import Iterable, Sequence
from contextlib import suppress
from typing import IO, Any, NamedTuple

from raftdoc.client.cluster_view import view_of
from raftdoc.client.errors import InvalidUse, RaftdocError, error_of_problem
from raftdoc.client.nodes import parse_node, parse_nodes, stays_here
from raftdoc.client.options import ClientOptions
from raftdoc.client.responses import ABOUT_THE_CALLER, NODE_FIELD, PROBLEM_JSON
from raftdoc.client.trust import Trust, untrusted, warn_of_clear_text
from raftdoc.tls.failures import CLOSED

CONTROL_TIMEOUT_S = 12.0
"""Longer than a node's default deadline: a node that waits for a leader responds only then, and would seem dead."""
AUTHORIZATION = "Authorization"
READS = ("GET", "HEAD")


class _OwnRedirects(urllib.request.HTTPRedirectHandler):
    """Follows a redirect, but never with credentials: they are for the node that was named."""

    def redirect_request(
        self, req: urllib.request.Request, fp: IO[bytes], code: int, msg: str, headers: Any, newurl: str
    ) -> urllib.request.Request | None:
        # Safety: urllib turns a POST into a GET, whose success says nothing about the change.
        if req.has_header(AUTHORIZATION) or req.get_method() not in READS:
            return None
        return super().redirect_request(req, fp, code, msg, headers, newurl)


def _opener(tls: ssl.SSLContext | None) -> urllib.request.OpenerDirector:
    """Return an opener that connects to the node itself, whatever `http_proxy` says.

    The response of a proxy says nothing about a node, and a live node would count as dead.
    """
    return urllib.request.build_opener(
        urllib.request.ProxyHandler({}), _OwnRedirects(), urllib.request.HTTPSHandler(context=tls)
    )


_DIRECT = _opener(None)


class ControlResponse(NamedTuple):
    status: int
    headers: dict[str, str]
    """By name in lower case."""
    body: bytes

    def json(self) -> Any:
        return json.loads(self.body)


class NodeUnreachable(ConnectionError):
    """No HTTP response came: nothing listens there, or it is not a raftdoc node."""

    is_in_doubt = False
    """A change was sent, so the node may have made it."""

    def __init__(self, url: str, reason: object, *, is_in_doubt: bool = False) -> None:
        super().__init__(f"{url} does not answer: {reason}")
        self.url = url
        self.is_in_doubt = is_in_doubt


class NodeUntrusted(NodeUnreachable):
    """A server listens at the URL, but the TLS handshake failed."""

    def __init__(self, url: str, error: ssl.SSLError) -> None:
        ConnectionError.__init__(self, untrusted(url, error).detail)
        self.url = url


class NodeFailed(NodeUnreachable):
    """A node responded, but with an error."""

    def __init__(self, url: str, response: ControlResponse) -> None:
        is_problem = response.headers.get("content-type") == PROBLEM_JSON
        said = response.json().get("detail") if is_problem else response.body[:200].decode(errors="replace")
        ConnectionError.__init__(self, f"{url} answers with status {response.status}: {said}")
        self.url = url


def call(
    method: str,
    url: str,
    body: bytes | None = None,
    *,
    timeout_s: float = CONTROL_TIMEOUT_S,
    tls: ssl.SSLContext | None = None,
    hint: str = "",
    **headers: str,
) -> ControlResponse:
    """Return the response, whatever its status. Header names are written with underscores: `content_type=...`.

    `tls` is for HTTPS; None: the CAs of the system are trusted. `hint` is added if the node ends such a connection.

    Raises:
        NodeUnreachable: no response came.
    """
    sent = {name.replace("_", "-"): value for name, value in headers.items()}
    request = urllib.request.Request(url, data=body, method=method, headers=sent)
    try:
        try:
            response = (_DIRECT if tls is None else _opener(tls)).open(request, timeout=timeout_s)
        except urllib.error.HTTPError as refusal:
            # It is a response as well, and its body can break off like any other.
            response = refusal
        with response:
            return ControlResponse(response.status, _lower(response.headers.items()), response.read())
    except (OSError, http.client.HTTPException, ValueError) as error:
        reason = error.reason if isinstance(error, urllib.error.URLError) else error
        # urllib wraps an error only until it has sent the request.
        is_sent = not isinstance(error, urllib.error.URLError | http.client.InvalidURL | ValueError)
        is_in_doubt = is_sent and method not in READS
        if isinstance(reason, ssl.SSLError) and not isinstance(reason, CLOSED) and not is_in_doubt:
            raise NodeUntrusted(url, reason) from error
        if tls is not None and isinstance(reason, (ConnectionResetError, BrokenPipeError, *CLOSED)):
            reason = f"{reason}{hint}"
        raise NodeUnreachable(url, reason, is_in_doubt=is_in_doubt) from error


def _lower(headers: Iterable[tuple[str, str]]) -> dict[str, str]:
    return {name.lower(): value for name, value in headers}


def _is_unavailable(response: ControlResponse) -> bool:
    """Return whether a node has done nothing, for a reason that another node may not have."""
    # A node that is cut off waits for a leader until the deadline.
    statuses = http.HTTPStatus.SERVICE_UNAVAILABLE, http.HTTPStatus.GATEWAY_TIMEOUT
    return response.status in statuses and _is_refusal(response)


def _is_refusal(response: ControlResponse) -> bool:
    return response.headers.get("content-type") == PROBLEM_JSON and response.json().get("outcome") == "not_applied"


def _with_doubt(response: ControlResponse, failure: NodeUnreachable | None) -> ControlResponse:
    """Return a response with the outcome of all attempts: a node that refuses speaks only of its own."""
    if failure is None or not failure.is_in_doubt or not _is_refusal(response):
        return response
    return response._replace(body=json.dumps(response.json() | {"outcome": "unknown"}).encode())


class Control:
    """Calls to the nodes of one cluster, all with the same credentials."""

    def __init__(self, urls: Sequence[str], options: ClientOptions) -> None:
        self.urls = tuple(urls)
        self._helpful_url: str | None = None
        """Where `ask` or `best_view` got its last response."""
        self._authorization = options.credentials.authorization
        self._trust = Trust(options)
        warn_of_clear_text(options.credentials, parse_nodes(urls))

    def call(
        self, method: str, url: str, body: bytes | None = None, *, timeout_s: float = CONTROL_TIMEOUT_S, **headers: str
    ) -> ControlResponse:
        """Return the response of a node, whatever its status; see the function of this name.

        Raises:
            NodeUnreachable: no response came from a node.
            LoginRequired, AccessDenied, Unavailable: the node does not do this for the user.
        """
        if self._authorization:
            headers[AUTHORIZATION] = self._authorization
        response = call(
            method, url, body, timeout_s=timeout_s, tls=self.tls_for(url), hint=self._trust.doubt, **headers
        )
        if NODE_FIELD.lower() not in response.headers:
            reason = f"a proxy or another server answered, not a raftdoc node: status {response.status}"
            # A proxy may have passed the request on.
            raise NodeUnreachable(url, reason, is_in_doubt=method not in READS)
        if response.status in ABOUT_THE_CALLER and response.headers.get("content-type") == PROBLEM_JSON:
            raise error_of_problem(response.status, response.json())
        return response

    def tls_for(self, url: str) -> ssl.SSLContext | None:
        """Return what a connection to this address uses; None: no TLS.

        Raises:
            Untrusted: the files of the options cannot be used.
        """
        return self._trust.context() if url.startswith("https:") else None

    def ask(
        self, method: str, path: str, body: dict[str, Any] | None = None, *, is_dry: bool = False
    ) -> ControlResponse:
        """Return the response of the first node that answers, whatever its status; raises as `call` does.

        If a node has done nothing because it is not available, the next one is asked.
        `is_dry`: the request changes nothing, whatever its method.
        """
        failure: NodeUnreachable | None = None
        refusal: ControlResponse | None = None
        data = None if body is None else json.dumps(body).encode()
        for url in self._in_turn():
            try:
                response = self.call(method, url + path, data, content_type="application/json")
            except NodeUnreachable as error:
                if is_dry:
                    error.is_in_doubt = False
                if failure is None or not failure.is_in_doubt:
                    failure = error
            else:
                if not _is_unavailable(response):
                    self._helpful_url = url
                    return _with_doubt(response, failure)
                refusal = refusal or response
        if refusal is not None:
            return _with_doubt(refusal, failure)
        assert failure is not None, "parse_nodes takes no empty list"
        raise failure

    def _in_turn(self) -> list[str]:
        """Return the URLs, beginning with the one that has helped: a node that is cut off delays a command once."""
        return sorted(self.urls, key=lambda url: url != self._helpful_url)

    def reaches(self, cluster: dict[str, Any], url: str) -> bool:
        """Return whether an advertised URL leads to this cluster. Behind a tunnel, it leads nowhere, or to another."""
        if url in self.urls:
            return True
        if url not in member_urls(cluster, self.urls):
            return False
        try:
            body = self.call("GET", f"{url}/v1/cluster").json()
        except (NodeUnreachable, RaftdocError, ValueError):
            return False
        here, there = view_of(cluster), view_of(body) if isinstance(body, dict) else None
        if here is None or there is None:
            return False
        return there.cluster_id == here.cluster_id and not there.is_apart_from(here.stores)

    def best_view(self, about: str | None = None) -> dict[str, Any]:
        """Return the body of `GET /v1/cluster` from the first node that reaches a majority, else the widest one.

        A node that is cut off answers too, and takes all others for dead. `ask` then begins with the chosen node.
        `about`: a node that it should reach above all.

        Raises:
            NodeUnreachable: no node gave a view; `NodeFailed` if one of them runs.
            LoginRequired, AccessDenied, Unavailable: a node does not do this for the user.
        """
        views: dict[str, dict[str, Any]] = {}
        failures: list[NodeUnreachable] = []
        for url in self._in_turn():
            try:
                view = views[url] = self._get(f"{url}/v1/cluster").json()
            except NodeUnreachable as error:
                failures.append(error)
            except RaftdocError:
                if not views:
                    raise
            else:
                if all(_reach(view, about)):
                    break
        if not views:
            raise next((each for each in failures if isinstance(each, NodeFailed)), failures[-1])
        self._helpful_url = max(views, key=lambda url: _reach(views[url], about))
        return views[self._helpful_url]

    def _get(self, url: str) -> ControlResponse:
        response = self.call("GET", url)
        if response.status != http.HTTPStatus.OK:
            raise NodeFailed(url, response)
        return response


def reaches_majority(cluster: dict[str, Any]) -> bool:
    """Return whether the node that gave this body of `GET /v1/cluster` sees most nodes, and a leader of the catalog."""
    return all(_reach(cluster, None))


def _reach(cluster: dict[str, Any], about: str | None) -> tuple[bool, bool, bool, int]:
    """Return whether a view has the node `about`, a leader of the catalog and a majority, and how many nodes."""
    alive = [member["id"] for member in cluster["members"] if member["alive"]]
    is_led = any(group.get("leader") for group in cluster["groups"] if not group["id"])
    return about is None or about in alive, is_led, 2 * len(alive) > len(cluster["members"]), len(alive)


def member_urls(cluster: dict[str, Any], asked: Sequence[str]) -> list[str]:
    """Return the URLs of the nodes, from the body of `GET /v1/cluster` and the URLs at which it was asked for.

    0.0.0.0 and loopback addresses are left out if the cluster is on another machine: here they belong to others.
    """
    urls = [str(member["http"]).rstrip("/") for member in cluster.get("members", [])]
    far = [url for url in urls if not is_local(url)]
    return urls if far == urls or any(map(_is_near, asked)) else far


def is_local(url: str) -> bool:
    """Return whether a URL leads every caller to the caller's own machine."""
    try:
        return parse_node(url).is_local
    except InvalidUse:
        return False


def _is_near(url: str) -> bool:
    """Return whether the host of a URL is this machine."""
    node = parse_node(url)
    try:
        for family, kind, _, _, address in socket.getaddrinfo(node.host, node.port, type=socket.SOCK_DGRAM):
            # This sends nothing: the system only chooses the route.
            with suppress(OSError), socket.socket(family, kind) as way:
                way.connect(address)
                return stays_here(way.getsockname()[0], way.getpeername()[0])
    except (OSError, UnicodeError):
        pass
    return False


def leader_url(cluster: dict[str, Any], database: str) -> str | None:
    """Return the URL of the node that leads the database's primary shard, from the body of `GET /v1/cluster`."""
    leader = next(
        (group.get("leader") for group in cluster.get("groups", []) if group.get("database") == database), None
    )
    return next((str(m["http"]).rstrip("/") for m in cluster.get("members", []) if leader and m["id"] == leader), None)


def leader_urls(cluster: dict[str, Any], database: str) -> list[str]:
    """Return the URLs of the leaders of a database's shards in their order, or of its only group if it is not sharded.

    The list is empty if any of these leaders is unknown.
    """
    urls = {member["id"]: str(member["http"]).rstrip("/") for member in cluster.get("members", [])}
    groups = [group for group in cluster.get("groups", []) if group.get("database") == database]
    shards = sorted((group for group in groups if group.get("part")), key=lambda group: int(group["part"]))
    leaders = [urls.get(group.get("leader")) for group in shards or groups]
    return [url for url in leaders if url is not None] if None not in leaders else []
