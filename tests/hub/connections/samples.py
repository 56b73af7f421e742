"""Sample connections of a gateway."""

import socket
from ipaddress import ip_address, ip_interface

from nefia.config.tunnel.wg_quick import WireguardPeer
from nefia.hub.connections.connection import ESTABLISHED, Connection, Devices

VIRTUAL_IP, NODE, SERVER = "192.0.2.10", "192.0.2.1", "192.0.2.100"


def peers(**networks: str) -> dict[str, WireguardPeer]:
    return {
        key: WireguardPeer(public_key=key, name=key, allowed_ips=(ip_interface(network),))
        for key, network in networks.items()
    }


def devices(**networks: str) -> Devices:
    return Devices.of(peers(**networks))


DEVICES = devices(a="10.77.0.1/32", b="10.77.0.2/32", c="10.77.0.3/32")


def path(protocol: int, source: str, port: int, destination: str, destination_port: int) -> bytes:
    ips = ip_address(source).packed + ip_address(destination).packed
    return bytes([protocol]) + ips + port.to_bytes(2) + destination_port.to_bytes(2)


def tcp(device: int, port: int, state: int = ESTABLISHED, source: str = VIRTUAL_IP) -> Connection:
    original = path(socket.IPPROTO_TCP, f"10.77.0.{device}", port, SERVER, 22)
    return Connection(original, path(socket.IPPROTO_TCP, SERVER, 22, source, port), tcp_state=state)
