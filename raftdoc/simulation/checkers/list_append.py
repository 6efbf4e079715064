"""Checks transactions that append to lists and read them, for serializability or snapshot isolation.

    {"f": "txn", "value": [["r", "k1", null], ["append", "k1", 7]]}          request
    {"f": "txn", "value": [["r", "k1", [3, 5]], ["append", "k1", 7]]}        response

Each value is appended only once. So a list reveals the order of its writers, and between which two writers a reader
ran. One transaction precedes another if it

    ww   appended the value before the other's
    wr   appended the last value that the other read
    rw   read a list without the next value, which the other appended
    or ended before the other began.

A cycle means that no serial order exists. The edges of a cycle determine its name (Adya): G0 has only ww, G1c also has
wr, G-single has one rw, and G2 has several. A transaction with an unknown outcome counts as committed if any of its
values was read, and otherwise as not committed. Values that were certainly appended but never read are ordered after
the longest list that was read.

Source: K. Kingsbury, P. Alvaro, Elle: Inferring Isolation Anomalies from Experimental Observations (2020);
A. Adya, Weak Consistency (1999).
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from itertools import chain, pairwise
from math import inf
from typing import Any, Final, NamedTuple

from raftdoc.simulation.checkers.cycles import DUMMY_EDGE_KIND, CycleFinder, Edge, EdgePath, Graph
from raftdoc.simulation.checkers.verdict import DETAILS_MAX, CheckReport, build_report
from raftdoc.simulation.history import HistoryInvalid, Operation

WW: Final = "ww"
WR: Final = "wr"
RW: Final = "rw"
CYCLE_KINDS: Final = ((WW, (WW,)), (WR, (WW, WR)), (RW, (WW, WR)), (RW, (WW, WR, RW)))
"""The kinds of cycle, most severe first. Each is the kind of one edge, and the allowed kinds of the other edges."""
REPORTED_VALUES_MAX: Final = 4
QUERY: Final = "query_lists"


class _ListRead(NamedTuple):
    reader: int
    values: list[Any]
    """The list without the values that the reader itself appended before."""


class _KeyHistory:
    """Everything known about one key."""

    def __init__(self) -> None:
        self.writers: dict[Any, int] = {}
        """The writer of each value. The values of one writer are in the order of its appends."""
        self.last: dict[int, Any] = {}
        """The last value that each writer appended."""
        self.reads: list[_ListRead] = []
        self.order: list[Any] = []
        """The longest list that was read. Every other list that was read must be a prefix of it."""


def check_snapshot_isolation(operations: Sequence[Operation]) -> CheckReport:
    """Check that each transaction read one snapshot, and that no two concurrent ones wrote the same list.

    This holds if every cycle has two consecutive rw edges, as write skew does. Raises the same errors as
    `check_list_append`.

    Source: A. Cerone, A. Gotsman, Analysing Snapshot Isolation (2016), theorem 9.
    """
    return _ListAppendChecker([one for one in operations if one.f == "txn"], allows_write_skew=True).check()


def check_queries(operations: Sequence[Operation], *, allows_write_skew: bool = False) -> CheckReport:
    """Check the default-consistency queries that read all lists across shards (operations whose `f` is QUERY).

    Each query must fit into the serial order, and must see every append that was acknowledged before the query began.
    Among the appends that are concurrent with it, a query need not respect real-time order.
    """
    queries = [one for one in operations if one.f == QUERY and one.type == "ok"]
    transactions = [one for one in operations if one.f == "txn"] if queries else []
    missing = [
        f"p{query.process}[{query.start}-{query.stop}] read {key} without the acknowledged {value!r}"
        for query in queries
        for seen in [{key: set(values) for _, key, values in query.result}]
        for one in transactions
        if one.type == "ok" and one.stop is not None and one.stop < query.start
        for f, key, value in one.value
        if f == "append" and key in seen and value not in seen[key]
    ]
    timeless = [one._replace(stop=None) for one in (*transactions, *queries)]
    return _ListAppendChecker(timeless, allows_write_skew=allows_write_skew).check("queries", missing)


def check_list_append(operations: Sequence[Operation]) -> CheckReport:
    """Check strict serializability: a serial order exists, with each transaction between call and response.

    Raises:
        HistoryInvalid: a value was appended twice, so the history shows no order.
    """
    return _ListAppendChecker([one for one in operations if one.f == "txn"]).check()


class _ListAppendChecker:
    def __init__(self, transactions: Sequence[Operation], *, allows_write_skew: bool = False) -> None:
        self._allows_write_skew = allows_write_skew
        self._all = transactions
        self._lists: dict[str, _KeyHistory] = {}
        self._illegal: list[str] = []
        self._graph: list[list[Edge]] = [[] for _ in transactions]
        for number, one in enumerate(transactions):
            self._record_transaction(number, one.result if one.type == "ok" else one.value, has_read=one.type == "ok")

    def check(self, name: str = "list-append", illegal: Sequence[str] = ()) -> CheckReport:
        self._illegal += illegal
        for key, one in self._lists.items():
            one.order = max((read.values for read in one.reads), key=len, default=[])
            self._check_append_order(key, one)
            self._check_reads(key, one)
        happened = {number for number, one in enumerate(self._all) if one.type == "ok"}
        for one in self._lists.values():
            happened |= {one.writers[value] for value in one.order if value in one.writers}
        for key, one in self._lists.items():
            self._add_dependency_edges(key, one)
            self._add_unread_append_edges(key, one, happened)
        return build_report(name, [*self._illegal[:DETAILS_MAX], *self._describe_cycles()])

    def _record_transaction(self, number: int, steps: Sequence[Sequence[Any]], *, has_read: bool) -> None:
        """Record a transaction's appends and reads. Its reads must agree with each other and with its appends."""
        before: dict[str, list[Any]] = {}
        own: dict[str, list[Any]] = {}
        for f, key, value in steps:
            one = self._lists.setdefault(key, _KeyHistory())
            if f == "append":
                if value in one.writers:
                    raise HistoryInvalid(f"{value!r} was appended to {key} twice: by {self._all[number]} as well")
                one.writers[value] = number
                one.last[number] = value
                own.setdefault(key, []).append(value)
            elif has_read:
                values, mine = value or [], own.get(key, [])
                if key not in before:
                    before[key] = values[: max(0, len(values) - len(mine))] if mine else values
                    one.reads.append(_ListRead(number, before[key]))
                if values is not before[key] and values != before[key] + mine:
                    expected = f"{_format_list_tail(before[key])} and its own {mine}"
                    self._illegal.append(
                        f"internal: {self._transaction_label(number)} read {key} {_format_list_tail(values)}, "
                        f"not {expected}"
                    )

    # Checks of single lists ------------------------------------------------------------------------

    def _check_append_order(self, key: str, one: _KeyHistory) -> None:
        """Check that each value in the longest list appears once, in its writer's order, from a non-failed writer."""
        if not one.order:
            return
        reader = self._transaction_label(next(read.reader for read in one.reads if read.values is one.order))
        positions = {value: position for position, value in enumerate(one.writers)}
        latest: dict[int, Any] = {}
        seen = set()
        for value in one.order:
            writer = one.writers.get(value)
            if value in seen:
                self._illegal.append(f"twice: {reader} read {value!r} in {key} more than once")
            elif writer is None:
                self._illegal.append(f"from nowhere: {reader} read {value!r} in {key}, which nobody appended")
            elif self._all[writer].type == "fail":
                failed = f"which {self._transaction_label(writer)} appended, and that failed"
                self._illegal.append(f"G1a, aborted read: {reader} read {value!r} in {key}, {failed}")
            elif positions[latest.setdefault(writer, value)] > positions[value]:
                other_way = f"which {self._transaction_label(writer)} appended the other way round"
                self._illegal.append(
                    f"internal: {reader} read {latest[writer]!r} before {value!r} in {key}, {other_way}"
                )
            else:
                latest[writer] = value
            seen.add(value)

    def _check_reads(self, key: str, one: _KeyHistory) -> None:
        """Check each read for an incompatible order, an intermediate read or a lost update.

        Reads that are not a prefix of the longest list are dropped from further checks.
        """
        fitting = []
        updaters: dict[int, int] = {}
        for reader, values in one.reads:
            if values != one.order[: len(values)]:
                self._illegal.append(self._describe_order_conflict(key, one, reader, values))
                continue
            fitting.append(_ListRead(reader, values))
            last = values[-1] if values else None
            writer = one.writers.get(last) if values else None
            if writer == reader:
                self._illegal.append(
                    f"internal: {self._transaction_label(reader)} read {last!r} in {key} before it appended that"
                )
            elif writer is not None and one.last[writer] != last:
                rest = f"and not {one.last[writer]!r}, which {self._transaction_label(writer)} appended together"
                self._illegal.append(
                    f"G1b, intermediate read: {self._transaction_label(reader)} read {last!r} in {key}, {rest}"
                )
            if reader in one.last:
                other = updaters.setdefault(len(values), reader)
                if other != reader:
                    both = (
                        f"{self._transaction_label(other)} and {self._transaction_label(reader)} both read {key} "
                        f"{_format_list_tail(values)}"
                    )
                    appended = f"the one appended {one.last[other]!r}, the other {one.last[reader]!r}"
                    self._illegal.append(f"lost update: {both}, and {appended}")
        one.reads = fitting

    def _describe_order_conflict(self, key: str, one: _KeyHistory, reader: int, values: list[Any]) -> str:
        at = next(at for at, value in enumerate(values) if value != one.order[at])
        other = next(read.reader for read in one.reads if read.values is one.order)
        return (
            f"incompatible orders: after {_format_list_tail(values[:at])} in {key} {self._transaction_label(reader)} "
            f"read {values[at]!r}, "
            f"{self._transaction_label(other)} read {one.order[at]!r}"
        )

    # The order of transactions ----------------------------------------------------------------------

    def _add_dependency_edges(self, key: str, one: _KeyHistory) -> None:
        writers = [one.writers.get(value) for value in one.order]
        for (before, after), pair in zip(pairwise(writers), pairwise(one.order), strict=True):
            self._add_edge(before, after, WW, key, *pair)
        for reader, values in one.reads:
            at = len(values)
            if at:
                self._add_edge(writers[at - 1], reader, WR, key, values[-1])
            if at < len(one.order):
                self._add_edge(reader, writers[at], RW, key, one.order[at])

    def _add_unread_append_edges(self, key: str, one: _KeyHistory, happened: set[int]) -> None:
        """Order the appended values that nobody read after the longest list, and after all its readers."""
        read = set(one.order)
        unread = {writer: value for value, writer in one.writers.items() if writer in happened and value not in read}
        if not unread:
            return
        if one.order:
            for writer, value in unread.items():
                self._add_edge(one.writers.get(one.order[-1]), writer, WW, key, one.order[-1], value)
        readers = [reader for reader, values in one.reads if len(values) == len(one.order)]
        joint = len(self._graph)
        self._graph.append([Edge(joint, writer, DUMMY_EDGE_KIND, (key, value)) for writer, value in unread.items()])
        for reader in readers:
            if reader not in unread:
                self._add_edge(reader, joint, RW, key)
        # These readers bypass the joint, which would give each an edge to itself. Two of them are enough to show a lost
        # update.
        for reader in [reader for reader in readers if reader in unread][:2]:
            for writer, value in unread.items():
                self._add_edge(reader, writer, RW, key, value)

    def _add_edge(self, source: int | None, target: int | None, kind: str, *why: Any) -> None:
        if source is not None and target is not None and source != target:
            self._graph[source].append(Edge(source, target, kind, why))

    # Explanations -----------------------------------------------------------------------------------

    def _describe_cycles(self) -> Iterator[str]:
        """Yield a description of each smallest cycle, most severe first."""
        graph, nodes = self._graph, [*self._all]
        if self._allows_write_skew:
            graph, nodes = _forbid_adjacent_rw_edges(graph, len(nodes)), nodes * 2
        search = CycleFinder(graph, joints_from=len(nodes), found_max=DETAILS_MAX)
        for cycle in chain.from_iterable(search.find_cycles(first, rest) for first, rest in CYCLE_KINDS):
            yield f"{_classify_cycle(cycle)}: {self._describe_path(cycle)}"
        joints = len(graph) - len(nodes)
        starts = [one.start for one in nodes] + [-1] * joints
        stops = [inf if one.stop is None else one.stop for one in nodes] + [inf] * joints
        for way in search.find_real_time_violations(starts, stops):
            over = (
                f"{self._transaction_label(way[-1].target)} was over before {self._transaction_label(way[0].source)} "
                "began"
            )
            yield f"real time: {self._describe_path(way)}; but {over}"

    def _describe_path(self, way: EdgePath) -> str:
        return "; ".join(self._describe_edge(edge) for edge in way)

    def _describe_edge(self, edge: Edge) -> str:
        source, target = self._transaction_label(edge.source), self._transaction_label(edge.target)
        key, *values = edge.why
        if edge.kind == WW:
            return f"{source} appended {values[0]!r} to {key} before {target} appended {values[1]!r}"
        if edge.kind == WR:
            return f"{source} appended {values[0]!r} to {key}, which {target} read"
        return f"{source} read {key} without {values[0]!r}, which {target} appended"

    def _transaction_label(self, number: int) -> str:
        """Return a transaction's label for messages: its process and its span in the history."""
        one = self._all[number % len(self._all)]
        return f"p{one.process}[{one.start}-{'' if one.stop is None else one.stop}]"


