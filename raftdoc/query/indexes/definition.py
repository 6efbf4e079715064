"""The definition of an index, and the interface that every kind of index implements.

    {"fields": {"customer": 1, "created": -1}, "unique": true, "partial": {"state": "open"}}

A partial filter selects the documents of the index at apply, on every replica. A time-to-live index has one field, and
a document is deleted when its date in that field is old enough.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import Any, Final, Literal, NamedTuple, Protocol, TypeAlias

from raftdoc.document import JsonValue
from raftdoc.errors import InvalidQuery, format_for_message
from raftdoc.errors.mongo_codes import CANNOT_CREATE_INDEX
from raftdoc.query.filters.ast import FilterNode
from raftdoc.query.indexes.collated import CollatedKeyMaker, SuspendedKeyMaker
from raftdoc.query.indexes.entries import KeyMaker
from raftdoc.query.indexes.membership import PartialIndexFilter
from raftdoc.query.indexes.partial_filters import check_new_partial_filter
from raftdoc.query.indexes.searches import IndexSearch, Restrictions
from raftdoc.query.values.collation import Collation, build_path_tree, specification_of

ID_INDEX_NAME: Final = "_id_"
"""MongoDB's name for the primary order of the documents, by `_id`. It is also the name of the internal index that
keeps ids unique under a collection's default collation.
"""
EXPIRY_INDEX_NAME: Final = "$expiry"
"""The internal index behind a collection's `expire_after_s` option. Users cannot see or create it."""
INTERNAL_INDEX_NAMES: Final = (ID_INDEX_NAME, EXPIRY_INDEX_NAME)
"""The indexes that follow from a collection's options. They are not listed, and queries do not use them."""

IndexState = Literal["building", "ready", "failed"]
IndexFields: TypeAlias = tuple[tuple[str, int | str], ...]
"""The path of each field, with its direction (1 or -1) or a keyword such as "text"."""
TOGGLE_OPTIONS: Final = ("hidden", "prepare_unique")
"""The options that can be toggled without changing the identity of the index."""
NO_REBUILD_OPTIONS: Final = (*TOGGLE_OPTIONS, "expire_after_s", "unique")
"""The options that can be changed without rebuilding the index."""
ANALYSIS_OPTIONS: Final = ("segmented", "normalized")
"""The successive changes to the analysis of text. Each needs those before it."""
SEARCH_QUERY_OPTIONS: Final = ("autocomplete", "synonyms")
"""The options of an index for `$search` that only affect its queries."""
SEARCH_LIBRARIES: Final = frozenset({"vector", "ranked"})
"""The libraries of the kinds that are Atlas-style search indexes."""


class IndexKind(Protocol):
    """All that differs between kinds of indexes. The storage, the build and the execution of plans are shared."""

    @property
    def option_names(self) -> frozenset[str]:
        """The fields that a specification may have in addition to `kinds.COMMON_SPEC_FIELDS`.

        A kind that allows `sparse` or `partial` must omit the excluded documents in its key maker. One that allows
        `unique` must have keys for which `keys.decode_values` returns one value per field. `expire_after_s` requires
        `keys_are_values`.
        """

    @property
    def keys_are_values(self) -> bool:
        """Whether a key consists of the values of the fields, in their order.

        If so, the planner derives ranges, sort orders and covered queries from the fields. If not, it calls
        `plan_searches`, tests every document found, and sorts the results itself.
        """

    @property
    def library(self) -> str | None:
        """The library with which each node builds this search index, or None if the index has replicated entries.

        The key maker of such a locally built (derived) index produces no entries, but it can reject a document.
        """

    def matches_fields(self, fields: Mapping[str, JsonValue]) -> bool:
        """Return whether the `fields` of a specification select this kind."""

    def parse(self, specification: Mapping[str, Any], pointer: str) -> tuple[IndexFields, dict[str, JsonValue]]:
        """Return the fields, and the options that only this kind has. They are stored and shown in this form.

        Raises:
            InvalidQuery: one of them is not valid.
        """

    def create_key_maker(self, index: IndexDefinition) -> KeyMaker:
        """Return a new key maker for an index of this kind."""

    def plan_searches(self, index: IndexDefinition, restrictions: Restrictions) -> Sequence[IndexSearch]:
        """Return the ways in which the index can find the documents that meet the restrictions. Empty if it cannot
        help.
        """


