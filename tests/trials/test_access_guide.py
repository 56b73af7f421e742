"""Follows docs/guides/access-rules.md on a hub from `nefia setup`, with a laptop's real packets."""

import shutil

from tests.lab.first_hub import preset_timeouts
from tests.lab.procedures import VIRTUAL_IP
from tests.lab.site import Site
from tests.lab.tcp import connects, listen
from tests.lab.tunnels import reaches
from tests.manual.pages import blocks, commands
from tests.services.reactor.certificates import certified
from tests.waiting import at_leisure

OFFICE = "10.1.0.0/24"
WIKI = "10.1.0.30"
PAYROLL = "10.1.0.20"


def test_an_exception_closes_payroll(debian_site: Site, timeouts):
    site = debian_site
    site.add_router()
    laptop = site.add_host(21)
    servers = site.add_host(100)
    servers.shell(*(f"ip address add {each} dev lo" for each in (WIKI, PAYROLL)))
    listen(servers, 443)
    hub = site.add_machine()
    hub.type(f"ip route add {OFFICE} via 10.99.0.100")

    preset_timeouts(hub, timeouts)
    files = certified(site.directory / "portal", VIRTUAL_IP)
    (directory := hub.root / "etc/nefia").mkdir(exist_ok=True)
    shutil.copy(files.cert, directory / "portal-cert.pem")
    shutil.copy(files.key, directory / "portal-key.pem")
    own = "--cert /etc/nefia/portal-cert.pem --key /etc/nefia/portal-key.pem"
    hub.type(f"nefia setup --virtual-ip {VIRTUAL_IP} --name {VIRTUAL_IP} --route {OFFICE} {own}")
    hub.type("nefia tunnel add laptop --group staff --output /root/laptop.conf")
    laptop.run("wg-quick", "up", shutil.copy(hub.root / "root/laptop.conf", site.directory))

    def reached() -> list[str]:
        return [each for each in (WIKI, PAYROLL) if connects(laptop, each, port=443)]

    at_leisure(lambda: reached() == [WIKI, PAYROLL], "setup's rule opens the whole office")
    hub.type(f"nefia tunnel access allow staff any --except {PAYROLL}")
    assert PAYROLL not in reached()
    at_leisure(lambda: reached() == [WIKI], "the rest of the office stays open")

    for later in ("any", "10.0.0.0/8", "any --port 443/tcp"):
        hub.type(f"nefia tunnel access allow staff {later} --except 10.1.0.99")
        assert PAYROLL not in reached(), later
    hub.type("nefia tunnel access revoke staff 10.0.0.0/8")
    hub.type("nefia tunnel access revoke staff --port 443/tcp")

    hub.type(f"nefia tunnel access allow staff any {OFFICE} --reset-exceptions")
    at_leisure(lambda: reached() == [WIKI, PAYROLL], "payroll is open again")
    [example] = [each for each in blocks("docs/guides/access-rules.md") if each.kind == "sh"]
    for command, _ in commands(example):
        hub.type(command)
    assert PAYROLL not in reached()
    at_leisure(lambda: reached() == [WIKI], "staff reach the office, but not payroll")

    hub.type("nefia tunnel set laptop --group finance")
    at_leisure(lambda: reached() == [WIKI, PAYROLL], "finance reaches payroll's application")
    assert not reaches(laptop, PAYROLL, seconds=2)

    refusal = hub.type(f"nefia tunnel access allow finance office --except {WIKI}", fails=True)
    assert "finance includes staff" in " ".join(refusal.split())
    at_leisure(lambda: reached() == [WIKI, PAYROLL], "nothing has changed")
