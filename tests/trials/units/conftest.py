from collections.abc import Iterator
from functools import partial
from pathlib import Path

import pytest

from tests.lab.machines.images import scratch, with_packages
from tests.lab.machines.nspawn import nspawn
from tests.lab.network import DUAL_STACK, VIRTUAL_IP
from tests.lab.observer import Check
from tests.lab.procedures import YAML, add_peers, own_config
from tests.lab.site import Site
from tests.lab.tunnels import PORT, new_pair, write_tunnel
from tests.trials.units.services import FILES, SERVICES, is_active
from tests.waiting import at_leisure

INSTALL = """set -e
printf '#!/bin/sh\\nexit 101' > /usr/sbin/policy-rc.d && chmod +x /usr/sbin/policy-rc.d
apt-get install --yes --no-install-recommends nginx-light
rm /usr/sbin/policy-rc.d /usr/bin/kill
"""
"""The policy keeps nginx from starting outside a machine. A small system has no program `kill`."""


def write_tunnels(site: Site) -> Path:
    """Return the client's file.

    The tunnel uses the machines' own addresses, so no virtual IP's lease silences it.
    """
    hub = new_pair()
    client = new_pair()
    for machine in site.machines:
        write_tunnel(
            machine.root / "etc/wireguard",
            {"PrivateKey": hub.private, "ListenPort": PORT, "Address": "10.77.0.1/24"},
            {"PublicKey": client.public, "AllowedIPs": "10.77.0.11", "Endpoint": "192.0.2.100:1"},
        )
    return write_tunnel(
        site.directory / "client",
        {"PrivateKey": client.private, "ListenPort": 1, "Address": "10.77.0.11/24"},
        {"PublicKey": hub.public, "AllowedIPs": "10.77.0.1"},
    )


@pytest.fixture(scope="module")
def site(debian, image, timeouts) -> Iterator[Site]:
    with_nginx = Path(f"{with_packages(debian, 'nginx', INSTALL)}:{image}")
    with scratch() as directory, Site(directory, nspawn(with_nginx), network=DUAL_STACK) as site:
        host = site.add_host(100)
        host.run("wg-quick", "up", str(write_tunnels(site)))
        for machine in site.machines:
            at_leisure(partial(is_active, machine, "nginx"), "Debian has started nginx")
            for path, text in FILES.items():
                machine.write(path, text)
            machine.write(YAML, own_config(machine, timeouts) + SERVICES)
        site.machines[0].type("nefia cluster init")
        for machine in site.machines:
            machine.type("systemctl enable --now nefia")
        add_peers(site)
        site.add_client(VIRTUAL_IP, on=host)
        site.observer.waive(Check.WRONG_DOWNTIME, because="the client uses one of six services")
        yield site


@pytest.fixture(scope="module")
def client(site: Site):
    return site.observer.clients[0]
