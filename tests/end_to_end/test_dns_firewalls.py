"""What nefia reads in a firewall agrees with what the kernel does to a real query."""

import random
import shlex
import socket
import sys
from contextlib import ExitStack, suppress

import pytest

from nefia.hub.gateway import chains
from nefia.linux.nftables import INET, Chain
from tests.lab.hosts import TOOLS, Host, needs, socket_on
from tests.lab.packages import provide_ufw

pytestmark = [
    pytest.mark.end_to_end,
    pytest.mark.netns,
    needs(*TOOLS, "iptables-nft", "iptables-legacy", "apt-get"),
]

HUB = "10.77.0.1"
READER = f"""
import sys, trio
from ipaddress import ip_interface
from nefia.hub.dns.firewall import Query, passages
own = ip_interface("{HUB}/24")
for _ in sys.stdin:
    queries = [Query("wg0", each, own.network, own.ip) for each in ("udp", "tcp")]
    print(*(each.name for each in trio.run(passages, queries)), flush=True)
"""
HOOKS = "input", "forward"
OPEN = ["OPEN", "OPEN"]
CLOSED = ["CLOSED", "CLOSED"]


class Scene:
    """A hub whose wg0 is a cable to a device."""

    def __init__(self, stack: ExitStack) -> None:
        self.hub = stack.enter_context(Host())
        self.device = stack.enter_context(Host())
        self.hub.shell(
            f"ip link add wg0 type veth peer name wg0 netns {self.device.pid}",
            f"ip address add {HUB}/24 dev wg0 && ip link set wg0 up",
        )
        self.device.shell("ip address add 10.77.0.2/24 dev wg0 && ip link set wg0 up")
        self._udp = stack.enter_context(socket_on(self.hub, kind=socket.SOCK_DGRAM))
        self._udp.bind((HUB, 53))
        self._udp.settimeout(0.2)
        tcp = stack.enter_context(socket_on(self.hub))
        tcp.bind((HUB, 53))
        tcp.listen(1000)
        self._reader = self.hub.start(sys.executable, "-c", READER)

    def read(self) -> list[str]:
        """Return nefia's verdicts for UDP and TCP. A certain one must be the kernel's."""
        print(file=self._reader.stdin, flush=True)
        verdicts = self._reader.stdout.readline().split()
        for verdict, arrives in zip(verdicts, (self._udp_arrives(), self._connects()), strict=True):
            assert verdict in ("UNKNOWN", "OPEN" if arrives else "CLOSED"), self.hub.shell(
                "nft list ruleset"
            )
        return verdicts

    def _udp_arrives(self) -> bool:
        with socket_on(self.device, kind=socket.SOCK_DGRAM) as sender, suppress(TimeoutError):
            sender.sendto(b"query", (HUB, 53))
            return bool(self._udp.recv(16))
        return False

    def _connects(self) -> bool:
        """Only the first packet counts. A rule that rejects the next one makes `connect` fail."""
        with socket_on(self.device) as connection, suppress(OSError):
            connection.settimeout(0.2)
            connection.connect_ex((HUB, 53))
            return bool(connection.getpeername())
        return False


@pytest.fixture
def scene():
    with ExitStack() as stack:
        yield Scene(stack)


def test_the_advice_for_the_forward_chain_opens_no_port(scene: Scene):
    hooks = (f"chain {it} {{ type filter hook {it} priority 0; policy drop; }};" for it in HOOKS)
    scene.hub.run("nft", f"table inet own {{ {' '.join(hooks)} }}")
    scene.hub.shell(chains.command(Chain(INET, "own", "forward"), "wg0"))
    assert scene.read() == CLOSED

    scene.hub.run("nft", 'add rule inet own input iifname "wg0" udp dport 53 accept')
    assert scene.read() == ["OPEN", "CLOSED"]
    scene.hub.run("nft", "insert rule inet own input meta mark 7 drop")
    assert scene.read() == ["UNKNOWN", "CLOSED"]


