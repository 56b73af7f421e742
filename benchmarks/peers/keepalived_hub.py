"""Machines that run keepalived, conntrackd and wg-quick in nefia's place."""

import signal
from ipaddress import ip_interface
from pathlib import Path

from nefia.services.conntrack.conntrackd import CONFIGURATION, SyncLink, configuration
from tests.lab.gateways import CONNTRACKD, await_conntrackd, run_conntrackd
from tests.lab.machines.base import Machine
from tests.lab.machines.namespace import NamespaceMachine
from tests.lab.moves import Moves
from tests.lab.observer import Check
from tests.lab.tunnels import IPV4, IPV6
from tests.waiting import at_leisure

KEEPALIVED = """
global_defs {{
    script_user root
}}
track_file away {{
    file /run/away
    init_file 0 overwrite
}}
vrrp_instance hub {{
    state BACKUP
    nopreempt
    interface {interface}
    virtual_router_id 51
    priority {priority}
    advert_int 1
    virtual_ipaddress {{
        {first}
    }}
    virtual_ipaddress_excluded {{
        {second}
    }}
    track_file {{
        away weight 0
    }}
    notify_master "/bin/sh {master}"
    notify_backup "/bin/sh {backup}"
    notify_stop "/bin/sh {backup}"
    notify_fault "/bin/sh {backup}"
}}
"""
NAT = f"""table inet hub {{ chain out {{ type nat hook postrouting priority srcnat
    iifname wg0 oifname eth0 snat ip to {IPV4.virtual_ip}
    iifname wg0 oifname eth0 snat ip6 to {IPV6.virtual_ip}
}}; }}"""
FORWARDING = ("net.ipv4.ip_forward=1", "net.ipv6.conf.all.forwarding=1")


class KeepalivedMachine(NamespaceMachine):
    """At a kill, keepalived's VRRP process notices and resigns, much as nefia's guard does."""

    def program(self) -> list[str]:
        return ["keepalived", "--dont-fork", "--log-console", "--vrrp", "-f", str(self.config)]

    def start(self) -> None:
        self.host.signal_all(signal.SIGKILL, "keepalived")
        self.run("rm", "-f", "/run/keepalived.pid", "/run/vrrp.pid", str(self.log))
        super().start()
        at_leisure(lambda: "BACKUP STATE" in self.log_text, "keepalived runs")

    def runs_services(self) -> bool:
        return (self.root / "run/serving").exists()


def prepare_hub(machine: Machine) -> None:
    """It translates to the virtual IPs, as nefia's hub does."""
    machine.host.run("sysctl", "-qw", *FORWARDING, "net.netfilter.nf_conntrack_events=1")
    machine.host.run("nft", NAT)
    run_conntrackd(machine)


class Keepalived(Moves):
    """It has nefia's configuration of conntrackd, and the commands of its primary-backup.sh."""

    def start(self, first: str, second: str, tunnel_file: Path | None) -> None:
        """The two virtual IPs have the form `192.0.2.10/24 dev eth0`."""
        site = self.site
        site.observer.waive(Check.TWO_OWNERS, because="keepalived does not promise a single owner")
        master = [" ".join([*CONNTRACKD, option]) for option in ("-c", "-f", "-R", "-B")]
        backup = [" ".join([*CONNTRACKD, option]) for option in ("-t", "-n")]
        if tunnel_file:
            master.append(f"wg-quick up {tunnel_file}")
            backup.append(f"wg-quick down {tunnel_file}")
        scripts = {name: site.directory / name for name in ("master", "backup")}
        scripts["master"].write_text("\n".join([*master, "touch /run/serving"]))
        scripts["backup"].write_text("\n".join(["rm -f /run/serving", *backup]))
        site.at_boot(lambda machine: _configure_conntrackd(machine, first, second))
        for number, machine in enumerate(site.machines):
            own = {"priority": 250 - 10 * number, "interface": machine.cables[-1].interface}
            machine.config.write_text(
                KEEPALIVED.format(first=first, second=second, **own, **scripts)
            )
            machine.start()
        self.settle()

    def settle(self) -> None:
        await_conntrackd(self.site)
        at_leisure(lambda: sum(it.runs_services() for it in self.site.machines) == 1, "one serves")

    def switch_over(self, to: Machine | None = None) -> Machine:
        """A tracked file puts the other two machines into the state FAULT, the active one last."""
        machines = self.in_turn()
        to = to or machines[0]
        away = [each.root / "run/away" for each in machines if each is not to]
        for each in away:
            each.write_text("1\n")
        at_leisure(to.runs_services, "the addresses have moved")
        for each in away:
            each.write_text("0\n")
        return to


def _configure_conntrackd(machine: Machine, *virtual_ips: str) -> None:
    own = [address for cable in machine.cables for address in cable.addresses]
    ignored = [each.partition("/")[0] for each in (*own, *virtual_ips)]
    cable = machine.cables[-1]
    link = SyncLink("keepalived", cable.interface, 0, ip_interface(cable.ip))
    file = Path(f"/proc/{machine.host.pid}/root{CONFIGURATION}")
    file.parent.mkdir()
    file.write_text(configuration(link, ignored))
