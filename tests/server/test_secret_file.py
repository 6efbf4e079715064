"""A running node follows its secret file, unless the file is unusable or would cut the node off."""

from __future__ import annotations

from pathlib import Path

import pytest

from raftdoc.server.config import SettingsLayer, read_secrets, settings_from_layers
from raftdoc.server.peer_secrets import SecretFile

OLD, NEW = b"alpha-1234", b"omega-5678"


def watch(path: Path) -> SecretFile:
    path.write_bytes(OLD)
    values = {"node": "n1", "cluster_id": "c", "data": str(path.parent / "data"), "secret_file": str(path)}
    return SecretFile(settings_from_layers([SettingsLayer("the test", values)]))


def test_only_a_labelled_line_is_a_previous_secret(tmp_path: Path) -> None:
    (tmp_path / "secret").write_text("omega-5678\r\n# managed by a script\r\nprevious: alpha-1234\r\n")
    assert read_secrets(tmp_path / "secret") == (NEW, OLD)
    (tmp_path / "secret").write_text("omega-5678\n# managed by a script\n")
    assert read_secrets(tmp_path / "secret") == (NEW, b"")


def test_each_step_of_a_rotation_takes_effect_once_the_file_is_stable(tmp_path: Path) -> None:
    file = watch(tmp_path / "secret")
    for text, secrets in ((b"%s\nprevious: %s" % (NEW, OLD), (NEW, OLD)), (NEW, (NEW, b""))):
        before = file.secrets
        (tmp_path / "secret").write_bytes(text)
        file.reload()
        assert file.secrets == before
        file.reload()
        assert (file.secrets, file.is_rejected) == (secrets, False)


@pytest.mark.parametrize(
    "text",
    [NEW, b"", NEW + b"\nprevious: short", b"previous: " + OLD, b"%s\nprevious: %s\nprevious: %s" % (NEW, OLD, OLD)],
)
def test_a_bad_file_leaves_the_secret_in_use_and_is_logged_once(
    tmp_path: Path, text: bytes, caplog: pytest.LogCaptureFixture
) -> None:
    file = watch(tmp_path / "secret")
    (tmp_path / "secret").write_bytes(text)
    for _ in range(4):
        file.reload()
    assert (file.secrets, file.is_rejected, len(caplog.messages)) == ((OLD, b""), True, 1)
    assert OLD.decode() not in caplog.text
    assert NEW.decode() not in caplog.text
    (tmp_path / "secret").write_bytes(OLD)
    file.reload()
    assert not file.is_rejected
