"""The share of a user in a limit that all users have in common."""

from __future__ import annotations

from hypothesis import given
from hypothesis import strategies as st

from raftdoc.primitives.shared_budget import SharedBudget

LIMIT = 1024
AMOUNTS = st.integers(1, 2 * LIMIT)


@given(st.lists(AMOUNTS))
def test_a_lone_user_gets_exactly_the_limit(amounts: list[int]) -> None:
    budget = SharedBudget()
    for amount in amounts:
        assert budget.admits_user("", amount, LIMIT) == (budget.used + amount <= LIMIT)
        budget.take("", amount * (budget.used + amount <= LIMIT))


@given(st.lists(st.tuples(st.sampled_from("abcd"), AMOUNTS | st.integers(1, 128)), min_size=20))
def test_whatever_a_few_users_take_a_new_user_is_admitted(requests: list[tuple[str, int]]) -> None:
    budget = SharedBudget()
    for user, amount in requests:
        if budget.admits_user(user, amount, LIMIT):
            budget.take(user, amount)
    assert budget.used <= LIMIT + LIMIT // 4
    assert budget.admits_user("new", LIMIT // 4 // 2**5, LIMIT)


def test_a_user_who_has_grown_beyond_the_limit_leaves_the_reserve_intact() -> None:
    budget = SharedBudget()
    budget.take("bob", 3 * LIMIT)
    assert not budget.admits_user("bob", 1, LIMIT)
    assert budget.admits_user("ada", LIMIT // 8, LIMIT)
