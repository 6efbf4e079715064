"""Parsing of settings from the file, the environment and flags. All errors are reported together."""

from __future__ import annotations

import json
import os
from contextlib import suppress
from dataclasses import fields
from pathlib import Path
from typing import Any

import pytest

from raftdoc.api.settings import HttpSettings
from raftdoc.cluster.factory import RaftTuning
from raftdoc.database.dependencies import NodeSettings
from raftdoc.errors import InvalidSettings
from raftdoc.gateway.settings import GatewaySettings
from raftdoc.server.config import (
    OBJECT_STORE_TIMEOUTS,
    SettingsLayer,
    environment_for_backups,
    environment_layer,
    load_settings,
    parse_settings,
    read_secret,
    set_object_store_timeouts,
)
from raftdoc.server.setting_values import Address
from raftdoc.server.settings import SETTINGS, Settings

NEEDED = {"node": "n1", "cluster_id": "shop", "data": "/var/lib/raftdoc"}
THREE = "n1=127.0.0.1:7101,n2=127.0.0.1:7102,n3=127.0.0.1:7103"


def make_settings(**values: Any) -> Settings:
    return parse_settings([SettingsLayer("the test", NEEDED | values)], host="machine")


def settings_errors(**values: Any) -> tuple[str, ...]:
    with pytest.raises(InvalidSettings) as caught:
        make_settings(**values)
    return caught.value.faults


def test_for_layer_copies_matching_settings_unless_overridden() -> None:
    settings = make_settings(document_bytes_max=2048, request_timeout_ms=7)
    layer = settings.build_layer_settings(GatewaySettings, request_timeout_ms=9, port=1)
    assert layer == GatewaySettings(document_bytes_max=2048, request_timeout_ms=9, port=1)


@pytest.mark.parametrize("layer", [GatewaySettings, HttpSettings, NodeSettings, RaftTuning])
def test_a_field_that_is_named_like_a_setting_has_its_type(layer: type) -> None:
    # mypy cannot check `build_layer_settings`. memory_bytes_max is exempt: the runtime resolves its None from the
    # machine's size.
    types = {field.name: field.type for field in fields(Settings) if field.name != "memory_bytes_max"}
    assert [field.name for field in fields(layer) if types.get(field.name, field.type) != field.type] == []


def test_described_settings_are_json_without_the_secret() -> None:
    described = make_settings(secret="z" * 40, mongo="127.0.0.1:27017", audit_file="a", audit="read").describe()
    assert (described["mongo"], described["audit"], described["cores"]) == ("127.0.0.1:27017", ["read"], 1)
    assert "z" * 40 not in json.dumps(described)


def test_the_repr_of_the_settings_hides_the_secret() -> None:
    assert "z" * 40 not in repr(make_settings(secret="z" * 40))


def test_default_settings_have_the_expected_values() -> None:
    settings = make_settings()
    assert settings.http == Address("127.0.0.1", 8101)
    assert settings.http_advertise == "http://127.0.0.1:8101"
    assert settings.peers == {"n1": "127.0.0.1:7101"}
    assert settings.peer_advertise == "127.0.0.1:7101"
    assert settings.host == "machine"
    assert settings.reads == "lease"


def test_every_default_is_valid_when_given() -> None:
    for setting in SETTINGS:
        if isinstance(setting.default, bool | int):
            assert setting.parse(setting.default) == setting.default, setting.name
            assert setting.parse(setting.formatted_default) == setting.default, setting.name


def test_flag_beats_environment_and_environment_beats_file() -> None:
    layers = [
        SettingsLayer("the file", NEEDED | {"log_level": "error", "host": "file", "reads": "readindex"}),
        environment_layer({"RAFTDOC_LOG_LEVEL": "warning", "RAFTDOC_HOST": "environment", "HOME": "/"}),
        SettingsLayer("the command line", {"log_level": "debug"}),
    ]
    settings = parse_settings(layers)
    assert (settings.log_level, settings.host, settings.reads) == ("debug", "environment", "readindex")


def test_unknown_setting_error_suggests_the_closest_name() -> None:
    assert settings_errors(elektion_timeout_ms=1000) == (
        "the test has an unknown setting 'elektion_timeout_ms'; did you mean election_timeout_ms?",
    )


def test_unknown_environment_variable_is_an_error() -> None:
    with pytest.raises(InvalidSettings, match="unknown setting 'nodes'; did you mean node"):
        parse_settings([SettingsLayer("the test", NEEDED), environment_layer({"RAFTDOC_NODES": "3"})])


