"""All that is particular to dnsmasq: its command, its files, and what it needs on a machine.

It starts as root, binds its port, and then changes to an account without privileges. At SIGHUP it
reads the hosts and the servers again, between two queries.
"""

import os
import pwd
import re
import shutil
import subprocess
from collections.abc import Iterable, Iterator
from contextlib import suppress
from functools import lru_cache
from pathlib import Path
from typing import TypeAlias

from nefia.config.tunnel.wg_quick import Interface, WireguardPeer
from nefia.hub.dns.upstreams import upstreams_for
from nefia.hub.peers.dns_names import HUB, Names, is_in_domain, single_addresses
from nefia.state.records import TunnelDns

PROGRAM = "dnsmasq"
USER = "dnsmasq"
"""The distributions' packages make this account."""
DIRECTORY = Path("/run/nefia-dns")
HOSTS = "hosts"
SERVERS = "servers"
OPTIONS = "options"
PID = "pid"
TEST_SECONDS = 5.0
DISCOVERY_DOMAIN = "resolver.arpa"
"""With the upstream's answer for it, a phone would ask that upstream directly (RFC 9462, 6.1)."""

Version: TypeAlias = tuple[int, int]
OLDEST = 2, 85
"""That of RHEL 9."""
WITH_WILDCARDS = 2, 86
IN_FILE_ORDER = 2, 86
"""Earlier versions put each `server=` line before those that they have read, so ask it first."""
CURRENT = 2, 90

_OPTIONS = (
    "--keep-in-foreground",
    "--log-facility=-",
    # It reads none of the host's own settings.
    "--no-resolv",
    "--no-hosts",
    # With bind-interfaces or listen-address, it would not check on which interface a query has
    # come, and would answer anybody who routes the tunnel's address to this machine.
    "--bind-dynamic",
    "--except-interface=lo",
    # A cache would store what an upstream says about one of the hub's own names, as the target of
    # a CNAME, and serve that to everybody. The devices and the upstreams have caches of their own.
    "--cache-size=0",
    # With any record for this name, other queries get the empty answer that RFC 9462 asks for.
    f"--txt-record=_dns.{DISCOVERY_DOMAIN},",
    # The default of 150 open queries is for a household.
    "--dns-forward-max=1000",
    f"--user={USER}",
)


def command(interface: str, directory: Path) -> tuple[str, ...]:
    return (
        PROGRAM,
        *_OPTIONS,
        f"--interface={interface}",
        f"--conf-file={directory / OPTIONS}",
        f"--addn-hosts={directory / HOSTS}",
        f"--servers-file={directory / SERVERS}",
        f"--pid-file={directory / PID}",
    )


def options_file(version: Version) -> str:
    """Return the options that not every version knows."""
    return "no-ident\nmax-tcp-connections=100\n" if version >= CURRENT else ""


def order_option(dns: TunnelDns) -> str:
    """Return the line that makes dnsmasq ask the next upstream after a SERVFAIL or a retry.

    Without it, the quickest answer wins, and an error is quick. With it, dnsmasq 2.90 drops the
    error of a list's last upstream, and the device waits in vain. So it is left out where no list
    has a next upstream.
    """
    has_spares = any(len(each) > 1 for each in dns.upstreams_by_domain.values())
    return "strict-order\n" if has_spares else ""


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


def servers_file(dns: TunnelDns, hub: Iterable[Interface], version: Version = CURRENT) -> str:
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
    return "".join(lines if version >= IN_FILE_ORDER else reversed(lines))


def own_domains(dns: TunnelDns, hub: Iterable[Interface]) -> list[str]:
    """Return the domains that are never forwarded."""
    reverse = (zone for each in hub for zone in _reverse_zones(each))
    return [dns.domain, *reverse, DISCOVERY_DOMAIN]


def foreign_names(dns: TunnelDns) -> list[str]:
    """Return the servers' names outside the devices' domain."""
    names = (dns.full_name(each.name) for each in dns.servers)
    return [name for name in names if not is_in_domain(name, dns.domain)]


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
    if shutil.which(PROGRAM) is None:
        return f"dnsmasq is missing; install the package {_package()}"
    try:
        pwd.getpwnam(USER)
        version = installed_version()
    except KeyError:
        return f"the account {USER} is missing; run useradd --system {USER}"
    except OSError:
        return f"dnsmasq does not run; install a current package {_package()}"
    if version < OLDEST:
        return f"dnsmasq is older than 2.85; install a current package {_package()}"
    return ""


def _package() -> str:
    """Debian's package `dnsmasq` would start a server on all addresses."""
    return "dnsmasq-base" if shutil.which("apt-get") else "dnsmasq, and leave its service disabled"


def installed_version() -> Version:
    """Blocks. Raises OSError unless the program is there, and takes nefia's options."""
    program = shutil.which(PROGRAM) or PROGRAM
    return _tested_version(program, os.stat(program).st_ctime_ns)


@lru_cache(maxsize=1)
def _tested_version(program: str, changed_at: int) -> Version:
    """A success is remembered until the program's file changes."""

    def run(*arguments: str) -> subprocess.CompletedProcess[bytes]:
        try:
            return subprocess.run((program, *arguments), capture_output=True, timeout=TEST_SECONDS)
        except subprocess.TimeoutExpired:
            raise OSError(f"{program} hangs") from None

    found = re.search(rb"version \D*(\d+)\.(\d+)", run("--version").stdout)
    version = (int(found[1]), int(found[2])) if found else CURRENT
    later = (f"--{each}" for each in options_file(version).split())
    if run("--test", "--conf-file=/dev/null", *_OPTIONS, *later).returncode:
        raise OSError(f"{program} refuses its options")
    return version
