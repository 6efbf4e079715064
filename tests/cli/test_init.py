"""`raftdoc init` writes the files for a working cluster, keeps secrets private, and overwrites nothing."""

from __future__ import annotations

import os
import stat
import subprocess
import tomllib
from contextlib import ExitStack, suppress
from pathlib import Path

import pytest

from raftdoc import Client, ClientOptions
from raftdoc.access.passwords import verify_password
from raftdoc.cli.main import main
from raftdoc.client import control
from raftdoc.errors import InvalidSettings
from raftdoc.platform.child_processes import own_command
from raftdoc.server.config import SettingsLayer, parse_settings, read_secrets
from raftdoc.server.first_user import read_first_user
from raftdoc.server.settings import Settings
from raftdoc.tls.contexts import client_context

from .dev_process import reserve_ports, wait_until

HOSTS = ("db1.example.com", "10.0.0.2", "2001:db8::3")


def run_init(folder: Path, *arguments: str) -> int:
    return main(["init", "--dir", str(folder), *arguments])


def read_settings(folder: Path, node: str) -> Settings:
    return parse_settings([SettingsLayer(node, tomllib.loads((folder / node / f"{node}.toml").read_text()))])


def read_files(folder: Path) -> dict[Path, bytes]:
    return {file: file.read_bytes() for file in folder.rglob("*") if file.is_file()}


def install(folder: Path, node: str, root: Path) -> subprocess.CompletedProcess[str]:
    """Run a node's installer with `root` as DESTDIR. Programs that need a superuser are stubs that echo their call."""
    programs = root / "opt/raftdoc/bin"
    programs.mkdir(parents=True, exist_ok=True)
    for name in ("raftdoc", "useradd", "chown", "systemctl"):
        (programs / name).write_text(f'#!/bin/sh\necho {name} "$@"\n')
        (programs / name).chmod(0o755)
    environment = {"DESTDIR": str(root), "PATH": f"{programs}:{os.environ['PATH']}"}
    script = str(folder / node / "install.sh")
    return subprocess.run(["sh", script], env=environment, capture_output=True, text=True, check=False)


@pytest.fixture
def folder(tmp_path: Path) -> Path:
    assert run_init(tmp_path / "cluster", *HOSTS, "--mongo") == 0
    return tmp_path / "cluster"


def test_every_node_gets_valid_settings_and_all_referenced_files(folder: Path) -> None:
    assert run_init(folder, "--add", "db4") == 0
    for node in ("n1", "n2", "n3", "n4"):
        own = read_settings(folder, node)
        named = [own.secret_file, own.tls_cert, own.tls_key, own.tls_ca, own.backup_key_file, own.first_user_file]
        assert all((folder / node / file.name).exists() for file in named if file is not None)
    assert read_settings(folder, "n3").peers == {
        "n1": f"{HOSTS[0]}:7101",
        "n2": "10.0.0.2:7101",
        "n3": "[2001:db8::3]:7101",
    }
    assert read_settings(folder, "n4").join == "https://db1.example.com:8101"
    assert (folder / "n4/secret").read_text() == (folder / "n1/secret").read_text()


def test_a_node_with_a_host_name_listens_for_both_ipv4_and_ipv6(folder: Path) -> None:
    nodes = [read_settings(folder, node) for node in ("n1", "n2", "n3")]
    assert [{node.http.host, node.peer.host, node.mongo.host} for node in nodes] == [{"*"}, {"0.0.0.0"}, {"::"}]


