"""What one caller may do. Rights are computed from the grants once, and consulted for every request.

The result of a check is a *permit*: no documents, all documents, or the documents that match a filter.

The permit for `write` says which stored documents a caller can reach by any verb that writes. If narrow verbs
contribute to it, it is always a filter, and `Rights.get_write_rules` says what the caller may do with those documents.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence
from fnmatch import fnmatchcase
from typing import Any, Final, NamedTuple, TypeAlias

import msgpack
import orjson

from raftdoc.access.buckets import DEPENDENT_SUFFIXES, FILES_SUFFIX, bucket_of, build_file_filter
from raftdoc.access.claims import NO_DOCUMENTS, USER_NAME_VARIABLE, bind_claims, has_claims
from raftdoc.access.grants import (
    CLUSTER_VERBS,
    FILTERED_VERBS,
    NARROW_VERBS,
    NO_TERMS,
    SCHEMA_PARTS,
    Filter,
    Grant,
    Verb,
    iter_filters,
)
from raftdoc.access.issuers import VISITOR_NAME, issuer_of
from raftdoc.access.lookups import Bindings, Lookup, includes_values, iter_lookups, replace_lookups
from raftdoc.access.staging import name_for_grants
from raftdoc.errors import AccessDenied

PERMIT_CACHE_SIZE: Final = 1024
EXTERNAL_PERMIT_CACHE_SIZE: Final = 32
"""For the users of issuers. There can be any number of them, and each of their tokens has its own rights."""
LOOKUPS_BEFORE_INDEXING: Final = 16
"""Grants are indexed only after this many lookups are cached. Below that, an index is not worth its memory."""


class AllDocuments(NamedTuple):
    pass


ALL_DOCUMENTS: Final = AllDocuments()

Permit: TypeAlias = "AllDocuments | dict[str, Any] | None"
"""ALL_DOCUMENTS for all documents, a filter for the documents that match it, or None for no access."""


class WriteRule(NamedTuple):
    """One way in which a caller may write to a collection. The filters have no variables."""

    verb: str
    """`write`, or a narrow verb."""
    before: Filter
    """The filter for the stored document."""
    after: Filter
    """The filter for the new document."""
    fields: Sequence[str] | None = None
    now: Sequence[str] | None = None


class Rights:
    """The rights of one caller: a user, or a token that may have fewer rights than its user."""

    __slots__ = (
        "__weakref__",
        "_file_filters",
        "_index",
        "_known",
        "_rules",
        "_seen",
        "bindings",
        "cache_size",
        "claims",
        "grants",
        "has_filters",
        "has_lookups",
        "has_narrow_verbs",
        "name",
        "passed",
        "row_filters",
        "unbound",
        "within",
    )

    def __init__(
        self, name: str, grants: Sequence[Grant], within: Rights | None = None, claims: dict[str, Any] | None = None
    ) -> None:
        """`name` is the user's name. If `within` is given, an action must also be allowed by those rights."""
        self.name = name
        self.claims = claims or {}
        """The values of the claim variables in the grants. Other claims do not matter, and change with every token."""
        self.grants = tuple(
            [g._replace(when={}) if g.when else g for g in grants if not g.when or has_claims(self.claims, g.when)]
        )
        """The grants that apply to the caller. Their `when` has been decided, and is removed."""
        self.cache_size = EXTERNAL_PERMIT_CACHE_SIZE if issuer_of(name) else PERMIT_CACHE_SIZE
        self.within = within
        """The user's rights, if this object holds the rights of a restricted token."""
        verbs = [pair for grant in self.grants for pair in grant.verbs.items()]
        self.has_narrow_verbs: bool = not NARROW_VERBS.isdisjoint(dict(verbs))
        self.has_filters: bool = self.has_narrow_verbs or any(filter_ is not None for _, filter_ in verbs)
        """Whether the caller may be limited to some of a collection's documents, or to some changes of them."""
        self.has_lookups: bool = True in [grant.has_lookups for grant in self.grants]
        self.bindings: Bindings = {}
        """The results of the lookups, for one request: see `with_bindings`."""
        self.unbound: Rights | None = None
        """The shared rights that `with_bindings` has made these from."""
        if within is not None:
            self.has_lookups |= within.has_lookups
            self.has_narrow_verbs |= within.has_narrow_verbs
            self.has_filters |= within.has_filters
        self._rules: dict[tuple[str, str], list[list[WriteRule]]] = {}
        self._known: dict[tuple[Verb, str, str], Permit] = {}
        self._file_filters: Mapping[tuple[Verb, str, str], Permit] = {}
        self._seen: dict[tuple[str, str | None], bool] = {}
        self._index: _GrantIndex | None = None
        self.passed: set[tuple[str, str, str]] = set()
        """Cache of the (operation, database, collection) triples that have passed the check against these rights."""
        self.row_filters: dict[tuple[str, str], Any] = {}
        """Cache of the parsed filters that select the documents that the user may read, by database and collection."""

    def is_same_as(self, other: Rights) -> bool:
        """Return whether both belong to the same user and have identical grants, claims and results of lookups."""
        return self.bindings == other.bindings and self._has_same_grants(other)

    def includes(self, earlier: Rights) -> bool:
        """Like `is_same_as`, but the lookups may have gained values."""
        return self._has_same_grants(earlier) and includes_values(self.bindings, earlier.bindings)

    def _has_same_grants(self, other: Rights) -> bool:
        if (self.unbound or self) is (other.unbound or other):
            return True
        if self.name != other.name or not is_identical((self.grants, self.claims), (other.grants, other.claims)):
            return False
        if self.within is None or other.within is None:
            return self.within is other.within
        return self.within._has_same_grants(other.within)

    def list_lookups(self) -> list[Lookup]:
        """Return the different lookups in the caller's grants, sorted."""
        found = set(() if self.within is None else self.within.list_lookups())
        for grant in self.grants:
            for filter_, _ in iter_filters(grant) if grant.has_lookups else ():
                operands = iter_lookups(self._bind_user(filter_))
                found.update(self._build_lookup(grant.database, operand) for operand, _ in operands)
        return sorted(found)

    def with_bindings(self, bindings: Bindings) -> Rights:
        """Return a copy with these results of lookups. The original is shared, and must not keep them."""
        if not self.has_lookups or bindings == self.bindings:
            return self
        rights = Rights(self.name, self.grants, self.within and self.within.with_bindings(bindings), self.claims)
        rights.bindings, rights.unbound = bindings, self.unbound or self
        return rights

    def explain_failed_lookups(self) -> str:
        """Return a suffix for the message of a denial. It is empty unless a lookup has failed."""
        return "".join([f"; {result}" for result in self.bindings.values() if isinstance(result, str)])

    def get_permit(self, verb: Verb, database: str = "", collection: str = "") -> Permit:
        """Return the caller's permit for a verb on a collection. Omit the database for cluster-wide verbs."""
        key = verb, database, collection
        try:
            return self._known[key]
        except KeyError:
            if len(self._known) >= self.cache_size:
                self._known.clear()
            name = name_for_grants(collection)
            # Safety: a staging collection replaces its target as a whole, which the narrow verbs cannot check.
            granting = self if name == collection else self.without_narrow_verbs()
            permit = granting.get_granted_permit(verb, database, name)
            if self.follows_files(verb, database, name):
                permit = _intersect_permits(permit, self._file_filters.get(key) or build_file_filter(name, ()))
            elif key in self._file_filters and name.endswith(FILES_SUFFIX):
                permit = _intersect_permits(permit, self._file_filters[key])
            self._known[key] = permit
            return permit

    def get_granted_permit(self, verb: Verb, database: str, collection: str) -> Permit:
        """Like `get_permit`, but only by the grants for the collection itself, regardless of `follows_files`."""
        permit = self._permit_from_own_grants(verb, database, collection)
        if permit is None or self.within is None:
            return permit
        return _intersect_permits(permit, self.within.get_granted_permit(verb, database, collection))

    def get_write_rules(self, database: str, collection: str) -> list[list[WriteRule]]:
        """Return lists of rules. One rule of each list must allow a write: a restricted token has two lists.

        The result is empty if no narrow verb applies, so that the permit for `write` decides alone.
        """
        if not self.has_narrow_verbs:
            return []
        key = database, collection
        if key not in self._rules:
            if len(self._rules) >= self.cache_size:
                self._rules.clear()
            lists = [rules for rights in (self, self.within) if rights and (rules := rights._list_own_rules(*key))]
            is_narrow = any(rule.verb != Verb.WRITE for rules in lists for rule in rules)
            self._rules[key] = lists if is_narrow and name_for_grants(collection) == collection else []
        return self._rules[key]

    def without_narrow_verbs(self) -> Rights:
        """Return the rights for replacing whole collections, which only `write` itself allows."""
        if not self.has_narrow_verbs:
            return self
        grants = [g._replace(verbs={v: f for v, f in g.verbs.items() if v not in NARROW_VERBS}) for g in self.grants]
        rights = Rights(self.name, grants, self.within and self.within.without_narrow_verbs(), self.claims)
        rights.bindings = self.bindings
        return rights

    def follows_files(self, verb: Verb, database: str, collection: str) -> bool:
        """Return whether a collection holds chunks, and the caller may use the verb only on those of some files."""
        if not collection.endswith(DEPENDENT_SUFFIXES) or verb not in FILTERED_VERBS:
            return False
        if self.get_granted_permit(verb, database, collection) is None:
            return False
        if self.get_permit(verb, database, bucket_of(collection) + FILES_SUFFIX) is not ALL_DOCUMENTS:
            return True
        # A caller that could write all chunks could move the hidden ones to a file that it may read.
        return verb == Verb.WRITE and self.follows_files(Verb.READ, database, collection)

    def may_hide(self, database: str, collection: str) -> bool:
        """Return False if the caller certainly has no row filter for reading a collection."""
        return self.has_filters or self.follows_files(Verb.READ, database, collection)

    def with_file_filters(self, filters: Mapping[tuple[Verb, str, str], Permit]) -> Rights:
        """Return these rights for a request whose files have been looked up, by (verb, database, collection)."""
        rights = Rights(self.name, self.grants, self.within, self.claims)
        rights._file_filters, rights.has_filters = {**self._file_filters, **filters}, True
        rights.bindings = self.bindings
        return rights

    def is_allowed(self, verb: Verb, database: str = "", collection: str = "") -> bool:
        """Return whether the verb is allowed, at least for some documents."""
        return self.get_permit(verb, database, collection) is not None

    def require(self, verb: Verb, database: str = "", collection: str = "") -> Permit:
        """Return the caller's permit for a verb on a collection, or raise if there is none.

        Raises:
            AccessDenied: the caller may not use the verb on this collection.
        """
        permit = self.get_permit(verb, database, collection)
        if permit is None:
            raise self.missing_right_error(verb, database, collection)
        return permit

    def missing_right_error(self, verb: Verb, database: str = "", collection: str = "") -> AccessDenied:
        """Return an AccessDenied error that names the missing right."""
        where = f" in {database}.{collection}" if collection else f" in {database}" if database else ""
        if verb in CLUSTER_VERBS:
            where = " of the cluster"
        return self.build_denied_error(f"needs the right {verb}{where} for this{self.explain_failed_lookups()}")

    def build_denied_error(self, lack: str) -> AccessDenied:
        """Return an AccessDenied error whose message is the caller's name followed by `lack`.

        For a restricted token the message mentions the token, because its user may well have the missing right.
        """
        if self.within is None:
            return AccessDenied(f"{self.name} {lack}")
        return AccessDenied(f"this token of {self.name} {lack}. It may do only what both its roles and its user allow")

    def can_see(self, database: str, collection: str | None = None) -> bool:
        """Return whether the caller may know that a database, or a collection in it, exists."""
        key = database, collection
        try:
            return self._seen[key]
        except KeyError:
            if len(self._seen) >= self.cache_size:
                self._seen.clear()
            is_seen = self._seen[key] = self._compute_visibility(database, collection and name_for_grants(collection))
            return is_seen

    def can_read_in(self, database: str) -> bool:
        """Return whether the caller has a grant to read some collection of a database."""
        has_grant = any(Verb.READ in grant.verbs and _matches(database, grant.database) for grant in self.grants)
        return has_grant and (self.within is None or self.within.can_read_in(database))

    def _candidate_grants(self, database: str, collection: str | None) -> Sequence[Grant]:
        """Return the grants that may apply to a collection, in their original order.

        Listing a database calls this once per collection, which is why the grants are indexed.
        """
        if not collection or len(self._known) + len(self._seen) < LOOKUPS_BEFORE_INDEXING:
            return self.grants
        index = self._index
        if index is None or index.database != database:
            index = self._index = _GrantIndex(database, self.grants)
        return [self.grants[position] for position in index.matching_positions(collection)]

    def _compute_visibility(self, database: str, collection: str | None) -> bool:
        is_seen = any(
            _matches(database, grant.database) and (collection is None or _matches(collection, grant.collection))
            for grant in self._candidate_grants(database, collection)
            if grant.database
        )
        return is_seen and (self.within is None or self.within.can_see(database, collection))

    def _permit_from_own_grants(self, verb: Verb, database: str, collection: str) -> Permit:
        if verb in CLUSTER_VERBS:
            return ALL_DOCUMENTS if any(verb in grant.verbs for grant in self.grants) else None
        if verb in SCHEMA_PARTS:
            return ALL_DOCUMENTS if any(self._iter_grants(database, collection, {verb, Verb.SCHEMA})) else None
        whole = Verb.WRITE if verb in NARROW_VERBS else verb
        verbs = {verb, whole, *(NARROW_VERBS if verb == Verb.WRITE else ())}
        filters, may_create = [], False
        for grant in self._iter_grants(database, collection, verbs):
            if whole in grant.verbs and grant.verbs[whole] is None:
                return ALL_DOCUMENTS
            # Safety: a narrow verb without a filter gives `{}`. ALL_DOCUMENTS would turn off the checks at apply.
            filters += [each or {} for own, each in grant.verbs.items() if own in verbs and own != Verb.CREATE]
            may_create |= Verb.CREATE in verbs and Verb.CREATE in grant.verbs
        permit = self._bind_filters(database, filters)
        # `create` reaches no stored document.
        return NO_DOCUMENTS if permit is None and may_create else permit

    def _list_own_rules(self, database: str, collection: str) -> list[WriteRule]:
        """Return the rules of the caller's own grants. Return none if it may write everything."""
        grants, rules = [*self._iter_grants(database, collection, {Verb.WRITE, *NARROW_VERBS})], []

        def bind(*filters: Filter) -> Filter:
            bound = self._bind_filters(database, filters)
            return NO_DOCUMENTS if bound is None else bound

        if filters := [grant.verbs[Verb.WRITE] for grant in grants if Verb.WRITE in grant.verbs]:
            if None in filters:
                return []
            writable = bind(*filters)
            rules.append(WriteRule(Verb.WRITE, writable, writable))
        for grant in grants:
            for verb in sorted(NARROW_VERBS.intersection(grant.verbs)):
                after, fields, now = grant.terms.get(verb, NO_TERMS)
                before = bind(grant.verbs[verb] or {})
                after = before if after is None else bind(after)
                rules.append(WriteRule(verb, before, after, fields, now))
        return rules

    def _iter_grants(self, database: str, collection: str, verbs: set[Verb]) -> Iterator[Grant]:
        """Yield the grants for a collection that have at least one of the verbs."""
        for grant in self._candidate_grants(database, collection):
            has_verb = not verbs.isdisjoint(grant.verbs)
            if has_verb and _matches(database, grant.database) and _matches(collection, grant.collection):
                yield grant

    def _bind_filters(self, database: str, filters: Sequence[Filter]) -> dict[str, Any] | None:
        """Return the union of some filters without variables, or None if failed lookups leave none of them."""

        def get_values(operand: Any) -> list[Any] | None:
            result = self.bindings.get(self._build_lookup(database, operand), b"[]")
            return None if isinstance(result, str) else orjson.loads(result)

        bound = [*map(self._bind_user, filters)]
        if self.has_lookups:
            # Safety: the lookups come last, so that a stored value such as `$user.name` is not substituted.
            bound = [each for filter_ in bound if (each := replace_lookups(filter_, get_values)) is not None]
        return _unite_filters(bound) if bound else None

    def _build_lookup(self, database: str, operand: Any) -> Lookup:
        # `_bind_user` substitutes the user's name inside a lookup, but not the claims.
        packed = msgpack.packb(bind_claims(operand["filter"], self.claims))
        return Lookup(database, operand["from"], operand["field"], packed)

    def _bind_user(self, filter: Filter) -> dict[str, Any]:
        # Safety: the claims come last, so that a claim with the value `$user.name` is not substituted again.
        named = filter if self.name == VISITOR_NAME else _substitute_user_name(filter, self.name)
        return bind_claims(named, self.claims)


