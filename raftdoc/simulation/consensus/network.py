"""The simulated network. Messages may be delayed, duplicated, lost, reordered, or redelivered much later."""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Iterable
from random import Random
from typing import TypeAlias

from raftdoc.ids import NodeId, Term
from raftdoc.raft.messages import AppendResponse, Message
from raftdoc.simulation.consensus.plan import ConsensusRunPlan

REPLAY_BUFFER_MESSAGES_MAX = 400
TAIL_LATENCY_PROBABILITY = 0.05
SentMessage: TypeAlias = tuple[NodeId, NodeId, Message]


class Network:
    """Carries messages between nodes.

    It queues events with the world's `schedule(delay_ns, act, *arguments)`, and hands arriving messages to
    `deliver(sender, peer, message)`.
    """

    def __init__(
        self,
        plan: ConsensusRunPlan,
        random: Random,
        schedule: Callable[..., None],
        deliver: Callable[[NodeId, NodeId, Message], None],
    ) -> None:
        self._plan = plan
        self._random = random
        self._schedule = schedule
        self._deliver = deliver
        self._cut: set[tuple[NodeId, NodeId]] = set()
        self._remembered: deque[SentMessage] = deque(maxlen=REPLAY_BUFFER_MESSAGES_MAX)
        self._answers: deque[SentMessage] = deque(maxlen=REPLAY_BUFFER_MESSAGES_MAX)
        self.is_calm = False

    def send(self, sender: NodeId, peer: NodeId, message: Message) -> bool:
        """Send a message. Return False if it is dropped immediately."""
        plan, random = self._plan, self._random
        if (sender, peer) in self._cut or (plan.drop and not self.is_calm and random.random() < plan.drop):
            return False
        self._remembered.append((sender, peer, message))
        if isinstance(message, AppendResponse):
            self._answers.append((sender, peer, message))
        self._schedule(self._random_delay_ns(), self._deliver_unless_cut, sender, peer, message)
        if plan.duplicate and random.random() < plan.duplicate:
            self._schedule(self._random_delay_ns(), self._deliver_unless_cut, sender, peer, message)
        return True

    def send_node_message(self, sender: NodeId, peer: NodeId, arrive: Callable[[], None]) -> None:
        """Send a node-level message, which may be delayed or lost just like the core's messages."""
        is_dropped = not self.is_calm and self._random.random() < self._plan.drop
        if (sender, peer) not in self._cut and not is_dropped:
            self._schedule(self._random_delay_ns(), arrive)

    def replay_old_messages(self, random: Random, count: int) -> None:
        """Redeliver some earlier messages, regardless of what has happened since."""
        if self._remembered:
            self._redeliver(random.choices(self._remembered, k=count))

    def replay_old_responses(self, random: Random, count: int, leader: NodeId, term: Term) -> None:
        """Redeliver to a leader some responses that it received as leader of an earlier term."""
        old = [one for one in self._answers if one[1] == leader and one[2].term < term]
        if old:
            self._redeliver(random.choices(old, k=count))

    def cut(self, pairs: Iterable[tuple[NodeId, NodeId]]) -> None:
        """Block all messages from the first to the second node of each pair, including those in flight."""
        self._cut.update(pairs)

    def isolate(self, node: NodeId, others: Iterable[NodeId]) -> None:
        """Cut a node off from the others, in both directions."""
        for other in others:
            self._cut |= {(node, other), (other, node)}

    def is_cut(self, sender: NodeId, peer: NodeId) -> bool:
        return (sender, peer) in self._cut

    def heal(self) -> None:
        self._cut.clear()

    def _redeliver(self, sent: list[SentMessage]) -> None:
        for sender, peer, message in sent:
            self._schedule(self._random_delay_ns(), self._deliver_unless_cut, sender, peer, message)

    def _deliver_unless_cut(self, sender: NodeId, peer: NodeId, message: Message) -> None:
        if (sender, peer) not in self._cut:
            self._deliver(sender, peer, message)

    def _random_delay_ns(self) -> int:
        plan = self._plan
        if plan.delay_tail_ns and not self.is_calm and self._random.random() < TAIL_LATENCY_PROBABILITY:
            return self._random.randrange(plan.delay_tail_ns)
        return int(plan.delay_ns * (0.5 + self._random.random()))
