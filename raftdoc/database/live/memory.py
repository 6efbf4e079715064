"""Bounds the memory of the live queries on a node. No I/O."""

from __future__ import annotations

from typing import Final

from raftdoc.access.caller import Caller
from raftdoc.errors import OverBudget
from raftdoc.limits import KIB, LIVE_EXTERNAL_USER_BYTES_MAX, LIVE_NODE_BYTES_MAX
from raftdoc.primitives.shared_budget import SharedBudget

QUERY_OVERHEAD_BYTES: Final = 2 * KIB
PARSED_SIZE_FACTOR: Final = 8
"""A parsed query or filter takes this multiple of the length of its JSON. A query adds about QUERY_OVERHEAD_BYTES."""
RUN_OVERHEAD_BYTES: Final = 4 * KIB
KEY_BYTES: Final = 200
"""The approximate memory of a run's task and scopes, and of each value under which the hub can index a scope."""


class LiveMemory:
    """All users of an issuer count as one in the node's limit, so each of them also has a limit of its own."""

    def __init__(self) -> None:
        self.by_account = SharedBudget()
        self._by_external_user = SharedBudget()

    def take(self, caller: Caller | None, byte_count: int) -> None:
        """Charge a caller, or raise OverBudget."""
        account = "" if caller is None else caller.account
        if not self.by_account.admits_user(account, byte_count, LIVE_NODE_BYTES_MAX):
            raise OverBudget(f"the live queries of this node have reached their limit of {LIVE_NODE_BYTES_MAX} bytes")
        if caller is not None and caller.issuer:
            if self._by_external_user.held_by(caller.quota_holder) + byte_count > LIVE_EXTERNAL_USER_BYTES_MAX:
                raise OverBudget(f"your live queries have reached their limit of {LIVE_EXTERNAL_USER_BYTES_MAX} bytes")
            self._by_external_user.take(caller.quota_holder, byte_count)
        self.by_account.take(account, byte_count)

    def release(self, caller: Caller | None, byte_count: int) -> None:
        self.by_account.release("" if caller is None else caller.account, byte_count)
        if caller is not None and caller.issuer:
            self._by_external_user.release(caller.quota_holder, byte_count)
