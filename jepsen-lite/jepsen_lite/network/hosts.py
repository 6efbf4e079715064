"""Simulated hosts: network namespaces on one bridge, with no route to this machine or beyond.

One holder process owns all the namespaces, and exits when its stdin closes. The kernel then kills every process of the
hosts and removes their network. So nothing is left behind, even if the caller is killed.
"""

from __future__ import annotations

import os
import shutil
import subprocess
import sys
from collections.abc import Iterator, Sequence
from contextlib import ExitStack, contextmanager, nullcontext
from pathlib import Path

TOOLS = ("ip", "unshare", "nsenter", "mount", "hostname")
PATH = f"{os.environ.get('PATH', os.defpath)}:/usr/sbin:/sbin"
AS_USER = ["--user"] if sys.platform == "linux" and os.geteuid() != 0 else []
"""Root needs no user namespace, and some systems do not allow them."""
NOBODY = "02:00:00:00:00:00"
"""A MAC address that no host has."""
LAY_OUT = """
for file in hosts resolv.conf nsswitch.conf; do mount -B $file /etc/$file; done
ip link add switch up type bridge
ip link add type veth
echo able
while [ $# -gt 0 ]; do
    touch $1/net $1/uts
    # Safety: `unshare --net=FILE` looks for its process id in /proc. Here that would name a process of this machine.
    unshare --net --uts sh -ec "hostname $1; mount -B /proc/self/ns/net $1/net; mount -B /proc/self/ns/uts $1/uts"
    ip link add $1 up master switch type veth peer name eth0 netns $1/net
    nsenter --net=$1/net sh -ec "ip link set lo up; ip address add $2/24 dev eth0; ip link set eth0 up"
    shift 2
done
echo ready
exec cat
"""
"""The script's arguments are the name and address of each host. Its mounts are visible only to the hosts."""


class HostsUnavailable(Exception):
    """This machine cannot create the simulated hosts. The message says why."""


class SimulatedHosts:
    """Each host has its own addresses, ports, host name and home directory.

    All hosts share private files for name resolution in /etc, and all other files of this machine.
    """

    def __init__(self, directory: Path, names: Sequence[str], holder: int | None = None) -> None:
        """`holder` is the process that owns the namespaces, or None if the caller itself runs on one of the hosts."""
        self._directory = directory
        self.addresses = {name: address_of(number) for number, name in enumerate(names, 1)}
        self._holder = holder
        self.processes = ExitStack()
        self.variables: dict[str, str] = {}
        """Environment variables for all programs, in addition to PATH and HOME."""

    def home(self, host: str) -> Path:
        """Return the working directory of a host's programs."""
        return self._directory / host

    def set_name_server(self, address: str) -> None:
        (self._directory / "resolv.conf").write_text(f"nameserver {address}\n")

    def run(self, host: str, *command: str, typed: str = "") -> str:
        """Run a program on a host, assert that it succeeds, and return its output."""
        done = subprocess.run(
            self.build_command(host, *command), input=typed, capture_output=True, text=True, check=False
        )
        assert done.returncode == 0, f"{command} ended with {done.returncode} on {host}:\n{done.stdout}{done.stderr}"
        return done.stdout

    def start(
        self, host: str, *command: str, output: Path = Path(os.devnull), errors: Path | None = None
    ) -> subprocess.Popen[bytes]:
        """Start a program that lives at most as long as the hosts. Without `errors`, it shares the caller's stderr."""
        with output.open("ab") as stdout, nullcontext() if errors is None else errors.open("ab") as stderr:
            arguments = self.build_command(host, *command)
            process = subprocess.Popen(arguments, stdin=subprocess.PIPE, stdout=stdout, stderr=stderr)
        return self.processes.enter_context(process)

    def drop_packets(self, source: str, target: str) -> None:
        """Silently drop all packets from `source` to `target`. Neither host gets an error or a reset."""
        self.run(source, "ip", "neighbour", "replace", self.addresses[target], "dev", "eth0", "lladdr", NOBODY)

    def cut(self, host: str, *others: str) -> None:
        """Drop all packets between `host` and each of `others`, as a failed switch does."""
        for other in others:
            if other != host:
                self.drop_packets(host, other)
                self.drop_packets(other, host)

    def heal(self) -> None:
        """Restore all links."""
        for host in self.addresses:
            self.run(host, "ip", "neighbour", "flush", "dev", "eth0", "nud", "all")

    def build_command(self, host: str, *command: str) -> list[str]:
        """Return the command line that runs a program on a host."""
        home, held = self.home(host), f"/proc/{self._holder}/ns"
        user = [f"--user={held}/user", "--preserve-credentials"] if AS_USER else []
        enter = ("nsenter", *user, f"--mount={held}/mnt", f"--pid={held}/pid_for_children")
        variables = {"PATH": PATH, "HOME": home, **self.variables}
        return [
            *(() if self._holder is None else enter),
            *("nsenter", f"--net={home}/net", f"--uts={home}/uts", f"--wd={home}"),
            *("env", "-i", *(f"{name}={value}" for name, value in variables.items()), *command),
        ]


def address_of(number: int) -> str:
    """Return the address of a host, by its position among the hosts, from 1."""
    return f"10.0.0.{number}"


def require_tools(tools: Sequence[str]) -> None:
    """Raise HostsUnavailable if one of these programs is not installed."""
    if missing := [tool for tool in tools if shutil.which(tool, path=PATH) is None]:
        raise HostsUnavailable(f"separate hosts need Linux and these programs: {', '.join(missing)}")


@contextmanager
def create_hosts(directory: Path, *names: str) -> Iterator[SimulatedHosts]:
    """Create hosts that can reach each other as NAME.test.

    Raises:
        HostsUnavailable: this is not Linux, a tool is missing, or namespaces are not allowed.
    """
    require_tools(TOOLS)
    addresses = SimulatedHosts(directory, names).addresses
    lines = ["127.0.0.1 localhost", *(f"{address} {name}.test" for name, address in addresses.items())]
    (directory / "hosts").write_text("\n".join(lines) + "\n")
    (directory / "resolv.conf").touch()
    # Other sources could reach this machine's resolver through a local socket.
    (directory / "nsswitch.conf").write_text("passwd: files\ngroup: files\nhosts: files dns\n")
    for name in names:
        (directory / name).mkdir()
    user = [*AS_USER, "--map-root-user"] if AS_USER else []
    command = ["unshare", *user, "--net", "--mount", "--pid", "--fork", "sh", "-ec", LAY_OUT, "sh"]
    command += [word for host in addresses.items() for word in host]
    pipe = subprocess.PIPE
    # The holder exits first, which kills the other processes. They then only need to be reaped.
    with (
        ExitStack() as processes,
        subprocess.Popen(
            command, cwd=directory, env={"PATH": PATH}, text=True, stdin=pipe, stdout=pipe, stderr=pipe
        ) as holder,
    ):
        assert holder.stdout is not None
        assert holder.stderr is not None
        if holder.stdout.readline() != "able\n":
            raise HostsUnavailable(f"this machine makes no network namespaces: {holder.stderr.read().strip()}")
        assert holder.stdout.readline() == "ready\n", holder.stderr.read()
        hosts = SimulatedHosts(directory, names, holder.pid)
        processes.enter_context(hosts.processes)
        yield hosts
