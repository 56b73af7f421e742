"""From `nefia setup` to a laptop that finds its way by names, installed and under Docker."""

import re
from functools import partial
from pathlib import Path

from tests import ROOT
from tests.lab import faults
from tests.lab.company import NAME, SERVER
from tests.lab.dns import INTRANET, NameServer, dig, needs_dns, resolvers_on
from tests.lab.first_hub import DIALOGUE, preset_timeouts
from tests.lab.hosts import Host
from tests.lab.machines.base import Machine
from tests.lab.machines.docker import DockerMachine
from tests.lab.machines.images import with_packages
from tests.lab.machines.nspawn import nspawn
from tests.lab.procedures import MANUAL, VIRTUAL_IP
from tests.lab.site import Site
from tests.lab.tunnels import reaches
from tests.trials import busy_hosts, containers, docker_hub, good_guest
from tests.waiting import at_leisure

pytestmark = needs_dns

PAGE = "docs/guides/dns.md"
MOVED = "10.99.0.111"


def files_of(debian: str, package: str) -> Path:
    """Return a layer with a package's files. Installing it would hide other layers' accounts."""
    unpack = f"dpkg-deb --fsys-tarfile {package}_*.deb | tar -xC / --keep-directory-symlink"
    return with_packages(debian, package, f"cd /var/tmp && apt-get download {package} && {unpack}")


def give_resolvconf(laptop: Host, debian: str) -> None:
    """wg-quick sets the system's name server with it, in an /etc of the laptop's own."""
    laptop.shell(
        "mkdir /run/etc /run/work",
        "cp /etc/hosts /run/etc/hosts",
        "echo nameserver 127.0.0.1 >/run/etc/resolv.conf",
        "mount -t overlay -o lowerdir=/etc,upperdir=/run/etc,workdir=/run/work overlay /etc",
        f"mount -t overlay -o lowerdir={files_of(debian, 'openresolv')}/usr:/usr overlay /usr",
    )


def await_by_name(laptop: Host, name: str) -> None:
    at_leisure(lambda: reaches(laptop, name, 2), f"the laptop reaches {name}")


def connect(site: Site, node: Machine, name: str, device: Host) -> None:
    """Add a device in the office, which leaves its system's name server alone."""
    file = site.directory / f"{name}.conf"
    file.touch(0o600)
    file.write_text(
        node.cli("tunnel", "add", name, "--dns=", "--route=").stdout.replace(NAME, VIRTUAL_IP)
    )
    device.run("wg-quick", "up", str(file))


def use_names(site: Site, laptop: Host, server: str) -> None:
    """The laptop reaches a server and another device by name, and the upstream changes."""
    standby = site.others(site.healthy())[0]
    connect(site, standby, "phone", site.add_host(70))
    await_by_name(laptop, INTRANET)
    await_by_name(laptop, "phone.vpn.internal")

    for number, address in ((54, MOVED), (55, server)):
        standby.ok("tunnel", "dns", "on", "--upstream", NameServer(site, number, address).ip)
        assert laptop.run("getent", "ahostsv4", INTRANET).split()[0] == address
    assert standby.json("tunnel", "list", "--outdated")["peers"] == []


def await_one_resolver(site: Site, laptop: Host) -> None:
    def is_on_leader_alone() -> bool:
        return [it for it in site.machines for _ in resolvers_on(it.host)] == [site.leader()]

    await_by_name(laptop, INTRANET)
    at_leisure(is_on_leader_alone, "only the leader runs the hub's dnsmasq")


def restore_accounts(machine: Machine) -> None:
    """Docker's layer hides them."""
    machine.type("/var/lib/dpkg/info/nefia.postinst configure")
    machine.type("id dnsmasq || useradd --system dnsmasq")


def start_own_resolvers(machine: Machine) -> None:
    restore_accounts(machine)
    machine.type("systemd-sysusers && systemctl reload dbus && systemctl start systemd-resolved")
    machine.type("ln -sf /run/systemd/resolve/stub-resolv.conf /etc/resolv.conf")
    own = (
        f"bind-interfaces\nlisten-address={machine.ip}\nno-resolv\nhost-record=own.test,10.1.1.1\n"
    )
    (machine.root / "etc/dnsmasq.conf").write_text(own)
    machine.type("systemd-run --unit=own-dnsmasq dnsmasq --keep-in-foreground")
    at_leisure(lambda: dig(machine.host, "own.test", at=machine.ip), "its own dnsmasq answers")


