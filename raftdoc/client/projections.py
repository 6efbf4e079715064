"""Tells type checkers that a method returns dicts if it is given a projection, and otherwise its collection's type.

Four collection classes have these methods, so each pair of overloads is written once, as a protocol. `WholeT_co` is
the result without a projection, and `PartT_co` the result with one.
"""

from __future__ import annotations

from collections.abc import Coroutine, Mapping, Sequence
from datetime import datetime
from typing import Any, Generic, Protocol, TypeAlias, TypedDict, TypeVar, Unpack, cast, overload

from raftdoc.client.cursor import Collation, Sort
from raftdoc.client.exchange import Projection
from raftdoc.client.operations import Update
from raftdoc.client.values import Document, T

WholeT_co = TypeVar("WholeT_co", covariant=True)
PartT_co = TypeVar("PartT_co", covariant=True)
ReplacementT_contra = TypeVar("ReplacementT_contra", contravariant=True)
Filter: TypeAlias = Mapping[str, Any]
Pending: TypeAlias = Coroutine[Any, Any, T | None]
PendingDict: TypeAlias = Pending[Document]


class TypedAs(Generic[T]):
    """A decorator that changes only the static type of a method."""

    def __call__(self, method: object) -> T:
        return cast("T", method)


class _SelectOptions(TypedDict, total=False):
    sort: Sort | None
    collation: Collation | None


class _FindOptions(_SelectOptions, total=False):
    limit: int
    skip: int
    hint: str | None
    max_time_ms: int | None
    max_docs_examined: int | None
    require_index: bool
    at: str | datetime | None


class _ReplaceOptions(_SelectOptions, total=False):
    upsert: bool
    return_after: bool


class _UpdateOptions(_ReplaceOptions, total=False):
    array_filters: Sequence[Filter] | None


class Find(Protocol[WholeT_co, PartT_co]):
    @overload
    def __call__(
        self, filter: Filter | None = None, projection: None = None, **options: Unpack[_FindOptions]
    ) -> WholeT_co: ...
    @overload
    def __call__(
        self, filter: Filter | None = None, projection: Projection = ..., **options: Unpack[_FindOptions]
    ) -> PartT_co: ...


class Search(Protocol[WholeT_co, PartT_co]):
    @overload
    def __call__(
        self, text: str, filter: Filter | None = None, *, projection: None = None, **options: Unpack[_FindOptions]
    ) -> WholeT_co: ...
    @overload
    def __call__(
        self, text: str, filter: Filter | None = None, *, projection: Projection, **options: Unpack[_FindOptions]
    ) -> PartT_co: ...


class FindAndUpdate(Protocol[WholeT_co, PartT_co]):
    @overload
    def __call__(
        self, filter: Filter, update: Update, *, projection: None = None, **options: Unpack[_UpdateOptions]
    ) -> WholeT_co: ...
    @overload
    def __call__(
        self, filter: Filter, update: Update, *, projection: Projection, **options: Unpack[_UpdateOptions]
    ) -> PartT_co: ...


class FindAndReplace(Protocol[ReplacementT_contra, WholeT_co, PartT_co]):
    @overload
    def __call__(
        self,
        filter: Filter,
        replacement: ReplacementT_contra,
        *,
        projection: None = None,
        **options: Unpack[_ReplaceOptions],
    ) -> WholeT_co: ...
    @overload
    def __call__(
        self,
        filter: Filter,
        replacement: ReplacementT_contra,
        *,
        projection: Projection,
        **options: Unpack[_ReplaceOptions],
    ) -> PartT_co: ...


class FindAndDelete(Protocol[WholeT_co, PartT_co]):
    @overload
    def __call__(self, filter: Filter, *, projection: None = None, **options: Unpack[_SelectOptions]) -> WholeT_co: ...
    @overload
    def __call__(self, filter: Filter, *, projection: Projection, **options: Unpack[_SelectOptions]) -> PartT_co: ...
