"""Grants: which verbs are allowed on which databases and collections.

    {"database": "shop", "collection": "orders*", "verbs": ["read", "write"]}
    {"database": "shop", "verbs": {"read": {"filter": {"customer": "$user.name"}}}}
    {"verbs": ["monitor"]}                                             a cluster-wide grant has no database

In a pattern, `*` matches any characters. A grant without a collection covers the whole database. If a grant has a
filter, only matching documents can be read or written. In a filter, `$user.name` is replaced by the name of the user
who sends the request, and `$user.claims.NAME` by a claim of its token (see `claims`).
A filter can also take values from another collection (see `lookups`).

A grant with `when` exists only for users with certain claims. The *narrow* verbs `create`, `update` and `delete` are
the parts of `write`, and can also limit the fields that a write changes (see `WriteTerms`).
"""

from __future__ import annotations

import re
from collections.abc import Iterator, Mapping, Sequence
from enum import StrEnum
from types import MappingProxyType
from typing import Any, Final, NamedTuple, TypeAlias

from raftdoc.access.buckets import DEPENDENT_SUFFIXES, FILES_SUFFIX
from raftdoc.access.claims import (
    CLAIM_PREFIX,
    USER_NAME_VARIABLE,
    bind_placeholders,
    is_claim_variable,
    is_scalar,
    iter_claim_variables,
)
from raftdoc.access.lookups import iter_lookups, split_off_lookups
from raftdoc.errors import InvalidRequest, UnknownOption, escape_pointer_token, format_for_message
from raftdoc.limits import COLLECTION_NAME_BYTES_MAX, NAME_LENGTH_MAX

GRANTS_MAX: Final = 100
"""Maximum number of grants per user or role."""
PATTERN_CHARS_MAX: Final = COLLECTION_NAME_BYTES_MAX

Filter: TypeAlias = "Any"
"""A JSON filter, or None if there is no filter."""


class Verb(StrEnum):
    READ = "read"
    WRITE = "write"
    """Writing documents. A write may create a collection."""
    CREATE = "create"
    UPDATE = "update"
    DELETE = "delete"
    SCHEMA = "schema"
    """Includes `define` and `alter`. It also allows sharding, configuring, renaming and restoring a database."""
    DEFINE = "define"
    """Allows creating a database, and creating, renaming and dropping collections and indexes."""
    ALTER = "alter"
    """Allows changing the options of collections and indexes, bypassing validators, and dropping a database."""
    MONITOR = "monitor"
    """Cluster-wide verb: reading the cluster's state and metrics."""
    ADMIN = "admin"
    """Cluster-wide verb: managing members, users and roles."""


CLUSTER_VERBS: Final = frozenset({Verb.MONITOR, Verb.ADMIN})
FILTERED_VERBS: Final = frozenset({Verb.READ, Verb.WRITE})
"""The verbs that the chunks of a file inherit from it."""
NARROW_VERBS: Final = frozenset({Verb.CREATE, Verb.UPDATE, Verb.DELETE})
SCHEMA_PARTS: Final = frozenset({Verb.DEFINE, Verb.ALTER})
"""The verbs that `schema` includes."""

DATABASE_PATTERN: Final = re.compile(rf'[^\x00-\x20\x7f-\x9f/\\"$\ud800-\udfff]{{1,{NAME_LENGTH_MAX}}}')
_COLLECTION_PATTERN: Final = re.compile(rf"[^\x00$\ud800-\udfff]{{1,{PATTERN_CHARS_MAX}}}")
_REFERENCE_PATTERN: Final = re.compile(r"\$\$?[A-Za-z_]|.*\$user", re.IGNORECASE | re.DOTALL)
"""A string that is meant as a variable or a field path. Taken literally under `$ne`, it would grant everything."""
_GRANT_FIELDS: Final = ("database", "collection", "when", "verbs")
_VERB_FIELDS: Final[Mapping[Verb, tuple[str, ...]]] = {
    Verb.READ: ("filter",),
    Verb.WRITE: ("filter",),
    Verb.CREATE: ("filter", "fields", "now"),
    Verb.UPDATE: ("filter", "after", "fields", "now"),
    Verb.DELETE: ("filter",),
}
_EMPTY: Final[Mapping[Any, Any]] = MappingProxyType({})


