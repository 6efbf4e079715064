"""In random histories, the change log equals the difference between states, however entries are batched."""

from __future__ import annotations

from typing import TypeAlias

import pytest
from hypothesis import settings
from hypothesis import strategies as st
from hypothesis.stateful import RuleBasedStateMachine, invariant, rule

from raftdoc.document import DocumentId, id_key
from raftdoc.errors import Compacted
from raftdoc.raft.messages import Entry
from raftdoc.statemachine import commands
from raftdoc.statemachine.changes.log import LoggedChange
from raftdoc.statemachine.changes.retention import ChangeLogLimits
from raftdoc.statemachine.commands import ChangesAction
from raftdoc.statemachine.database_machine import DatabaseMachine
from raftdoc.statemachine.digest import recompute_digest
from raftdoc.statemachine.documents import update_steps
from raftdoc.statemachine.documents.update_steps import BulkMode, ChangeKind
from raftdoc.storage.memory import MemoryEngine
from tests.statemachine.histories import KEYS, contents, document, entry
from tests.support.long import scale_example_count

State: TypeAlias = dict[str, dict[bytes, bytes]]

HOUR_MS = 3600 * 1000
BOUNDS = ChangeLogLimits(bytes_max=2_000, segment_bytes_min=300)

names = st.sampled_from(["c", "d"])
ids = st.sampled_from(["a", "b", "e"])
numbers = st.integers(0, 9)


def _put(name: str, id_: DocumentId, number: int) -> bytes:
    return commands.put(name, id_, document(id_, number))


def _increment(name: str, id_: DocumentId, number: int) -> bytes:
    change = update_steps.encode_change(ChangeKind.UPDATE, {"$inc": {"n": number}})
    return commands.modify(name, update_steps.update_step(id_key(id_)), [change])


def _bulk_command(name: str, id_: DocumentId, number: int) -> bytes:
    steps = [
        update_steps.delete_step(id_key(id_)),
        update_steps.insert_step("x", document("x", number)),
        update_steps.replace_step(id_key("b"), document("b", number), upsert=bool(number % 2)),
    ]
    return commands.write_many(name, steps, mode=list(BulkMode)[number % len(BulkMode)])


writes = st.one_of(
    st.builds(_put, names, ids, numbers),
    st.builds(_increment, names, ids, numbers),
    st.builds(_bulk_command, names, ids, numbers),
    st.builds(commands.delete, names, ids),
    st.builds(commands.drop_collection, names),
    st.builds(commands.rename_collection, names, names, drop_target=st.booleans()),
)
switches = st.builds(
    commands.set_changes,
    st.sampled_from([ChangesAction.FOLLOW] * 4 + [ChangesAction.KEEP, ChangesAction.STOP]),
    old=st.booleans(),
    keep_ms=st.sampled_from([HOUR_MS, 24 * HOUR_MS]),
)


def _state(machine: DatabaseMachine) -> State:
    return {
        info.name: {
            id_key(found.body.split(b'"')[3].decode()): found.body
            for found in machine.list_documents(info.name, limit=100, bytes_max=1 << 20)[0]
        }
        for info in machine.collections()
    }


def _apply_change_to_model(state: State, change: LoggedChange, *, has_old: bool) -> None:
    """Apply a change to the model state, and assert that it is consistent with that state."""
    if change.operation == "create_collection":
        assert change.collection not in state
        state[change.collection] = {}
    elif change.operation == "drop_collection":
        del state[change.collection]
    elif change.operation == "rename_collection":
        assert change.new_name not in state
        state[change.new_name] = state.pop(change.collection)
    else:
        documents = state[change.collection]
        old = documents.pop(change.id_key, None)
        assert (old is None) == (change.operation == "insert")
        assert not has_old or change.old == old
        if change.document is not None:
            documents[change.id_key] = change.document
        assert (change.document is None) == (change.operation == "delete")


class ChangeHistories(RuleBasedStateMachine):
    def __init__(self) -> None:
        super().__init__()
        self.engine, self.other_engine = MemoryEngine(), MemoryEngine()
        self.machine = DatabaseMachine(self.engine, KEYS, change_bounds=BOUNDS)
        self.other = DatabaseMachine(self.other_engine, KEYS, change_bounds=BOUNDS)
        self.time_ms = 1_000
        self.entries: list[Entry] = []
        self.states: list[State] = [{}]
        """The state after each entry. The first item is the initial empty state."""

    def _apply(self, *payloads: bytes) -> None:
        made = entry(len(self.states), payloads, self.time_ms)
        self.machine.apply([made])
        self.entries.append(made)
        self.states.append(_state(self.machine))

    @rule(payloads=st.lists(writes, min_size=1, max_size=5))
    def write(self, payloads: list[bytes]) -> None:
        self._apply(*payloads)

    @rule(switch=switches, before=writes, after=writes)
    def switch_change_log(self, switch: bytes, before: bytes, after: bytes) -> None:
        self._apply(before, switch, after)

    @rule(hours=st.sampled_from([0, 1, 2, 13, 30, 24 * 8]))
    def wait(self, hours: int) -> None:
        self.time_ms += hours * HOUR_MS

    @rule()
    def restart(self) -> None:
        digest = self.machine.digest()
        self.machine = DatabaseMachine(self.engine, KEYS, change_bounds=BOUNDS)
        assert self.machine.digest() == digest

    @rule(data=st.data())
    def read(self, data: st.DataObject) -> None:
        """Replay the change log from a random entry to the end, and compare it with the recorded states."""
        view = self.machine.changes.change_view()
        if view is None:
            return
        start = data.draw(st.integers(0, len(self.states) - 1))
        after = (start + 1 << 20) - 1
        # A command applied while the reader is open must not affect it, even if the command stops the log.
        self._apply(commands.set_changes(data.draw(st.sampled_from([ChangesAction.STOP, ChangesAction.FOLLOW]))))
        with view:
            if after < view.first_position:
                with pytest.raises(Compacted):
                    next(view.read(after, 1))
                return
            state = {name: dict(documents) for name, documents in self.states[start].items()}
            index = start
            while part := list(view.read(after, data.draw(st.integers(1, 400)))):
                for change in part:
                    if change.position >> 20 != index:
                        assert change.position >> 20 > index
                        self._check_state_unchanged(state, index, change.position >> 20)
                        index = change.position >> 20
                    has_old = (
                        view.first_position_with_old is not None and change.position > view.first_position_with_old
                    )
                    _apply_change_to_model(state, change, has_old=has_old)
                after = part[-1].position
            self._check_state_unchanged(state, index, view.applied_index + 1)

    def _check_state_unchanged(self, state: State, index: int, stop: int) -> None:
        """Assert that the state did not change between two entries that have changes."""
        assert all(state == between for between in self.states[index:stop])

    @rule(data=st.data())
    def other_replica_catches_up(self, data: st.DataObject) -> None:
        """Apply the entries to a second replica, in batches of any size, optionally precomputed off the event loop."""
        while (done := self.other.applied_index) < len(self.entries):
            if data.draw(st.booleans()):
                self.other.compute_next_entry(self.entries[done])
            count = data.draw(st.integers(1, len(self.entries) - done))
            self.other.apply(self.entries[done : done + count])
        assert self.other.digest() == self.machine.digest()
        assert contents(self.other_engine) == contents(self.engine)

    @invariant()
    def digest_matches_stored_data(self) -> None:
        assert self.machine.digest() == recompute_digest(self.engine, KEYS)


TestChangeHistories = ChangeHistories.TestCase
TestChangeHistories.settings = settings(max_examples=scale_example_count(150), stateful_step_count=30, deadline=None)
