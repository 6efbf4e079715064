"""find, aggregate, count and distinct, and the commands on their cursors."""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Mapping
from contextlib import aclosing, suppress
from functools import partial
from itertools import chain
from typing import Any, Final, TypeAlias, TypeVar

from bson.decimal128 import Decimal128
from bson.int64 import Int64

from raftdoc.access.grants import Verb
from raftdoc.auth.permissions import follows_files
from raftdoc.database.database import Database
from raftdoc.database.interactive.pending import TransactionQueryState, TransactionReader
from raftdoc.database.store import KeyLookup
from raftdoc.document import DocumentId, JsonValue, encode_json
from raftdoc.errors import Compacted, InvalidQuery, IsView, NotFound
from raftdoc.errors.mongo_codes import BAD_VALUE, FAILED_TO_PARSE, INVALID_NAMESPACE, INVALID_OPTIONS, TYPE_MISMATCH
from raftdoc.gateway.change_streams.streams import CHANGE_STREAM_STAGE, ChangeStream
from raftdoc.gateway.codec.converter import BsonBatchConverter
from raftdoc.gateway.codec.documents import encode_values
from raftdoc.gateway.codec.encoding import DocumentArray
from raftdoc.gateway.codec.values import BSON_SCALARS
from raftdoc.gateway.commands.batches import (
    CursorDependencies,
    FindBatchSource,
    open_pipeline_cursor,
)
from raftdoc.gateway.commands.operations import (
    is_current_op_pipeline,
    list_current_operations,
    lists_only_own_operations,
)
from raftdoc.gateway.commands.report_stages import OPTIONS_BY_REPORT_STAGE, run_report_stage
from raftdoc.gateway.commands.search_indexes import LIST_STAGE, list_search_indexes
from raftdoc.gateway.commands.tails import TailableBatchSource
from raftdoc.gateway.monitoring.collection_stats import build_collection_stats, build_shard_stats
from raftdoc.gateway.monitoring.usage import CommandUsageStats
from raftdoc.gateway.options.field_types import (
    BOOLEAN,
    check_required_fields,
    check_types,
    parse_count_field,
    to_number,
    wrong_value_error,
)
from raftdoc.gateway.protocol.failures import (
    CHANGE_STREAM_HISTORY_LOST,
    MISSING_FIELD,
    NAMESPACE_NOT_FOUND,
    NOT_SUPPORTED_IN_TRANSACTION,
    CommandRefused,
    snapshot_too_old_error,
)
from raftdoc.gateway.protocol.framing import Body
from raftdoc.gateway.reads.aggregates import look_up_aggregate
from raftdoc.gateway.reads.cursors import BATCH_BYTES, FIRST_BATCH_DOCUMENTS, FIRST_PAGE_SIZE, CursorRegistry
from raftdoc.gateway.reads.finds import FindSize, PreparedFind, build_find_body, parse_find_size, prepare_find
from raftdoc.gateway.reads.without_input import DOCUMENTS_STAGE, run_on_documents, run_without_input
from raftdoc.gateway.request.command import (
    CommandResult,
    CommandSpec,
    MongoCommand,
    format_bson_for_message,
    validate_namespace,
)
from raftdoc.gateway.request.databases import write_creating_database
from raftdoc.gateway.request.hints import HintResolver, effective_sort, reject_natural_sort
from raftdoc.gateway.settings import GatewaySettings
from raftdoc.gateway.transactions.open_transactions import OpenTransaction, TransactionRegistry
from raftdoc.gateway.writes.outputs import OutputStageRunner
from raftdoc.limits import LIST_LIMIT_MAX, QUERY_PARSED_AT_ONCE_BYTES_MAX
from raftdoc.node.parser import InputParser
from raftdoc.query.filters.filter import Filter
from raftdoc.query.filters.named import extract_filter_id
from raftdoc.query.filters.shapes import prepare_filter, try_bind_spelling
from raftdoc.query.plans.inline_cost import INLINE_STAGE_OPERATORS, bson_vector_bytes, can_run_inline
from raftdoc.query.reads import answers, requests
from raftdoc.query.reads.answers import FindResult, ReadWork, ValuesResult
from raftdoc.query.reads.find import FindQuery
from raftdoc.query.reads.paging import Paging
from raftdoc.query.reads.prepared import PreparedRead
from raftdoc.query.reads.requests import AggregateQuery, ReadRequest
from raftdoc.query.reads.viewed import extract_result_fields, find_to_pipeline, reject_text_on_view, request_to_pipeline
from raftdoc.query.sort import NATURAL
from raftdoc.query.stages.stage import MALFORMED_STAGE_CODE
from raftdoc.query.values.collation import contains_string
from raftdoc.routing.fast_path import MaybeAwaitable, maybe_await

Q = TypeVar("Q")
T = TypeVar("T")
ParsedPipeline: TypeAlias = ReadRequest[AggregateQuery] | None
"""A pipeline parsed into a read request by the fast path, or None if it still has to be parsed."""

