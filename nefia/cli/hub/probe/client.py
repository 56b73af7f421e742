"""A WireGuard client in a network namespace of its own, which ends with the command.

Nothing changes in the machine's own namespace. The link's endpoint is a socket on the loopback
inside, and a thread passes its datagrams to one socket outside that is connected to the hub. So no
packet can leave in another way, and the kernel's WireGuard and wireguard-go work alike.
"""

import os
import select
import shutil
import socket
import subprocess
import threading
from collections.abc import Iterator, Sequence
from contextlib import ExitStack, contextmanager, suppress
from functools import partial
from pathlib import Path

from attrs import field, frozen

from nefia.base.container import is_container
from nefia.base.program_output import cause_of_failure
from nefia.base.text import parse_address
from nefia.cli.node_client import poll_until
from nefia.linux.syscalls import die_with

COMMAND_SECONDS = 5.0
HANDSHAKE_SECONDS = 7.0
"""Time for two attempts, since WireGuard repeats a handshake after 5 s."""
POLL_SECONDS = 0.05
MAX_DATAGRAM_BYTES = 65_535
LOOPBACK = "127.0.0.1"
OWN_NAMESPACE = "/proc/thread-self/ns/net"

_IP_MTU_DISCOVER = 10  # ip(7)
_IP_PMTUDISC_DONT = 0


class CannotTest(Exception):
    """This machine cannot be a client. That says nothing about the hub."""


def require_namespaces(daemon_pid: int | None) -> None:
    """Raise CannotTest unless a client can be made here, in the daemon's network."""
    if lacking := [each for each in ("wg", "ip") if not shutil.which(each)]:
        raise CannotTest(f"This machine lacks {' and '.join(lacking)}.")
    with _new_namespace():
        pass
    try:
        is_beside_daemon = os.path.samefile(OWN_NAMESPACE, f"/proc/{daemon_pid}/ns/net")
    except PermissionError:  # The daemon may forbid that, and mostly shares the namespace.
        is_beside_daemon = True
    except OSError:
        is_beside_daemon = False
    if not is_beside_daemon:
        raise CannotTest("Run the command in the daemon's container or network namespace.")


@contextmanager
def _new_namespace() -> Iterator[None]:
    """Move this thread, and the programs that it starts, into a new network namespace."""
    with ExitStack() as stack:
        try:
            before = os.open(OWN_NAMESPACE, os.O_RDONLY | os.O_CLOEXEC)
            stack.callback(os.close, before)
            os.setns(before, os.CLONE_NEWNET)  # This shows that the way back is allowed too.
            os.unshare(os.CLONE_NEWNET)
        except OSError as error:
            if is_container():
                raise CannotTest(
                    "This container may not make a network namespace. Run the test in a second "
                    "container, with the command in docs/start/containers.md."
                ) from None
            raise CannotTest(
                f"No network namespace can be made: {error.strerror}. That takes root, and in a "
                "container CAP_SYS_ADMIN."
            ) from None
        stack.callback(os.setns, before, os.CLONE_NEWNET)
        yield


@frozen(kw_only=True)
class Settings:
    """What a client's file would say."""

    private_key: str = field(repr=False)
    hub_key: str
    endpoint: str
    """An IP address and a port."""
    addresses: Sequence[str]
    routes: Sequence[str]
    mtu: int


class Relay:
    """Passes datagrams between the link and the hub. Make it outside the namespace."""

    def __init__(self, endpoint: str, stack: ExitStack) -> None:
        self._hub = parse_address(endpoint)
        self.error: OSError | None = None
        """The last error on the way to the hub, such as a refusal."""
        family = socket.AF_INET6 if ":" in self._hub[0] else socket.AF_INET
        self._outer = stack.enter_context(socket.socket(family, socket.SOCK_DGRAM))
        self._outer.setblocking(False)
        # WireGuard lets routers fragment its datagrams.
        self._outer.setsockopt(socket.IPPROTO_IP, _IP_MTU_DISCOVER, _IP_PMTUDISC_DONT)

    def start(self, stack: ExitStack) -> int:
        """Begin to relay, inside the namespace. Return the port to which the link has to send."""
        inner = stack.enter_context(socket.socket(socket.AF_INET, socket.SOCK_DGRAM))
        inner.setblocking(False)
        inner.bind((LOOPBACK, 0))
        try:
            self._outer.connect(self._hub)
        except OSError as error:  # There is no route, so each datagram is lost.
            self.error = error
            return int(inner.getsockname()[1])
        stopped, stop = map(stack.enter_context, socket.socketpair())
        thread = threading.Thread(target=self._relay, args=(inner, stopped), daemon=True)
        thread.start()
        stack.callback(thread.join)
        stack.callback(stop.close)
        return int(inner.getsockname()[1])

    def _relay(self, inner: socket.socket, stopped: socket.socket) -> None:
        link = None
        while stopped not in (ready := select.select([inner, self._outer, stopped], [], [])[0]):
            try:
                if inner in ready:
                    datagram, link = inner.recvfrom(MAX_DATAGRAM_BYTES)
                    self._outer.send(datagram)
                if self._outer in ready:
                    datagram = self._outer.recv(MAX_DATAGRAM_BYTES)
                    if link is not None:
                        inner.sendto(datagram, link)
            except BlockingIOError:
                continue
            except OSError as error:
                self.error = error


