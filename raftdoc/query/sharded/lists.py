"""Documents by their ids, and documents that break the rules of their collection."""

from __future__ import annotations

from collections import defaultdict
from dataclasses import replace
from functools import partial
from typing import Final

import orjson

from raftdoc.document import id_key
from raftdoc.query.context import Context
from raftdoc.query.plans.position_token import Position, decode_position
from raftdoc.query.reader import DocumentReader
from raftdoc.query.reads.answers import FindAnswer, Stats, Steps, check_size, collect_found, get_each, violations_work
from raftdoc.query.reads.requests import GetManyQuery, ViolationsQuery
from raftdoc.query.sharded.rows import Packer, merged, rows_of
from raftdoc.query.sharded.share import Answers, ShardedQuery, Shards, ShareAnswer, ShareWork, total

NOWHERE: Final = b"\x00"
"""In the place of the last id key of a part that has no more: its answer still says which collection it read."""


def split_get_many(query: GetManyQuery, parts: Shards) -> ShardedQuery[FindAnswer]:
    """Return documents by their ids. Each part is asked for its own."""
    places = defaultdict[int, list[int]](list)
    for place, key in enumerate(query.keys):
        places[parts.shard_of(key)].append(place)
    # Without ids, a part is asked all the same: it knows whether the collection exists.
    return ShardedQuery({part: (own,) for part, own in places.items()} or {0: ([],)}, _merge_get_many)


def get_many_share(query: GetManyQuery, places: list[int]) -> ShareWork:
    """Return the work of one part. `places` are those of its ids in the list."""
    own = replace(query, keys=tuple([query.keys[place] for place in places]))

    def work(reader: DocumentReader, context: Context) -> Steps[ShareAnswer]:
        packer, count = Packer("/ids"), 0
        for found in get_each(own, reader, context):
            if found is None:
                yield None
                continue
            place, document = found
            # One document alone may be larger than the limit.
            if context.gathered.byte_count:
                check_size(context.gathered.byte_count + len(document), "/ids")
            context.gathered.byte_count += len(document)
            packer.add((places[place].to_bytes(4, "big"), document))
            count += 1
        yield ShareAnswer(packer.chunks(), Stats(count, 0, None))

    return work


def _merge_get_many(answers: Answers, context: Context) -> Steps[FindAnswer]:
    documents = yield from collect_found(merged(map(rows_of, answers.values())))
    yield FindAnswer(documents, None, total(answers.values()))


def split_violations(query: ViolationsQuery, parts: Shards) -> ShardedQuery[FindAnswer]:
    """Return a page of documents that break the rules."""
    after = None if query.after is None else query.after.encode()
    first = dict.fromkeys(range(parts.count), (query.limit, after))
    return ShardedQuery(first, partial(_merge_violations, query.limit))


def violations_share(_: ViolationsQuery, limit: int, after: bytes | None) -> ShareWork:
    """Return the work of one part. It also answers how far it came."""
    run = violations_work(ViolationsQuery(limit, None if after is None else decode_position(after)))

    def work(reader: DocumentReader, context: Context) -> Steps[ShareAnswer]:
        for page in run(reader, context):
            if page is None:
                yield None
                continue
            packer = Packer("/limit")
            for document in page.documents:
                packer.add((id_key(orjson.loads(document)["_id"]), document))
            reached = page.after or Position("p", reader.epoch, b"", NOWHERE)
            yield ShareAnswer(packer.chunks(), page.stats, page.after is None, reached.encode())

    return work


def _merge_violations(limit: int, answers: Answers, context: Context) -> Steps[FindAnswer]:
    # Beyond the place that the slowest part has reached, documents may be missing.
    positions = [(decode_position(answer.rest), answer.is_end) for answer in answers.values()]
    reached = min((position.id_key for position, is_end in positions if not is_end), default=None)
    documents: list[bytes] = []
    after = reached
    for row in merged(map(rows_of, answers.values())):
        if row is None:
            yield None
            continue
        place, document = row
        if len(documents) >= limit or (reached is not None and place > reached):
            break
        documents.append(document)
        if len(documents) == limit:
            after = place
    epoch = positions[0][0].origin
    yield FindAnswer(documents, None if after is None else Position("p", epoch, b"", after), total(answers.values()))