def test_all_invalid_settings_are_reported_together() -> None:
    with pytest.raises(InvalidSettings) as caught:
        parse_settings(
            [SettingsLayer("the test", {"node": "-", "http": "nowhere", "log_level": "loud", "insecure": "maybe"})]
        )
    told = "\n".join(caught.value.faults)
    for name in ("node", "http", "log_level", "insecure", "cluster_id", "data"):
        assert f"{name}, given by the test, must be" in told or f"{name} is not set" in told, told


def test_secret_is_never_shown() -> None:
    assert settings_errors(secret="hunter2") == ("secret, given by the test, must be a text of at least 8 bytes",)


SECRET = "Tr0ub4dor"


@pytest.mark.parametrize(
    "raw",
    [
        {"secret": SECRET},
        {"secret": f"{SECRET}:1"},
        {"n1": "h:1", "secrett": SECRET},
        [{"secret": SECRET}],
        ["n1=h:1", f"secret={SECRET}"],
        f"http://ada:{SECRET}@h:1",
        f"http://h:1/?token={SECRET}",
        f"-----BEGIN PRIVATE KEY-----\n{SECRET}\n",
    ],
)
def test_no_setting_error_echoes_a_secret_given_as_its_value(raw: Any) -> None:
    for setting in SETTINGS:
        with suppress(InvalidSettings):
            make_settings(**{setting.name: raw})
            continue
        assert SECRET not in str(settings_errors(**{setting.name: raw})), setting.name
    assert settings_errors(join=raw)
    assert SECRET not in repr(make_settings(secret=SECRET))


def test_top_level_setting_misplaced_in_a_toml_table_is_reported(tmp_path: Path) -> None:
    file = tmp_path / "node.toml"
    file.write_text(f'[peers]\nn1 = "127.0.0.1:7101"\nhost = "127.0.0.1:7102"\nsecret = "{SECRET}"\nreplicas = 3\n')
    with pytest.raises(InvalidSettings) as caught:
        load_settings(NEEDED, file)
    assert caught.value.faults == tuple(
        f"{name} stands in the table [peers] of {file}: move it above the first table"
        for name in ("secret", "replicas")
    )


@pytest.mark.parametrize("value", [SECRET, f"ab/{SECRET}", f"/{SECRET}"])
def test_secret_given_instead_of_a_file_path_is_not_echoed(value: str, tmp_path: Path) -> None:
    for read in (read_secret, lambda file: environment_for_backups(file, tmp_path)):
        with pytest.raises(InvalidSettings, match="must be the path of a file") as caught:
            read(Path(value))
        assert SECRET not in str(caught.value)
        with pytest.raises(InvalidSettings, match=r"missing .*: No such file"):
            read(tmp_path / "missing")


@pytest.mark.parametrize("name", ["http", "peer"])
@pytest.mark.parametrize("address", ["0.0.0.0:9000", "[::]:9000", "10.0.0.1:9000", "db1.example:9000"])
def test_listening_beyond_loopback_without_tls_requires_insecure(name: str, address: str) -> None:
    peers = {"peers": "n1=10.0.0.1:9000", "secret": "correct horse"}
    assert any("--insecure" in fault for fault in settings_errors(**{name: address}, **peers))
    settings = make_settings(**{name: address}, **peers, insecure=True)
    assert str(getattr(settings, name)) == address


TLS = {"tls_cert": "/etc/n1.crt", "tls_key": "/etc/n1.key"}


def test_clients_may_come_from_other_machines_over_tls() -> None:
    settings = make_settings(http="0.0.0.0:8101", http_advertise="https://db1.example:8101", **TLS)
    assert not settings.insecure
    assert make_settings(http="10.0.0.1:8101", **TLS).http_advertise == "https://10.0.0.1:8101"


@pytest.mark.parametrize(
    ("http", "peer", "advertised"),
    [
        ("0.0.0.0:8101", "db1.example:7101", "http://db1.example:8101"),
        ("[::]:8101", "[fd00::1]:7101", "http://[fd00::1]:8101"),
        ("10.0.0.1:8101", "db1.example:7101", "http://10.0.0.1:8101"),
        ("0.0.0.0:8101", "127.0.0.1:7101", "http://0.0.0.0:8101"),
        ("0.0.0.0:8101", "[fd00::1]:7101", "http://0.0.0.0:8101"),
        ("[::]:8101", "10.0.0.1:7101", "http://[::]:8101"),
        ("*:8101", "10.0.0.1:7101", "http://10.0.0.1:8101"),
        ("*:8101", "[fd00::1]:7101", "http://[fd00::1]:8101"),
        ("*:8101", "127.0.0.1:7101", "http://0.0.0.0:8101"),
    ],
)
def test_a_node_that_listens_everywhere_advertises_the_host_that_its_peers_know(
    http: str, peer: str, advertised: str
) -> None:
    assert make_settings(http=http, peers=f"n1={peer}", insecure=True).http_advertise == advertised


