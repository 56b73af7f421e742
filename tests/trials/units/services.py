"""Virtual IPs, a tunnel, three units and a command. Their cgroups tell where they run."""

from contextlib import suppress

from nefia.linux import cgroups
from tests.lab.machines.nspawn import NspawnMachine
from tests.lab.procedures import status_of
from tests.lab.site import Site
from tests.manual.pages import blocks
from tests.waiting import at_leisure

NGINX = next(each.text for each in blocks("docs/guides/systemd-units.md") if each.kind == "yaml")
OTHERS = r"""
  - {name: ip, kind: address, addresses: [192.0.2.10/24, "2001:db8::10/64"]}
  - {name: wg0, kind: wireguard, config: /etc/wireguard/wg0.conf}
  - name: stubborn
    kind: systemd
    accept_local_data: []
    unit: stubborn@a\x2db
    env: {PATH: "/opt/none", OWN: 'a "b" $c \d'}
  - {name: echo, kind: systemd, accept_local_data: [], unit: echo}
  - name: hidden
    kind: command
    run: [sh, -c, "trap '' TERM; setsid -f env -i sleep infinity; exec sleep infinity"]
    stop_timeout: 200ms
"""
SERVICES = NGINX + OTHERS
STUBBORN = r"stubborn@a\x2db.service"
FILES = {
    # It ignores SIGTERM, asks to be restarted, and has systemd leave its other processes alone.
    "etc/systemd/system/stubborn@.service": """[Service]
ExecStart=sh -c 'PATH=/usr/bin; env > /run/stubborn.env; \\
  trap "" TERM; setsid -f sleep infinity; sleep infinity'
ExecStop=sh -c 'PATH=/usr/bin; sleep 0.6; touch /run/stopped-gracefully; kill -9 $MAINPID'
Restart=always
KillMode=process
""",
    "etc/systemd/system/echo.service": "[Service]\nExecStart=sleep infinity\n",
    "etc/systemd/system/echo.socket": "[Socket]\nListenStream=7\n",
}
CGROUPS = {
    "nginx": "nginx.service",
    "stubborn": "system-stubborn.slice/stubborn@*",
    "hidden": "nefia-guard.service/nefia-*/hidden-*",
}
"""The cgroup of each service's processes, below system.slice."""


def runs(machine: NspawnMachine, service: str) -> bool:
    with suppress(OSError):  # A cgroup has gone while it was listed.
        return any(map(cgroups.is_populated, machine.system_slice.glob(CGROUPS[service])))
    return False


def is_active(machine: NspawnMachine, unit: str) -> bool:
    return machine.run("systemctl", "is-active", unit, check=False).returncode == 0


def running(site: Site, service: str) -> list[NspawnMachine]:
    """Check twice, because one pass could see a service both before and after its move."""
    first = [machine for machine in site.machines if runs(machine, service)]
    return [machine for machine in first if runs(machine, service)]


def settled(site: Site) -> tuple[NspawnMachine, NspawnMachine]:
    """Return the leader and a follower, once only the leader runs services.

    Unlike `Site.settle`, this does not wait for the minutes in which a failed node is suspect.
    """

    def could_lead(machine: NspawnMachine) -> bool:
        status = status_of(machine)
        return status.get("healthy") and status["evidence"]["fitness"]["fitness"] != "unfit"

    def runs_alone(machine: NspawnMachine) -> bool:
        return machine.runs_services() and all(running(site, it) == [machine] for it in CGROUPS)

    def find() -> list[NspawnMachine]:
        return [*filter(runs_alone, site.machines)] if all(map(could_lead, site.machines)) else []

    [leader] = at_leisure(find, "one node runs all services", 120)
    return leader, site.others(leader)[0]