def _forbid_adjacent_rw_edges(graph: Graph, count: int) -> list[list[Edge]]:
    """Return a graph that has exactly those paths of `graph` with no two consecutive rw edges.

    Each of the `count` transactions gets a twin node, numbered `count` higher. An rw edge leads to a twin, and no rw
    edge leaves a twin. The joints, which only rw edges lead to, are renumbered to follow the twins.
    """

    def remap_edge(edge: Edge, source: int) -> Edge:
        return edge._replace(source=source, target=edge.target + (count if edge.kind in (RW, DUMMY_EDGE_KIND) else 0))

    own = [[remap_edge(edge, node) for edge in out] for node, out in enumerate(graph[:count])]
    return own + [[remap_edge(edge, node + count) for edge in out if edge.kind != RW] for node, out in enumerate(graph)]


def _classify_cycle(cycle: EdgePath) -> str:
    kinds = [edge.kind for edge in cycle]
    if RW in kinds:
        return "G-single" if kinds.count(RW) == 1 else "G2"
    return "G1c" if WR in kinds else "G0"


def _format_list_tail(values: Sequence[Any]) -> str:
    """Format the last few values of a list, because that is where lists differ."""
    shown = ", ".join(repr(value) for value in values[-REPORTED_VALUES_MAX:])
    return f"[..., {shown}]" if len(values) > REPORTED_VALUES_MAX else f"[{shown}]"
