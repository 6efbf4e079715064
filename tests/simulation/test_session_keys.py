"""Writes under the keys of drivers' sessions are applied exactly once in the simulator's faults."""

from __future__ import annotations

import pytest

from raftdoc.simulation.nodes.clients import Client
from raftdoc.simulation.nodes.run import run_seed
from raftdoc.statemachine.idempotency.sessions import SESSION_RETENTION_MS_MAX
from raftdoc.statemachine.outcome import Idempotency
from tests.support.long import long_case


@pytest.mark.extended
@pytest.mark.parametrize("seed", [0, *map(long_case, range(1, 20))])
def test_clients_with_session_keys_pass_all_checks(monkeypatch: pytest.MonkeyPatch, seed: int) -> None:
    generate_uuid_key = Client._new_idempotency_key

    def generate_session_key(client: Client, what: str) -> Idempotency:
        fingerprint = generate_uuid_key(client, what).fingerprint
        key = f"m:{client._number:032x}:{len(client.idempotency_keys)}"
        client.idempotency_keys.add(key)
        return Idempotency(key, fingerprint, SESSION_RETENTION_MS_MAX)

    monkeypatch.setattr(Client, "_new_idempotency_key", generate_session_key)
    assert run_seed(seed).verdict == "ok"