def own_resolvers(machine: Machine) -> str:
    assert dig(machine.host, "own.test", at=machine.ip) == ["10.1.1.1"]
    assert dig(machine.host, "localhost", at="127.0.0.53") == ["127.0.0.1"]
    state = (
        "systemctl show -p MainPID own-dnsmasq systemd-resolved; cat /run/systemd/resolve/*.conf"
    )
    return machine.run("sh", "-ec", state).stdout


def test_installed_it_leaves_the_hosts_own_resolvers_alone(debian, disks, monkeypatch):
    image = f"{files_of(debian, 'systemd-resolved')}:{good_guest.image_with_docker(debian, disks)}"
    with Site(disks, nspawn(Path(image)), count=0, network=MANUAL) as site:
        hub = good_guest.GuestHub(site)
        give_resolvconf(hub.laptop, debian)
        upstream = NameServer(site, 53, busy_hosts.SERVER)
        for machine in site.machines:
            start_own_resolvers(machine)
            hub.around.record(machine)
        before = [*map(own_resolvers, site.machines)]
        monkeypatch.setattr(good_guest, "SETUP", f"{good_guest.SETUP} --dns-upstream {upstream.ip}")

        hub.set_up()
        use_names(site, hub.laptop, busy_hosts.SERVER)
        hub.fail_over()
        await_one_resolver(site, hub.laptop)
        assert [*map(own_resolvers, site.machines)] == before
        hub.remove()

        assert [*map(own_resolvers, site.machines)] == before
        assert not any(resolvers_on(each.host) for each in site.machines)


def test_under_docker_setup_offers_it(debian, timeouts):
    with docker_hub.built() as image, containers.company_of(DockerMachine) as company:
        site = company.site
        give_resolvconf(company.laptop, debian)
        upstream = NameServer(site, 53, SERVER)
        around = docker_hub.start_on_busy_hosts(site, image)

        dialogue = re.sub(r"(?m)^The name servers .*", rf"\g<0> {upstream.ip}", DIALOGUE)
        containers.set_up_hub(company, timeouts, dialogue)
        use_names(site, company.laptop, SERVER)
        around.check("a change of the upstream")

        leader = containers.settled(company)
        [old] = resolvers_on(leader.host)
        with faults.kill_guard(leader):
            at_leisure(lambda: old not in resolvers_on(leader.host), "dnsmasq ends with its guard")
        await_one_resolver(site, company.laptop)
        containers.kill(company, containers.settled(company))
        await_one_resolver(site, company.laptop)


def test_each_firewall_is_named_until_it_has_the_pages_rule(debian, disks, timeouts):
    def rule_for(firewall: str) -> str:
        [row] = re.findall(rf"(?m)^\| {firewall} \|.*", (ROOT / PAGE).read_text())
        return " && ".join(re.findall("`(.*?)`", row))

    def is_named() -> bool:
        return "the firewall of node-1 seems to drop" in machine.type("nefia tunnel dns on")

    nftables = "type filter hook input priority 0; iifname != wg0 accept; reject;"
    firewalls = (
        ("ufw allow 51820/udp && ufw --force enable", rule_for("ufw"), "ufw disable"),
        (
            "firewall-offline-cmd --add-port=51820/udp && systemctl start firewalld",
            rule_for("firewalld"),
            "systemctl stop firewalld",
        ),
        (
            f"nft 'table inet own {{ chain input {{ {nftables} }}; }}'",
            f"nft 'insert rule inet own input {rule_for('nftables')}'",
            "nft delete table inet own",
        ),
    )
    image = good_guest.image_with_docker(debian, disks)
    with Site(disks, nspawn(image), count=1, network=MANUAL) as site:
        [machine] = site.machines
        laptop = site.add_host(100)
        restore_accounts(machine)
        preset_timeouts(machine, timeouts)
        machine.type(good_guest.CERTIFICATE)
        machine.type(f"{good_guest.SETUP} --dns-upstream {NameServer(site, 53, SERVER).ip}")
        connect(site, machine, "laptop", laptop)

        for enable, rule, disable in firewalls:
            machine.type(enable)
            at_leisure(lambda: dig(laptop, INTRANET) is None, "the firewall drops the queries")
            at_leisure(is_named, "nefia names the firewall")
            if "firewalld" in enable:  # nefia's own reload would leave a new rule off, and warn.
                zone = "firewall-cmd --get-zone-of-interface=wg0"
                at_leisure(partial(machine.succeeds, zone), "nefia has defined its zone")
            machine.type(rule)
            at_leisure(lambda: dig(laptop, INTRANET), "the rule admits them")
            assert dig(laptop, "+tcp", INTRANET) == [SERVER]
            assert not is_named()
            machine.type(disable)
