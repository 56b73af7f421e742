"""Records a host's state and who can reach what, and compares that with an earlier record.

Whatever differs has to be listed in docs/reference/host-changes.md.
"""

import hashlib
import json
import re
from collections.abc import Callable, Iterator, Mapping
from enum import IntEnum

from attrs import frozen

from tests.lab.machines.base import Machine
from tests.manual.pages import prose

PAGE = "docs/reference/host-changes.md"
NOT_SETTINGS = re.compile(r"nf_conntrack_count|\.(veth|docker|br-|wg\d|tun)|\.neigh\.|_key|secret")
"""The sysctls that count, are random, or come and go with their link."""
NOT_COMPARED = re.compile(r"etc/(ld\.so\.cache|machine-id|\.updated|docker/key\.json|.*-)$")
"""The files that the system writes for itself."""
PROBE_TRIES = 10

Facts = dict[str, str]


class Phase(IntEnum):
    INSTALLED = 1
    REMOVED = 2
    REBOOTED = 3
    """The machine has booted after the removal."""


@frozen
class Listed:
    """A change that the manual admits."""

    words: str
    """The page has to contain them."""
    pattern: str
    """Matches the start of the facts' names. TUNNEL and VIRTUAL_IP stand for the hub's."""
    lasts: Phase = Phase.INSTALLED
    """The last phase in which the change may be seen."""


LISTED = (
    Listed("The virtual IP", r"(address|route) .*\bVIRTUAL_IP\b"),
    Listed("The tunnel's link", r"(link|address|tunnel) TUNNEL\b|route .*\bdev TUNNEL\b"),
    Listed("`nefia-dns0`", r"(link|address|route|sysctl) .*\bnefia-dns0\b"),
    Listed("`nefia_isolation/ipv4`", r"nftables inet nefia_isolation/", Phase.REMOVED),
    Listed("`nefia_`", r"nftables \w+ nefia[_-]"),
    Listed("`nefia-gateway`", r"iptables .* --comment \"?nefia-gateway"),
    Listed("the container `nefia`", r"container nefia$"),
    Listed("`/etc/nefia`", r"file etc/nefia/"),
    Listed("`/etc/sysctl.d/90-nefia.conf`", r"file etc/sysctl\.d/90-nefia\.conf"),
    Listed("`/etc/modules-load.d/nefia.conf`", r"file etc/modules-load\.d/nefia\.conf"),
    Listed("the units", r"file etc/systemd/system/.*nefia"),
    Listed("needrestart's exemption", r"file etc/needrestart/conf\.d/nefia-units\.conf"),
    Listed("The tunnel's file", r"file etc/wireguard/TUNNEL\.conf"),
    Listed("`net.ipv4.ip_forward`", r"sysctl net\.ipv4\.ip_forward", Phase.REMOVED),
    Listed("`forwarding`", r"sysctl net\.ipv[46]\.conf\.\w+\.forwarding", Phase.REMOVED),
    Listed("`accept_redirects`", r"sysctl net\.ipv4\.conf\.all\.accept_redirects", Phase.REMOVED),
    Listed("`accept_ra`", r"sysctl net\.ipv6\.conf\.\w+\.accept_ra$", Phase.REMOVED),
    Listed("`promote_secondaries`", r"sysctl net\.ipv4\.conf\.\w+\.promote_sec", Phase.REMOVED),
    Listed("`nf_conntrack_events`", r"sysctl net\.netfilter\.nf_conntrack_events", Phase.REMOVED),
)


PASSING = re.compile(r"fe80::|ff00::| veth| dev if\d+ ")
"""Lines that come and go. ip has only a number for a link that does so during its listing."""


