"""An in-process sharded database, which assigns documents to shards by a hash of their ids."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any
from zlib import crc32

import msgpack
import orjson

from raftdoc.document import id_key
from raftdoc.query.context import EvaluationContext
from raftdoc.query.reads.paging import Paging
from raftdoc.query.sharded.share import (
    CollectionShards,
    JoinFetchRequest,
    RequeryShards,
    ShardParams,
    ShardRequestContext,
    ShardResponse,
    decode_shard_response,
)
from raftdoc.query.sharded.split import (
    ShardRequest,
    build_join_request,
    build_shard_request,
    decode_shard_request,
    split_query,
)
from raftdoc.statemachine.database_machine import DatabaseMachine
from raftdoc.statemachine.outcome import Outcome, StoredDocument

from .database import InProcessDatabase, run_to_completion


class InProcessShardedDatabase(InProcessDatabase):
    """Splits and merges reads with `query.sharded`, and serializes the subqueries as real nodes do."""

    def __init__(self, part_count: int) -> None:
        super().__init__()
        self.parts = [InProcessDatabase() for _ in range(part_count)]
        self.asked_count = 0
        """The number of subqueries sent to shards."""
        self.sent_bytes = 0
        """The total size of the shards' responses."""
        self.paging: Paging | None = None

    def apply(self, command: bytes) -> Outcome:
        """Apply a collection or index command on every shard."""
        outcome, *_ = [part.apply(command) for part in self.parts]
        return outcome

    def machines(self) -> list[DatabaseMachine]:
        return [part.machine for part in self.parts]

    def shard_number(self, key: bytes) -> int:
        return crc32(key) % len(self.parts)

    def shard_of(self, key: bytes) -> InProcessDatabase:
        return self.parts[self.shard_number(key)]

    def stored_documents(self, collection: str) -> list[StoredDocument]:
        documents = [document for part in self.parts for document in part.stored_documents(collection)]
        return sorted(documents, key=lambda document: id_key(orjson.loads(document.body)["_id"]))

    def read(self, kind: str, query: Any, body: dict[str, Any], collection: str, context: EvaluationContext) -> Any:
        moment = ShardRequestContext(context.now, context.seed)
        shared = build_shard_request(kind, query, body, moment)
        spread = split_query(shared, CollectionShards(len(self.parts), self.shard_number), self.paging)
        terms, answers = spread.first, dict[int, ShardResponse]()
        while True:
            answers |= self._query_shards(terms, shared, collection, context)
            for step in spread.merge(answers, context._replace()):
                if isinstance(step, JoinFetchRequest):
                    others = build_join_request(step.stages, shared.value)
                    step.take(list(self._query_all_shards(step.collection, others, context).values()))
                elif isinstance(step, RequeryShards):
                    terms = step.terms
                elif step is not None:
                    return step

    def _query_all_shards(
        self, collection: str, shared: ShardRequest, context: EvaluationContext
    ) -> dict[int, ShardResponse]:
        self.create_collection(collection)
        return self._query_shards(
            split_query(shared, CollectionShards(len(self.parts), self.shard_number)).first, shared, collection, context
        )

    def _query_shards(
        self, terms: Mapping[int, ShardParams], shared: ShardRequest, collection: str, context: EvaluationContext
    ) -> dict[int, ShardResponse]:
        if not context.variables:
            # A request body cannot carry the `let` variables of a recorded command, so skip serialization if there are
            # any.
            shared = decode_shard_request(msgpack.unpackb(msgpack.packb(shared.value)))
        return {part: self._run_on_shard(part, each, shared, collection, context) for part, each in terms.items()}

    def _run_on_shard(
        self, part: int, terms: ShardParams, shared: ShardRequest, collection: str, context: EvaluationContext
    ) -> ShardResponse:
        self.asked_count += 1
        work = shared.work_for_shard(part, msgpack.unpackb(msgpack.packb(terms)))
        reader = self.parts[part].machine.open_reader()
        try:
            answer = run_to_completion(work(reader.collection(collection), context._replace()))
        finally:
            reader.close()

        sent = msgpack.packb(answer)
        self.sent_bytes += len(sent)
        return decode_shard_response(msgpack.unpackb(sent))
