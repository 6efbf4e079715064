"""Generates a node's files for `raftdoc init`, and the instructions for the operator. Does no I/O."""

from __future__ import annotations

import json
import shlex
from collections.abc import Sequence
from importlib.resources import files
from pathlib import Path
from typing import Final

from raftdoc.server.cores.machine import AUTO_PROCESSES_MAX
from raftdoc.server.setting_values import Address
from raftdoc.server.settings import SETTINGS_BY_NAME
from raftdoc.tools.init.plan import Node, Plan

ETC: Final = "/etc/raftdoc"
UNIT: Final = "raftdoc@.service"
INSTALLER: Final = "install.sh"
SECRET: Final = "secret"
BACKUP_KEY: Final = "backup.key"
FIRST_USER: Final = "first-user"
PASSWORD: Final = "password"
CERTIFICATES: Final = "certs"


def settings_text(plan: Plan, node: Node) -> str:
    """Return the TOML settings file of a node."""
    listen, certificate, key = _listen_address(node.host), f"{ETC}/{node.name}.crt", f"{ETC}/{node.name}.key"
    sections: list[dict[str, object]] = [
        {
            "node": node.name,
            "cluster_id": plan.cluster_id,
            "data": f"/var/lib/raftdoc/{node.name}",
            "cores": plan.cores,
            **{name: label for name, label in (("region", node.region), ("zone", node.zone)) if label},
            "secret_file": f"{ETC}/{SECRET}",
            **({"join": plan.url(node.join)} if node.join else {"first_user_file": f"{ETC}/{FIRST_USER}"}),
        },
        {
            "http": str(Address(listen, plan.http_port)),
            "http_advertise": plan.url(node.host),
            **({} if plan.mongo_port is None else {"mongo": str(Address(listen, plan.mongo_port))}),
            "tls_cert": certificate,
            "tls_key": key,
            "tls_ca": f"{ETC}/ca.crt",
        },
        {
            "peer": str(Address(listen, plan.peer_port)),
            "peer_advertise": str(Address(node.host, plan.peer_port)),
            "peer_tls": "require",
            "peer_tls_cert": certificate,
            "peer_tls_key": key,
            "peer_tls_ca": f"{ETC}/ca.crt",
        },
        {"backup_folder": plan.backup_folder, "backup_key_file": f"{ETC}/{BACKUP_KEY}"},
    ]
    parts = [_lines(section) for section in sections]
    if not node.join:
        peers: dict[str, object] = {n.name: str(Address(n.host, plan.peer_port)) for n in plan.nodes if not n.join}
        parts.append("# Keep this table last: everything below its header belongs to it.\n[peers]\n" + _lines(peers))
    return "\n".join(parts)


def _lines(values: dict[str, object]) -> str:
    return "".join(f"{name} = {json.dumps(value, ensure_ascii=False)}\n" for name, value in values.items())


def _listen_address(host: str) -> str:
    """Return the address to listen on. It is usually a wildcard, because `host` may not be a local interface address.

    A name may have IPv4 or IPv6 addresses, and this machine may not be able to resolve it.
    """
    if Address(host, 0).is_loopback:
        return host
    if ":" in host:
        return "::"
    return "0.0.0.0" if host.replace(".", "").isdecimal() else "*"


def unit_text(plan: Plan) -> str:
    """Return the systemd unit.

    The dash in ReadWritePaths lets a node start even if its backup share is missing.
    """
    unit = files(__package__).joinpath(UNIT).read_text(encoding="utf-8")
    return unit.replace("#ReadWritePaths=/mnt/backups", f"ReadWritePaths=-{plan.backup_folder}")


def installer_text(node: Node, private_files: Sequence[str]) -> str:
    """Return the script that installs and starts a node."""
    return f"""\
#!/bin/sh
# Installs node {node.name} on {node.host}, and starts it. Run it there as root. It overwrites no file that differs.
set -eu
cd "$(dirname "$0")"
root="${{DESTDIR:-}}"
private="{" ".join(private_files)}"

if [ ! -x "$root/opt/raftdoc/bin/raftdoc" ]; then
    echo "install raftdoc in /opt/raftdoc first: see docs/operate/deploy.md" >&2
    exit 1
fi
refuse_other() {{
    if [ -e "$2/$1" ] && ! cmp -s "$1" "$2/$1"; then
        echo "$2/$1 exists and differs: nothing was changed" >&2
        exit 1
    fi
}}
for file in $private {node.name}.toml; do refuse_other "$file" "$root{ETC}"; done
refuse_other {UNIT} "$root/etc/systemd/system"

id raftdoc >/dev/null 2>&1 || useradd --system --home-dir /var/lib/raftdoc --shell /usr/sbin/nologin raftdoc
install -d "$root{ETC}" "$root/etc/systemd/system"
install -m 0600 $private "$root{ETC}"
install -m 0644 {node.name}.toml "$root{ETC}"
install -m 0644 {UNIT} "$root/etc/systemd/system"
(cd "$root{ETC}" && chown raftdoc $private)
systemctl daemon-reload
# A node is only ready when the others run, too.
systemctl enable --now --no-block raftdoc@{node.name}
echo "node {node.name} starts: journalctl -u raftdoc@{node.name} shows its log. You can delete $PWD now"
"""