NO_CURSOR_ID: Final = Int64(0)
COLLECTION_STATS_STAGE: Final = "$collStats"
TAILABLE_OPTIONS: Final = frozenset({"tailable", "awaitData"})
INDEX_BOUND_OPTIONS: Final = frozenset({"min", "max"})
PIPELINE_OPTIONS_NEEDING_LOOKUP: Final = frozenset({"hint", "collation"})
"""The options that depend on the collection or on the cluster version, so that only the general path handles them."""
BRIEF_STAGES: Final = INLINE_STAGE_OPERATORS | {"$vectorSearch"}
"""The stages that a pipeline may have to be tried on the fast path.

This is a superset of the stages of *brief* pipelines, which are cheap enough for the event loop (`plans.inline_cost`).
"""
INLINE_SCALARS_MAX: Final = 1000
"""Converting this many strings or numbers to BSON takes less time than the hand-over to a thread."""
COUNT_GROUP_STAGE: Final = {"_id": 1, "n": {"$sum": 1}}
"""The `$group` stage that drivers use to count documents."""


class ReadCommands:
    def __init__(
        self,
        database: Database,
        settings: GatewaySettings,
        cursors: CursorRegistry,
        parser: InputParser,
        transactions: TransactionRegistry,
        usage: CommandUsageStats,
    ) -> None:
        self._usage = usage
        self._database = database
        self._outputs = OutputStageRunner(database, settings)
        self._transactions = transactions
        self._cursors = cursors
        self._parser = parser
        self._converter = BsonBatchConverter(parser)
        self._sources = CursorDependencies(database, self._converter, cursors)
        self._hints = HintResolver(database)
        self._reader_of = partial(TransactionReader, database, settings.document_bytes_max)

    def command_specs(self) -> Mapping[str, CommandSpec]:
        read = (Verb.READ,)
        return {
            "find": CommandSpec(
                self.find,
                frozenset({"filter", "sort", "projection", "skip", "limit", "batchSize", "singleBatch", "hint", "let"})
                | INDEX_BOUND_OPTIONS
                | TAILABLE_OPTIONS,
                read,
            ),
            "aggregate": CommandSpec(self.aggregate, frozenset({"pipeline", "cursor", "explain", "hint", "let"}), read),
            "count": CommandSpec(self.count, frozenset({"query", "limit", "skip", "hint"}), read),
            "distinct": CommandSpec(self.distinct, frozenset({"key", "query", "hint"}), read),
            "getMore": CommandSpec(self.get_more, frozenset({"collection", "batchSize"})),
            "killCursors": CommandSpec(self.kill_cursors, frozenset({"cursors"})),
        }

    def get_command_time_ms(self, command: MongoCommand) -> int:
        """Return the command's `$$NOW`, which is fixed by the first call."""
        if not (now_ms := command.request.now_ms):
            now_ms = self._database.wall_ms()
            command.request = command.request._replace(now_ms=now_ms)
        return now_ms

    # find -----------------------------------------------------------------------------------------

    def find(self, command: MongoCommand) -> CommandResult:
        """Run a find.

        Fast path: if `prepare_find` accepts the options and the first time slice reads the whole result, the response
        is returned without creating a task or a cursor.
        """
        find = prepare_find(command.body) if command.is_short and not command.reads_snapshot else None
        if find is None:
            return self._find(command)
        filter_: Filter | None
        if (known := try_bind_spelling(command.body.get("filter"), "/filter", BSON_SCALARS)) is not None:
            spec, filter_ = known
        elif not (spec := command.get_json("filter")) and _is_check_for_chunks(command, find):
            return self._find_any_chunk(command, find.collection)
        else:
            filter_ = None if spec is None else prepare_filter(spec)
        if command.is_in_transaction and (transaction := self._transactions.get_for_running_command(command)):
            return self._find_in_transaction(command, transaction, find, spec, filter_)
        if find.has_only_filter and filter_ is not None and type(normal := filter_.spec) is dict:
            found = self._database.find_by_key(command.request, command.database, find.collection, normal)
            if type(found) is list and (
                (batch := self._converter.try_convert_inline((found[0].body,) if found else ())) is not None
            ):
                return _build_single_batch_response(find.namespace, batch)
            if found is not None:
                return self._finish_find_by_key(command, find, found)
        return self._start_find(command, None, find, spec, filter_)

    async def _finish_find_by_key(self, command: MongoCommand, find: PreparedFind, started: KeyLookup) -> Body:
        found = await maybe_await(started)
        if found is None:
            return await self._find(command)
        documents = await self.convert_to_batch(command, [document.body for document in found])
        return _build_single_batch_response(find.namespace, documents)

    async def _find_any_chunk(self, command: MongoCommand, collection: str) -> Body:
        """Run the check for an empty bucket that PyMongo sends before every upload, for a caller with hidden files.

        Try the chunks of the caller's first file, because the general path looks up all of its files.
        """
        file = await self._database.chunk_access.find_first_file(command.request, command.database, collection)
        response = await self._find(command, {"files_id": {"$eq": file}})
        return response if response["cursor"]["firstBatch"] else await self._find(command)

    def _find_in_transaction(
        self, command: MongoCommand, transaction: OpenTransaction, find: PreparedFind, spec: Any, filter_: Filter | None
    ) -> CommandResult:
        """Run a find as a read by id if its filter leads to one document, and otherwise as a query."""
        reader, takes_any = self._reader_of(transaction), find.size.limit == 1
        if find.has_only_filter and filter_ is not None:
            if len(spec) == 1 and (id := extract_filter_id(spec)) is not None:
                return self._get_in_transaction(reader, command, find, id, None)
            may_have_key = takes_any or extract_filter_id(filter_.spec) is not None
            is_brief = may_have_key and (filter_.is_brief or can_run_inline(filter_.spec))
            if is_brief and (id := reader.find_key(find.collection, filter_, takes_any=takes_any)) is not None:
                return self._get_in_transaction(reader, command, find, id, filter_)
        if not transaction.has_unsharded_snapshot:
            return self._find(command)
        return self._start_find(command, reader, find, spec, filter_)

    async def _get_in_transaction(
        self,
        reader: TransactionReader,
        command: MongoCommand,
        find: PreparedFind,
        id: DocumentId,
        filter_: Filter | None,
    ) -> Body:
        """Run a find without options as a read by id. `filter_` is None if the filter has only `_id`."""
        found, is_binary = None, filter_ is None and not contains_string(id)
        if is_binary or not await reader.default_collation(command.request, find.collection):
            with suppress(IsView):
                found = await reader.find_by_id(command.request, find.collection, id, filter_)
        if found is None:
            return await self._find(command)
        return _build_single_batch_response(find.namespace, await self.convert_to_batch(command, found))

    def _start_find(
        self,
        command: MongoCommand,
        reader: TransactionReader | None,
        find: PreparedFind,
        spec: JsonValue,
        filter_: Filter | None,
    ) -> CommandResult:
        """Add a request's filter to a prepared find, and start the find.

        `spec` is the filter as JSON, and `filter_` is the same filter in parsed form.
        """
        read = find.read if filter_ is None else find.read.with_filter(spec, filter_)
        if read.may_read_time or command.request.caller is not None:
            # Record the command's time now, so that all pages see the same `$$NOW`. The caller's row filter may use
            # `$$NOW` even if the query does not.
            self.get_command_time_ms(command)
        started = self._start_query(command, reader, find.collection, read)
        if type(started) is FindResult and (response := self._try_respond_inline(find, started)):
            return response
        if started is None and reader is not None:
            # A later page may have to see buffered writes, for which the request must state its collation.
            return self._find(command)
        request = ReadRequest(read.query, kind="find", body=read.value.body)
        if started is None:
            return self._continue_find(command, find, request, read.paging)
        return self._open_find_cursor(command, find.collection, request, find.size, started)

    async def _continue_find(
        self, command: MongoCommand, find: PreparedFind, request: ReadRequest[FindQuery], paging: Paging | None
    ) -> Body:
        """Run a find through the general query path, after the caller has tried the fast path without success."""
        name, work = find.collection, answers.make_find_work
        try:
            page = await self.run_query(command, command.database, name, request, work, paging, has_missed=True)
        except IsView:
            return await self._find_on_view(command, name, request, find.size)
        page = page or _build_complete_result([])
        response = self._try_respond_inline(find, page)
        return response or await self._open_find_cursor(command, name, request, find.size, page)

    def _try_respond_inline(self, find: PreparedFind, page: FindResult) -> Body | None:
        """Return the response to a find if its first page is short and also its last, so that it needs no cursor."""
        documents, after, _, rest = page
        is_last = rest is None and (after is None or find.size.is_single or len(documents) == find.size.limit)
        batch = self._converter.try_convert_inline(documents) if is_last else None
        return None if batch is None else _build_single_batch_response(find.namespace, batch)

    def _start_query(
        self, command: MongoCommand, reader: TransactionReader | None, collection: str, read: PreparedRead[T]
    ) -> MaybeAwaitable[T] | None:
        """Fast path of `run_query`: see `QueryResultStore.query_fast_path`. `reader` is None outside a transaction."""
        if reader is not None:
            return reader.start_query(command.request, collection, read)
        return self._database.query_fast_path(command.request, command.database, collection, read, None)

    async def _find(self, command: MongoCommand, filter_: JsonValue = None) -> Body:
        """The general path of a find. `filter_` replaces the command's filter."""
        asked, collection = command.body, command.collection_name()
        filter_, projection = filter_ or command.get_json("filter"), command.get_json("projection")
        if "let" in asked:
            variables = command.evaluate_variables(self.get_command_time_ms(command))
            filter_ = variables.substitute_in_filter(filter_)
            projection = variables.substitute_in_projection(projection)
        size, sort = parse_find_size(asked), effective_sort(command.get_json("sort"), asked.get("hint"))
        if "hint" in asked or "min" in asked or "max" in asked:
            filter_ = await self._hints.restrict_filter(command, collection, filter_)
        if not sort and "hint" in asked:
            sort = await self._hints.resolve_sort(command, collection)
        body = build_find_body(asked, filter_, sort, projection)
        if "hint" in asked:
            body["hint"] = await self._hints.resolve_name(command, collection)
        if not TAILABLE_OPTIONS.isdisjoint(asked) and _is_tailable(command):
            body["tail"] = True
        parse = partial(requests.parse_find, limit=size.first, bytes_max=BATCH_BYTES)
        request = await self._parse_request(command, collection, parse, body)
        return await self._open_find_cursor(command, collection, request, size)

    async def _open_find_cursor(
        self,
        command: MongoCommand,
        collection: str,
        request: ReadRequest[FindQuery],
        size: FindSize,
        started: MaybeAwaitable[FindResult | None] = None,
    ) -> Body:
        namespace = command.namespace(collection)
        search = TransactionQueryState(request, size.total or None)
        if (transaction := self._transactions.find(command)) is not None:
            search.write_count = len(transaction.writes)
        run = partial(self._run_find, command.database, collection, search)
        if request.query.is_tailing:
            tail = TailableBatchSource(self._sources, run, request, size.limit, waits=command.get_flag("awaitData"))
            return await self._cursors.open(command, namespace, tail.fetch, size.batch)
        names = command.database, collection
        found = FindBatchSource(
            self._sources, run, names, request, size.limit, is_single=size.is_single, started=started
        )
        try:
            return await self._cursors.open(
                command, namespace, found.fetch, size.batch, held_bytes=found.held_bytes, close=found.close
            )
        except IsView:
            return await self._find_on_view(command, collection, request, size)

    async def _find_on_view(
        self, command: MongoCommand, collection: str, request: ReadRequest[FindQuery], size: FindSize
    ) -> Body:
        """Run a find as a pipeline, so that its result is computed once for all batches."""
        reject_text_on_view(request.kind, request.query)
        stages = find_to_pipeline(request.body, request.query.skip, size.total)
        page = await self._run_on_view(command, collection, stages, request.body)
        return await open_pipeline_cursor(self._sources, command, collection, page, size.batch)

    async def scan(self, command: MongoCommand, collection: str, page_bytes: int) -> FindBatchSource:
        """Return a batch producer over all documents of a collection, for a command that transforms them."""
        parse = partial(requests.parse_find, limit=LIST_LIMIT_MAX, bytes_max=page_bytes)
        request = await self._parse_request(command, collection, parse, {})
        run = partial(self._run_find, command.database, collection, TransactionQueryState(request))
        return FindBatchSource(self._sources, run, (command.database, collection), request, 0, is_single=False)

    async def _run_on_view(
        self, command: MongoCommand, collection: str, stages: list[Any], body: dict[str, Any]
    ) -> FindResult:
        """Run a pipeline on a view, and return its first page. `body` has the other fields of the read."""
        source, members = await self._database.views.expand_views(
            command.request, command.database, collection, stages, command.collation()
        )
        asked = {name: body[name] for name in requests.AGGREGATE_FIELDS if name in body} | members
        return await self._run_pipeline_or_empty(command, source, asked)

    async def _run_find(
        self,
        database: str,
        collection: str,
        search: TransactionQueryState,
        command: MongoCommand,
        request: ReadRequest[FindQuery],
        paging: Paging | None,
    ) -> FindResult | None:
        if (transaction := self._transactions.get_for_running_command(command)) is not None:
            pending = await self._reader_of(transaction).prepare_page(command.request, collection, search)
            request = request._replace(pending=pending)
        page = await self.run_query(command, database, collection, request, answers.make_find_work, paging, search)
        # A collection that the transaction creates is missing if none of its documents matches. It was not dropped.
        is_new = page is None and transaction is not None and collection in transaction.written
        return _build_complete_result([]) if is_new else page

    async def run_query(
        self,
        command: MongoCommand,
        database: str,
        collection: str,
        request: ReadRequest[Q],
        work: Callable[[Q], ReadWork[T]],
        paging: Paging | None = None,
        search: TransactionQueryState | None = None,
        *,
        has_missed: bool = False,
    ) -> T | None:
        """Run a query and return its result, or None if the collection or the database does not exist.

        `has_missed` means that the caller has already tried the fast path, so it is skipped.
        """
        transaction = self._transactions.get_for_running_command(command)
        asked = PreparedRead.from_request(request, work, paging)
        try:
            if transaction is None:
                target = command.request, database, collection, asked
                started = None if has_missed else self._database.query_fast_path(*target, max_time_ms=None)
                if started is not None:
                    return await maybe_await(started)
                return await self._database.run_without_views(*target, max_time_ms=None)
            return await self._reader_of(transaction).query(
                command.request, collection, search or TransactionQueryState(request), asked
            )
        except NotFound as error:
            if error.what not in ("database", "collection"):
                raise
            return None
        except Compacted as error:
            raise snapshot_too_old_error(error) from None

    def convert_to_batch(self, command: MongoCommand, texts: list[bytes]) -> Awaitable[DocumentArray]:
        """Convert JSON documents to a response batch."""
        return self._converter.convert(texts, command.request.deadline_ns)

    async def _parse_request(
        self,
        command: MongoCommand,
        collection: str,
        parse: Callable[[dict[str, Any]], ReadRequest[Q]],
        body: dict[str, Any],
        parsed: ReadRequest[Q] | None = None,
    ) -> ReadRequest[Q]:
        """Parse `body` as a read request. Reuse `parsed`, unless this method has to add an option to the body."""
        given = {name: value for name, value in body.items() if value is not None}
        if "collation" in command.body:
            given = command.with_collation(given)
        transaction = self._transactions.get_for_running_command(command)
        if transaction is not None and "collation" not in given:
            default = await self._reader_of(transaction).default_collation(command.request, collection)
            given |= {} if default is None else {"collation": default}
        if parsed is not None and parsed.body == given:
            request = parsed
        else:
            inline_bytes = QUERY_PARSED_AT_ONCE_BYTES_MAX + bson_vector_bytes(given.get("pipeline"))
            request = await self._parser.run(
                partial(parse, given), command.size, command.request.deadline_ns, at_once_bytes=inline_bytes
            )
        if transaction is None:
            return request
        return request._replace(
            pending=await self._reader_of(transaction).prepare_read(command.request, collection, given)
        )

    # Cursors --------------------------------------------------------------------------------------

    async def get_more(self, command: MongoCommand) -> Body:
        id = command.body[command.name]
        if isinstance(id, bool) or not isinstance(id, int):
            raise CommandRefused(
                f"getMore must name a cursor by a long, not {format_bson_for_message(id)}", TYPE_MISMATCH
            )
        namespace = command.namespace(str(command.body.get("collection")))
        return await self._cursors.get_more(command, int(id), namespace, _parse_batch_size(command.body))

    async def kill_cursors(self, command: MongoCommand) -> Body:
        ids = [int(id) for id in command.get_list("cursors") if isinstance(id, int)]
        killed, unknown = self._cursors.kill(command, ids)
        return {
            "cursorsKilled": [*map(Int64, killed)],
            "cursorsNotFound": [*map(Int64, unknown)],
            "cursorsAlive": [],
            "cursorsUnknown": [],
            "ok": 1.0,
        }

    # aggregate, count, distinct -------------------------------------------------------------------

    def aggregate(self, command: MongoCommand) -> CommandResult:
        transaction = self._transactions.get_for_running_command(command)
        can_start = _can_start_inline(command, transaction)
        lookup = look_up_aggregate(command.database, command.body) if can_start else None
        if lookup is not None and (prepared := lookup.slot.entry):
            self.get_command_time_ms(command)
            request = lookup.build_request(prepared)
            return self._start_pipeline(command, transaction, prepared.collection, request, prepared.batch_size)
        pipeline, collection = self._check_pipeline(command), _parse_aggregate_collection(command)
        # The fast path accepts only BRIEF_STAGES, which include no stage that the gateway has to run itself.
        if not (collection and can_start and BRIEF_STAGES.issuperset(chain(*pipeline))):
            return self._aggregate(command, collection, pipeline)
        size = _parse_batch_size(command.cursor_options())
        try:
            request = requests.parse_aggregate({"pipeline": pipeline})
        except InvalidQuery:
            if can_run_inline(pipeline, INLINE_STAGE_OPERATORS):
                raise
            # Let the general path raise. It may report the error differently, for example as an error in a count's
            # filter.
            return self._aggregate(command, collection, pipeline)
        if lookup is not None:
            lookup.offer(collection, size, pipeline)
        return self._start_pipeline(command, transaction, collection, request, size)

    def _check_pipeline(self, command: MongoCommand) -> list[Any]:
        """Validate a command's pipeline, and return it as JSON with the values of its variables filled in."""
        if "pipeline" not in command.body:
            raise CommandRefused("BSON field 'aggregate.pipeline' is missing but a required field", MISSING_FIELD)
        pipeline = command.evaluate_variables(self.get_command_time_ms(command)).substitute_in_pipeline(
            command.get_json("pipeline")
        )
        if not isinstance(pipeline, list) or not all(isinstance(stage, dict) for stage in pipeline):
            raise CommandRefused("'pipeline' option must be specified as an array of objects", TYPE_MISMATCH)
        # The gateway runs some first stages itself, and would ignore another key in the same stage, such as a filter.
        if pipeline and len(pipeline[0]) > 1:
            detail = f"the first stage must be an object with exactly one member, not {len(pipeline[0])}"
            raise CommandRefused(detail, MALFORMED_STAGE_CODE)
        reject_natural_sort(pipeline)
        if pipeline and command.is_in_transaction:
            # Safety: these stages do not see the transaction's buffered writes, and the commit could not validate what
            # they read.
            for name in pipeline[0].keys() & {
                CHANGE_STREAM_STAGE,
                COLLECTION_STATS_STAGE,
                LIST_STAGE,
                *OPTIONS_BY_REPORT_STAGE,
            }:
                raise CommandRefused(f"{name} cannot be in a multi-document transaction.", NOT_SUPPORTED_IN_TRANSACTION)
        return pipeline

    def _start_pipeline(
        self,
        command: MongoCommand,
        transaction: OpenTransaction | None,
        collection: str,
        request: ReadRequest[AggregateQuery],
        size: int | None,
    ) -> CommandResult:
        """Fast path of `_aggregate`: start an already parsed pipeline, as `_start_find` starts a find."""
        read = PreparedRead.from_request(request, answers.make_aggregate_work, FIRST_PAGE_SIZE)
        reader = None if transaction is None else self._reader_of(transaction)
        started = self._start_query(command, reader, collection, read)
        if type(started) is FindResult and started.rest is None and size != 0:
            is_last = len(started.documents) <= (size or FIRST_BATCH_DOCUMENTS)
            if is_last and (batch := self._converter.try_convert_inline(started.documents)) is not None:
                return _build_single_batch_response(command.namespace(collection), batch)
        if started is None:
            return self._continue_pipeline(command, collection, request, size)
        return open_pipeline_cursor(self._sources, command, collection, started, size)

    async def _continue_pipeline(
        self, command: MongoCommand, collection: str, request: ReadRequest[AggregateQuery], size: int | None
    ) -> Body:
        """Run a parsed pipeline through the general query path."""
        first = await self._run_on_collection(command, collection, request.body["pipeline"], request)
        return await open_pipeline_cursor(self._sources, command, collection, first, size)

    async def _aggregate(self, command: MongoCommand, collection: str | None, pipeline: list[Any]) -> Body:
        if pipeline and CHANGE_STREAM_STAGE in pipeline[0]:
            return await self._open_change_stream(command, collection, pipeline)
        pipeline, output = await self._outputs.split_output_stage(command, collection, pipeline)
        size = _parse_batch_size(command.cursor_options())
        run = partial(self._dispatch_pipeline, command, collection, pipeline)
        if output is None:
            found = await run()
        else:
            await self._outputs.write(command, output, run)
            # Safety: ignore the batch size. A size of 0 would keep a cursor open, and if the node had no capacity for
            # it, the driver would retry the command and write again.
            found, size = _build_complete_result([]), None
        return await open_pipeline_cursor(self._sources, command, collection or "$cmd.aggregate", found, size)

    async def _dispatch_pipeline(
        self, command: MongoCommand, collection: str | None, pipeline: list[Any]
    ) -> FindResult:
        """Run a pipeline in the way that its first stage requires, and return the first page of the result."""
        if is_current_op_pipeline(command.body):
            rows = await list_current_operations(self._database, command, is_own=lists_only_own_operations(pipeline[0]))
            return await run_on_documents(self._database, command, rows, pipeline[1:])
        if pipeline and pipeline[0].keys() & OPTIONS_BY_REPORT_STAGE:
            rows = await run_report_stage(self._database, self._usage, command, collection, pipeline[0])
            return await run_on_documents(self._database, command, rows, pipeline[1:])
        if collection is None:
            if not pipeline or DOCUMENTS_STAGE not in pipeline[0]:
                detail = f"a pipeline without a collection must begin with {DOCUMENTS_STAGE}"
                raise CommandRefused(detail, INVALID_NAMESPACE)
            return await run_without_input(self._database, command, {"pipeline": pipeline})
        if pipeline and COLLECTION_STATS_STAGE in pipeline[0]:
            own = await build_collection_stats(
                self._database, command, collection, pipeline[0][COLLECTION_STATS_STAGE], self._usage
            )
            rows = await build_shard_stats(self._database, command, collection, own) or [own]
            return await run_on_documents(self._database, command, rows, pipeline[1:])
        if pipeline and LIST_STAGE in pipeline[0]:
            found = await list_search_indexes(self._database, command, collection, pipeline[0][LIST_STAGE])
            return await run_on_documents(self._database, command, found, pipeline[1:])
        return await self._run_on_collection(command, collection, pipeline)

    async def _run_on_collection(
        self, command: MongoCommand, collection: str, pipeline: list[Any], parsed: ParsedPipeline = None
    ) -> FindResult:
        """Run a pipeline on a collection or a view, and return the first page."""
        # Shards count index keys for a count, but would send a partial group of documents for this pipeline.
        counted = _extract_count_filter(pipeline)
        if counted is not None and "hint" not in command.body:
            count = await self._count(command, collection, {"filter": counted})
            return _build_complete_result([b'{"_id":1,"n":%d}' % count] if count else [])
        if "hint" in command.body:
            pipeline = await self._hints.restrict_pipeline(command, collection, pipeline)
        order = await self._hints.resolve_sort(command, collection)
        body = {
            "pipeline": _insert_sort_stage(pipeline, order),
            "hint": await self._hints.resolve_name(command, collection),
        }
        try:
            return await self._run_pipeline_or_empty(command, collection, body, parsed)
        except IsView:
            return await self._run_on_view(command, collection, request_to_pipeline("aggregate", body), body)

    async def _run_pipeline_or_empty(
        self, command: MongoCommand, collection: str, body: dict[str, Any], parsed: ParsedPipeline = None
    ) -> FindResult:
        """Run the pipeline in `body` on a collection that may not exist, and return the first page."""
        pipeline = body["pipeline"]
        if (found := await self._run_pipeline(command, collection, body, parsed)) is not None:
            return found
        if any("$geoNear" in stage for stage in pipeline[:1]):
            raise CommandRefused(
                f"$geoNear needs an index, but there is no collection {collection}", NAMESPACE_NOT_FOUND
            )

        async def run_in_transaction(joined: str, stand_in: dict[str, Any]) -> FindResult | None:
            # Safety: this query's commit check must not include the groups of the previous query, which may have read
            # another database.
            command.request.report.indexes = command.request.report.oldest = ()
            return await self._run_pipeline(command, joined, stand_in)

        # The joined collections may have buffered writes, and may exist only because of those writes.
        run = None if self._transactions.get_for_running_command(command) is None else run_in_transaction
        return await run_without_input(self._database, command, body, run)

    async def _run_pipeline(
        self, command: MongoCommand, collection: str, body: dict[str, Any], parsed: ParsedPipeline = None
    ) -> FindResult | None:
        """Run a pipeline on a collection. Return the first page, or None if the collection does not exist."""
        request = await self._parse_request(command, collection, requests.parse_aggregate, body, parsed)
        return await self.run_query(
            command, command.database, collection, request, answers.make_aggregate_work, FIRST_PAGE_SIZE
        )

    async def _open_change_stream(self, command: MongoCommand, collection: str | None, pipeline: list[Any]) -> Body:
        """Open a change stream. A new stream creates its database; a resumed stream does not."""
        validate_namespace(command.database)
        stream = ChangeStream(self._database, self._parser, command, collection, pipeline)
        namespace = command.namespace(collection or "$cmd.aggregate")
        size = _parse_batch_size(command.cursor_options()) or None
        open_stream = partial(self._cursors.open, command, namespace, stream.fetch, size)
        await stream.seek_to_start(command)
        if not stream.is_resumed:
            return await write_creating_database(self._database, command, open_stream)
        try:
            return await open_stream()
        except NotFound as error:
            raise CommandRefused(error.detail, CHANGE_STREAM_HISTORY_LOST) from None

    async def count(self, command: MongoCommand) -> Body:
        collection = command.collection_name()
        skip, limit = command.skip_and_limit()
        filter_ = await self._hints.restrict_filter(command, collection, command.get_json("query")) or None
        body = {"filter": filter_, "hint": await self._hints.resolve_name(command, collection)}
        n = max(0, await self._count(command, collection, body, skip + limit if limit else None) - skip)
        return {"n": min(n, limit) if limit else n, "ok": 1.0}

    async def _count(
        self, command: MongoCommand, collection: str, body: dict[str, Any], limit: int | None = None
    ) -> int:
        request = await self._parse_request(command, collection, requests.parse_count, body)
        fields = await self._run_count_or_distinct(command, collection, request, answers.make_count_work, limit)
        return int(fields.get("count", 0))

    async def _run_count_or_distinct(
        self,
        command: MongoCommand,
        collection: str,
        request: ReadRequest[Q],
        work: Callable[[Q], ReadWork[ValuesResult]],
        limit: int | None = None,
    ) -> dict[str, Any]:
        """Return the result fields of a count or a distinct, or {} if the collection does not exist."""
        try:
            answer = await self.run_query(
                command, command.database, collection, request, work, search=TransactionQueryState(request, limit)
            )
        except IsView:
            reject_text_on_view(request.kind, request.query)
            first = await self._run_on_view(
                command, collection, request_to_pipeline(request.kind, request.body), request.body
            )
            documents: list[bytes] = []
            async with aclosing(self._database.results.iter_pages(command.request, first)) as pages:
                async for page in pages:
                    documents += page
                    answers.check_response_size(sum(map(len, documents)), "/key")
            return await self._database.aside_if_large(
                sum(map(len, documents)), extract_result_fields, request.kind, documents
            )
        return {} if answer is None else answer.members

    async def distinct(self, command: MongoCommand) -> Body:
        collection = command.collection_name()
        if command.body.get("writeConcern") is not None:
            raise CommandRefused("distinct does not support a write concern", INVALID_OPTIONS)
        check_required_fields("distinct", command.body, "key")
        body = {
            "field": command.get_json("key"),
            "filter": await self._hints.restrict_filter(command, collection, command.get_json("query")) or None,
            "hint": await self._hints.resolve_name(command, collection),
        }
        request = await self._parse_request(command, collection, requests.parse_distinct, body)
        fields = await self._run_count_or_distinct(command, collection, request, answers.make_distinct_work)
        values = fields.get("values", [])
        is_brief = can_run_inline(values) or _are_few_plain_scalars(values)
        convert = partial(encode_values, values)
        return {"values": convert() if is_brief else await self._parser.run_without_rejecting(convert), "ok": 1.0}


