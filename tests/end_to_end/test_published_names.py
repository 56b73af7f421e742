"""Payroll moves, and a laptop of the staff sees a real dnsmasq and real rules agree on it."""

from random import Random

import pytest

from tests.hub.access import policy_model as model
from tests.lab import faults
from tests.lab.dns import DnsHub, needs_dns, seconds_until
from tests.lab.hub import SERVER
from tests.lab.site import Site
from tests.lab.tcp import connects, listen
from tests.lab.tunnels import HUB_IN_TUNNEL, needs_wireguard
from tests.waiting import at_leisure

pytestmark = [pytest.mark.end_to_end, pytest.mark.netns, needs_wireguard, needs_dns]

NAME = "payroll.vpn.internal"
FIRST = "192.0.2.120"
SECOND = "192.0.2.121"
POLICY = """
default: none
names:
  office: 192.0.2.0/24
  payroll: ADDRESS
rules:
  - {group: staff, to: office, except: payroll}
  - {group: staff, to: hub, ports: [53/udp, 53/tcp], comment: "The hub's DNS"}
  - {group: finance, to: payroll}
expectations:
  - {only: [finance], reaches: payroll}
"""


def test_dns_and_the_rules_move_together(site: Site):
    hub = DnsHub(site)
    leader = hub.switch_on()
    for address in (FIRST, SECOND):
        hub.server.run("ip", "address", "add", f"{address}/24", "dev", "eth0")
        hub.laptop.run("ip", "route", "add", address, "dev", "laptop")
    key = hub.laptop.run("wg", "show", "laptop", "peers").strip()
    hub.laptop.run("wg", "set", "laptop", "peer", key, "allowed-ips", "0.0.0.0/0,::/0")
    listen(hub.server)
    file = site.directory / "access.yaml"
    saved = site.directory / "saved.snapshot"

    def apply(payroll: str) -> list[str]:
        file.write_text(POLICY.replace("ADDRESS", payroll))
        return ["tunnel", "access", "apply", str(file)]

    def is_warned() -> bool:
        return any(NAME in each for each in leader.problems())

    leader.ok(*apply(FIRST))
    assert (
        "in the access rules payroll is"
        in leader.cli("tunnel", "dns", "name", "payroll", SECOND).stderr
    )
    at_leisure(is_warned, "status warns of the two addresses")
    assert connects(hub.laptop, SECOND)
    assert "staff may reach office" in leader.ok("tunnel", "access", "who", NAME)

    leader.ok("tunnel", "dns", "name", "payroll")
    at_leisure(lambda: not is_warned(), "the warning ends")
    seconds_until(hub.laptop, NAME, [FIRST])
    assert not connects(hub.laptop, FIRST)

    assert f"this opens {FIRST} (until now payroll)" in leader.ok(*apply(SECOND))
    assert hub.dig(NAME) == [SECOND]
    assert not connects(hub.laptop, SECOND)
    assert connects(hub.laptop, FIRST)
    assert "access.yaml:5: " in leader.refused(*apply("192.0.2.120/31"))

    leader.ok("snapshot", "save", str(saved))
    with faults.switchover(leader):
        leader = site.serving(but=leader)
    seconds_until(hub.laptop, NAME, [SECOND])
    leader.ok("tunnel", "dns", "unname", "payroll")
    leader.ok(*apply("192.0.2.120/31"))
    leader.ok("snapshot", "restore", str(saved), "--yes")
    assert NAME not in site.serving().ok("tunnel", "dns", "show")


def test_dnsmasq_answers_what_the_model_publishes(site: Site):
    hub = DnsHub(site)
    leader = hub.switch_on()
    needed = [{"group": "staff", "to": each} for each in (HUB_IN_TUNNEL, SERVER)]
    leader.call("tunnel_access_name", name="payroll", networks=[FIRST])
    leader.call("tunnel_dns_name", name="payroll", follows="payroll")
    for seed in range(12):
        random = Random(seed)
        policy = model.with_server(model.random_policy(random), random)
        if seed % 4 == 0:
            policy = {"default": "unrestricted", "names": policy["names"]}
        else:
            policy["rules"] += needed
        accept = ["access_rules", "groups_cut_off"]
        leader.call("tunnel_access_apply", policy=policy, overwrite=True, accept=accept)
        assert [*hub.dig(NAME), *hub.dig(NAME, "AAAA")] == model.published(policy, "payroll"), seed
