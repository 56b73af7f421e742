"""All that is particular to dnsmasq: its command, its files, and what it needs on a machine.

It starts as root, binds its port, and then changes to an account without privileges. At SIGHUP it
reads both files again and empties its cache, between two queries.
"""

from __future__ import annotations

import os
import pwd
import shutil
import socket
import subprocess
from collections.abc import Iterable, Iterator
from contextlib import suppress
from functools import lru_cache
from pathlib import Path

from nefia.config.tunnel.wg_quick import Interface, WireguardPeer
from nefia.hub import ports
from nefia.hub.dns.messages import DNS_PORT
from nefia.hub.dns.upstreams import upstreams_for
from nefia.hub.peers.dns_names import HUB, Names, is_in_domain, single_addresses
from nefia.state.records import TunnelDns

PROGRAM = "dnsmasq"
USER = "dnsmasq"
"""The distributions' packages make this account."""
DIRECTORY = Path("/run/nefia-dns")
HOSTS = "hosts"
SERVERS = "servers"
PID = "pid"
TEST_SECONDS = 5.0

_OPTIONS = (
    "--keep-in-foreground",
    "--log-facility=-",
    "--no-ident",
    # It reads none of the host's own settings.
    "--conf-file=/dev/null",
    "--no-resolv",
    "--no-hosts",
    # With bind-interfaces or listen-address, it would not check on which interface a query has
    # come, and would answer anybody who routes the tunnel's address to this machine.
    "--bind-dynamic",
    "--except-interface=lo",
    # Otherwise it stays with a silent upstream for 20 s.
    "--all-servers",
    # The defaults are for a household: 150 names, 150 open queries and 20 connections.
    "--cache-size=10000",
    "--dns-forward-max=1000",
    "--max-tcp-connections=100",
    f"--user={USER}",
)


def command(interface: str, directory: Path) -> tuple[str, ...]:
    return (
        PROGRAM,
        *_OPTIONS,
        f"--interface={interface}",
        f"--addn-hosts={directory / HOSTS}",
        f"--servers-file={directory / SERVERS}",
        f"--pid-file={directory / PID}",
    )


def hosts_file(names: Names, hub: Iterable[Interface], devices: Iterable[WireguardPeer]) -> str:
    """The first line of an address gives its name in reverse."""
    dns = names.dns
    lines = [f"{each.ip} {dns.full_name(HUB)}\n" for each in hub]
    for device in devices:
        addresses = single_addresses(device.networks)
        name = names.of_device(device.name, addresses)
        lines += [f"{address} {name}\n" for address in addresses]
    for server in dns.servers:
        lines += [f"{address} {dns.full_name(server.name)}\n" for address in server.addresses]
    return "".join(lines)


def servers_file(dns: TunnelDns, hub: Iterable[Interface]) -> str:
    """A domain without an address is answered from the hosts alone."""
    own = own_domains(dns, hub)
    lines = [f"server=/{domain}/\n" for domain in own]
    lines += [f"server={address}\n" for address in dns.upstreams]
    for each in dns.forwards:
        if not any(is_in_domain(each.name, domain) for domain in own):
            lines += [f"server=/{each.name}/{address}\n" for address in each.addresses]
    for name in (dns.full_name(each.name) for each in dns.servers):
        # Otherwise an upstream's IPv6 address for that name would lead devices elsewhere.
        if not any(is_in_domain(name, domain) for domain in own):
            lines.append(f"server=/{name}/\n")
            lines += [f"server=/*.{name}/{address}\n" for address in upstreams_for(name, dns)]
    return "".join(lines)


def own_domains(dns: TunnelDns, hub: Iterable[Interface]) -> list[str]:
    """Return the domains that are never forwarded."""
    return [dns.domain, *(zone for each in hub for zone in _reverse_zones(each))]


def _reverse_zones(address: Interface) -> Iterator[str]:
    """A label stands for 8 bits, or with IPv6 for 4. So a /22 is the zones of four /24."""
    bits = 8 if address.version == 4 else 4
    host_labels, odd_bits = divmod(address.max_prefixlen - address.network.prefixlen, bits)
    for part in address.network.subnets(prefixlen_diff=odd_bits):
        yield part.network_address.reverse_pointer.split(".", host_labels)[-1]


def write(directory: Path, files: dict[str, str]) -> None:
    """Replace each file at once, so that dnsmasq never reads half of one. Raises OSError."""
    directory.mkdir(parents=True, exist_ok=True)
    directory.parent.chmod(0o755)
    directory.chmod(0o755)
    for name, text in files.items():
        draft = directory / f"{name}.new"
        draft.write_text(text)
        draft.chmod(0o644)
        draft.replace(directory / name)


def read_pid(directory: Path) -> int:
    """dnsmasq's account can write that file, and root signals the process. So this checks it.

    Raises OSError and ValueError.
    """
    pid = int((directory / PID).read_text())
    if bytes(directory / PID) not in Path(f"/proc/{pid}/cmdline").read_bytes():
        raise ValueError(f"the process {pid} is not this dnsmasq")
    return pid


def remove(directory: Path) -> None:
    shutil.rmtree(directory, ignore_errors=True)
    with suppress(OSError):  # Another tunnel may have its files there.
        directory.parent.rmdir()


def why_not_installed() -> str:
    """Return a clause with the remedy, or "". Blocks."""
    program = shutil.which(PROGRAM)
    if program is None:
        return "dnsmasq is missing; install the package dnsmasq-base"
    try:
        pwd.getpwnam(USER)
        _test(program, os.stat(program).st_ctime_ns)
    except KeyError:
        return f"the account {USER} is missing; run useradd --system {USER}"
    except (OSError, subprocess.SubprocessError):
        return f"{program} does not run, or is older than 2.90; install a current dnsmasq-base"
    return ""


@lru_cache(maxsize=1)
def _test(program: str, changed_at: int) -> None:
    """A success is remembered until the program's file changes."""
    argv = (program, "--test", *_OPTIONS)
    subprocess.run(argv, capture_output=True, check=True, timeout=TEST_SECONDS)


def why_port_is_taken(address: str) -> str:
    """Return a clause with the remedy, or "". The machine need not have the address yet."""
    kinds = socket.SOCK_DGRAM, socket.SOCK_STREAM
    if not any(ports.is_taken(kind, DNS_PORT, address) for kind in kinds):
        return ""
    return (
        "another program has port 53 on all addresses (ss -tulnp sport = 53 names it); bind it to "
        "its own, as with bind-interfaces and listen-address in dnsmasq or Pi-hole"
    )
