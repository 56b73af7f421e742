"""The hubs of `tests.end_to_end.office`, run by keepalived, conntrackd and wg-quick."""

from __future__ import annotations

import os
import signal
from contextlib import ExitStack
from ipaddress import ip_interface
from pathlib import Path

from nefia.services.conntrack.conntrackd import CONFIGURATION, DIRECTORY, SyncLink, configuration
from tests.end_to_end.gateways import CONNTRACKD, UNIT
from tests.end_to_end.office import FAMILIES, IPV4, IPV6, Office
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
    interface eth0
    virtual_router_id 51
    priority {priority}
    advert_int 1
    virtual_ipaddress {{
        {ipv4}/24
    }}
    virtual_ipaddress_excluded {{
        {ipv6}/64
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


class KeepalivedOffice(Office):
    """The scripts have the commands of conntrackd's primary-backup.sh, and start the tunnel.

    The hubs translate to the virtual IPs, as nefia's do.
    """

    def open(self, stack: ExitStack) -> None:
        super().open(stack)
        self._pids: dict[int, int] = {}
        for name, options, verb in (("master", "cfRB", "up"), ("backup", "tn", "down")):
            lines = [f"{' '.join(CONNTRACKD)} -{option}" for option in options]
            lines.append(f"wg-quick {verb} {self.hub_file}")
            (self.directory / name).write_text("\n".join(lines))
        for number in range(3):
            self.start(number)
        self.settle()

    def _path(self, number: int, path: Path | str) -> Path:
        return Path(f"/proc/{self.hosts[number].pid}/root{path}")

    def _boot(self, number: int) -> None:
        host = self.hosts[number]
        host.run("sysctl", "-qw", *FORWARDING, "net.netfilter.nf_conntrack_events=1")
        host.run("nft", NAT)
        own = [f"{each.office}{number + 1}" for each in FAMILIES]
        link = SyncLink("keepalived", "eth0", 0, ip_interface(own[0]))
        ignored = [*own, *(each.virtual_ip for each in FAMILIES)]
        self._path(number, DIRECTORY).mkdir()
        self._path(number, CONFIGURATION).write_text(configuration(link, ignored))
        host.keep("sh", "-c", UNIT)
        scripts = {name: self.directory / name for name in ("master", "backup")}
        text = KEEPALIVED.format(
            priority=250 - 10 * number, ipv4=IPV4.virtual_ip, ipv6=IPV6.virtual_ip, **scripts
        )
        self._path(number, "/run/keepalived.conf").write_text(text)

    def start(self, number: int) -> None:
        if not self._path(number, DIRECTORY).exists():
            self._boot(number)
        host, log = self.hosts[number], self.directory / f"keepalived-{number}.log"
        host.run("rm", "-f", "/run/keepalived.pid", "/run/vrrp.pid")
        argv = ("keepalived", "--dont-fork", "--log-console", "--vrrp", "-f")
        self._pids[number] = host.keep(*argv, "/run/keepalived.conf", output=log)
        at_leisure(lambda: "BACKUP STATE" in log.read_text(), "keepalived runs")

    def serves(self, number: int) -> bool:
        proc = Path(f"/proc/{self.hosts[number].pid}/net")
        try:
            local, links = (proc / "fib_trie").read_text(), (proc / "dev").read_text()
        except OSError:  # It has lost its power.
            return False
        return IPV4.virtual_ip in local.split() and "wg0:" in links

    def settle(self) -> None:
        for host in self.hosts:
            at_leisure(lambda h=host: h.run(*CONNTRACKD, "-s", check=False), "conntrackd runs")
        at_leisure(lambda: sum(map(self.serves, range(3))) == 1, "one hub serves")

    def kill(self, number: int) -> None:
        """keepalived's VRRP process notices and resigns, much as nefia's guard does."""
        os.kill(self._pids[number], signal.SIGKILL)

    def restart(self, number: int) -> None:
        os.kill(self._pids[number], signal.SIGTERM)
        pid_file = self._path(number, "/run/keepalived.pid")
        at_leisure(lambda: not pid_file.exists(), "keepalived has stopped")
        self.start(number)
        self.settle()

    def transfer(self, source: int, target: int) -> None:
        """A tracked file puts the other two hubs into the state FAULT."""
        away = [self._path(number, "/run/away") for number in (3 - source - target, source)]
        for each in away:
            each.write_text("1\n")
        at_leisure(lambda: self.serves(target), "the hub has moved")
        for each in away:
            each.write_text("0\n")
