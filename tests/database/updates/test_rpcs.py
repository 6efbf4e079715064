"""What an update by filter sends to another node."""

from raftdoc.database.statements.plan import UpdateSpec
from raftdoc.database.updates.rpcs import CHANGE_BY_FILTER, SENT_SPEC_FIELDS

LOCAL_FIELDS = {"is_new_id_random", "is_short"}


def test_every_field_of_a_statement_is_either_sent_or_local():
    assert sorted([*SENT_SPEC_FIELDS, *LOCAL_FIELDS]) == sorted(UpdateSpec.__struct_fields__)


def test_local_fields_are_not_sent_for_a_statement_or_its_followers():
    spec = UpdateSpec(filter={}, is_short=True, is_new_id_random=True)
    _, sent = CHANGE_BY_FILTER.encode_arguments(("orders", spec._replace(following=(spec,))))
    assert sent.keys() == sent["following"][0].keys() == set(SENT_SPEC_FIELDS)
