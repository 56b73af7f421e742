"""Configures and controls conntrackd: its configuration, unit, firewall and control socket.

conntrackd reads its configuration once and exits on SIGHUP, so a change needs a restart. All
generated files are in /run, so its package's files in /etc stay untouched and nothing waits for a
disk. Sources: conntrackd(8), conntrackd.conf(5).
"""

import re
import shutil
import struct
from collections.abc import Iterable
from contextlib import closing, suppress
from enum import IntEnum
from hashlib import sha256
from ipaddress import IPv4Address, IPv6Address, ip_network
from pathlib import Path

import trio
from attrs import evolve, frozen

from nefia.base.atomic_files import write_atomically
from nefia.base.errors import ServiceFailed
from nefia.base.execute import execute
from nefia.config.schema.services import CONNTRACK_PROGRAMS
from nefia.linux.netlink import (
    NETLINK_ROUTE,
    Interface,
    Netlink,
    add_altname,
)
from nefia.linux.nftables import Table

DIRECTORY = Path("/run/nefia-flows")
CONFIGURATION = DIRECTORY / "conntrackd.conf"
SOCKET = DIRECTORY / "conntrackd.sock"
LOCK = DIRECTORY / "conntrackd.lock"
RUNTIME_UNITS = Path("/run/systemd/system")
DROP_IN = RUNTIME_UNITS / "conntrackd.service.d/nefia.conf"

PORT = 3780
TABLE = "nefia-flows"
"""The name of the nftables table."""
MAX_FLOWS = 1024 * 1024
"""The size of each of the two caches: four times what the kernel tracks by default."""
BUFFER_BYTES = 16 * 1024 * 1024
"""The size of the socket buffers. A whole table is sent at once, and any overflow is lost."""
MAX_ANSWER_BYTES = 64 * 1024
NEVER_FORWARDED = ("127.0.0.0/8", "224.0.0.0/4", "255.255.255.255", "::1", "fe80::/10", "ff00::/8")

_HEADING = "# Written by nefia for `flows: true`, which undoes any change."
_READABLE_NAME = re.compile(r"(?!ipv[46]_)[a-z][a-z._-]*[0-9][a-z0-9._-]*", re.IGNORECASE)
"""The interface names that conntrackd can parse.

Its parser has no quotes. It refuses a name that begins with a digit, has other characters or is a
keyword. Only the keywords that begin with IPv4_ or IPv6_ contain a digit.
"""
_STATISTICS = re.compile(
    r"cache internal:\D+(\d+).*cache external:\D+(\d+).*\s(\d+) Pckts recv", re.DOTALL
)


class Control(IntEnum):
    """The requests that `conntrackd -c` and the like send (its include/conntrackd.h).

    The *internal* cache mirrors this kernel's table. The *external* cache has the flows that other
    nodes have sent.
    """

    FLUSH_KERNEL = 0  # -F, which spares what the configuration ignores
    READ_KERNEL = 1  # -R
    COMMIT = 18  # -c: from the external cache into the kernel
    EXIT = 20  # -k
    STATISTICS = 21  # -s
    SEND_ALL = 22  # -B
    FLUSH_INTERNAL = 33  # -f internal
    FLUSH_EXTERNAL = 34  # -f external


@frozen
class CacheStats:
    """How many flows each cache has, and how many packets have come from other nodes."""

    internal: int
    external: int
    packets: int


@frozen
class SyncLink:
    """The interface over which the nodes exchange flows."""

    cluster_id: str
    interface: str
    index: int
    address: Interface
    """This node's own address on that interface."""

    @property
    def group(self) -> IPv4Address | IPv6Address:
        """The cluster's own multicast group, from a range for private use (RFC 2365, RFC 4291).

        With unicast, conntrackd reaches only one other node.
        """
        first = IPv4Address("239.193.0.0") if self.address.version == 4 else IPv6Address("ff15::")
        return first + int.from_bytes(sha256(self.cluster_id.encode()).digest()[:2])


def configuration(link: SyncLink, ignored: Iterable[str]) -> str:
    """Return conntrackd.conf. Connections from or to an `ignored` IP address are not replicated.

    The mode is NOTRACK, since the modes that acknowledge or expire lose connections among three
    nodes.
    """
    source = f"IPv4_interface {link.address.ip}" if link.address.version == 4 else ""
    addresses = "\n      ".join(
        f"IPv{ip_network(each).version}_address {each}"
        for each in (*NEVER_FORWARDED, *sorted({*ignored}))
    )
    return f"""{_HEADING}
Sync {{
  Mode NOTRACK {{
    StartupResync yes
  }}
  Multicast {{
    IPv{link.group.version}_address {link.group}
    Group {PORT}
    # Its index is {link.index}: a recreated link has to be joined again.
    Interface {link.interface}
    {source}
    SndSocketBuffer {BUFFER_BYTES}
    RcvSocketBuffer {BUFFER_BYTES}
    Checksum yes
  }}
}}
General {{
  Systemd yes
  HashLimit {MAX_FLOWS}
  NetlinkBufferSize {BUFFER_BYTES}
  NetlinkBufferSizeMaxGrowth {4 * BUFFER_BYTES}
  LockFile {LOCK}
  UNIX {{
    Path {SOCKET}
  }}
  Filter From Userspace {{
    Address Ignore {{
      {addresses}
    }}
  }}
}}
"""


