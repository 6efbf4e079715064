"""Errors that are not the caller's fault: the node cannot serve the request now, or does not know its outcome."""

from __future__ import annotations

from typing import Final

from raftdoc.errors.root import RaftdocError
from raftdoc.ids import GroupId, NodeId


class Unavailable(RaftdocError):
    """The request had no effect, and may succeed if it is retried after `retry_after_ms`."""

    code = "unavailable"
    title = "Not available now"
    retryable = True

    def __init__(self, detail: str, *, retry_after_ms: int = 1000) -> None:
        super().__init__(detail)
        self.retry_after_ms = retry_after_ms


class NotLeader(Unavailable):
    code = "not_leader"
    title = "This node does not lead the group"

    def __init__(self, group: GroupId, leader: NodeId | None) -> None:
        super().__init__(f"this node does not lead group {group}; leader: {leader or 'not known'}", retry_after_ms=100)
        self.group = group
        self.leader = leader


class NoLeader(Unavailable):
    code = "no_leader"
    title = "The group has no leader now"


class NotHosted(Unavailable):
    """This node has no replica of the group. `hosts` are the nodes that have one, as far as this node knows."""

    code = "not_hosted"
    title = "The data is on other nodes"

    def __init__(self, group: GroupId, hosts: tuple[NodeId, ...]) -> None:
        super().__init__(f"this node has no replica of group {group}; ask {', '.join(hosts)}", retry_after_ms=100)
        self.group = group
        self.hosts = hosts


class Moved(Unavailable):
    """Another shard has the document. Nodes follow this redirect themselves.

    `near`, `is_whole` and `shard_key` are the collection's options that determine the shard. `is_missing`: the
    collection does not exist, and the primary shard has to create it.
    """

    code = "moved"
    title = "Another group of the database has the document"

    def __init__(
        self, near: str | None = None, *, is_whole: bool = False, shard_key: str | None = None, is_missing: bool = False
    ) -> None:
        super().__init__("another group of the database has the document", retry_after_ms=100)
        self.near = near
        self.is_whole = is_whole
        self.shard_key = shard_key
        self.is_missing = is_missing


class Resharded(Unavailable):
    """The request was routed to shards that a split has since replaced. The node retries the request itself.

    For a write by filter, `progress` records how far the write got in each old shard, so that the retry can continue
    from there. `database.updates.interrupted` defines the format.
    """

    code = "resharded"
    title = "The database has just been split"

    def __init__(self, progress: bytes = b"") -> None:
        super().__init__("the database has just been split", retry_after_ms=100)
        self.progress = progress


class Locked(Unavailable):
    """A transaction that spans several groups has locked a document. Nodes wait for it and retry internally."""

    code = "locked"
    title = "A transaction has locked a document"


class OverBudget(Unavailable):
    code = "over_budget"
    title = "Too much work is waiting"


class Draining(Unavailable):
    code = "draining"
    title = "This node is stopping"


class NotReady(Unavailable):
    code = "not_ready"
    title = "This node is not ready to serve"

    def __init__(self, missing: tuple[str, ...]) -> None:
        super().__init__("; ".join(missing))
        self.missing = missing


class StalenessNotMet(Unavailable):
    code = "staleness_not_met"
    title = "This node's data may be older than the request allows"


class DeadlineExceeded(RaftdocError):
    code = "deadline_exceeded"
    title = "The deadline passed"
    retryable = True


class OutcomeUnknown(RaftdocError):
    code = "outcome_unknown"
    title = "The outcome of the write is unknown"
    retryable = True

    def __init__(self, detail: str) -> None:
        super().__init__(detail, outcome="unknown")


class DiskFull(RaftdocError):
    code = "disk_full"
    title = "The disk is full"
    retryable = True


class Compacted(RaftdocError):
    """`index` has been compacted away, and `first` is the oldest retained index. For a feed, both are positions."""

    code = "compacted"
    title = "What is asked for is older than the log that is kept"

    def __init__(self, index: int, first: int, detail: str = "") -> None:
        super().__init__(detail or f"index {index} was compacted; the oldest that is kept is {first}")
        self.index = index
        self.first = first


TRANSIENT_ERRORS: Final = (Unavailable, DeadlineExceeded, OutcomeUnknown, DiskFull)
"""Transient errors. Background work survives them, and retries later."""
