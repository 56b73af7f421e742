"""A network's addresses, and the cable that connects one host to its switch."""

from attrs import frozen

from tests.lab.hosts import Host, Switch

MACHINE_PORTS = "machine"
"""The names of the ports of a site's machines begin with this. Those of other hosts do not."""
MACHINE_MACS = "02:00:00:"
"""The MAC addresses of a site's machines begin with this."""


@frozen
class Network:
    """An address is one of these texts, followed by a host's number."""

    ipv4: str
    ipv6: str = ""
    first_machine: int = 1
    """The number of node-1."""

    def addresses(self, number: int) -> tuple[str, ...]:
        """Return a host's addresses, with their prefix lengths."""
        ipv4 = f"{self.ipv4}{number}/24"
        return (ipv4, f"{self.ipv6}{number}/64") if self.ipv6 else (ipv4,)


OFFICE = Network("192.0.2.")
DUAL_STACK = Network("192.0.2.", "2001:db8::")
BACKBONE = Network("10.231.7.")
VIRTUAL_IP = "192.0.2.10"
VIRTUAL_IPV6 = "2001:db8::10"


@frozen
class Cable:
    """A machine's link to a switch. Its port and addresses are the same after each boot."""

    switch: Switch
    port: str
    interface: str
    mac: str
    addresses: tuple[str, ...]

    @property
    def ip(self) -> str:
        return self.addresses[0].partition("/")[0]

    def lay(self, host: Host) -> None:
        peer = f"peer name {self.interface} address {self.mac} netns {host.pid}"
        self.switch.shell(f"ip link add {self.port} master switch up type veth {peer}")
        assignments = [f"ip address add {each} dev {self.interface}" for each in self.addresses]
        host.shell(*assignments, f"ip link set {self.interface} up")

    def remove(self) -> None:
        self.switch.run("ip", "link", "delete", self.port, check=False)  # A test may have done so.

    def pull(self) -> None:
        """The machine's interface loses its carrier."""
        self.switch.set_port(self.port, "down")

    def plug(self) -> None:
        self.switch.set_port(self.port, "up")
