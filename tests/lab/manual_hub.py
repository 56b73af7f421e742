"""Makes a site of Debian machines the hub of docs/guides/wireguard.md, with one remote host."""

import shutil
from pathlib import Path

from tests.lab.hub import await_endpoints
from tests.lab.laptops import Tunnel
from tests.lab.machines.nspawn import NspawnMachine
from tests.lab.procedures import VIRTUAL_IP, YAML, first_config, form_cluster
from tests.lab.site import Site
from tests.lab.tunnels import HUB_IN_TUNNEL, reaches
from tests.lab.virtual_ip_watch import on_one_host
from tests.manual.pages import blocks

[SERVICES] = [
    block.text.replace("192.0.2.10", VIRTUAL_IP)
    for block in blocks("docs/guides/wireguard.md")
    if "hub-address" in block.text
]
TUNNEL = "etc/wireguard/wg0.conf"


class ManualHub:
    """No two machines may ever have the virtual IP at once, not even silently."""

    def __init__(self, site: Site) -> None:
        self.site = site
        self.remote = site.add_host(100)
        self._laptop = Tunnel(site.directory).add_laptop(self.remote)
        site.add(on_one_host(site.machines, VIRTUAL_IP))

    def form(
        self, raft: dict[str, str], services: str = SERVICES, *, count: int = 3
    ) -> list[NspawnMachine]:
        """Boot machines until there are `count`, and return them as a healthy hub."""
        for _ in range(len(self.site.machines), count):
            self.site.add_machine()
        self.configure(raft, services)
        form_cluster(*self.site.machines)
        self.connect()
        self.site.healthy()
        # A hub that does not know where the remote host is could not call it after a crash.
        await_endpoints(self.site, [self._laptop.keys.public])
        return self.site.powered

    def configure(self, raft: dict[str, str], services: str = SERVICES) -> None:
        """Write the first machine's nefia.yaml and tunnel."""
        first = self.site.machines[0]
        first.write(YAML, first_config(raft) + services)
        shutil.copy(self._laptop.tunnel.file, first.root / TUNNEL)

    def connect(self, file: Path | None = None) -> None:
        """Make the remote host the site's `client`, with its own tunnel or with this file."""
        if file:
            self.remote.run("wg-quick", "up", str(file))
        else:
            self._laptop.connect(endpoint=VIRTUAL_IP, keepalive=25)
        self.client = self.site.add_client(HUB_IN_TUNNEL, on=self.remote)

    def answers(self, address: str = HUB_IN_TUNNEL) -> bool:
        return reaches(self.remote, address, seconds=1)
