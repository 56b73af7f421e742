"""What a gateway asks of firewalls, and how it judges them, against fakes of their programs."""

import json
from collections.abc import Sequence
from itertools import count

import pytest
from structlog.testing import capture_logs

from nefia.hub.gateway import chains, firewalld, firewalls, iptables
from nefia.hub.gateway.firewalld import Firewalld
from nefia.hub.gateway.iptables import Iptables
from nefia.linux.nftables import INET, Chain

pytestmark = pytest.mark.trio


class FakeIptables:
    def __init__(self, policy: str, rules: list[str]) -> None:
        self.policy, self.rules, self.changes = policy, [*rules], 0
        self.ticks = count()

    async def run(self, argv: Sequence[str], _: str) -> str:
        if argv[0].endswith("-save"):
            saved = [
                f"# {next(self.ticks)}",
                f":FORWARD {self.policy} [{next(self.ticks)}:0]",
                "-A INPUT -j DROP",
            ]
            return "\n".join([*saved, *(f"-A FORWARD {it}" for it in self.rules)])
        _, _, verb, _, *rule = argv
        self.changes += verb != "-S"
        if verb == "-I":
            self.rules.insert(int(rule[0]) - 1, " ".join(rule[1:]))
        elif verb == "-D":
            self.rules.remove(" ".join(rule))
        return "\n".join([f"-P FORWARD {self.policy}", *(f"-A FORWARD {it}" for it in self.rules)])


@pytest.mark.parametrize(
    ("policy", "before", "after"),
    [
        ("DROP", ["-j DOCKER-USER", "-d 10.0.0.1/32 -j DROP"], []),
        (
            "DROP",
            ["-j ufw-before-forward"],
            ["-j ufw-after-logging-forward", "-j ufw-reject-forward"],
        ),
        ("ACCEPT", [], ["-j REJECT --reject-with icmp-host-prohibited"]),
        ("ACCEPT", [], ['-m comment --comment "999 drop all" -j DROP']),
    ],
)
@pytest.mark.parametrize("program", ["iptables-nft", "iptables-legacy"])
async def test_two_tunnels_settle_just_before_the_default(program, policy, before, after):
    fake = FakeIptables(policy, before + after)
    tool = Iptables(program, fake.run)
    for interface in ("wg0", "wg1", "wg0", "wg1"):
        await tool.admit(interface)
    assert fake.changes == 4
    assert ["nefia" in rule for rule in fake.rules[len(before) :]] == [True] * 4 + [False] * len(
        after
    )
    for interface in ("wg0", "wg1"):
        await tool.withdraw(interface)
    assert fake.rules == before + after


async def test_the_lock_of_iptables_legacy_is_not_taken_while_ufw_starts():
    fake, due, is_quiet = FakeIptables("DROP", []), ["-j ufw-after", "-j ufw-before"], False

    async def run(argv: Sequence[str], text: str) -> str:
        assert argv[0].endswith("-save") or is_quiet
        return await fake.run(argv, text)

    async def pause() -> None:
        nonlocal is_quiet
        is_quiet = not due
        fake.rules += [due.pop()] if due else []

    await Iptables("iptables-legacy", run).admit("wg0", pause)
    assert ["nefia" in rule for rule in fake.rules] == [False, False, True, True]


async def test_a_chain_that_accepts_gets_no_rules():
    fake = FakeIptables("ACCEPT", ["-j DOCKER-USER"])
    await Iptables("iptables", fake.run).admit("wg0")
    assert not fake.changes


@pytest.mark.parametrize(
    ("policy", "rules", "drops"),
    [
        ("accept", "", False),
        ("drop", "", True),
        ("accept", 'counter log prefix "no accept" reject with icmpx admin-prohibited', True),
        ("accept", "ip daddr 10.0.0.1 drop", False),
        ("drop", 'ct state established,related accept comment "not new"', True),
        ("drop", "ct state vmap { invalid : drop, established : accept }", True),
        ("drop", 'iifname "br0" accept\nct status dnat accept', True),
        ("drop", "ct state established,new accept", False),
        ("drop", "ct state != invalid accept", False),
        ("drop", 'iifname "wg0" accept\ndrop', False),
        ("drop", 'iifname "wg*" accept', False),
        ("drop", 'iifname != "eth0" accept', False),
        ("drop", "ip saddr 10.0.0.0/8 accept", False),
        ("drop", "jump vpn", False),
    ],
)
async def test_only_a_chain_that_is_certainly_closed_counts(policy, rules, drops):
    async def nft(*_: object) -> str:
        hook = f"type filter hook forward priority filter; policy {policy};"
        return f"table inet own {{\n\tchain forward {{\n\t\t{hook}\n{rules}\n\t}}\n}}\n"

    assert await chains.drops(Chain(INET, "own", "forward"), "wg0", nft) == drops


