"""`$lookup` and `$unionWith`: documents of other collections of the same database.

A join by equality finds the documents by an index (see `reads.by_index`), or reads the other collection once into a
hash table, within the stage's memory. A pipeline that does not use the document, or chance, runs only once.
"""

from __future__ import annotations

from collections.abc import Generator, Hashable, Iterable, Iterator, Sequence
from dataclasses import dataclass, field
from itertools import chain
from typing import Final

from raftdoc.document.path import MISSING, is_object, parse_path, values_at
from raftdoc.errors import escaped, shown
from raftdoc.errors.mongo_codes import FAILED_TO_PARSE, INVALID_NAMESPACE, TYPE_MISMATCH
from raftdoc.query.context import Context, Finder
from raftdoc.query.expressions.compile import check_outer
from raftdoc.query.expressions.expression import evaluate
from raftdoc.query.expressions.parsed import Expression
from raftdoc.query.expressions.scope import Value, fault
from raftdoc.query.sorter import Sorter
from raftdoc.query.stages.stage import LESS_INPUT, PAUSE_DOCUMENTS, Document, Items, Meter, Runnable, Setting, paced
from raftdoc.query.stages.unwind import with_value
from raftdoc.query.values.extent import encode_result
from raftdoc.query.values.order import identity_key
from raftdoc.query.values.type_names import type_name

_REFERENCE_BYTES: Final = 8

Path = tuple[str, ...]


def read(context: Context, collection: str | None) -> Iterator[Document | None]:
    """Iterate over a collection; None: over nothing."""
    if collection is None:
        return
    assert context.reader is not None, collection
    budget = context.budget
    for document in paced(context.reader.documents(collection), context):
        budget.joined_count += document is not None
        yield document


def run_over(collection: str | None, pipeline: Runnable, context: Context) -> Items:
    """Return what a pipeline makes of a collection; None: of nothing.

    If the pipeline begins with a filter, an index may find what matches.
    """
    finder = None if pipeline.filter is None else finder_of(collection, context)
    if pipeline.filter is not None and finder is not None:
        found = finder.matching(pipeline.filter, context, pipeline.row_count)
        if found is not None:
            return pipeline.after_filter.run(found, context)
    return pipeline.run(read(context, collection), context)


def finder_of(collection: str | None, context: Context) -> Finder | None:
    """Return what finds documents of a collection by its indexes, if anything does."""
    return None if collection is None or context.reader is None else context.reader.finder(collection)


def foreign_keys(document: Document, path: Path) -> set[Hashable]:
    """Return the keys under which a document of the other collection is found, as by a filter for equality."""
    return {identity_key(None if value is MISSING else value) for value in values_at(document, path)}


def local_values(document: Document, path: Path) -> list[Value]:
    """Return the values to look up: the elements of arrays, or null if there is no value in the whole document."""
    values: list[Value] = []
    for value in values_at(document, path, expand_leaf=False):
        if isinstance(value, list):
            values += value
        elif value is not MISSING:
            values.append(value)
    return values or [None]


def _with_any(documents: Iterable[Document | None], path: Path, values: list[Value]) -> Items:
    """Return the documents that have one of the values at a path, and the pauses."""
    keys = set(map(identity_key, values))
    return (document for document in documents if document is None or keys & foreign_keys(document, path))


@dataclass(frozen=True, slots=True)
class Lookup:
    target: Path
    collection: str | None
    fields: tuple[Path, Path] | None
    """The paths in the two collections whose values have to be equal."""
    let: tuple[tuple[str, Expression], ...]
    pipeline: Runnable | None
    own: Runnable | None
    """The `$documents` of the pipeline. It is removed from the pipeline if its documents are joined by fields."""
    pointer: str
    draws: bool = False
    """Whether the result of the pipeline depends on chance."""

    def run(self, documents: Iterable[Document | None], context: Context) -> Items:
        source = _Source(self, context)
        for document in documents:
            if document is None:
                yield None
                continue
            found: list[Document] = []
            meter = Meter(self.pointer)
            for other in source.of(document):
                if other is None:
                    yield None
                    continue
                # Without a pipeline, the documents are those of the table, if there is one, which is measured itself.
                is_in_table = self.pipeline is None and source.table is not None
                meter.hold_bytes(_REFERENCE_BYTES if is_in_table else len(encode_result(other)))
                found.append(other)
            yield with_value(document, self.target, found)