def test_ufw(scene: Scene):
    provide_ufw(scene.hub)
    for command, verdicts in (
        ("ufw --force enable", CLOSED),
        ("ufw route allow in on wg0", CLOSED),
        ("ufw allow in on eth0 to any port 53", CLOSED),
        ("ufw allow from 192.168.0.0/16 to any port 53", CLOSED),
        ("ufw allow in on wg0 to any port 53", OPEN),
        ("ufw prepend deny from 10.77.0.0/24 comment '-j ACCEPT'", CLOSED),
        ("ufw prepend allow from 10.0.0.0/8", OPEN),
    ):
        scene.hub.shell(command)
        assert scene.read() == verdicts, command


NFT_CONDITIONS = (
    *('iifname "wg0"', 'iifname "wg*"', 'iifname != "wg0"', 'iifname { "lo", "eth0" }', "iif lo"),
    *("udp dport 53", "tcp dport { 22, 53 }", "udp dport != 53", "th dport 1-100", "th dport 5353"),
    *("ip saddr 10.0.0.0/8", "ip saddr != 10.77.0.0/24", f"ip daddr {HUB}", "ip6 saddr fe80::/10"),
    *("ct state new", "ct state established,related", "ct state != new", "ct status dnat"),
    *("meta l4proto { tcp, udp }", "ip protocol icmp", "udp sport 67", "fib daddr type local"),
    *("ip saddr @offices", "meta l4proto . th dport { udp . 53 }", "limit rate 100/second"),
)
NFT_VERDICTS = (
    *("accept", "accept", "drop", "reject", "return", "counter"),
    *("jump more", "goto more", 'iifname vmap { "wg0" : jump more, "eth0" : drop }'),
)


def test_random_nftables(scene: Scene):
    dice = random.Random(53)

    def rules(verdicts) -> str:
        drawn = range(dice.randrange(5))
        return "".join(f"{dice.choice(NFT_CONDITIONS)} {dice.choice(verdicts)}\n" for _ in drawn)

    seen = set()
    for _ in range(80):
        table = f"""flush ruleset
        table inet own {{
            set offices {{ type ipv4_addr; flags interval; elements = {{ 10.64.0.0/10 }}; }}
            chain more {{\n{rules(NFT_VERDICTS[:6])} }}
            chain input {{ type filter hook input priority 0
                policy {dice.choice(["accept", "drop"])}\n{rules(NFT_VERDICTS)} }}
        }}"""
        scene.hub.run("nft", table)
        seen.update(scene.read())
    assert seen == {"OPEN", "CLOSED"}


IPTABLES_CONDITIONS = (
    *("-i wg0", "-i wg+", "! -i wg0", "-i eth0", "-p icmp", "! -p tcp", "-f", "-s 10.0.0.0/8"),
    *("-p udp --dport 53", "-p tcp -m multiport --dports 22,50:60", "-p udp ! --dport 53"),
    *("! -s 10.77.0.0/24", f"-d {HUB}", "-m conntrack --ctstate NEW", "-p udp --sport 67"),
    *("-m state --state ESTABLISHED,RELATED", "-m addrtype --dst-type BROADCAST"),
)
TARGETS = ("-j ACCEPT", "-j DROP", "-j REJECT", "-j RETURN", "-j more", "-g more")


@pytest.mark.parametrize("program", ["iptables-nft", "iptables-legacy"])
def test_random_iptables(scene: Scene, program: str):
    dice = random.Random(53)

    def rules(chain: str, targets) -> str:
        drawn = (dice.choice(IPTABLES_CONDITIONS) for _ in range(dice.randrange(5)))
        return "".join(f"-A {chain} {each} {dice.choice(targets)}\n" for each in drawn)

    seen = set()
    for _ in range(40):
        head = f"*filter\n:INPUT {dice.choice(['ACCEPT', 'DROP'])}\n:more -\n"
        table = f"{head}{rules('more', TARGETS[:4])}{rules('INPUT', TARGETS)}COMMIT"
        scene.hub.shell(f"echo {shlex.quote(table)} | {program}-restore")
        seen.update(scene.read())
    assert seen == {"OPEN", "CLOSED"}
