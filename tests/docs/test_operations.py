"""The operator pages give essential information at the step where it is needed."""

from __future__ import annotations

from tests.docs.generate import list_fatal_errors

from .manual import read_page, read_section


def test_every_error_that_stops_a_node_is_explained() -> None:
    text = read_page("docs/operate/recovery.md")
    assert [error.code for error in list_fatal_errors() if f"| `{error.code}` |" not in text] == []


def test_the_tls_guide_names_every_setting_that_scheduled_backups_need() -> None:
    for_nodes = read_section("docs/operate/security.md", "Enabling TLS on a running cluster").split("Python client")[0]
    assert [name for name in ("tls_cert", "tls_key", "tls_ca", "http_advertise") if f"`{name}`" not in for_nodes] == []


def test_upgrade_says_how_to_save_the_documents_before_its_first_step() -> None:
    assert "`raftdoc export`" in read_page("docs/operate/upgrading.md").split("\n1. ")[0]
