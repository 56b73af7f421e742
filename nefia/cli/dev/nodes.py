"""The nodes of a development cluster: where each lives, and its daemon as a child process.

A node has a directory with its configuration, and ports of its own.
"""

from __future__ import annotations

import ctypes
import os
import signal
import socket
import subprocess
import tempfile
import time
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager, suppress
from datetime import UTC, datetime, timedelta
from pathlib import Path
from random import Random
from typing import Any

from attrs import define, field

from nefia.admin import SOCKET_NAME
from nefia.base.errors import (
    AddressUnavailable,
    InvalidConfiguration,
    NefiaError,
    NoDaemon,
    OutcomeUnknown,
    Permission,
)
from nefia.base.linux import pidfd_open
from nefia.base.system import own_program
from nefia.cli.processes import NodeClient
from nefia.config import load
from nefia.storage.locking import DirectoryLock
from nefia.tls.keystore import CA, CA_KEY, CERT, KEY, read_file, write_files

FIRST_PORT = 20_000
EPHEMERAL_PORTS = Path("/proc/sys/net/ipv4/ip_local_port_range")
PORT_TRIES = 200
LIFETIME = timedelta(days=365)
TLS_FILES = {"cert": CERT, "key": KEY, "ca": CA}

LOOK_SECONDS = 0.25
SILENCE_SECONDS = 1.0
"""A daemon that did not answer in LOOK_SECONDS is not asked again for so long."""
LOG_TAIL_LINES = 10

PR_SET_PDEATHSIG = 1  # linux/prctl.h

_libc = ctypes.CDLL(None)


@contextmanager
def workplace(directory: str | None) -> Iterator[Path]:
    with ExitStack() as stack:
        try:
            if directory is None:
                root = Path(stack.enter_context(tempfile.TemporaryDirectory(prefix="nefia-dev-")))
            else:
                root = Path(directory).absolute()
                root.mkdir(mode=0o700, parents=True, exist_ok=True)
            stack.callback(DirectoryLock(root).release)
        except OSError as error:
            where = directory or tempfile.gettempdir()
            raise Permission(f"{where} cannot be used: {error.strerror}") from None
        yield root


def lay_out(root: Path, nodes: int, *, tls: bool = False) -> list[DevNode]:
    """The nodes whose configurations are there, and new ones up to `nodes`. Raises NefiaError.

    `tls` is for a cluster that is new; one that is there goes on as it is.
    """
    known: dict[int, str] = {}
    while (path := _config_path(root, number := len(known) + 1)).exists():
        config = load(path, state_dir=str(path.parent), environ={}, is_root=False)
        if not config.cluster.enabled or config.cluster.node_id != f"node-{number}":
            raise InvalidConfiguration(f"{path} is not one that nefia dev wrote")
        known[number] = config.cluster.advertise_addr
        tls = config.cluster.tls_enabled
    new = range(len(known) + 1, nodes + 1)
    addresses = known | dict(zip(new, _free_addresses(len(new)), strict=True))
    for number in new:
        path = _config_path(root, number)
        path.parent.mkdir(mode=0o700, exist_ok=True)
        path.write_text(_config_text(number, addresses, tls))
        if tls:
            _certify(root, path.parent)
    return [
        DevNode(f"node-{number}", _config_path(root, number).parent, address)
        for number, address in addresses.items()
    ]


def _config_path(root: Path, number: int) -> Path:
    return root / f"node-{number}" / "nefia.yaml"


def _certify(root: Path, place: Path) -> None:
    """The files of a node, signed by an authority of this cluster's own."""
    from nefia.tls.certificates import KeyPair, make_authority, make_node

    now = datetime.now(UTC)
    if not (root / CA_KEY).exists():
        made = make_authority("nefia dev", LIFETIME, now)
        write_files(root, {CA_KEY: made.key, CA: made.certificate}, replace=True)
    authority = KeyPair(read_file(root / CA), read_file(root / CA_KEY))
    pair = make_node(authority, place.name, LIFETIME, now)
    files = {KEY: pair.key, CERT: pair.certificate, CA: authority.certificate}
    write_files(place, files, replace=True)


