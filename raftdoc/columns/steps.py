"""The type of work that yields None at its pauses, and the errors with which it gives up."""

from __future__ import annotations

from collections.abc import Generator
from typing import Any, Final, TypeAlias, TypeVar

import numpy as np
from numpy.typing import NDArray

from raftdoc.errors import AccessDenied, InvalidQuery, IsView

T = TypeVar("T")

Steps: TypeAlias = Generator[None, None, T]
Numbers: TypeAlias = NDArray[Any]
Mask: TypeAlias = NDArray[np.bool_]


class Declined(Exception):
    """Columns cannot do this, so the ordinary code does. The message is the reason that `explain` shows."""


GIVEN_UP: Final = (Declined, InvalidQuery, AccessDenied, IsView)
"""After these, the ordinary code runs. It raises an error again if the query meets it."""
