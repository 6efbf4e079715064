"""Valid and invalid ways to use the client, and the errors that invalid use raises."""

from __future__ import annotations

import asyncio
import copy
import datetime
import decimal
import threading
from concurrent.futures import CancelledError
from typing import TYPE_CHECKING, Any, TypedDict, assert_type

import pytest
from hypothesis import given
from hypothesis import strategies as st

import raftdoc
from raftdoc import errors as node_errors
from raftdoc.api.protocol.errors import status_of_code
from raftdoc.client import errors
from raftdoc.client.blocking import Client, Collection, Cursor, Portal
from raftdoc.client.client import AsyncClient
from raftdoc.client.collection import WRITING_STAGES, AsyncCollection
from raftdoc.client.cursor import AsyncCursor
from raftdoc.client.operations import InsertOne
from raftdoc.client.options import CallOptions, ClientOptions
from raftdoc.client.values import OperationResult, Versioned, WriteResult, as_dict, encode
from raftdoc.errors import ERROR_CLASSES_BY_CODE
from raftdoc.query.pipeline_specs import WRITE_STAGES
from tests.client.scripted import Received, ScriptedServer, echo, http_response, run_servers


def test_public_names_are_imported_lazily() -> None:
    assert raftdoc.AsyncClient is AsyncClient
    assert raftdoc.Client is Client
    with pytest.raises(AttributeError, match="no attribute 'Klient'"):
        _ = raftdoc.Klient  # type: ignore[attr-defined]


def test_the_client_sends_every_pipeline_that_writes_as_a_write() -> None:
    assert WRITING_STAGES == WRITE_STAGES


@pytest.mark.parametrize("urls", ["http://127.0.0.1:8101", [], ["127.0.0.1:8101"], ["http://:1"], ["ftp://h:1"]])
def test_an_invalid_url_list_is_rejected_immediately(urls: list[str]) -> None:
    with pytest.raises(errors.InvalidUse):
        AsyncClient(urls)


def test_the_constructor_needs_no_event_loop_and_does_no_io() -> None:
    AsyncClient(["http://192.0.2.1:9"])
    Client(["http://192.0.2.1:9"])


def test_using_a_client_on_another_event_loop_raises_a_clear_error() -> None:
    client = AsyncClient(["http://127.0.0.1:9"], call_options=CallOptions(timeout_s=0.2))

    async def use_client() -> None:
        await client.database("d").collection("c").get("a")

    with pytest.raises(errors.Unreachable):
        asyncio.run(use_client())
    with pytest.raises(errors.InvalidUse, match="another event loop"):
        asyncio.run(use_client())
    client._is_closed = True  # its event loop is gone, so there is nothing left to close


@pytest.mark.filterwarnings("error::pytest.PytestUnraisableExceptionWarning")
def test_a_missing_argument_raises_only_one_error() -> None:
    with pytest.raises(TypeError, match="urls"):
        AsyncClient()  # type: ignore[call-arg]


async def test_an_unclosed_client_emits_a_resource_warning() -> None:
    server = ScriptedServer(echo)
    async with run_servers(server) as urls:
        clients = [AsyncClient(urls)]
        await clients[0].database("d").collection("c").get("a")
        topology = clients[0]._topology
        with pytest.warns(ResourceWarning, match="never closed"):
            clients.clear()
        assert topology is not None
        await topology.close()


@pytest.mark.parametrize("options", [{"timeout_s": 0}, {"timeout_s": 601}, {"consistency": "eventual"}])
def test_invalid_call_options_are_rejected(options: dict[str, object]) -> None:
    with pytest.raises(errors.InvalidUse):
        CallOptions(**options)  # type: ignore[arg-type]


def test_a_bound_on_staleness_needs_a_stale_read() -> None:
    with pytest.raises(errors.InvalidUse, match="stale"):
        CallOptions(max_staleness_ms=5)
    with pytest.raises(errors.InvalidUse, match="balance"):
        ClientOptions(balance="best")  # type: ignore[arg-type]


async def test_documents_to_write_may_come_from_calls_of_the_same_blocking_client() -> None:
    """Consuming the iterable on the client's own thread would deadlock."""

    async def respond(request: Received, writer: asyncio.StreamWriter) -> None:
        if request.id == "query":
            writer.write(http_response(200, b'{"documents":[{"_id":"a"},{"_id":"b"}],"cursor":null}'))
        elif request.id in ("docs", "bulk"):
            lines = [b'{"_id":"%d","status":201,"etag":"1"}' % n for n in range(len(request.body.splitlines()))]
            writer.write(http_response(200, b"\n".join(lines)))
        else:
            await echo(request, writer)

    def use_client(urls: list[str]) -> list[int]:
        with Client(urls) as client:
            source, target = client["d"]["source"], client["d"]["target"]
            made = [
                target.insert_many(documents=source.find({})),
                target.insert_many({**found, "more": source.get("c")} for found in source.find({})),
            ]
            changed = target.bulk_write(InsertOne(found) for found in source.find({}))
            return [len(each.inserted_ids) for each in made] + [changed.inserted_count]

    async with run_servers(ScriptedServer(respond)) as urls:
        assert await asyncio.to_thread(use_client, urls) == [2, 2, 2]


