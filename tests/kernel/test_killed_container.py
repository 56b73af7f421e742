"""On the kernel's WireGuard, a tunnel's link outlives the container that has made it.

The node has a PID namespace and a /run of its own, which end together as a container's do. It is
the only node, to spare the emulated machine. tests/trials/test_podman.py has the failovers.
"""

import shlex
import shutil
import socket

from tests.kernel.unit_machine import needs_guest
from tests.lab.conversations import bound_socket
from tests.lab.machines.namespace import NamespaceMachine
from tests.lab.network import DUAL_STACK
from tests.lab.office_hub import OfficeHub
from tests.lab.site import Site
from tests.lab.tunnels import IPV4, PORT
from tests.lab.virtual_ip_watch import has_address
from tests.waiting import at_leisure

pytestmark = needs_guest

CONTAINER = ("unshare", "--pid", "--mount-proc", "--kill-child", "sh", "-ec")
LEASE_TABLES = ("inet nefia_wg0", f"inet nefia_ip_{IPV4.virtual_ip}")
"""The tunnel sends from the virtual IP, so either lease can silence it."""
COUNTER = f"""table inet sent {{ chain out {{ type filter hook postrouting priority 1000
    oifname eth0 udp sport {PORT} counter
}}; }}"""


class Contained(NamespaceMachine):
    def program(self):
        daemon = f"NEFIA_CONTAINER=1 exec {shlex.join(super().program())}"
        return [*CONTAINER, f"mount -t tmpfs -o mode=755 tmpfs /run; {daemon}"]


def has_link(host):
    return "wg0" in host.run("ip", "link", "show", "type", "wireguard")


def has_lease(host):
    return any("elements" in host.run("nft", f"list set {it} lease") for it in LEASE_TABLES)


def tables_of_tenure(host):
    """Return nefia's tables, except those that a standby has too."""
    tables = host.run("nft", "list", "tables").splitlines()
    lasting = ("nefia_connections", "nefia_isolation")
    return [each for each in tables if "nefia" in each and not any(it in each for it in lasting)]


def calls(host, laptop):
    """Give the link something to send, and return whether any packet has left the host."""
    with bound_socket(host, "0.0.0.0", socket.SOCK_DGRAM) as sender:
        sender.sendto(b"?", (laptop.address(), 9))
    return "packets 0 " not in host.run("nft", "list", "table", "inet", "sent")


def test_the_link_stays_silent_until_the_next_container_removes_it(workdir):
    with Site(workdir, Contained, count=1, network=DUAL_STACK) as site:
        hub = OfficeHub(site).form()
        [node] = site.machines
        host = node.host

        node.kill()
        at_leisure(lambda: host.processes() == [host.pid], "the container has ended")
        at_leisure(lambda: not has_lease(host), "the lease has ended")
        assert has_link(host)
        host.run("nft", COUNTER)
        assert not hub.laptops[0].reaches(hub.server)
        assert not any(calls(host, hub.laptops[0]) for _ in range(3))

        # Only the ended leases keep the link silent.
        for table in LEASE_TABLES:
            host.run("nft", f"add element {table} lease {{ 0 timeout 5m }}")
        at_leisure(lambda: calls(host, hub.laptops[0]), "the link sends")
        for table in LEASE_TABLES:
            host.run("nft", f"flush set {table} lease")

        # Without its Raft data the node cannot lead, so it starts nothing, like a follower.
        assert tables_of_tenure(host)
        shutil.rmtree(node.state_dir / "cluster")
        node.start()
        at_leisure(lambda: not tables_of_tenure(host), "the tables are gone")
        at_leisure(lambda: not has_link(host), "the link is gone")
        assert not has_address(host, IPV4.virtual_ip)
