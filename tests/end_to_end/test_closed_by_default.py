"""A hub that nobody has given rules, whose operator reads no warning. Real packets tell."""

import time
from datetime import datetime, timedelta
from pathlib import Path

import pytest

from tests.lab.hosts import Host
from tests.lab.laptops import Laptop, Tunnel
from tests.lab.machines.namespace import namespaces
from tests.lab.network import VIRTUAL_IP
from tests.lab.site import Site
from tests.lab.tunnels import PORT, needs_wireguard, reaches
from tests.waiting import until

pytestmark = [pytest.mark.end_to_end, pytest.mark.netns, needs_wireguard]

OFFICE = "192.0.2.22"
STORAGE = "192.0.2.23"
OUTAGE_SECONDS = 20


class NewHub:
    """One machine after `nefia tunnel init`, two servers, and a laptop."""

    def __init__(self, site: Site) -> None:
        [self.node] = site.machines
        self.site = site
        self.directory = site.directory
        self.laptop: Host = site.add_host(21)
        site.add_host(22)
        site.add_host(23)
        where = ("--virtual-ip", f"{VIRTUAL_IP}/24", "--directory", str(site.directory))
        self.node.ok("tunnel", "init", "--nat", *where)
        site.form()

    def run(self, command: str) -> str:
        return self.node.ok(*command.split())

    def add(self, name: str, options: str = "") -> Path:
        file = self.directory / f"{name}.conf"
        self.run(f"tunnel add {name} --route {OFFICE} --output {file} {options}")
        return file

    def connect(self, file: Path) -> None:
        """The laptop's owner adds a route to the storage server, which no file has."""
        text = file.read_text().replace("AllowedIPs = ", f"AllowedIPs = {STORAGE}/32, ")
        file.write_text(text)
        self.laptop.run("wg-quick", "up", str(file))
        until(lambda: reaches(self.laptop, OFFICE), "the laptop reaches the office")

    def opens(self, address: str) -> bool:
        return reaches(self.laptop, address, seconds=1)


@pytest.fixture
def site(workdir):
    with Site(workdir, namespaces(), count=1) as site:
        yield site


@pytest.fixture
def hub(site):
    return NewHub(site)


def test_a_route_that_a_device_adds_to_its_file_opens_nothing(hub):
    hub.connect(hub.add("laptop"))
    assert not hub.opens(STORAGE)

    said = hub.node.cli("tunnel", "defaults", "--route", f"{OFFICE},{STORAGE}").stderr
    assert f"a route to {STORAGE}/32, which no rule opens" in " ".join(said.split())
    assert not hub.opens(STORAGE)

    hub.run(f"tunnel access allow staff {STORAGE}")
    until(lambda: hub.opens(STORAGE), "a rule opens the storage server")


def test_an_exception_closes_what_the_first_rule_has_opened(hub):
    hub.run("tunnel defaults --route 192.0.2.16/28")
    hub.connect(hub.add("laptop"))
    until(lambda: hub.opens(STORAGE), "the first rule opens the storage server")

    hub.run(f"tunnel access allow staff any --except {STORAGE}")
    assert not hub.opens(STORAGE)
    until(lambda: hub.opens(OFFICE), "the office stays open")

    for later in ("any", "192.0.2.0/24"):
        hub.run(f"tunnel access allow staff {later} --except 192.0.2.99")
        assert not hub.opens(STORAGE), later


def test_a_gateway_whose_peers_came_by_their_keys_names_the_missing_rule(site):
    site.add_host(22)
    tunnel = Tunnel(site.directory)
    laptop = Laptop(tunnel, site.add_host(21), 11)
    node = site.form(tunnel.service(gateway=True, endpoint=f"vpn.example.org:{PORT}"))

    def codes() -> set[str]:
        return {each["code"] for each in node.status()["remarks"]}

    peer = ("--public-key", laptop.keys.public, "--allowed-ips", laptop.address())
    said = node.cli("tunnel", "add", "laptop", *peer).stderr
    laptop.connect(OFFICE, endpoint=node.ip)
    until(lambda: reaches(laptop.host), "the laptop reaches the hub")
    assert not reaches(laptop.host, OFFICE, seconds=1)
    assert "nefia tunnel access allow staff NETWORK" in " ".join(said.split())
    until(lambda: "access_nothing_behind_gateway" in codes(), "status names it")
    assert node.cli("cluster", "status", "--check").returncode

    node.ok("tunnel", "access", "allow", "staff", OFFICE, "--service", "wg0")
    until(lambda: reaches(laptop.host, OFFICE), "the rule opens the office")
    until(lambda: "access_nothing_behind_gateway" not in codes(), "the warning ends")