class WriteTerms(NamedTuple):
    """What `create` or `update` requires of the new document, besides its filter."""

    after: Filter = None
    """The filter for the new document. If None, the verb's filter applies to it too."""
    fields: Sequence[str] | None = None
    """The top-level fields that may be set, changed or removed, besides `_id` and those in `now`. None for all."""
    now: Sequence[str] | None = None
    """The top-level fields that must equal the time of the write."""


NO_TERMS: Final = WriteTerms()


class Grant(NamedTuple):
    database: str
    """A name pattern. Empty for a cluster-wide grant."""
    collection: str
    verbs: Mapping[Verb, Filter]
    terms: Mapping[Verb, WriteTerms] = _EMPTY
    when: Mapping[str, Any] = _EMPTY
    """Claim variables, each with the value that the claim must have or contain."""
    has_lookups: bool = False

    @property
    def is_narrow(self) -> bool:
        return not NARROW_VERBS.isdisjoint(self.verbs)

    def describe_verb(self, verb: Verb) -> dict[str, Any]:
        """Return the limits of a verb in the JSON form that users write. It is empty if there are none."""
        limits = {"filter": self.verbs[verb], **self.terms.get(verb, NO_TERMS)._asdict()}
        return {name: value for name, value in limits.items() if value is not None}

    def to_json(self) -> dict[str, Any]:
        """Return the grant in the JSON form that users write."""
        verbs = {str(verb): self.describe_verb(verb) for verb in self.verbs}
        scope: dict[str, Any] = {"database": self.database, "collection": self.collection} if self.database else {}
        if self.when:
            scope["when"] = dict(self.when)
        return {**scope, "verbs": verbs if any(verbs.values()) else [*verbs]}


def parse_grants(value: object, pointer: str = "/grants") -> tuple[Grant, ...]:
    """Parse a list of grants. Filters are not validated here, because they belong to the query language.

    Raises:
        InvalidRequest: a field is invalid. The error names the field and the expected value.
    """
    if not isinstance(value, list):
        raise InvalidRequest(f"grants must be a list, not {format_for_message(value)}", pointer=pointer)
    if len(value) > GRANTS_MAX:
        raise InvalidRequest(f"there can be at most {GRANTS_MAX} grants, not {len(value)}", pointer=pointer)
    return tuple([_parse_grant(grant, f"{pointer}/{position}") for position, grant in enumerate(value)])


def _parse_grant(value: object, pointer: str) -> Grant:
    if not isinstance(value, dict):
        raise InvalidRequest(f"a grant must be an object, not {format_for_message(value)}", pointer=pointer)
    _check_field_names(value, _GRANT_FIELDS, "a grant", pointer)
    verbs, terms = _parse_verbs(value.get("verbs"), f"{pointer}/verbs")
    of_cluster = [verb for verb in verbs if verb in CLUSTER_VERBS]
    if "database" not in value:
        if "collection" in value or len(of_cluster) < len(verbs):
            raise InvalidRequest(
                'a grant must name the databases that it is for: a name, a pattern such as "shop*", or "*"',
                pointer=f"{pointer}/database",
            )
        if "when" in value:
            raise InvalidRequest("only a grant with a database can have when", pointer=f"{pointer}/when")
        return Grant("", "", verbs)
    if of_cluster:
        detail = f"{of_cluster[0]} is of the whole cluster: put it into a grant without a database"
        raise InvalidRequest(detail, pointer=f"{pointer}/verbs")
    database = _parse_pattern(value["database"], DATABASE_PATTERN, f"{pointer}/database")
    collection = _parse_pattern(value.get("collection", "*"), _COLLECTION_PATTERN, f"{pointer}/collection")
    when = _parse_when(value["when"], f"{pointer}/when") if "when" in value else _EMPTY
    grant = Grant(database, collection, verbs, terms, when)
    if grant.is_narrow and ("*" in collection or collection.endswith((FILES_SUFFIX, *DEPENDENT_SUFFIXES))):
        detail = "create, update and delete need the exact name of a collection that holds no files: use write here"
        raise InvalidRequest(detail, pointer=f"{pointer}/collection")
    if not any(iter_lookups(value["verbs"])):
        return grant
    if "*" in database:
        raise InvalidRequest("a grant with a lookup needs the exact name of a database", pointer=f"{pointer}/database")
    return grant._replace(has_lookups=True)