def founding_steps(plan: Plan, folder: Path, program: str) -> str:
    """Return the operator's next steps for a new cluster."""
    here = shlex.quote(str(folder))
    return f"""\
Wrote the files of cluster {plan.cluster_id} to {folder}.
Keep it safe, and away from the nodes: it has the keys of the CA and the backups, and the password of {plan.user}.

1. {_install_instructions(plan, plan.nodes, folder)}

2. When all nodes run, log in:
  export RAFTDOC_URL={",".join(plan.url(node.host) for node in plan.nodes)}
  export RAFTDOC_TLS_CA={shlex.quote(str(folder.absolute() / CERTIFICATES / "ca.crt"))}
  {program} login {plan.user} --password-stdin < {here}/{PASSWORD}
  {program} status

3. Mount one share at {plan.backup_folder} on all machines. Then, for each database, create a folder there that the user
   raftdoc may write to, and schedule backups:
  {program} backup schedule DATABASE {plan.backup_folder}/DATABASE --keep 30d

To add a node later: {program} init --dir {here} --add HOST"""


def joining_steps(plan: Plan, folder: Path, program: str) -> str:
    """Return the operator's next steps for the most recently added node."""
    node = plan.nodes[-1]
    return f"""\
Wrote the files of node {node.name} to {folder / node.name}. It joins through {node.join}.
It has a copy of {folder / SECRET}, which must be the secret that the running nodes have.

1. {_install_instructions(plan, [node], folder)}

2. Mount the share for backups at {plan.backup_folder}, and wait until the node is a member:
  {program} cluster add {node.name}"""


def rotation_steps(plan: Plan, folder: Path, program: str, *, is_finishing: bool) -> str:
    """Return the operator's next steps after one of the two steps of a secret rotation."""
    install = shlex.quote(f"sudo install -m 0600 -o raftdoc {SECRET}.new {ETC}/{SECRET} && rm {SECRET}.new")
    copies = "\n".join(
        f"  scp -p {shlex.quote(str(folder / SECRET))} {_scp_target(node, f'{SECRET}.new')} "
        f"&& ssh -t {node.host} {install}"
        for node in plan.nodes
    )
    if is_finishing:
        contents, last = "only the new secret", "The rotation is complete when this no longer mentions the secret:"
    else:
        contents, last = "a new secret and the previous one", "Wait until this says that every node has the new secret:"
    finish = (
        f"\n\n3. Remove the previous secret:\n  {program} init --dir {shlex.quote(str(folder))} --rotate-secret finish"
    )
    return f"""\
{folder / SECRET} has {contents}.

1. Copy it to every node. The nodes load it within seconds, without a restart:
{copies}

2. {last}
  {program} diagnostics health{"" if is_finishing else finish}"""


def _scp_target(node: Node, path: str = "") -> str:
    return shlex.quote(f"[{node.host}]:{path}" if ":" in node.host else f"{node.host}:{path}")


def _install_instructions(plan: Plan, nodes: Sequence[Node], folder: Path) -> str:
    lines = [
        f"Install raftdoc in /opt/raftdoc on each new machine. Open the ports {_ports(plan, plan.http_port, 0)}"
        + ("" if plan.mongo_port is None else f", {_ports(plan, plan.mongo_port, 1)}"),
        f"   to clients and nodes, and {_ports(plan, plan.peer_port, 1)} to the nodes. Then copy, and start:",
    ]
    for node in nodes:
        copy = f"scp -rp {shlex.quote(str(folder / node.name))} {_scp_target(node)}"
        lines.append(f"  {copy} && ssh -t {node.host} sudo sh {node.name}/{INSTALLER}")
    return "\n".join(lines)


def _ports(plan: Plan, port: int, skipped_count: int) -> str:
    """Format one of a node's ports, together with the port range that its additional processes use."""
    if plan.cores == 1:
        return str(port)
    first = port + SETTINGS_BY_NAME["core_port_offset"].default
    count = plan.cores if isinstance(plan.cores, int) else AUTO_PROCESSES_MAX
    return f"{port}, {first + skipped_count}-{first + count - 1}"
