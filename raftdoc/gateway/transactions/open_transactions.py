"""The open transactions of a node, by session. Their logic is in `database.interactive`.

A driver sends all commands of a transaction to one node. If that node is lost, another node finds the outcome by the
commit's idempotency key (`commands.commits`).
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Sequence
from dataclasses import dataclass, field
from functools import partial
from itertools import islice
from typing import Final, TypeAlias

from raftdoc.database.database import Database
from raftdoc.database.interactive.held_writes import StatementBuffer
from raftdoc.database.interactive.transaction import InteractiveTransaction, SharedState, no_such_transaction_error
from raftdoc.errors import OverBudget
from raftdoc.gateway.protocol.failures import ILLEGAL_OPERATION, CommandRefused
from raftdoc.gateway.protocol.framing import Body
from raftdoc.gateway.request.command import CommandHandler, MongoCommand
from raftdoc.gateway.request.databases import is_ordered_by_default
from raftdoc.gateway.settings import GatewaySettings
from raftdoc.limits import NS_PER_S
from raftdoc.node.parser import InputParser
from raftdoc.primitives.shared_budget import SharedBudget

TRANSACTIONS_MAX: Final = 10_000
TRANSACTION_FIELDS: Final = frozenset({"lsid", "txnNumber", "autocommit", "startTransaction"})
SECONDARY_HOLD_NS: Final = 2 * NS_PER_S
"""On a node that is not the primary, a transaction keeps its document locks for this long after its last write."""

SessionPattern: TypeAlias = tuple[str | None, str | None]
"""A `MongoCommand.logical_session` and the name of a user. None matches any."""


@dataclass(slots=True)
class OpenTransaction(InteractiveTransaction):
    """An interactive transaction, plus the state that only the MongoDB protocol needs."""

    made: list[tuple[CommandHandler, Body]] = field(default_factory=list)
    """The deferred commands that create collections and indexes, with their handlers.

    The commit runs them before the writes.
    """
    is_assigned: bool = False
    """Whether the database has recorded that this node owns the transaction."""
    command_lock: asyncio.Lock = field(default_factory=asyncio.Lock)
    """Serializes the commands, because each computes its writes from the results of the earlier ones."""
    waiting_count: int = 0
    """The number of commands that wait for their turn."""

    @property
    def recovery_token(self) -> Body:
        """Identifies the database in which another node can look up the commit.

        It includes the group, which stays the same if the database is renamed.
        """
        return {"database": self.database, "group": None if self.record is None else self.record.group}

    def check_database(self, name: str) -> None:
        """Reject a command for another database.

        Raises:
            CommandRefused: the transaction belongs to another database.
        """
        if name != self.database:
            detail = (
                f"a transaction cannot span databases, and this one began in {self.database}: keep the collections in "
                "one database, which can be sharded, or use one transaction for each database"
            )
            raise CommandRefused(detail, ILLEGAL_OPERATION)

    def release(self) -> None:
        self.made = []
        InteractiveTransaction.release(self)


class TransactionRegistry:
    """The open and the recently ended transactions of this node, one for each session."""

    def __init__(self, now_ns: Callable[[], int]) -> None:
        self._now_ns = now_ns
        self._known: dict[tuple[str, str], OpenTransaction] = {}
        self._counts = SharedBudget()
        """The number of transactions in `_known`, per user."""
        self._shared = SharedState(now_ns)
        self.started_count = 0
        self.committed_count = 0

    @property
    def count(self) -> int:
        return len(self._known)

    @property
    def open_count(self) -> int:
        return sum(not (each.is_over or each.is_committed or each.failure) for each in self._known.values())

    def get_or_begin(self, command: MongoCommand, database: str) -> OpenTransaction:
        """Return a command's transaction. If this is the first command, begin the transaction in `database`.

        Safety: each transaction number is started only once. If a driver sends commands concurrently, several may have
        `startTransaction`. Restarting the transaction would lose the writes of the other commands, which the client
        considers done.

        Raises:
            NoSuchTransaction: the transaction no longer exists.
        """
        session, key = _session_key_of(command), command.idempotency_key
        if key is None:
            raise CommandRefused("a command of a transaction must have an lsid and a txnNumber", ILLEGAL_OPERATION)
        number, known = command.body["txnNumber"], self._known.get(session)
        if command.body.get("startTransaction") and (known is None or known.number < number):
            begun = OpenTransaction(self._shared, key, number, database, self._now_ns(), session[1])
            if known is not None:
                begun.take_over_from(known)
            if command.session.is_load_balanced:
                # Abort the transaction if the connection closes. Behind a load balancer, the driver pins the connection
                # to one transaction at a time.
                command.session.on_close = partial(self._abort_unless_sealed, begun)
            return self._begin(session, begun)
        if known is None or known.key != key:
            raise no_such_transaction_error(key)
        known.check_open()
        return known

    def get_for_running_command(self, command: MongoCommand) -> OpenTransaction | None:
        """Return the transaction of a running command, or None if the command is not in a transaction.

        Raises:
            NoSuchTransaction: the transaction has ended. The command must not continue as if it were outside a
                transaction.
        """
        if not command.is_in_transaction:
            return None
        found = self.find(command)
        if found is None:
            raise no_such_transaction_error(command.idempotency_key or "")
        return found

    def find(self, command: MongoCommand) -> OpenTransaction | None:
        """Return the session's transaction if it has the command's number and has not ended, otherwise None."""
        if "autocommit" not in command.body:
            return None
        found = self._known.get(_session_key_of(command))
        return found if found is not None and found.key == command.idempotency_key and not found.is_over else None

    def defer_to_commit(self, transaction: OpenTransaction, handle: CommandHandler, command: MongoCommand) -> None:
        """Defer a command to the commit, which runs it outside the transaction.

        Raises:
            OverBudget: the node's memory limit for all open transactions would be exceeded.
            NoSuchTransaction: the transaction has ended in the meantime.
        """
        transaction.check_open()
        transaction.reserve_memory(command.size)
        body = {name: value for name, value in command.body.items() if name not in TRANSACTION_FIELDS}
        transaction.made.append((handle, body))

    def mark_committed(self, transaction: OpenTransaction) -> None:
        self.committed_count += not transaction.is_committed
        transaction.mark_committed()

    def abort(self, command: MongoCommand) -> None:
        """Abort a command's transaction. Only its number is kept, so that a late command cannot restart it."""
        found = self.find(command)
        if found is not None:
            found.abort()

    def abort_sessions(self, patterns: Sequence[Sequence[str | None]]) -> None:
        """Abort the transactions whose session matches a `SessionPattern`, unless their commit has started."""
        wanted = {*map(tuple, patterns)}
        # Every driver ends its sessions when it closes, so that must not scan all transactions.
        for session, user in self._known if any(None in each for each in wanted) else self._known.keys() & wanted:
            transaction = self._known[session, user]
            is_named = not wanted.isdisjoint([(session, user), (session, None), (None, user), (None, None)])
            if is_named:
                self._abort_unless_sealed(transaction)

    def _abort_unless_sealed(self, transaction: OpenTransaction) -> None:
        if not transaction.is_sealed:
            transaction.abort()

    def release_holds(self, command: MongoCommand) -> None:
        """Release a transaction's advisory document locks, after its commit or abort command was rejected.

        Keeping the locks would only block other writers, because the driver will now either abandon the transaction or
        retry on another node.
        """
        found = self.find(command)
        if found is not None:
            found.stop_writing()

    def fail(self, command: MongoCommand, failure: str) -> None:
        """Abort a command's transaction because of a non-retryable error."""
        found = self.find(command)
        if found is not None:
            found.release()
            found.failure = failure

    def evict_expired(self) -> None:
        """Evict expired transactions."""
        now_ns = self._now_ns()
        for session, transaction in list(self._known.items()):
            if transaction.expires_ns < now_ns:
                self._evict(session)

    def _begin(self, session: tuple[str, str], begun: OpenTransaction) -> OpenTransaction:
        self._evict(session)
        if len(self._known) >= TRANSACTIONS_MAX:
            # Evict the oldest finished transactions. The database still has the outcomes of their commits.
            ended = (name for name, each in self._known.items() if each.is_over or each.is_committed or each.failure)
            for name in list(islice(ended, len(self._known) + 1 - TRANSACTIONS_MAX)):
                self._evict(name)
        if not self._counts.admits_user(begun.user, 1, TRANSACTIONS_MAX):
            raise OverBudget(f"this node is at its limit of {TRANSACTIONS_MAX} open transactions")
        self._counts.take(begun.user, 1)
        self._known[session] = begun
        self.started_count += 1
        return begun

    def _evict(self, session: tuple[str, str]) -> None:
        forgotten = self._known.pop(session, None)
        if forgotten is not None:
            self._counts.release(forgotten.user, 1)
            forgotten.abort()