def _check_field_names(value: dict[str, Any], known: Sequence[str], owner: str, pointer: str) -> None:
    for name in value:
        if name not in known:
            raise UnknownOption(
                f"{owner} has no member {format_for_message(name)}; it has {', '.join(known) or 'none'}",
                pointer=f"{pointer}/{escape_pointer_token(name)}",
            )


def _parse_when(value: object, pointer: str) -> Mapping[str, Any]:
    expected = f'when must compare claims with strings, numbers or booleans, as in {{"{CLAIM_PREFIX}roles": "staff"}}'
    if not isinstance(value, dict) or not value:
        raise InvalidRequest(f"{expected}, not {format_for_message(value)}", pointer=pointer)
    for name, wanted in value.items():
        is_reference = isinstance(wanted, str) and _REFERENCE_PATTERN.match(wanted)
        if not is_claim_variable(name) or not is_scalar(wanted) or is_reference:
            detail = f"{expected}, not {format_for_message({name: wanted})}"
            raise InvalidRequest(detail, pointer=f"{pointer}/{escape_pointer_token(name)}")
    return value


def _parse_pattern(value: object, form: re.Pattern[str], pointer: str) -> str:
    if not isinstance(value, str) or form.fullmatch(value) is None:
        raise InvalidRequest(
            f"it must be a name, in which * stands for any characters, not {format_for_message(value)}", pointer=pointer
        )
    return value


def _parse_verbs(value: object, pointer: str) -> tuple[Mapping[Verb, Filter], Mapping[Verb, WriteTerms]]:
    names = ", ".join(Verb)
    if not isinstance(value, list | dict) or not value:
        raise InvalidRequest(f"verbs must be a list of {names}, not {format_for_message(value)}", pointer=pointer)
    given: Mapping[Any, Any] = value if isinstance(value, dict) else {_format_value(name): {} for name in value}
    filters, terms = dict[Verb, Filter](), dict[Verb, WriteTerms]()
    for name, limits in given.items():
        if name not in tuple(Verb):
            raise InvalidRequest(f"there is no verb {format_for_message(name)}; the verbs are {names}", pointer=pointer)
        verb = Verb(name)
        filters[verb], own = _parse_verb(verb, limits, f"{pointer}/{name}")
        if own != NO_TERMS:
            terms[verb] = own
    return MappingProxyType({verb: filters[verb] for verb in Verb if verb in filters}), terms or _EMPTY


def _format_value(value: object) -> str:
    return value if isinstance(value, str) else format_for_message(value)


def _parse_verb(verb: Verb, value: object, pointer: str) -> tuple[Filter, WriteTerms]:
    if not isinstance(value, dict):
        raise InvalidRequest(
            f'{verb} must be {{}} or {{"filter": ...}}, not {format_for_message(value)}', pointer=pointer
        )
    if "filter" in value and verb not in _VERB_FIELDS:
        detail = f"{verb} cannot have a filter: only the verbs that read and write documents can"
        raise InvalidRequest(detail, pointer=f"{pointer}/filter")
    _check_field_names(value, _VERB_FIELDS.get(verb, ()), f"the verb {verb}", pointer)
    for name, given in value.items():
        if name in ("fields", "now"):
            _check_top_level_names(name, given, f"{pointer}/{name}")
        elif not isinstance(given, dict):
            detail = f"a filter must be an object, not {format_for_message(given)}"
            raise InvalidRequest(detail, pointer=f"{pointer}/{name}")
    return value.get("filter") or None, WriteTerms(*map(value.get, WriteTerms._fields))


