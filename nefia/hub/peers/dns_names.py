"""Decides what each device is called in DNS.

A device's name is text from a user. It becomes one label of letters, digits and hyphens. If that
label is not the device's alone, the device is named after its address instead. So whatever a device
is called, it never gets the queries for a server or for another device.
"""

import re
import unicodedata
from collections import Counter
from collections.abc import Iterable, Sequence
from ipaddress import ip_address

from nefia.base.text import MAX_PEER_NAME_CHARACTERS
from nefia.state.records import TunnelDns
from nefia.state.tunnels.validation import is_host

HUB = "hub"
ASKED_BY_SYSTEMS = ("wpad", "isatap", "autodiscover", "autoconfig", "localhost")
"""Computers ask for these by themselves, to find a proxy, a router or a mail server."""

_ACCENTS = re.compile("[\u0300-\u036f]")
_WORD = re.compile(r"[a-z0-9]+")
_OF_ADDRESS = re.compile(r"ip(-[0-9]+){4}|ip-[0-9a-f]{32}")


def label_of(name: str) -> str:
    """Return the label for a device's name, such as "zoe-s-pc" for "Zoë.s_PC", or else ""."""
    if not name.isascii():
        name = _ACCENTS.sub("", unicodedata.normalize("NFKD", name.casefold()))
    label = "-".join(_WORD.findall(name.lower()))
    if not name.isascii() or len(label) > MAX_PEER_NAME_CHARACTERS:
        return ""
    return "" if label in ASKED_BY_SYSTEMS or is_nefias(label) else label


def is_nefias(label: str) -> bool:
    """Tell whether only nefia gives this label away."""
    return label == HUB or bool(_OF_ADDRESS.fullmatch(label))


def is_in_domain(name: str, domain: str) -> bool:
    return f".{name}".endswith(f".{domain}")


def single_addresses(networks: Iterable[str]) -> list[str]:
    """Leave out the networks behind a device, and the prefixes. IPv4 comes first."""
    addresses = [each.partition("/")[0] for each in networks if is_host(each)]
    return sorted(addresses, key=lambda each: (":" in each, each))


class Names:
    """The DNS names in one tunnel. `devices` is the result of `PeerDirectory.held_names`."""

    def __init__(self, dns: TunnelDns, devices: Sequence[str]) -> None:
        self.dns = dns
        self._names = set(devices)
        self._devices = Counter(map(label_of, devices))
        self._servers = {dns.full_name(each.name) for each in dns.servers}

    def of_device(self, name: str, addresses: Sequence[str]) -> str | None:
        """Return the full name, or None for a device without an address of its own."""
        if not addresses:
            return None
        label = label_of(name)
        if not label or self.is_contested(name):
            label = _label_of_address(addresses[0])
        return self.dns.full_name(label)

    def has_device(self, label: str) -> bool:
        return label in self._devices

    def is_contested(self, name: str) -> bool:
        """Tell whether an existing device has the same label as a server or another device."""
        label = label_of(name)
        return bool(label) and (self._devices[label] > 1 or self._has_server(label))

    def is_taken(self, name: str) -> bool:
        """Tell whether a new device would get the label of a server or another device.

        A name that is exactly another device's is left to the check for duplicate peer names.
        """
        label = label_of(name)
        if not label or name in self._names:
            return False
        return self.has_device(label) or self._has_server(label)

    def _has_server(self, label: str) -> bool:
        return self.dns.full_name(label) in self._servers


def _label_of_address(text: str) -> str:
    if ":" in text:
        return f"ip-{ip_address(text).packed.hex()}"
    return f"ip-{text.replace('.', '-')}"