def test_a_leavers_copy_of_a_file_stays_dead_when_the_laptop_is_handed_on(hub):
    hub.connect(hub.add("laptop"))
    for command in ("add Lea", "assign Lea laptop --keep-key", "suspend Lea", "unassign laptop"):
        hub.run(f"person {command}")

    assert hub.node.host.run("wg", "show", "wg0", "peers").startswith("NEED/KEY")
    assert not hub.opens(OFFICE)


def test_a_leaver_loses_the_device_that_was_added_with_their_address(hub):
    hub.run("person add fred@example.com")
    hub.connect(hub.add("laptop", "--owner fred@example.com"))

    removal = hub.node.cli("person", "remove", "fred@example.com")

    assert not hub.opens(OFFICE)
    assert removal.returncode == 0


def test_a_router_with_a_leavers_surname_connects_again(hub):
    router = hub.add("york-router")
    hub.run("tunnel disable york-router")
    hub.run("person add York")
    hub.run("person remove York")

    hub.run("tunnel enable york-router")

    hub.connect(router)


def test_a_leavers_namesake_keeps_their_device(hub):
    laptop = hub.add("laptop", "--owner York")
    hub.run("person add York --namesake")
    [leaver] = [it["id"] for it in hub.node.call("person_list")["people"] if it["devices"]]
    [namesake] = [it["id"] for it in hub.node.call("person_list")["people"] if not it["devices"]]
    phone = hub.add("phone", f"--person {namesake}")
    hub.connect(laptop)

    hub.run(f"person remove {leaver}")

    assert not hub.opens(OFFICE)
    hub.laptop.run("wg-quick", "down", str(laptop))
    hub.connect(phone)


def test_a_last_day_passes_while_the_hub_is_off(hub):
    def tills_end() -> datetime:
        till = hub.node.call("tunnel_show", name="till")["peer"]
        return datetime.fromisoformat(till["expires_at"])

    hub.add("till", "--expires 30d")
    hub.connect(hub.add("laptop"))
    hub.run("person add Gina")
    hub.run("person assign Gina laptop --keep-key")
    before = tills_end()
    hub.run(f"person set Gina --expires {OUTAGE_SECONDS}s")

    hub.node.kill()
    time.sleep(OUTAGE_SECONDS)
    hub.node.start()
    hub.site.serving()

    assert abs(tills_end() - before) < timedelta(seconds=OUTAGE_SECONDS / 2)
    assert not hub.opens(OFFICE)
    hub.run("person set Gina --expires 1d")
    until(lambda: hub.opens(OFFICE), "her file works again")


def test_yesterdays_policy_file_does_not_reopen_payroll(hub):
    hub.connect(hub.add("laptop"))
    hub.run("tunnel access name payroll 192.0.2.99")
    hub.run("tunnel access allow staff 192.0.2.0/24 --except payroll")
    yesterday = hub.directory / "access.yaml"
    yesterday.write_text(hub.run("tunnel access export"))
    hub.run(f"tunnel access name payroll {STORAGE}")

    refused = hub.node.cli("tunnel", "access", "apply", str(yesterday))
    assert refused.returncode
    assert not hub.opens(STORAGE)

    hub.run(f"tunnel access apply {yesterday} --overwrite")
    until(lambda: hub.opens(STORAGE), "the file is in force")


def test_a_contractors_second_device_has_her_group_and_not_the_default(hub):
    hub.connect(hub.add("phone"))
    hub.run(f"tunnel access allow contractors {STORAGE}")
    hub.add("laptop", "--group contractors")
    for command in ("add Gina", "assign Gina laptop --keep-key", "assign Gina phone --keep-key"):
        hub.run(f"person {command}")

    until(lambda: hub.opens(STORAGE), "the phone has her group")
    assert not hub.opens(OFFICE)


def test_a_node_that_cannot_close_the_members_ports_is_unfit_and_runs_on(site):
    [node] = site.machines
    tunnel = Tunnel(site.directory)
    laptop = tunnel.add_laptop(site.add_host(21))
    laptop.connect(endpoint=node.ip)
    # No other process may touch a table that has an owner.
    nft = node.host.start("nft", "--interactive")
    print("add table inet nefia_access_probe { flags owner; }", file=nft.stdin, flush=True)
    until(lambda: node.host.run("nft", "list", "tables"), "the table is taken")
    site.configure(services=[tunnel.service()])
    site.cluster.form()

    told = "nftables refuses to close the members' ports"
    until(lambda: told in node.cli("cluster", "why").stdout, "the node is unfit")
    until(lambda: reaches(laptop.host), "its tunnel runs all the same")

    nft.communicate()
    until(lambda: told not in node.cli("cluster", "why").stdout, "the node is fit again")