@dataclass(slots=True)
class _Source:
    """The part of the other collection that one run of a `$lookup` remembers."""

    stage: Lookup
    context: Context
    table: dict[Hashable, list[tuple[int, Document]]] | None = None
    fixed: list[Document] | None = None
    finder: Finder | None = None
    meter: Meter = field(init=False)

    def __post_init__(self) -> None:
        help = LESS_INPUT
        if self.stage.fields is not None and self.stage.collection is not None:
            help += f", and an index of {'.'.join(self.stage.fields[1])} in {self.stage.collection}"
        self.meter = Meter(self.stage.pointer, self.context, help)

    def of(self, document: Document) -> Items:
        """Return the documents that are joined to a document."""
        stage = self.stage
        if stage.pipeline is not None and stage.fields is None and not stage.let and not stage.draws:
            yield from self._fixed(stage.pipeline)
            return
        if stage.pipeline is None:
            assert stage.fields is not None
            source = yield from self._equal(document, *stage.fields)
            yield from source
            return
        values = {name: evaluate(expression, document, self.context) for name, expression in stage.let}
        context = self.context.with_variables(values)
        if stage.fields is None:
            yield from run_over(stage.collection, stage.pipeline, context)
            return
        local, foreign = stage.fields
        if stage.own is not None and (stage.let or stage.draws) and not stage.own.is_constant_source:
            # `$documents` may make other documents each time, so no table can keep them.
            source = _with_any(stage.own.run((), context), foreign, local_values(document, local))
        else:
            source = yield from self._equal(document, local, foreign)
        yield from stage.pipeline.run(source, context)

    def _equal(
        self, document: Document, local: Path, foreign: Path
    ) -> Generator[None, None, Iterable[Document | None]]:
        """Return the documents that have a value of a document. Yields pauses."""
        values = local_values(document, local)
        if self.table is None:
            self.finder = self.finder or finder_of(self.stage.collection, self.context)
            found = None if self.finder is None else self.finder.equal(foreign, values, self.context)
            if found is not None:
                # What a stage has computed may look like a pattern, which means something else in a filter.
                return _with_any(found, foreign, values)
            yield from self._fill(foreign)
        return self._in_table(values)

    def _fixed(self, pipeline: Runnable) -> Items:
        if self.fixed is None:
            held: list[Document] = []
            for document in run_over(self.stage.collection, pipeline, self.context):
                if document is None:
                    yield None
                else:
                    self.meter.keep(document)
                    held.append(document)
            self.fixed = held
        yield from paced(self.fixed, self.context)

    def _fill(self, path: Path) -> Iterator[None]:
        """Read the other collection into the table. Yields only pauses."""
        table: dict[Hashable, list[tuple[int, Document]]] = {}
        for ordinal, document in enumerate(self._all()):
            if document is None:
                yield None
                continue
            self.meter.keep(document)
            for key in foreign_keys(document, path):
                table.setdefault(key, []).append((ordinal, document))
        self.table = table

    def _all(self) -> Items:
        """Return the documents of the other collection, or those of `$documents`."""
        if self.stage.own is None:
            return read(self.context, self.stage.collection)
        return self.stage.own.run((), self.context)

    def _in_table(self, values: list[Value]) -> Iterable[Document | None]:
        """Return the documents for any of the values, each once and in their order."""
        assert self.table is not None
        if len(values) == 1:
            entries = self.table.get(identity_key(values[0]), ())
            return [document for _, document in entries] if len(entries) <= PAUSE_DOCUMENTS else self._found(values)
        if len(values) > PAUSE_DOCUMENTS:
            return self._found(values)
        lists = [self.table.get(key, ()) for key in {identity_key(value) for value in values}]
        if sum(map(len, lists)) > PAUSE_DOCUMENTS:
            return self._found(values)
        found = dict(chain.from_iterable(lists))
        return [found[ordinal] for ordinal in sorted(found)]

    def _found(self, values: list[Value]) -> Items:
        """Yield the same as `_in_table` returns, with pauses, because it may be much."""
        found: dict[int, Document] = {}
        for entries in self._entries(values):
            if entries is None:
                yield None
            else:
                found.update(entries)
        sorter = Sorter(None, self.stage.pointer)
        for place, ordinal in enumerate(found, 1):
            sorter.add(ordinal.to_bytes(8, "big"), found[ordinal], 0)
            if not place % PAUSE_DOCUMENTS:
                yield None
        yield from paced((document for _, document in sorter.rows()), self.context)

    def _entries(self, values: list[Value]) -> Iterator[Sequence[tuple[int, Document]] | None]:
        """Yield the table's documents for each different value, in parts, with pauses."""
        assert self.table is not None
        asked: set[Hashable] = set()
        for place, value in enumerate(values, 1):
            key = identity_key(value)
            if key not in asked:
                asked.add(key)
                entries = self.table.get(key, ())
                yield entries[:PAUSE_DOCUMENTS]
                for start in range(PAUSE_DOCUMENTS, len(entries), PAUSE_DOCUMENTS):
                    yield None
                    yield entries[start : start + PAUSE_DOCUMENTS]
            if not place % PAUSE_DOCUMENTS:
                yield None


