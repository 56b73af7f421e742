"""Finds the members' daemons that run on this machine, and their CPU time, through /proc.

The result is None for a member on another machine, and for one that belongs to another user.
"""

import os
import socket
from collections.abc import Iterable, Iterator, Mapping
from contextlib import suppress
from ipaddress import ip_address
from pathlib import Path

from nefia.base.system import socket_peer_pid

_PROC = Path("/proc")
_TCP_TABLES = (_PROC / "net/tcp", _PROC / "net/tcp6")
_UNIX_TABLE = _PROC / "net/unix"
_UNIX_FIELDS = 8
_ACCEPTS = 0x10000  # __SO_ACCEPTCON, linux/net.h
_LISTENS = "0A"


def cpu_seconds(pid: int | None) -> float | None:
    """Return the user and system time of all threads of a process, or None."""
    try:
        fields = (_PROC / str(pid) / "stat").read_text().rpartition(")")[2].split()
    except OSError:
        return None
    return (int(fields[11]) + int(fields[12])) / os.sysconf("SC_CLK_TCK")


def server_of(connection: socket.socket) -> int | None:
    """Return the pid of the server at the other end of a Unix socket."""
    return socket_peer_pid(connection) or None


def listeners_at(addresses: Mapping[str, str]) -> dict[str, int | None]:
    """Map each name to the pid of the local process that listens at its `host:port`, if any.

    Only IP addresses are considered, since resolving a host name could be slow.
    """
    ports = {name: _local_port(address) for name, address in addresses.items()}
    inodes = {port: inode for port, inode in _listening() if port in ports.values()}
    owners = dict(_owners(inodes.values()))
    return {name: owners.get(inodes.get(port or 0, "")) for name, port in ports.items()}


def unix_sockets_of(pid: int | None) -> list[str]:
    """Return the paths of the Unix sockets on which a process listens."""
    if pid is None:
        return []
    inodes = dict(_unix_listening())
    held = {inode for inode, owner in _owners(inodes) if owner == pid}
    return sorted(inodes[inode] for inode in held)


def _unix_listening() -> Iterator[tuple[str, str]]:
    """Yield the inode and the path of every listening Unix socket."""
    for line in _UNIX_TABLE.read_text().splitlines()[1:]:
        fields = line.split(maxsplit=_UNIX_FIELDS - 1)
        if len(fields) == _UNIX_FIELDS and int(fields[3], 16) & _ACCEPTS:
            yield fields[6], fields[7]


def _local_port(address: str) -> int | None:
    host, _, port = address.rpartition(":")
    try:
        literal = ip_address(host.strip("[]"))
    except ValueError:
        return None
    family = socket.AF_INET if literal.version == 4 else socket.AF_INET6
    with socket.socket(family, socket.SOCK_DGRAM) as probe, suppress(OSError):
        probe.bind((str(literal), 0))  # Only an address of this machine can be bound to.
        return int(port)
    return None


def _listening() -> Iterator[tuple[int, str]]:
    """Yield the port and the inode of every listening TCP socket."""
    for table in _TCP_TABLES:
        with suppress(OSError):
            for line in table.read_text().splitlines()[1:]:
                fields = line.split()
                if fields[3] == _LISTENS:
                    yield int(fields[1].rpartition(":")[2], 16), fields[9]


def _owners(inodes: Iterable[str]) -> Iterator[tuple[str, int]]:
    """Yield each of the socket inodes that an accessible process holds, with its pid."""
    wanted = {f"socket:[{inode}]": inode for inode in inodes}
    for process in _PROC.iterdir() if wanted else ():
        if process.name.isdecimal():
            with suppress(OSError):
                for descriptor in (process / "fd").iterdir():
                    inode = wanted.get(os.readlink(descriptor))
                    if inode is not None:
                        yield inode, int(process.name)