def _config_text(number: int, addresses: dict[int, str], tls: bool) -> str:
    lines = [
        "# Written by nefia dev.",
        "cluster:",
        "  enabled: true",
        f'  node_id: "node-{number}"',
        f'  bind_addr: "{addresses[number]}"',
        f'  advertise_addr: "{addresses[number]}"',
        f"  tls_enabled: {'true' if tls else 'false'}",
        *(f'  tls_{name}_file: "{file}"' for name, file in TLS_FILES.items() if tls),
        "  peers:",
    ]
    for peer, address in addresses.items():
        lines += [f'    - id: "node-{peer}"', f'      address: "{address}"']
    return "\n".join(lines) + "\n"


def _free_addresses(count: int) -> list[str]:
    """Loopback addresses whose ports nobody uses, below those that the kernel gives out itself:
    a port from among those could be taken while a daemon is being restarted."""
    end = int(EPHEMERAL_PORTS.read_text().split()[0])
    first = FIRST_PORT if end > FIRST_PORT + PORT_TRIES else 1024
    random = Random()
    with ExitStack() as held:
        addresses: list[str] = []
        for _ in range(PORT_TRIES):
            if len(addresses) == count:
                return addresses
            port = random.randrange(first, max(end, first + PORT_TRIES))
            listener = held.enter_context(socket.socket())
            with suppress(OSError):
                listener.bind(("127.0.0.1", port))
                addresses.append(f"127.0.0.1:{port}")
    raise NoDaemon(f"no free ports were found on 127.0.0.1 in {PORT_TRIES} tries")


@define(eq=False)
class DevNode:
    """`pidfd` is readable once the process has ended; -1 without a process, `pid` then 0."""

    id: str
    directory: Path
    address: str
    pidfd: int = -1
    awaited: AddressUnavailable | None = None
    """What it has said of a port that it waits for."""
    _process: subprocess.Popen[bytes] | None = None
    _silent_until: float = 0.0
    _way: NodeClient = field(init=False)

    def __attrs_post_init__(self) -> None:
        self._way = NodeClient(self.id, str(self.directory / SOCKET_NAME), None)

    @property
    def pid(self) -> int:
        return self._process.pid if self._process else 0

    @property
    def log(self) -> Path:
        return self.directory / "daemon.log"

    @property
    def command(self) -> list[str]:
        config = self.directory / "nefia.yaml"
        options = ["--config", str(config), "--state-dir", str(self.directory)]
        return [*own_program("nefia"), *options]

    def start(self) -> None:
        with self.log.open("ab") as log:
            self._process = subprocess.Popen(
                [*self.command, "daemon"],
                stdin=subprocess.DEVNULL,
                stdout=log,
                stderr=log,
                process_group=0,
                preexec_fn=_dying_with(os.getpid()),
            )
        self.pidfd = pidfd_open(self.pid)
        self._silent_until = 0.0

    def ended(self) -> int | None:
        """The exit code of a process that has ended, as `Popen.returncode`, once; else None."""
        code = self._process.poll() if self._process else None
        if code is not None:
            self._process = None
            os.close(self.pidfd)
            self.pidfd = -1
            self._way.close()
        return code

    def signal(self, *numbers: signal.Signals) -> None:
        """To the process and its children. It is there, since only `ended` reaps it."""
        for number in numbers:
            if self._process:
                os.killpg(self.pid, number)

    def ask(self, action: str, timeout: float, **params: Any) -> dict[str, Any]:
        """The result of an admin action. Raises NefiaError."""
        return self._way.ask(action, timeout, **params)

    def status(self) -> dict[str, Any] | None:
        """None if it does not answer. One that is frozen is asked only now and then."""
        now = time.monotonic()
        if self._process is None or now < self._silent_until:
            return None
        try:
            return self.ask("status", LOOK_SECONDS)
        except OutcomeUnknown:
            self._silent_until = now + SILENCE_SECONDS
        except AddressUnavailable as error:
            self.awaited = error
        except NefiaError:
            pass  # it is starting, or ending
        return None

    def serves(self) -> bool:
        """Whether it leads in truth: only a leader that has committed an entry of its own term,
        and that a majority has confirmed since, answers a linearizable read."""
        try:
            self.ask("queue_stats", LOOK_SECONDS, limit=1)
        except NefiaError:
            return False
        return True

    def log_tail(self) -> str:
        lines = self.log.read_text(errors="replace").splitlines()
        return "\n".join(lines[-LOG_TAIL_LINES:])


def _dying_with(parent: int) -> Callable[[], None]:
    def prepare() -> None:
        _libc.prctl(PR_SET_PDEATHSIG, signal.SIGKILL)
        if os.getppid() != parent:
            os._exit(1)  # the parent died before the kernel knew

    return prepare