_LOOKUP_NAMES: Final = frozenset({"from", "localField", "foreignField", "as", "let", "pipeline"})


def build_lookup(spec: Value, pointer: str, setting: Setting) -> Lookup:
    """Raise InvalidQuery unless it is an object with `as` and the specification of a join."""
    if not is_object(spec):
        raise fault(f"$lookup needs an object, not {type_name(spec)}", pointer, FAILED_TO_PARSE)
    if "from" not in spec and not _begins_with_documents(spec.get("pipeline")):
        raise fault(
            "$lookup needs the member from, or a pipeline that begins with $documents", pointer, FAILED_TO_PARSE
        )
    for name in spec:
        if name not in _LOOKUP_NAMES:
            raise fault(f"$lookup has no member {shown(name)}", f"{pointer}/{escaped(name)}", 40415)
    spec = {name: member for name, member in spec.items() if member is not None or name in ("from", "pipeline")}
    target = _text(spec, "as", pointer, absent=40414)
    local, foreign = (_text(spec, name, pointer) for name in ("localField", "foreignField"))
    collection = _collection(spec, "from", pointer) if "from" in spec else None
    stages = _stages(spec, pointer)
    let = _let(spec, pointer, setting)
    if (local is None) != (foreign is None):
        raise fault("localField and foreignField must be used together", pointer, FAILED_TO_PARSE)
    if local is None and stages is None:
        raise fault("$lookup needs a pipeline, or localField and foreignField", pointer, FAILED_TO_PARSE)
    if let and stages is None:
        raise fault("let can only be used with a pipeline", f"{pointer}/let", FAILED_TO_PARSE)
    fields = None
    if local is not None and foreign is not None:
        fields = parse_path(local, f"{pointer}/localField"), parse_path(foreign, f"{pointer}/foreignField")
    pipeline, own, draw_count = None, None, setting.reading.draw_count
    if stages is not None:
        pipeline = _parse_inner(stages, f"{pointer}/pipeline", setting, {name for name, _ in let}, collection)
        if fields is not None and pipeline.is_source:
            own, pipeline = pipeline.split()
    assert target is not None
    draws = setting.reading.draw_count > draw_count
    return Lookup(parse_path(target, f"{pointer}/as"), collection, fields, let, pipeline, own, pointer, draws)