def _are_few_plain_scalars(values: list[Any]) -> bool:
    return len(values) <= INLINE_SCALARS_MAX and {dict, list}.isdisjoint(map(type, values))


def _can_start_inline(command: MongoCommand, transaction: OpenTransaction | None) -> bool:
    """Return whether a pipeline can be parsed on the event loop, and needs no lookup before it runs."""
    if command.reads_snapshot or not command.is_short or not PIPELINE_OPTIONS_NEEDING_LOOKUP.isdisjoint(command.body):
        return False
    return transaction is None or transaction.has_unsharded_snapshot


def _is_check_for_chunks(command: MongoCommand, find: PreparedFind) -> bool:
    """Return whether a find without a filter should be served by `_find_any_chunk`.

    That is the case for the query with which PyMongo checks whether a GridFS bucket is empty, if the caller may read
    only some of the bucket's files.
    """
    if command.is_in_transaction or find.size.limit != 1 or find.read.value.body != {"projection": {"_id": 1}}:
        return False
    return follows_files(command.request, Verb.READ, command.database, find.collection)


def _build_complete_result(documents: list[bytes]) -> FindResult:
    return FindResult(documents, None, answers.ReadStats(0, 0, None))


def _build_single_batch_response(namespace: str, documents: list[Any] | DocumentArray) -> Body:
    return {"cursor": {"firstBatch": documents, "id": NO_CURSOR_ID, "ns": namespace}, "ok": 1.0}


