"""Makes a site of Debian machines the hub of docs/guides/wireguard.md, with one remote host."""

from __future__ import annotations

from pathlib import Path

from tests.lab.machines.nspawn import NspawnMachine
from tests.lab.procedures import VIRTUAL_IP, YAML, first_config, form_cluster
from tests.lab.site import Site
from tests.lab.tunnels import HUB_IN_TUNNEL, PORT, new_pair, reaches, write_tunnel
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
        site.add(on_one_host(site.machines, VIRTUAL_IP))

    def form(
        self, raft: dict[str, str], services: str = SERVICES, *, count: int = 3
    ) -> list[NspawnMachine]:
        """Boot machines until there are `count`, and return them as a healthy hub."""
        for _ in range(len(self.site.machines), count):
            self.site.add_machine()
        file = self.configure(raft, services)
        form_cluster(*self.site.machines)
        self.connect(file)
        self.site.healthy()
        return self.site.powered

    def configure(self, raft: dict[str, str], services: str = SERVICES) -> Path:
        """Write the first machine's nefia.yaml and tunnel, and return the remote host's file."""
        first = self.site.machines[0]
        first.write(YAML, first_config(raft) + services)
        ours = new_pair()
        theirs = new_pair()
        write_tunnel(
            first.root / "etc/wireguard",
            {"PrivateKey": ours.private, "ListenPort": PORT, "Address": f"{HUB_IN_TUNNEL}/24"},
            {"PublicKey": theirs.public, "AllowedIPs": "10.77.0.11/32"},
        )
        return write_tunnel(
            self.site.directory / "remote",
            {"PrivateKey": theirs.private, "Address": "10.77.0.11/24"},
            {
                "PublicKey": ours.public,
                "AllowedIPs": "10.77.0.0/24",
                "Endpoint": f"{VIRTUAL_IP}:{PORT}",
                "PersistentKeepalive": "25",
            },
        )

    def connect(self, file: Path) -> None:
        """Bring this tunnel up on the remote host, which then is the site's `client`."""
        self.remote.run("wg-quick", "up", str(file))
        self.client = self.site.add_client(HUB_IN_TUNNEL, on=self.remote)

    def answers(self, address: str = HUB_IN_TUNNEL) -> bool:
        return reaches(self.remote, address, seconds=1)