def _parse_inner(
    stages: list[Value], pointer: str, setting: Setting, names: set[str], collection: str | None
) -> Runnable:
    variables = setting.variables | names
    pipeline = setting.parse(stages, pointer, setting.below("$lookup", pointer, variables))
    if collection is not None and pipeline.is_source:
        raise fault("$documents cannot be used on a collection: leave the collection out", pointer, INVALID_NAMESPACE)
    return pipeline


def _begins_with_documents(stages: Value) -> bool:
    return isinstance(stages, list) and bool(stages) and isinstance(stages[0], dict) and "$documents" in stages[0]


def _text(spec: dict[str, Value], name: str, pointer: str, *, absent: int | None = None) -> str | None:
    if name not in spec:
        if absent is not None:
            raise fault(f"$lookup needs the member {name}", pointer, absent)
        return None
    if not isinstance(spec[name], str):
        raise fault(f"{name} must be a string, not {type_name(spec[name])}", f"{pointer}/{name}", TYPE_MISMATCH)
    if not spec[name] and absent is None:
        raise fault(f"{name} cannot be empty", f"{pointer}/{name}", FAILED_TO_PARSE)
    return spec[name]  # type: ignore[no-any-return]


def _collection(spec: dict[str, Value], name: str, pointer: str) -> str:
    value, below = spec[name], f"{pointer}/{name}"
    if is_object(value):
        raise fault("the collection must be a string, and in the same database", below, _object_code(value))
    if not isinstance(value, str):
        raise fault(f"the collection must be a string, not {type_name(value)}", below, FAILED_TO_PARSE)
    if not value:
        raise fault("the name of the collection cannot be empty", below, INVALID_NAMESPACE)
    return value


def _object_code(value: dict[str, Value]) -> int:
    if any(name not in ("db", "coll") for name in value):
        return 40415
    return TYPE_MISMATCH if any(not isinstance(member, str) for member in value.values()) else FAILED_TO_PARSE


def _stages(spec: dict[str, Value], pointer: str) -> list[Value] | None:
    if "pipeline" not in spec:
        return None
    if not isinstance(spec["pipeline"], list):
        raise fault(
            f"pipeline must be an array, not {type_name(spec['pipeline'])}", f"{pointer}/pipeline", TYPE_MISMATCH
        )
    return spec["pipeline"]


def _let(spec: dict[str, Value], pointer: str, setting: Setting) -> tuple[tuple[str, Expression], ...]:
    variables, below = spec.get("let", {}), f"{pointer}/let"
    if not is_object(variables):
        raise fault(f"let must be an object, not {type_name(variables)}", below, TYPE_MISMATCH)
    made = []
    for name, value in variables.items():
        at = f"{below}/{escaped(name)}"
        made.append((check_outer(name, at), setting.expression(value, at)))
    return tuple(made)


@dataclass(frozen=True, slots=True)
class UnionWith:
    collection: str | None
    pipeline: Runnable

    def run(self, documents: Iterable[Document | None], context: Context) -> Items:
        yield from documents
        yield from run_over(self.collection, self.pipeline, context)


def build_union_with(spec: Value, pointer: str, setting: Setting) -> UnionWith:
    """Raise InvalidQuery unless it is a collection, or an object with one and a pipeline."""
    if isinstance(spec, str):
        spec = {"coll": spec}
    if not is_object(spec):
        raise fault(
            f"$unionWith needs the name of a collection or an object, not {type_name(spec)}", pointer, FAILED_TO_PARSE
        )
    for name in spec:
        if name not in ("coll", "pipeline"):
            raise fault(f"$unionWith has no member {shown(name)}", f"{pointer}/{escaped(name)}", 40415)
    if "coll" not in spec and "pipeline" not in spec:
        raise fault("$unionWith needs a collection", pointer, FAILED_TO_PARSE)
    collection = _collection(spec, "coll", pointer) if "coll" in spec else None
    below = f"{pointer}/pipeline"
    pipeline = setting.parse(spec.get("pipeline", []), below, setting.below("$unionWith", below))
    if collection is None and not pipeline.is_source:
        raise fault("a pipeline without a collection must begin with $documents", below, FAILED_TO_PARSE)
    return UnionWith(collection, pipeline)
