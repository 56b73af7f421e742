"""Test hosts on one machine. Each is a network namespace with a private /run.

wireguard-go keeps its socket in /run, so hosts that each have a wg0 cannot share that directory. A
namespace lives as long as the process that holds it. It has no name, so nothing is left behind.
"""

import os
import shutil
import signal
import socket
import subprocess
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, suppress
from pathlib import Path

import pytest

from tests import fork_server
from tests.opened import Opened
from tests.waiting import SLOWDOWN

TOOLS = ("ip", "nft", "ping", "nsenter", "unshare")
PRIVATE_RUN = "mount -t tmpfs tmpfs /run && ip link set lo up && echo ready && exec sleep infinity"
ADD_SECONDS = 20.0 * SLOWDOWN


def needs(*tools: str) -> pytest.MarkDecorator:
    """Return a marker that skips a test unless it runs as root and has these tools."""
    missing = [tool for tool in tools if shutil.which(tool) is None]
    if os.geteuid() != 0:
        missing.append("root")
    return pytest.mark.skipif(bool(missing), reason=f"needs {', '.join(missing)}")


needs_hosts = needs(*TOOLS)


class Host(Opened):
    """One host. Closing it kills all processes that run on it."""

    def __init__(self) -> None:
        argv = ("unshare", "--net", "--mount", "sh", "-c", PRIVATE_RUN)
        self._holder = subprocess.Popen(argv, stdout=subprocess.PIPE)
        assert self._holder.stdout is not None
        assert self._holder.stdout.readline() == b"ready\n"
        self._net = self._net_of(self.pid)
        self._kept: list[subprocess.Popen] = []
        # Otherwise IPv6 addresses would be unusable for their first second or two.
        self.run(
            "sysctl", "-qw", *(f"net.ipv6.conf.{it}.accept_dad=0" for it in ("all", "default"))
        )

    @property
    def pid(self) -> int:
        return self._holder.pid

    @property
    def prefix(self) -> tuple[str, ...]:
        """The prefix that runs a command on this host. It execs the command, which keeps its
        pid.
        """
        return ("nsenter", f"--target={self.pid}", "--net", "--mount")

    def run(self, *argv: str, check: bool = True, seconds: float = ADD_SECONDS) -> str:
        """Return the command's output. With `check`, a failure raises AssertionError."""
        done = subprocess.run(
            (*self.prefix, *argv), capture_output=True, text=True, timeout=seconds, check=False
        )
        if check and done.returncode:
            raise AssertionError(f"{' '.join(argv)}: {done.stdout}{done.stderr}")
        return done.stdout

    def shell(self, *lines: str, seconds: float = ADD_SECONDS) -> str:
        """Run the lines until one fails, and return their output."""
        return self.run("sh", "-ec", "\n".join(lines), seconds=seconds)

    def start(self, *argv: str) -> subprocess.Popen[str]:
        """Start a command whose input and output are pipes. They are closed with the host."""
        process = fork_server.Process(
            (*self.prefix, *argv), stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True
        )
        self._kept.append(process)
        return process

    def keep(self, *argv: str, output: Path = Path(os.devnull)) -> int:
        """Run a command for as long as the host lives, and return its pid."""
        with output.open("wb") as file:
            kept = subprocess.Popen(
                (*self.prefix, *argv), stdin=subprocess.DEVNULL, stdout=file, stderr=file
            )
        self._kept.append(kept)
        return kept.pid

    def move_thread_here(self) -> None:
        """Give the calling thread this host's network."""
        with Path(f"/proc/{self.pid}/ns/net").open() as namespace:
            os.setns(namespace, os.CLONE_NEWNET)

    def call[T](self, function: Callable[..., T], *arguments: object) -> T:
        """Call a function in this host's network, where the sockets that it makes then stay."""
        with ThreadPoolExecutor(1, initializer=self.move_thread_here) as there:
            return there.submit(function, *arguments).result()

    def signal_all(self, number: signal.Signals, program: str | None = None) -> None:
        """Signal all processes on this host, or those of one program."""
        for pid in set(self.processes()) - {self.pid}:
            with suppress(ProcessLookupError, FileNotFoundError):
                if program in (None, Path(f"/proc/{pid}/comm").read_text().strip()):
                    os.kill(pid, number)

    def processes(self) -> list[int]:
        """Return the pids of all processes on this host, including the holder."""
        pids = (int(each.name) for each in Path("/proc").iterdir() if each.name.isdecimal())
        return [pid for pid in pids if self._net_of(pid) == self._net]

    def open(self, stack: ExitStack) -> None:
        stack.callback(self._end)

    def _end(self) -> None:
        for pid in self.processes():
            with suppress(ProcessLookupError):
                os.kill(pid, signal.SIGKILL)
        for process in (*self._kept, self._holder):
            with suppress(BrokenPipeError), process:  # This closes its pipes.
                process.wait()

    @staticmethod
    def _net_of(pid: int) -> str:
        try:
            return os.readlink(f"/proc/{pid}/ns/net")
        except OSError:
            return ""


class Switch(Host):
    """A bridge on a host of its own, to which the other hosts' interfaces connect."""

    def __init__(self) -> None:
        super().__init__()
        self._ports = 0
        self.run("ip", "link", "add", "switch", "type", "bridge", "forward_delay", "0")
        self.run("ip", "link", "set", "switch", "up")

    def plug_in(self, host: Host, address: str, interface: str = "eth0") -> str:
        """Connect `host` with `address`, which includes a prefix length. Return the port's name."""
        self._ports += 1
        port = f"port{self._ports}"
        peer = ("peer", "name", interface, "netns", str(host.pid))
        self.run("ip", "link", "add", port, "type", "veth", *peer)
        self.run("ip", "link", "set", port, "master", "switch", "up")
        host.run("ip", "address", "add", address, "dev", interface)
        host.run("ip", "link", "set", interface, "up")
        return port

    def set_port(self, port: str, state: str) -> None:
        """`down` removes the carrier, as a pulled cable does. `up` restores it."""
        self.run("ip", "link", "set", port, state)


def socket_on(
    host: Host, family: int = socket.AF_INET, kind: int = socket.SOCK_STREAM, protocol: int = 0
) -> socket.socket:
    return host.call(socket.socket, family, kind, protocol)
