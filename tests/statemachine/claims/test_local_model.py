"""An exhaustive model of the rules in `statemachine.claims.local`: they are enough, and each is needed.

All clients want one key in one shard, which is an atomic state machine. Any step can be delayed for ever. A mover's
lookup reserves nothing, so it is left out.
"""

from __future__ import annotations

from collections.abc import Iterator

import pytest

State = tuple[tuple[str, str], ...]
"""The kind of each client, and the state of its document."""


def iter_steps(state: State, fault: str) -> Iterator[State]:
    for number, (kind, phase) in enumerate(state):
        blockers = {each for _, each in state} & {"stored", "prepared"} - {fault.removeprefix(f"{kind} ignores ")}
        if phase == "absent":
            phases = [] if blockers else ["stored" if kind == "write" else "prepared"]
        else:
            phases = ["absent", "stored"]
        yield from ((*state[:number], (kind, each), *state[number + 1 :]) for each in phases)


@pytest.mark.parametrize(
    "fault", ["", "write ignores prepared", "vote ignores prepared", "move ignores prepared", "move ignores stored"]
)
def test_key_stays_unique_unless_a_rule_is_left_out(fault: str) -> None:
    seen = {tuple([(kind, "absent") for kind in ("write", "vote", "move") * 2])}
    queue = [*seen]
    for state in queue:
        queue += (new := {*iter_steps(state, fault)} - seen)
        seen |= new
    assert any([phase for _, phase in state].count("stored") > 1 for state in seen) == bool(fault)