def _drop_in(program: str) -> str:
    return f"""{_HEADING}
[Unit]
StartLimitIntervalSec=0

[Service]
# One that is killed leaves its lock behind, and no other would start.
ExecStartPre=/bin/rm -f {LOCK}
ExecStart=
ExecStart={program} -C {CONFIGURATION}
Restart=always
RestartSec=1
WatchdogSec=30
TimeoutStopSec=5
# It notes each request there, and its errors on the other.
StandardOutput=null
StandardError=journal
"""


def _firewall(link: SyncLink) -> str:
    """Return rules that admit only the multicast group, to which no router forwards.

    conntrackd trusts every packet on its port, and before 1.4.9 it listens on all addresses. So
    anybody could plant a connection that is translated to any destination.
    """
    family = "ip" if link.group.version == 4 else "ip6"
    return f"""
table inet {TABLE}
flush table inet {TABLE}
table inet {TABLE} {{
    chain input {{
        type filter hook input priority filter;
        udp dport {PORT} iif {link.index} {family} daddr {link.group} accept
        udp dport {PORT} drop
    }}
}}
"""


def _has_firewall() -> bool:
    """Check for the table without running nft, since this is called often. Raises OSError."""
    return bool(Table(TABLE).describe())


async def configure(link: SyncLink, ignored: Iterable[str]) -> bool:
    """Make conntrackd run with this configuration, and return whether it had to restart.

    Raises ServiceFailed and OSError.
    """
    link = await _readably_named(link)
    text = configuration(link, ignored)
    # This file is written last, so that an interrupted restart is repeated.
    in_force = CONFIGURATION.with_suffix(".in-force")
    is_current = _has(in_force, text) and _has(CONFIGURATION, text)
    if not (is_current and _has_firewall()):  # `flush ruleset` deletes the table.
        await _run(await _installed("nft"), _firewall(link))
    if is_current:
        return False
    program = await _installed("conntrackd")
    _write(CONFIGURATION, text)
    if _has_systemd():
        _write(DROP_IN, _drop_in(program))
        await _run("systemctl", "daemon-reload")
        await _run("systemctl", "restart", "--no-block", "conntrackd.service")
    else:
        with suppress(ServiceFailed):  # Its supervisor may not have started it yet.
            await ask(Control.EXIT)
    _write(in_force, text)
    return True


async def _readably_named(link: SyncLink) -> SyncLink:
    """Give the interface an altname where conntrackd could not read its name, such as 10g0."""
    if _READABLE_NAME.fullmatch(link.interface):
        return link
    altname = f"nefia{link.index}"

    def add() -> bool:
        with closing(Netlink(NETLINK_ROUTE)) as netlink:
            if netlink.find_link(altname) is None:
                with suppress(OSError):  # Linux has altnames since 5.5; the name may do without.
                    netlink.request(add_altname(link.index, altname))
            return netlink.find_link(altname) == link.index

    has_it = await trio.to_thread.run_sync(add, abandon_on_cancel=True)
    return evolve(link, interface=altname) if has_it else link


def _has_systemd() -> bool:
    """Detect systemd in the way of sd_booted(3)."""
    return RUNTIME_UNITS.is_dir()


def _has(path: Path, text: str) -> bool:
    return path.exists() and path.read_text() == text


def _write(path: Path, text: str) -> None:
    path.parent.mkdir(mode=0o700, exist_ok=True)
    write_atomically(path, text.encode(), 0o644)  # systemd warns about a stricter mode.


async def _installed(program: str) -> str:
    """Return the program's path. Raises ServiceFailed."""
    if path := await trio.to_thread.run_sync(shutil.which, program, abandon_on_cancel=True):
        return path
    raise ServiceFailed(
        f"{program} is not installed", hint=f"apt install {CONNTRACK_PROGRAMS[program]}"
    )


async def _run(*argv: str) -> None:
    try:
        await execute(argv)
    except OSError as error:
        raise ServiceFailed(str(error).rstrip("."), hint="fix that, and nefia will retry") from None


def restart_hint() -> str:
    """Return the hint for a conntrackd that does not answer."""
    if _has_systemd():
        return "see systemctl status conntrackd"
    return f"keep conntrackd -C {CONFIGURATION} running"


async def ask(control: Control) -> str:
    """Send a request and return the answer, without a timeout. Raises ServiceFailed.

    conntrackd's own client does the same, but running it would make every failover wait for a disk.
    """
    answer = b""
    try:
        async with await trio.open_unix_socket(SOCKET) as stream:
            await stream.send_all(struct.pack("=i", control))
            while len(answer) < MAX_ANSWER_BYTES and (chunk := await stream.receive_some()):
                answer += chunk
    except (OSError, trio.BrokenResourceError) as error:
        is_gone = isinstance(error, FileNotFoundError | ConnectionRefusedError)
        why = "does not run" if is_gone else f"cannot be reached: {error}"
        raise ServiceFailed(f"conntrackd {why}", hint=restart_hint()) from None
    return answer.decode(errors="replace")


async def stats() -> CacheStats:
    """Return the sizes of the caches. Raises ServiceFailed."""
    found = _STATISTICS.search(await ask(Control.STATISTICS))
    if found is None:
        raise ServiceFailed("conntrackd gives no statistics", hint=restart_hint())
    return CacheStats(*map(int, found.groups()))
