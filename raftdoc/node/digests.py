"""Checks at run time that replicas which applied the same entries have the same state. A diverged replica stops.

Every replica computes a digest of its state at each index that is a multiple of DIGEST_INTERVAL_ENTRIES, and sends it
to the others. If a majority of the group agrees on a different digest, the replica concludes that it is the wrong one,
and stops with an error that names the differing parts.

Source: "State digest" in docs/internals/consensus.md.
"""

from __future__ import annotations

from collections import Counter, OrderedDict
from collections.abc import Callable
from typing import Any

from raftdoc.errors import StateCorrupt
from raftdoc.ids import GroupId, Index, NodeId
from raftdoc.node.replica import Replica
from raftdoc.raft.quorum import majority
from raftdoc.statemachine.digest import find_differing_names
from raftdoc.wire.messages import StateDigest

SAMPLES_MAX = 8
"""Digests retained per group. A replica that lags by more intervals than this is compared once it has caught up."""

Digest = tuple[tuple[str, str], ...]


class DigestChecker:
    """Collects and compares the digests of all groups of a node."""

    def __init__(self, node: NodeId) -> None:
        self._node = node
        self._samples: dict[GroupId, OrderedDict[Index, dict[NodeId, Digest]]] = {}

    def broadcast_new_digest(self, replica: Replica, put: Callable[[NodeId, GroupId, Any], None]) -> None:
        """Record a replica's new digest. A voter sends it to the other voters and to the read replicas.

        Raises like `record_own_digest`.
        """
        assert replica.digest_taken is not None
        index, digest = replica.digest_taken
        replica.digest_taken = None
        voters = replica.core.configuration.voters
        message = self.record_own_digest(replica.group, index, digest, voters)
        # The digest of a learner decides nothing. If the learner lags, it would evict the samples of the voters.
        if self._node in voters:
            for peer in sorted(replica.core.read_replicas.union(voters) - {self._node}):
                put(peer, replica.group, message)

    def record_own_digest(
        self, group: GroupId, index: Index, digest: dict[str, str], voters: tuple[NodeId, ...]
    ) -> StateDigest:
        """Record this node's own digest at `index`, and return the message for the other nodes.

        Raises:
            StateCorrupt: a majority has reported a different digest.
        """
        sample = tuple(sorted(digest.items()))
        self._record_sample(group, index, self._node, sample, voters)
        return StateDigest(index, sample)

    def record_peer_digest(
        self, peer: NodeId, group: GroupId, message: StateDigest, voters: tuple[NodeId, ...]
    ) -> None:
        """Record a peer's digest.

        Raises:
            StateCorrupt: a majority has reported a digest that differs from this node's own.
        """
        self._record_sample(group, message.index, peer, message.digest, voters)

    def forget_group(self, group: GroupId) -> None:
        self._samples.pop(group, None)

    def _record_sample(
        self, group: GroupId, index: Index, node: NodeId, sample: Digest, voters: tuple[NodeId, ...]
    ) -> None:
        samples = self._samples.setdefault(group, OrderedDict())
        reported = samples.setdefault(index, {})
        reported[node] = sample
        if len(samples) > SAMPLES_MAX:
            samples.popitem(last=False)
        own = reported.get(self._node)
        if own is not None:
            _check_against_majority(
                group, index, own, [reported[voter] for voter in voters if voter in reported], len(voters)
            )


def _check_against_majority(
    group: GroupId, index: Index, own: Digest, reported: list[Digest], voter_count: int
) -> None:
    agreed, count = Counter(reported).most_common(1)[0] if reported else (own, 0)
    if count >= majority(voter_count) and agreed != own:
        names = ", ".join(find_differing_names(dict(agreed), dict(own)))
        raise StateCorrupt(
            f"group {group} at index {index}: this node's state differs from that of a majority in {names}; "
            "remove this node's data and replace the node"
        )