class IndexDefinition(NamedTuple):
    name: str
    id: int
    """Never reused within the collection. 0 until it is assigned."""
    kind: IndexKind
    fields: IndexFields
    options: dict[str, JsonValue]
    """The options that are specific to the index kind."""
    unique: bool = False
    sparse: bool = False
    """Whether documents without any of the fields are left out."""
    partial: dict[str, JsonValue] | None = None
    """Only documents that match this filter are in the index."""
    expire_after_s: int | None = None
    state: IndexState = "building"
    multikey_paths: tuple[bool, ...] = ()
    """For each field, whether any document had an array on its path. It never becomes false again."""
    partial_root: FilterNode | None = None
    """The partial filter, parsed."""
    hidden: bool = False
    """Whether the planner ignores the index. It is still maintained, rejects duplicates and expires documents."""
    prepare_unique: bool = False
    """Whether it rejects new duplicates, although it may have old ones."""
    collation: Collation | None = None
    tables: str | None = None
    """The version of the ICU tables used for its keys. None if the index has no collation or is suspended."""
    is_simple_by_choice: bool = False
    """Whether the index explicitly specifies the simple collation, overriding the collection's default."""
    segmented: bool = False
    """Whether a text or search index finds words in scripts without spaces: see `raftdoc.search.unspaced`.

    It is not part of the index's identity. Its default depends on the cluster version and on the protocol, and an
    application that creates its indexes at every start must not get a conflict.
    """
    normalized: bool = False
    """Whether a segmented search index also finds other spellings: see `raftdoc.search.normalized`. Like `segmented`,
    it is not part of the index's identity.
    """
    positional: bool = False
    """Whether `a.0.b` reads "0" as a field name only in those elements of the array `a` that have a field "0".

    If False, as in older indexes, the elements without that field get a null entry. The cluster version at creation
    decides the flag, so two definitions that differ only in it count as the same index.
    """
    driver_options: dict[str, JsonValue] | None = None
    """Options without an effect, as a MongoDB driver gave them. Object mappers rebuild an index that is listed with
    other options than they sent. They are not part of the index's identity.
    """

    @property
    def is_usable(self) -> bool:
        """Whether queries may read it."""
        is_offered = not self.hidden and self.name not in INTERNAL_INDEX_NAMES
        return self.state == "ready" and is_offered and (self.collation is None or not self.is_suspended)

    @property
    def rejects_duplicates(self) -> bool:
        return self.unique or self.prepare_unique

    @property
    def is_suspended(self) -> bool:
        """Whether the index temporarily has no entries, so that nodes can change their ICU version: see `collated`."""
        return self.collation is not None and self.tables is None

    @property
    def is_multikey(self) -> bool:
        return any(self.multikey_paths)

    @property
    def may_lack_nulls(self) -> bool:
        """Whether a document with an array can match `{field: null}` although the index has no null entry for it."""
        return self.sparse or self.positional

    @property
    def is_locally_built(self) -> bool:
        return self.kind.library is not None and self.state != "failed"

    @property
    def is_atlas_search(self) -> bool:
        """Whether it is an Atlas-style search index. Such an index rejects no document, so
        apply has nothing to build.
        """
        return self.kind.library in SEARCH_LIBRARIES

    @property
    def analysis(self) -> int:
        """How many of the ANALYSIS_OPTIONS the index has."""
        return self.segmented + self.normalized

    @property
    def next_analysis_option(self) -> str | None:
        """The option that the cluster will add next, if this is an index for `$search` from an earlier version."""
        is_outdated = self.kind.library == "ranked" and self.analysis < len(ANALYSIS_OPTIONS)
        return ANALYSIS_OPTIONS[self.analysis] if is_outdated else None

    def create_key_maker(self) -> KeyMaker:
        """Return a new maker of the index's entries."""
        # A derived index has no keys to collate. Only its partial filter uses the collation and needs the ICU tables.
        if self.collation is None or (self.kind.library is not None and self.partial is None):
            return self.kind.create_key_maker(self)
        if self.kind.library is not None:
            maker = self.kind.create_key_maker(self)
        else:
            inner = self.kind.create_key_maker(self._replace(partial=None, partial_root=None))
            reach = build_path_tree([tuple(path.split(".")) for path, _ in self.fields])
            maker = CollatedKeyMaker(self.name, inner, self.collation, reach, PartialIndexFilter.for_index(self))
        return SuspendedKeyMaker(maker, len(self.fields)) if self.is_suspended else maker

    def to_specification(self) -> dict[str, Any]:
        """Return the definition as a caller would write it. Options with their default value are left out."""
        shown: dict[str, Any] = {"name": self.name, "fields": dict(self.fields), **self.options}
        for member in ("unique", "sparse", "positional", *ANALYSIS_OPTIONS, *TOGGLE_OPTIONS):
            if getattr(self, member):
                shown[member] = True
        for member in ("partial", "expire_after_s", "driver_options"):
            if getattr(self, member) is not None:
                shown[member] = getattr(self, member)
        if self.collation is not None:
            shown |= {"collation": self.collation.specification(), "tables": self.tables}
        elif self.is_simple_by_choice:
            shown["collation"] = specification_of(None)
        return shown

    def validate_for_creation(self) -> IndexDefinition:
        """Apply the stricter checks for a new index, and return the definition. Stored definitions skip them, because
        older releases accepted more.

        Raises:
            InvalidQuery: its partial filter compares with a value that no document has.
        """
        if self.name in INTERNAL_INDEX_NAMES:
            raise build_invalid_index_error(f"{self.name} is reserved for an internal index of a collection", "/name")
        if self.partial is not None:
            check_new_partial_filter(self.partial, "/partial")
        return self

    def is_same_index(self, other: IndexDefinition) -> bool:
        """Return whether the two have the same fields and options, whatever their names, states and TOGGLE_OPTIONS."""
        return _identity_without_name(self) == _identity_without_name(other)

    def has_same_entries(self, other: IndexDefinition) -> bool:
        """Like `is_same_index`, but also ignore the expiry time. If true, one can become the
        other without a rebuild.
        """
        return self.is_same_index(other._replace(expire_after_s=self.expire_after_s))

    def covers(self, other: IndexDefinition) -> bool:
        """Like `is_same_index`, but this index may have been made unique."""
        return self.is_same_index(other._replace(unique=other.unique or self.unique))

    def satisfies(self, wanted: IndexDefinition) -> bool:
        """Return whether a request to create `wanted` has nothing left to do.

        This index may be stricter, because the old version of an application still creates it as it was.
        """
        is_strict_enough = self.rejects_duplicates or not wanted.rejects_duplicates
        return self.covers(wanted) and self.hidden == wanted.hidden and is_strict_enough

    def has_same_toggles(self, other: IndexDefinition) -> bool:
        return all(getattr(self, name) == getattr(other, name) for name in TOGGLE_OPTIONS)


def _identity_without_name(definition: IndexDefinition) -> tuple[Any, ...]:
    partial = None if definition.partial is None else repr(definition.partial)
    own = repr(definition.options), definition.collation
    return definition.fields, definition.unique, definition.sparse, partial, definition.expire_after_s, own


def parse_direction(direction: JsonValue, pointer: str) -> int:
    """Return the direction of a field. Raises InvalidQuery if it is not 1 or -1."""
    if isinstance(direction, bool) or direction not in (1, -1):
        raise build_invalid_index_error(
            f"the direction of a field must be 1 or -1, not {format_for_message(direction)}", pointer
        )
    return 1 if direction == 1 else -1


def build_invalid_index_error(detail: str, pointer: str, mongo_code: int = CANNOT_CREATE_INDEX) -> InvalidQuery:
    """Return the error for a specification that is not valid."""
    return InvalidQuery(detail, pointer=pointer, mongo_code=mongo_code)