def begin_write(
    database: Database,
    settings: GatewaySettings,
    parser: InputParser,
    transaction: OpenTransaction,
    command: MongoCommand,
    collection: str,
) -> StatementBuffer:
    """Return the buffer for one write statement of a transaction.

    Also set `transaction.has_driver`, the callback that reports whether the driver is still using the transaction. Once
    the driver has gone, the transaction's document locks can expire.
    """
    transaction.check_database(command.database)
    transaction.keeps_order.setdefault(collection, is_ordered_by_default(command, collection))
    if command.request.barriers is None:
        # Give the request a barrier cache, so that all statements of the command share their read barriers.
        command.request = command.request._replace(barriers={})
    connection = command.session
    # Remember the catalog leader's term, so that `is_driver_alive` can detect a failover. After a failover, a replica
    # set driver sends all commands, even an abort, to the new primary, but leaves its old connection open. So on a node
    # that is not the primary, an open connection does not prove that the driver is still using the transaction.
    term = database.catalog_leader()[1] if settings.mongo_replica_set else None

    def is_driver_alive() -> bool:
        is_chosen = term is None or database.catalog_leader() == (database.node, term)
        return not connection.is_gone and (is_chosen or database.now_ns() < transaction.wrote_ns + SECONDARY_HOLD_NS)

    transaction.has_driver = is_driver_alive
    return StatementBuffer(database, parser, settings.document_bytes_max, transaction, command.request, collection)


def _session_key_of(command: MongoCommand) -> tuple[str, str]:
    """Return the key of a session, which includes its user."""
    caller = command.session.caller
    return command.logical_session, "" if caller is None else caller.name