class FakeFirewalld:
    """Answers as busctl does. `changes` has the calls that are no queries."""

    def __init__(self, zone: str = "", **public: object) -> None:
        self.zone, self.zones, self.changes = zone, {"public": public}, []
        self.policies: list[str] = []
        self.permanent: list[str] = []
        self.saved_public: dict[str, object] = {}

    async def run(self, argv: Sequence[str], _: str) -> str:
        method, *words = argv[argv.index("call") + 4 :]
        if method == "reload":
            self.zones, self.policies = (
                {"public": self.saved_public, "nefia": {}},
                [firewalld.POLICY],
            )
        if not method.startswith("get"):
            self.changes.append(" ".join([method, *words[1:]]))
            return ""
        settings = self.zones.get(words[-1], {}) if words else {}
        answer = {
            "getZoneOfInterface": self.zone,
            "getDefaultZone": "public",
            "getZoneSettings2": {key: {"data": value} for key, value in settings.items()},
            "getPolicies": self.policies,
            "getZoneNames": self.permanent,
            "getPolicyNames": self.permanent,
        }.get(method, [])
        return json.dumps({"data": [answer]})


async def test_firewalld_opens_what_the_default_zone_opens_and_keeps_its_runtime_settings():
    fake = FakeFirewalld(ports=[["9700", "tcp"]], masquerade=True)
    assert await Firewalld(fake.run).admit("wg0") == ""
    assert fake.changes[2:] == [
        "reload",
        "setZoneSettings2 public 2 ports a(ss) 1 9700 tcp masquerade b true",
        "setZoneSettings2 nefia 1 ports a(ss) 1 9700 tcp",
        "changeZoneOfInterface nefia wg0",
    ]


async def test_a_permanent_rule_that_is_left_off_after_the_reload_is_warned_of():
    """The operator may have added it, and reloaded, while nefia was defining its zone."""
    fake = FakeFirewalld(ports=[["9700", "tcp"]])
    fake.saved_public = {"services": ["dns"]}
    with capture_logs() as logs:
        await Firewalld(fake.run).admit("wg0")
    assert "setZoneSettings2 public 2 services as 0 ports a(ss) 1 9700 tcp" in fake.changes
    told = [(each["event"], each["zone"], each["settings"]) for each in logs]
    assert told == [("firewalld_settings_left_off", "public", ["services"])]


async def test_firewalld_is_not_reloaded_again_and_again():
    fake = FakeFirewalld()
    fake.permanent = [firewalld.ZONE, firewalld.POLICY]
    with pytest.raises(OSError, match="has not loaded"):
        await Firewalld(fake.run).admit("wg0")
    assert not fake.changes


async def test_a_default_zone_that_drops_keeps_pings_from_the_hub():
    fake = FakeFirewalld(target="DROP")
    await Firewalld(fake.run).admit("wg0")
    assert "setZoneSettings2 nefia 1 icmp_block_inversion b true" in fake.changes


@pytest.mark.parametrize("fake", [FakeFirewalld("internal"), FakeFirewalld(target="ACCEPT")])
async def test_firewalld_stays_as_the_operator_has_set_it(fake):
    await Firewalld(fake.run).admit("wg0")
    await Firewalld(fake.run).withdraw("wg0")
    assert not fake.changes


async def test_a_firewall_that_refuses_is_named_with_its_command(monkeypatch):
    async def refuse(argv: Sequence[str], _: str) -> str:
        raise OSError(f"{argv[0]}: Access denied")

    monkeypatch.setattr(iptables, "legacy_programs", lambda _: ["iptables-legacy"])
    found = await firewalls.admit("wg0", {4}, [firewalld.CHAIN], refuse)
    assert [(each.error, each.command.split("; ")[0]) for each in found.closed] == [
        ("iptables-legacy-save: Access denied", "iptables-legacy -I FORWARD -i wg0 -j ACCEPT"),
        ("busctl: Access denied", "firewall-cmd --permanent --new-zone wg0"),
    ]


async def test_a_firewalld_that_a_container_cannot_ask_is_only_a_suspect(monkeypatch):
    async def missing(argv: Sequence[str], _: str) -> str:
        raise FileNotFoundError(argv[0])

    monkeypatch.setenv("NEFIA_CONTAINER", "1")
    monkeypatch.setattr(iptables, "legacy_programs", lambda _: [])
    found = await firewalls.admit("wg0", {4}, [firewalld.CHAIN], missing)
    assert not found.closed
    assert found.has_foreign
    assert [each.command for each in found.suspects] == [firewalld.command("wg0")]
    assert await firewalls.withdraw("wg0", [firewalld.CHAIN], missing) == []