async def test_a_blocking_call_on_the_clients_own_thread_is_rejected() -> None:
    """User code can run on that thread, in `__del__` methods and in log handlers."""

    def use_client(urls: list[str]) -> None:
        client = Client(urls)
        docs = client["d"]["c"]

        async def call_on_client_thread() -> None:
            with pytest.raises(errors.InvalidUse, match="in the thread of the client"):
                docs.get("a")
            client.close()
            await asyncio.Event().wait()

        with pytest.raises(CancelledError):
            client._portal.run(call_on_client_thread())
        with pytest.raises(errors.InvalidUse, match="closed"):
            docs.get("a")

    server = ScriptedServer(echo)
    async with run_servers(server) as urls:
        await asyncio.to_thread(use_client, urls)
    assert server.received == []


# Values -------------------------------------------------------------------------------------------


@pytest.mark.parametrize("value", [{1: 2}, {"a": {1}}, object(), 2**64, "\ud800", b"".join])
def test_values_that_cannot_be_encoded_are_rejected_before_sending(value: object) -> None:
    with pytest.raises(errors.InvalidUse):
        encode({"a": [value]})


def test_none_is_encoded_as_null() -> None:
    assert encode({"a": None, "b": [None, 1.5]}) == b'{"a":null,"b":[null,1.5]}'


def test_dates_bytes_and_decimals_are_encoded_as_tagged_values() -> None:
    when = datetime.datetime(2026, 1, 2, 3, 4, 5, 678901, datetime.UTC)
    assert encode(when) == b'{"$date":"2026-01-02T03:04:05.678Z"}'
    assert encode(b"\x01") == b'{"$binary":{"base64":"AQ==","subType":"00"}}'
    assert encode(decimal.Decimal("1.10")) == b'{"$numberDecimal":"1.10"}'
    with pytest.raises(errors.InvalidUse, match="time zone"):
        encode(datetime.datetime(2026, 1, 2))  # deliberately naive


@pytest.mark.parametrize("document", [[], "a", None, 3])
def test_a_document_must_be_a_mapping(document: object) -> None:
    with pytest.raises(errors.InvalidUse, match="a document must be a dict"):
        as_dict(document)


def test_ids_that_cannot_be_a_path_segment_are_sent_as_json() -> None:
    docs = AsyncClient(["http://127.0.0.1:9"]).database("d").collection("c")
    ends = [docs._document_path(id).rpartition("/")[2] for id in ("", "..", None)]
    assert ends == ["%22%22?id_type=json", "%22..%22?id_type=json", "null?id_type=json"]


@given(st.one_of(st.text(min_size=1).filter(lambda text: text not in (".", "..")), st.integers(), st.booleans()))
def test_an_id_is_one_segment_of_the_path(id: str | int) -> None:
    docs = AsyncClient(["http://127.0.0.1:9"]).database("d").collection("c")
    if isinstance(id, int) and not -(2**63) <= id < 2**63:
        return
    try:
        path = docs._document_path(id)
    except UnicodeEncodeError:
        assert isinstance(id, str)
        return
    segment = path.removeprefix("/v1/dbs/d/collections/c/docs/").removesuffix("?id_type=json")
    assert segment.isascii()
    assert not set(segment) & set("/?# ")


class Order(TypedDict):
    _id: str
    qty: int


async def test_documents_have_the_type_declared_for_their_collection() -> None:
    """This test is mainly for mypy. It checks little at run time."""
    server = ScriptedServer(echo)
    async with run_servers(server) as urls, AsyncClient(urls) as client:
        orders = client.database("d").collection("orders", Order)
        assert_type(await orders.get("a"), Order | None)
        assert_type(await orders.get_versioned("a"), Versioned[Order] | None)
        assert_type(await orders.put("a", {"_id": "a", "qty": 1}), WriteResult)
        assert_type(orders.find(), AsyncCursor[Order])
        assert_type(orders.find({}, ["qty"]), AsyncCursor[dict[str, Any]])
        assert_type(orders.search("ink", projection={"qty": 1}), AsyncCursor[dict[str, Any]])
        if TYPE_CHECKING:
            assert_type(await orders.find_one({}, sort="qty"), Order | None)
            assert_type(await orders.find_one({}, {"qty": 1}), dict[str, Any] | None)
            assert_type(await orders.find_one_and_update({}, {}, projection=["qty"]), dict[str, Any] | None)
        assert_type(client.database("d")["c"], AsyncCollection[dict[str, Any]])
    blocking_orders = Client(["http://127.0.0.1:9"]).database("d").collection("orders", Order)
    assert_type(blocking_orders, Collection[Order])
    assert_type(blocking_orders.find(), Cursor[Order])
    if TYPE_CHECKING:
        assert_type(blocking_orders.find_one_and_delete({}), Order | None)
        assert_type(blocking_orders.find_one(projection=["qty"]), dict[str, Any] | None)


# Errors -------------------------------------------------------------------------------------------