def test_peers_may_be_on_other_machines_once_tls_is_required() -> None:
    files = {"peer_tls_cert": "/c", "peer_tls_key": "/k", "peer_tls_ca": "/ca", "secret": "correct horse"}
    beyond = {"peer": "10.0.0.1:7101", **files}
    assert any("but peer_tls is accept" in fault for fault in settings_errors(peer_tls="accept", **beyond))
    assert not make_settings(peer_tls="require", **beyond).insecure


@pytest.mark.parametrize(
    ("given", "fault"),
    [
        ({"tls_cert": "/c"}, "tls_key is not set"),
        ({"tls_key": "/k"}, "tls_cert is not set"),
        ({"tls_client_ca": "/ca"}, "tls_client_ca is set, but tls_cert is not"),
        ({"peer_tls": "accept"}, "peer_tls is accept, but peer_tls_cert and peer_tls_key and peer_tls_ca not set"),
    ],
)
def test_incomplete_tls_settings_are_rejected(given: dict[str, str], fault: str) -> None:
    (told,) = settings_errors(**given)
    assert told.startswith(fault)


def test_an_audit_needs_a_file() -> None:
    assert settings_errors(audit="write") == ("audit is set, but audit_file is not: nothing would be noted",)
    assert make_settings(audit="write", audit_file="/a").audit == {"write"}


@pytest.mark.parametrize("address", ["127.0.0.1:9000", "127.8.8.8:9000", "[::1]:9000", "localhost:9000"])
def test_loopback_needs_no_permission(address: str) -> None:
    assert str(make_settings(http=address).http) == address


@pytest.mark.parametrize("address", ["", "9000", ":9000", "h:", "h:0", "h:65536", "h:x", "::1:9000", 9000, None])
def test_invalid_address_is_rejected(address: Any) -> None:
    assert "http, given by the test, must be host:port" in settings_errors(http=address)[0]


@pytest.mark.parametrize(
    ("raw", "number"), [(67108864, 67108864), ("67108864", 67108864), ("64MiB", 67108864), ("1 GiB", 1 << 30)]
)
def test_bytes_are_a_number_or_a_number_with_a_unit(raw: Any, number: int) -> None:
    assert make_settings(log_segment_bytes=raw).log_segment_bytes == number


@pytest.mark.parametrize(
    ("raw", "number"), [(1500, 1500), ("1500", 1500), ("1500ms", 1500), ("2s", 2000), ("1m", 60000)]
)
def test_durations_are_a_number_or_a_number_with_a_unit(raw: Any, number: int) -> None:
    assert make_settings(election_timeout_ms=raw).election_timeout_ms == number


@pytest.mark.parametrize("raw", [True, 1.5, -1, "", "MiB", "12kb", "1e6", None])
def test_invalid_size_is_rejected(raw: Any) -> None:
    assert "log_cache_bytes, given by the test, must be bytes" in settings_errors(log_cache_bytes=raw)[0]


@pytest.mark.parametrize("peers", [THREE, THREE.split(","), dict(part.split("=") for part in THREE.split(","))])
def test_peers_can_be_a_string_a_list_or_a_table(peers: Any) -> None:
    settings = make_settings(peers=peers, secret="correct horse")
    assert settings.peers == {"n1": "127.0.0.1:7101", "n2": "127.0.0.1:7102", "n3": "127.0.0.1:7103"}


def test_peers_must_include_this_node_and_have_no_duplicates() -> None:
    assert any("peers must name this node too" in fault for fault in settings_errors(node="n9", peers=THREE))
    assert any("one address for two nodes" in fault for fault in settings_errors(peers="n1=h:1,n2=h:1"))
    assert any("'n1' is there twice" in fault for fault in settings_errors(peers="n1=h:1,n1=h:2"))


def test_wildcard_peer_advertise_address_is_rejected() -> None:
    assert any("others can reach" in fault for fault in settings_errors(peer_advertise="0.0.0.0:7101"))


def test_listening_to_peers_beyond_loopback_needs_a_secret() -> None:
    beyond = {"peer": "10.0.0.1:7101", "insecure": True}
    assert settings_errors(**beyond) == (
        "secret_file is not set, but peer 10.0.0.1:7101 can be reached from other machines: "
        "the nodes need a shared secret to recognise each other",
    )
    assert make_settings(**beyond, secret="correct horse").secret == b"correct horse"
    assert make_settings(peers=THREE).secret == b""


def test_secret_and_secret_file_are_mutually_exclusive() -> None:
    assert "both set" in settings_errors(secret="12345678", secret_file="/secret")[0]