def _check_top_level_names(option: str, names: object, pointer: str) -> None:
    if not isinstance(names, list):
        raise InvalidRequest(f"{option} must be a list of fields, not {format_for_message(names)}", pointer=pointer)
    for position, name in enumerate(names):
        if not isinstance(name, str) or not name or "." in name or "$" in name:
            detail = f"{option} names top-level fields, without . or $, not {format_for_message(name)}"
            raise InvalidRequest(detail, pointer=f"{pointer}/{position}")
        if option == "now" and name == "_id":
            raise InvalidRequest("_id cannot be the time of a write", pointer=f"{pointer}/{position}")


def iter_filters(grant: Grant, pointer: str = "") -> Iterator[tuple[Filter, str]]:
    """Yield each filter of a grant that is not empty, with its JSON pointer. `pointer` is the grant's."""
    for verb, filter_ in grant.verbs.items():
        for name, each in (("filter", filter_), ("after", grant.terms.get(verb, NO_TERMS).after)):
            if each:
                yield each, f"{pointer}/verbs/{verb}/{name}"


def iter_filters_to_validate(grants: Sequence[Grant]) -> Iterator[tuple[Filter, str]]:
    """Yield each filter in some grants with arbitrary values for its variables, and with its JSON pointer.

    Raises:
        InvalidRequest: a lookup is not valid.
    """
    for position, grant in enumerate(grants):
        for whole in iter_filters(grant, f"/grants/{position}"):
            for filter_, pointer in split_off_lookups(*whole):
                yield bind_placeholders(filter_), pointer


def check_variables(grants: Sequence[Grant]) -> None:
    """Reject any string in a filter that looks like a variable or a field path, but would not be substituted.

    Raises:
        InvalidRequest: such a string was found. The error has a JSON pointer to it.
    """
    for filter_, filter_pointer in iter_filters_to_validate(grants):
        for text, pointer in _iter_literal_strings(filter_, filter_pointer):
            if _REFERENCE_PATTERN.match(text):
                detail = (
                    f"the variables of a grant are {USER_NAME_VARIABLE} as a whole value, and {CLAIM_PREFIX}NAME "
                    f"as the operand of a comparison, $in, $nin or $all, not {format_for_message(text)}"
                )
                raise InvalidRequest(detail, pointer=pointer)


def _iter_literal_strings(value: object, pointer: str) -> Iterator[tuple[str, str]]:
    """Yield each string value of a filter that is not substituted, and each name with `$user`, with its pointer."""
    if isinstance(value, dict):
        for name, member in value.items():
            member_pointer = f"{pointer}/{escape_pointer_token(name)}"
            if "$user" in name.lower():
                yield name, member_pointer
            yield from _iter_literal_strings(member, member_pointer)
    elif isinstance(value, list):
        for position, element in enumerate(value):
            yield from _iter_literal_strings(element, f"{pointer}/{position}")
    elif isinstance(value, str) and value != USER_NAME_VARIABLE:
        yield value, pointer


def list_claim_variables(grants: Sequence[Grant]) -> list[str]:
    """Return the claim variables that some grants use, sorted."""
    in_filters = iter_claim_variables([filter_ for grant in grants for filter_, _ in iter_filters(grant)])
    return sorted({*in_filters, *[variable for grant in grants for variable in grant.when]})


def grants_to_json(grants: Sequence[Grant]) -> list[dict[str, Any]]:
    return [grant.to_json() for grant in grants]