@pytest.mark.parametrize("code", ERROR_CLASSES_BY_CODE)
def test_every_code_of_the_server_becomes_an_exception_that_can_be_pickled(code: str) -> None:
    problem = {"code": code, "detail": "why", "retryable": True, "outcome": "not_applied", "node": "n1"}
    error = errors.error_of_problem(409, problem, retry_after_s=2.0)
    error.idempotency_key = "as it was sent"
    # `deepcopy` uses the same protocol as pickle.
    again = copy.deepcopy(error)
    assert type(again) is type(error)
    assert {**vars(again)} == {**vars(error)}
    assert (again.code, again.outcome, again.problem) == (code, "not_applied", problem)


@pytest.mark.parametrize("code", ["duplicate_key", "schema_violation", "disk_full", "document_not_found", "key_reused"])
def test_error_response_is_caught_by_the_classes_of_raftdoc_errors(code: str) -> None:
    error = errors.error_of_problem(status_of_code(code), {"code": code, "outcome": "not_applied"})
    assert isinstance(error, ERROR_CLASSES_BY_CODE.get(code, node_errors.NotFound))
    assert isinstance(error, getattr(raftdoc, type(error).__name__))
    assert not isinstance(error, node_errors.TooLarge)
    assert error.code == code


def test_every_exception_is_exported_and_derives_from_its_namesake_in_raftdoc_errors() -> None:
    classes = [each for each in vars(errors).values() if isinstance(each, type) and issubclass(each, Exception)]
    assert len(classes) > 20
    for cls in classes:
        assert getattr(raftdoc, cls.__name__) is cls
        assert issubclass(cls, getattr(node_errors, cls.__name__, node_errors.RaftdocError))


def test_error_response_has_the_attributes_of_its_problem() -> None:
    problem = {"code": "schema_violation", "rule": "/required", "errors": [{"pointer": "/owner"}]}
    error = errors.error_of_problem(422, problem)
    assert isinstance(error, node_errors.SchemaViolation)
    assert (error.pointer, error.rule) == ("/owner", "/required")


def test_wrong_arguments_of_a_blocking_method_name_that_method() -> None:
    with Client(["http://127.0.0.1:9"]) as client, pytest.raises(TypeError, match=r"^Collection\.patch\(\) missing"):
        client["d"]["c"].patch("a")  # type: ignore[call-arg]


def test_a_bulk_write_error_is_pickled_with_its_operation_results() -> None:
    results = (OperationResult(201, "a", '"1"'), OperationResult(409, "b", error={"code": "duplicate_key"}))
    again = copy.deepcopy(errors.BulkWriteError("1 of 2", results=results))
    assert again.results == results
    assert again.write_errors == [(1, {"code": "duplicate_key"})]


def test_every_error_class_appears_in_the_module_docstring() -> None:
    classes = [cls for cls in vars(errors).values() if isinstance(cls, type) and issubclass(cls, Exception)]
    assert errors.__doc__ is not None
    assert [cls.__name__ for cls in classes if cls.__name__ not in errors.__doc__] == []


# The blocking client ------------------------------------------------------------------------------


async def test_the_blocking_client_wraps_the_async_client() -> None:
    server = ScriptedServer(echo)

    def use_client(urls: list[str]) -> tuple[object, object]:
        with Client(urls) as client:
            docs = client.database("d").collection("c")
            return docs.get("a"), docs.put("b", {"x": 1}).id

    async with run_servers(server) as urls:
        assert await asyncio.to_thread(use_client, urls) == ({"_id": "a"}, "b")


@pytest.mark.filterwarnings("error")
def test_using_a_closed_blocking_client_raises_invalid_use() -> None:
    client = Client(["http://127.0.0.1:9"])
    client.close()
    with pytest.raises(errors.InvalidUse, match="the client is closed"):
        client["d"]["c"].get("a")


def test_the_blocking_client_has_every_method_of_the_async_client() -> None:
    from raftdoc.client import blocking, collection, cursor, database

    pairs = [
        (AsyncClient, blocking.Client, {"aclose", "call", "identify_cluster", "stream"}),
        (database.AsyncDatabase, blocking.Database, {"attempts", "file_pages"}),
        (collection.AsyncCollection, blocking.Collection, set()),
        (cursor.AsyncCursor, blocking.Cursor, set()),
    ]
    for asynchronous, blocked, apart in pairs:
        names = {name for name in vars(asynchronous) if not name.startswith("_")} - apart
        assert names - set(dir(blocked)) == set(), blocked


def test_a_call_that_races_with_close_in_another_thread_is_cancelled(monkeypatch: pytest.MonkeyPatch) -> None:
    portal, hand_over = Portal(), asyncio.run_coroutine_threadsafe
    portal.run(asyncio.sleep(0))
    closing = threading.Thread(target=portal.close)

    def submit_while_closing(coroutine: Any, loop: asyncio.AbstractEventLoop) -> Any:
        closing.start()
        closing.join(0.1)  # `close` must wait for this call
        return hand_over(coroutine, loop)

    monkeypatch.setattr(asyncio, "run_coroutine_threadsafe", submit_while_closing)
    with pytest.raises(CancelledError):
        portal.run(asyncio.Event().wait())
    closing.join()