def test_heartbeat_interval_must_be_at_most_a_third_of_the_election_timeout() -> None:
    assert "at most a third" in settings_errors(heartbeat_interval_ms=400)[0]


def test_configuration_file_and_secret_file_are_read(tmp_path: Path) -> None:
    (tmp_path / "secret").write_text("correct horse\nbattery\n")
    (tmp_path / "node.toml").write_text(
        f'node = "n1"\ncluster_id = "shop"\ndata = "/d"\nsecret_file = "{tmp_path}/secret"\n'
        '[peers]\nn1 = "127.0.0.1:7101"\nn2 = "127.0.0.1:7102"\n'
    )
    settings = load_settings({"log_level": "debug"}, tmp_path / "node.toml")
    assert settings.secret == b"correct horse"
    assert list(settings.peers) == ["n1", "n2"]


def test_config_files_may_have_a_byte_order_mark_and_crlf(tmp_path: Path) -> None:
    config, credentials = tmp_path / "node.toml", tmp_path / "credentials"
    config.write_bytes(b'\xef\xbb\xbfnode = "n1"\r\ncluster_id = "shop"\r\ndata = "/d"\r\n')
    credentials.write_bytes(b"\xef\xbb\xbfAWS_ACCESS_KEY_ID=key\r\n")
    assert load_settings({}, config).node == "n1"
    assert environment_for_backups(credentials, tmp_path)["AWS_ACCESS_KEY_ID"] == "key"


@pytest.mark.parametrize("text", ['node = "n1', "\udcff"])
def test_broken_configuration_file_is_named(tmp_path: Path, text: str) -> None:
    file = tmp_path / "node.toml"
    file.write_bytes(text.encode("utf-8", "surrogateescape"))
    with pytest.raises(InvalidSettings, match=r"node\.toml cannot be read"):
        load_settings({}, file)


def test_missing_secret_file_is_named(tmp_path: Path) -> None:
    with pytest.raises(InvalidSettings, match=r"secret_file .* must hold a usable secret"):
        load_settings(NEEDED | {"secret_file": str(tmp_path / "none")})


def test_join_cannot_be_combined_with_other_peers() -> None:
    assert make_settings(join="http://127.0.0.1:8101/").join == "http://127.0.0.1:8101"
    assert make_settings(join="http://127.0.0.1:8101", peers="n1=127.0.0.1:7101").join
    (fault,) = settings_errors(join="http://127.0.0.1:8101", peers=THREE)
    assert fault.startswith("join and peers are both set")
    assert settings_errors(join="127.0.0.1:8101")


def test_object_store_timeouts_get_defaults_unless_set_by_the_user(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(os, "environ", environment := {"AWS_TIMEOUT": "5m"})
    set_object_store_timeouts()
    assert environment == {**OBJECT_STORE_TIMEOUTS, "AWS_TIMEOUT": "5m"}


def test_backups_have_the_environment_of_the_node_and_what_a_file_adds(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("AWS_REGION", "eu-central-1")
    file = tmp_path / "credentials"
    file.write_text("# of the store\nAWS_ACCESS_KEY_ID=key\n\nAWS_SECRET_ACCESS_KEY=a=b\n")
    found = environment_for_backups(file, tmp_path)
    expected = {"AWS_REGION": "eu-central-1", "AWS_ACCESS_KEY_ID": "key", "AWS_SECRET_ACCESS_KEY": "a=b"}
    assert found.items() >= expected.items()
    file.write_text("AWS_ACCESS_KEY_ID=key\nhidden\n")
    with pytest.raises(InvalidSettings, match="line 2") as refused:
        environment_for_backups(file, tmp_path)
    assert "hidden" not in str(refused.value)
    with pytest.raises(InvalidSettings, match="cannot be read"):
        environment_for_backups(tmp_path / "none", tmp_path)


@pytest.mark.parametrize(
    ("given", "rival"),
    [
        ("AWS_ENDPOINT_URL", "AWS_ENDPOINT_URL_S3"),
        ("AWS_ENDPOINT_URL", "AWS_ENDPOINT"),
        ("AWS_ACCESS_KEY_ID", "AWS_SESSION_TOKEN"),
        ("AZURE_STORAGE_SAS_KEY", "AZURE_STORAGE_ACCOUNT_KEY"),
    ],
)
def test_the_environment_does_not_overrule_the_file_of_credentials(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, given: str, rival: str
) -> None:
    monkeypatch.setenv(rival, "of the node")
    file = tmp_path / "credentials"
    for text, value in [("", "of the node"), (f"{given}=a", None), (f"{rival}=b\n{given}=a", "b")]:
        file.write_text(text)
        assert environment_for_backups(file, tmp_path).get(rival) == value