@frozen
class Client:
    """A link that is up. All sockets that this thread makes meanwhile go through it."""

    link: str
    relay: Relay

    def await_handshake(self) -> bool:
        def has_handshake() -> bool:
            _, _, latest = _run("wg", "show", self.link, "latest-handshakes").partition("\t")
            return latest.strip() not in ("", "0")

        return poll_until(has_handshake, HANDSHAKE_SECONDS, POLL_SECONDS)


@contextmanager
def running_client(settings: Settings) -> Iterator[Client]:
    """Raises CannotTest."""
    with ExitStack() as stack:
        # wireguard-go's control sockets are in one directory for all namespaces.
        link = f"nefia-{os.urandom(4).hex()}"
        try:
            relay = Relay(settings.endpoint, stack)
            stack.enter_context(_new_namespace())
            _run("ip", "link", "set", "lo", "up")
            _create(link, stack)
            _configure(link, settings, relay.start(stack))
        except OSError as error:
            raise CannotTest(f"No client can be made here: {error}.") from None
        yield Client(link, relay)


def _create(link: str, stack: ExitStack) -> None:
    """Create the link as wg-quick would. The kernel's ends with the namespace."""
    with suppress(CannotTest):
        _run("ip", "link", "add", "dev", link, "type", "wireguard")
        return
    program = os.environ.get("WG_QUICK_USERSPACE_IMPLEMENTATION") or "wireguard-go"
    if not shutil.which(program):
        raise CannotTest(f"The kernel makes no WireGuard link, and {program} is not installed.")
    process = subprocess.Popen(
        (program, "--foreground", link),
        stdin=subprocess.DEVNULL,
        stdout=subprocess.DEVNULL,
        stderr=subprocess.DEVNULL,
        preexec_fn=partial(die_with, os.getpid()),
    )
    control = Path(f"/var/run/wireguard/{link}.sock")
    stack.callback(control.unlink, missing_ok=True)
    stack.callback(process.wait)
    stack.callback(process.kill)
    poll_until(
        lambda: control.exists() or process.poll() is not None, COMMAND_SECONDS, POLL_SECONDS
    )
    if not control.exists():
        raise CannotTest(f"{program} has made no link. It needs /dev/net/tun.")


def _configure(link: str, settings: Settings, relay_port: int) -> None:
    commands = [f"link set dev {link} mtu {settings.mtu} up"]
    commands += [f"address add {each} dev {link}" for each in settings.addresses]
    commands += [f"route replace {each} dev {link}" for each in settings.routes]
    _run("ip", "-batch", "-", lines=commands)
    file = (
        "[Interface]",
        f"PrivateKey = {settings.private_key}",
        "[Peer]",
        f"PublicKey = {settings.hub_key}",
        f"Endpoint = {LOOPBACK}:{relay_port}",
        f"AllowedIPs = {', '.join(settings.routes)}",
        "PersistentKeepalive = 25",  # This starts the handshake.
    )
    _run("wg", "setconf", link, "/dev/stdin", lines=file)


def _run(*argv: str, lines: Sequence[str] = ()) -> str:
    """Run wg or ip, and return its output. Raises CannotTest."""
    text = "".join(f"{each}\n" for each in lines)
    try:
        done = subprocess.run(
            argv, input=text.encode(), capture_output=True, timeout=COMMAND_SECONDS, check=False
        )
    except (OSError, subprocess.TimeoutExpired) as error:
        raise CannotTest(f"{argv[0]} has failed: {error}.") from None
    if done.returncode:
        raise CannotTest(f"{argv[0]} has failed: {cause_of_failure(done.stderr).rstrip('.')}.")
    return done.stdout.decode(errors="replace")
