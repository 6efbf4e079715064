"""The names that drivers make from the fields of an index, such as `número_1`.

Such a name can have any length, and below cluster version 3 an index has a plain name. So one that is not plain is
stored under a substitute, and the driver's name is derived from the fields again.
"""

from __future__ import annotations

from collections.abc import Iterable
from typing import Any

from raftdoc.query.indexes.definition import IndexDefinition
from raftdoc.query.indexes.kinds import stored_name


def name_by_driver(fields: Iterable[tuple[str, object]]) -> str:
    """Return the name that a driver gives an index if the program chooses none."""
    return "_".join(f"{path}_{direction}" for path, direction in fields)


def with_stored_name(specification: dict[str, Any]) -> dict[str, Any]:
    """Return a specification with the substitute of its name, if a driver has made that from its fields."""
    name = name_by_driver(specification["fields"].items())
    return {**specification, "name": stored_name(name)} if specification.get("name") == name else specification


def shown_name(index: IndexDefinition) -> str:
    """Return the name by which a driver knows an index."""
    name = name_by_driver(index.fields)
    return name if stored_name(name) == index.name else index.name