def _parse_aggregate_collection(command: MongoCommand) -> str | None:
    """Return the collection of an `aggregate`, or None for the number 1, which stands for the database."""
    named = command.body[command.name]
    if to_number(named) is None:
        return command.collection_name()
    if (named.to_decimal() if isinstance(named, Decimal128) and to_number(named) == 1 else to_number(named)) != 1:
        raise wrong_value_error("aggregate", "a collection's name or 1", named, BAD_VALUE)
    return None


def _parse_batch_size(body: Body) -> int | None:
    """Return the requested batch size, or None if the client gave none."""
    return parse_count_field(body, "batchSize")


def _is_tailable(command: MongoCommand) -> bool:
    """Return whether a find asks for a tailable cursor.

    Raises:
        CommandRefused: the other options are incompatible with a tailable cursor.
    """
    check_types(command.body, dict.fromkeys(TAILABLE_OPTIONS, BOOLEAN))
    is_tailable = command.get_flag("tailable")
    if command.get_flag("awaitData") and not is_tailable:
        raise CommandRefused("awaitData can only be used with tailable", FAILED_TO_PARSE)
    if is_tailable and command.get_flag("singleBatch"):
        raise CommandRefused("singleBatch cannot be used with tailable")
    if is_tailable and command.is_in_transaction:
        raise CommandRefused(
            "a tailable cursor cannot be in a multi-document transaction.", NOT_SUPPORTED_IN_TRANSACTION
        )
    if is_tailable and command.reads_snapshot:
        raise CommandRefused("a tailable cursor cannot have the read concern snapshot", INVALID_OPTIONS)
    return is_tailable


def _insert_sort_stage(pipeline: list[Any], order: JsonValue) -> list[Any]:
    """Insert a `$sort` stage, so that the pipeline sees the documents in the order implied by a hint."""
    first = next((position for position, stage in enumerate(pipeline) if "$match" not in stage), len(pipeline))
    if order is None or any("$sort" in stage or "$count" in stage for stage in pipeline[first : first + 1]):
        return pipeline
    if isinstance(order, dict) and NATURAL in order:
        first = 0
    return [*pipeline[:first], {"$sort": order}, *pipeline[first:]]


def _extract_count_filter(pipeline: list[Any]) -> JsonValue:
    """Return the filter of a pipeline that only counts matching documents, or None for any other pipeline."""
    # Compare the encodings, because True == 1 in Python, and grouping by true differs from grouping by 1.
    if (
        len(pipeline) != 2
        or "$group" not in pipeline[1]
        or encode_json(pipeline[1]) != encode_json({"$group": COUNT_GROUP_STAGE})
    ):
        return None
    match = pipeline[0]
    return match["$match"] if isinstance(match, dict) and match.keys() == {"$match"} else None