def test_nodes_get_their_regions_and_zones(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    folder = tmp_path / "cluster"
    for bad in ("eu,us", "eu,,us", "e u"):
        assert run_init(folder, *HOSTS, "--region", bad) == 1
    assert run_init(folder, *HOSTS, "--region", "eu", "--zone", "a,b,c") == 0
    assert run_init(folder, "--add", "db4", "--zone", "a") == 1
    assert "needs --region, because the other nodes have one: eu" in capsys.readouterr().err
    assert run_init(folder, "--add", "db4", "--region", "us", "--zone", "a") == 0
    nodes = [read_settings(folder, f"n{number}") for number in (1, 2, 3, 4)]
    assert [f"{node.region}/{node.zone}" for node in nodes] == ["eu/a", "eu/b", "eu/c", "us/a"]


def test_secrets_are_private_and_nodes_get_neither_password_nor_ca_key(folder: Path) -> None:
    private = [file for file in read_files(folder) if file.suffix != ".crt"]
    assert {stat.S_IMODE(file.stat().st_mode) for file in private} == {0o600}
    assert stat.S_IMODE(folder.stat().st_mode) == 0o700
    password, of_node = (folder / "password").read_text().strip(), b"".join(read_files(folder / "n1").values())
    assert password.encode() not in of_node
    assert (folder / "certs/ca.key").read_bytes() not in of_node
    assert verify_password(password, read_first_user(folder / "n1/first-user").keys)
    with pytest.raises(InvalidSettings, match="must be a file that `raftdoc init` has written"):
        read_first_user(folder / "password")


def test_init_does_not_overwrite_existing_files(folder: Path, capsys: pytest.CaptureFixture[str]) -> None:
    (folder / "n4").mkdir()
    (folder / "n4/notes").touch()
    before = read_files(folder)
    assert (run_init(folder, *HOSTS), run_init(folder, "--add", "db4")) == (1, 1)
    assert capsys.readouterr().err.count("is not overwritten") == 2
    assert read_files(folder) == before


@pytest.mark.parametrize(
    ("arguments", "message"),
    [
        (["db1", "DB1"], "named twice"),
        (["db1:8101"], "without a port"),
        (["db1", "--peer-port", "8101"], "twice"),
        (["db1", "--cores", "all"], "must be auto, or"),
        (["db1", "--user", "a b"], "the name of a user"),
        (["db1", "--backup-folder", "backups"], "absolute path"),
        (["db1", "--backup-folder", "/home/backups"], "hides /home"),
        (["db1", "--backup-folder", "/var/./tmp/backups"], "hides /var/tmp"),
        (["db1", "--backup-folder", "/mnt/../root"], "without '..'"),
        (["db1", "db..2"], "db..2"),
        (["--add", "db4"], "has no cluster.json"),
    ],
)
def test_invalid_arguments_create_no_files(
    tmp_path: Path, capsys: pytest.CaptureFixture[str], arguments: list[str], message: str
) -> None:
    assert run_init(tmp_path / "cluster", *arguments) == 1
    assert message in capsys.readouterr().err
    assert list(tmp_path.iterdir()) == []


def test_installer_is_idempotent_and_keeps_files_that_differ(folder: Path, tmp_path: Path) -> None:
    for _ in range(2):
        assert "systemctl enable --now --no-block raftdoc@n1" in install(folder, "n1", tmp_path).stdout
    secret = tmp_path / "etc/raftdoc/secret"
    assert stat.S_IMODE(secret.stat().st_mode) == 0o600
    assert "ReadWritePaths=-/mnt/backups\n" in (tmp_path / "etc/systemd/system/raftdoc@.service").read_text()
    secret.write_text("of another cluster")
    assert "exists and differs" in install(folder, "n1", tmp_path).stderr
    assert secret.read_text() == "of another cluster"


@pytest.mark.long
@pytest.mark.processes
@pytest.mark.timeout(600)
def test_generated_files_start_locked_multicore_cluster_that_can_replace_a_lost_node(tmp_path: Path) -> None:
    folder, port, hosts = tmp_path / "cluster", reserve_ports(3), [f"127.0.0.{number}" for number in range(11, 15)]
    assert run_init(folder, *hosts[:3], "--cores", "2", "--port", str(port), "--peer-port", str(port - 1000)) == 0
    urls, ca = [f"https://{host}:{port}" for host in hosts], folder / "certs/ca.crt"
    ids = [f"k{number}" for number in range(20)]

    def fetch_status(url: str) -> int | None:
        with suppress(control.NodeUnreachable):
            return control.call("GET", url, tls=client_context(ca)).status
        return None

    def start(node: str) -> subprocess.Popen[bytes]:
        root = tmp_path / node
        assert install(folder, node, root).returncode == 0
        config = root / f"etc/raftdoc/{node}.toml"
        config.write_text(config.read_text().replace('= "/', f'= "{root}/'))
        process = subprocess.Popen([*own_command(), "serve", "--config", str(config), "--core-port-offset", "1"])
        stack.callback(process.wait)
        stack.callback(process.kill)
        return process

    def replicas() -> list[list[str]]:
        return [sorted(id.partition("~")[0] for id in ids) for ids in client.databases()[0].part_replicas]

    with ExitStack() as stack:
        nodes = [start(f"n{number}") for number in (1, 2, 3)]
        wait_until(lambda: all(fetch_status(f"{url}/readyz") == 200 for url in urls[:3]), "three ready nodes")
        assert fetch_status(f"{urls[0]}/v1/dbs") == 401
        password = (folder / "password").read_text().strip()
        client = stack.enter_context(Client(urls[:2], ClientOptions(tls_ca=ca), user="admin", password=password))
        documents = client.create_database("shop", {"parts": 2}).collection("c")
        documents.insert_many([{"_id": id} for id in ids])
        assert replicas() == [["n1", "n2", "n3"]] * 2

        nodes[2].kill()
        assert all(documents.get(id) for id in ids)
        assert run_init(folder, "--add", hosts[3]) == 0
        start("n4")
        wait_until(lambda: fetch_status(f"{urls[3]}/readyz") == 200, "a fourth node")
        reach = ["--url", urls[0], "--tls-ca", str(ca), "--secret-file", str(folder / "secret")]
        assert main(["cluster", "replace", "n3", "n4", *reach]) == 0
        wait_until(lambda: replicas() == [["n1", "n2", "n4"]] * 2, "the replicas on the fourth node")
        assert all(documents.get(id) for id in ids)

        assert main(["cluster", "drain", "n4", *reach]) == 0
        assert replicas() == [["n1", "n2"]] * 2


def test_a_node_added_during_or_after_a_rotation_gets_the_secrets_of_the_others(folder: Path) -> None:
    old, _ = read_secrets(folder / "secret")
    assert run_init(folder, "--rotate-secret", "begin") == 0
    new, _ = read_secrets(folder / "secret")
    assert new != old
    for step, host, secrets in (("begin", "db4", (new, old)), ("finish", "db5", (new, b""))):
        assert (run_init(folder, "--rotate-secret", step), run_init(folder, "--add", host)) == (0, 0)
        assert {read_secrets(file) for file in folder.rglob("secret")} == {secrets}