class _GrantIndex:
    """Positions of the grants for one database, indexed by the prefix of `collection` before the first `*`."""

    def __init__(self, database: str, grants: Sequence[Grant]) -> None:
        self.database = database
        self._by_start: dict[str, list[int]] = {}
        for position, grant in enumerate(grants):
            if _matches(database, grant.database):
                self._by_start.setdefault(grant.collection.partition("*")[0], []).append(position)
        self._lengths = set(map(len, self._by_start))

    def matching_positions(self, collection: str) -> list[int]:
        """Return the positions of the grants whose prefix matches the collection's name, in ascending order."""
        return sorted({each for length in self._lengths for each in self._by_start.get(collection[:length], ())})


def _matches(name: str, pattern: str) -> bool:
    # `fnmatchcase` would compile a regular expression for each plain name.
    if "*" not in pattern:
        return name == pattern
    # Safety: in a grant, only `*` is a wildcard.
    return fnmatchcase(name, pattern.replace("[", "[[]").replace("?", "[?]"))


def is_identical(one: object, other: object) -> bool:
    """Return whether two grants or filters are identical. `==` would treat 1 and true as equal; queries do not."""
    return repr(one) == repr(other)


def _unite_filters(filters: list[dict[str, Any]]) -> dict[str, Any]:
    if len(filters) > 1:
        # Change feeds and their resume tokens compare the filter's text. Sort and deduplicate, so that reordering
        # roles or repeating a grant does not invalidate them.
        by_text = {ascii(each): each for each in filters}
        filters = [by_text[text] for text in sorted(by_text)]
    return filters[0] if len(filters) == 1 else {"$or": filters}


def _intersect_permits(one: Permit, other: Permit) -> Permit:
    if one is None or other is None:
        return None
    if isinstance(one, AllDocuments):
        return other
    return one if isinstance(other, AllDocuments) else {"$and": [one, other]}


def _substitute_user_name(filter: Filter, user: str) -> Filter:
    """Return the filter with `$user.name` replaced by the user's name."""
    if isinstance(filter, dict):
        return {name: _substitute_user_name(value, user) for name, value in filter.items()}
    if isinstance(filter, list):
        return [_substitute_user_name(value, user) for value in filter]
    return user if filter == USER_NAME_VARIABLE else filter