def facts_of(machine: Machine) -> Facts:
    """Return the machine's state. The name of each fact begins with its kind."""

    def lines(command: str) -> list[str]:
        return machine.run("sh", "-ec", command).stdout.splitlines()

    found = dict(_links(json.loads("".join(lines("ip -json address")))))
    found |= dict(_tunnels(lines("wg show all dump")))
    found |= dict(_nftables(lines("nft --stateless list ruleset")))
    found |= dict(_files(machine))
    sysctls = (line.partition(" = ") for line in lines("sysctl -a -r '^net[.]' 2>/dev/null || :"))
    found |= {f"sysctl {name}": it for name, _, it in sysctls if not NOT_SETTINGS.search(name)}
    listings = {
        "route": "ip route show table all; ip -6 route show table all",
        "rule": "ip rule; ip -6 rule",
        "iptables": "for t in filter nat mangle raw; do iptables -t $t -S | sed s/^/$t\\ /; done",
        "container": "! command -v docker >/dev/null || docker ps --format '{{.Names}}'",
    }
    for kind, command in listings.items():
        stable = (line for line in lines(command) if not PASSING.search(line))
        found |= {f"{kind} {line.replace(' linkdown', '').strip()}": "" for line in stable}
    return found


def _links(links: list[dict]) -> Iterator[tuple[str, str]]:
    for link in (each for each in links if not each["ifname"].startswith("veth")):
        name = link["ifname"]
        yield f"link {name}", f"up={'UP' in link['flags']} alias={link.get('ifalias', '')}"
        for address in (each for each in link["addr_info"] if each["scope"] != "link"):
            yield f"address {name} {address['local']}/{address['prefixlen']}", ""


def _tunnels(dump: list[str]) -> Iterator[tuple[str, str]]:
    for name, *fields in (line.split("\t") for line in dump):
        if len(fields) == 4:
            yield f"tunnel {name}", f"key {fields[1]} port {fields[2]}"
        else:
            yield f"tunnel {name} peer {fields[0]}", fields[3]


def _nftables(ruleset: list[str]) -> Iterator[tuple[str, str]]:
    """Yield each table whole. Those of iptables are recorded by the rule, in its own words."""
    for table in "\n".join(ruleset).split("\n}"):
        found = re.search(r"(?ms)^table (\w+ \S+) \{(.*)", table)
        if found and not re.fullmatch(r"ip6? (filter|nat|mangle|raw)", found[1]):
            yield f"nftables {found[1]}", " ".join(found[2].split())


def _files(machine: Machine) -> Iterator[tuple[str, str]]:
    for path in (machine.root / "etc").rglob("*"):
        name = str(path.relative_to(machine.root))
        if path.is_symlink():
            yield f"file {name}", str(path.readlink())
        elif path.is_file() and not NOT_COMPARED.match(name):
            yield f"file {name}", hashlib.sha256(path.read_bytes()).hexdigest()[:12]


class HostRecord:
    """A machine as it is before nefia is set up.

    `ways` are probes by name, such as "a neighbour to the container". Each returns whether a
    connection gets through, and must go on returning what it returns now.
    """

    def __init__(self, machine: Machine, ways: Mapping[str, Callable[[], bool]]) -> None:
        assert not [each.words for each in LISTED if each.words not in prose(PAGE)]
        self._machine = machine
        self._ways = ways
        # The package may be installed already.
        self._facts = {k: v for k, v in facts_of(machine).items() if "nefia" not in k}
        self.open_ways = {name for name, probe in ways.items() if probe() or probe() or probe()}

    def violations(self, phase: Phase, tunnel: str, virtual_ip: str) -> list[str]:
        """Return a sentence for each change that the manual does not list for this phase."""
        patterns = "|".join(each.pattern for each in LISTED if each.lasts >= phase) or "$^"
        patterns = patterns.replace("TUNNEL", tunnel).replace("VIRTUAL_IP", re.escape(virtual_ip))
        before, now = self._facts, facts_of(self._machine)
        found = []
        for name in sorted(before.keys() | now.keys()):
            # Of what the machine had before, nefia may change nothing but sysctls.
            may_change = name not in before or name.startswith("sysctl ")
            if before.get(name) != now.get(name) and not (may_change and re.match(patterns, name)):
                found.append(f"{name}: {_change(before.get(name), now.get(name))}")
        for name, probe in self._ways.items():
            if name not in self.open_ways and probe():
                found.append(f"the way from {name} has opened")
            elif name in self.open_ways and not any(probe() for _ in range(PROBE_TRIES)):
                found.append(f"the way from {name} has closed")
        return [f"{self._machine}: {each}" for each in found]


def _change(before: str | None, now: str | None) -> str:
    if before is None:
        return "is new"
    return "is gone" if now is None else f"was {before}, and is {now}"
