"""The sites whose failovers `regression` compares: a bare virtual IP, a small hub and a large one.

A hub is a gateway behind a virtual IP, and its client asks through the tunnel. Every peer has had a
handshake, so a new hub calls them all. All but the client have left, and must not delay it.
`takeover` has devices that answer.
"""

from functools import partial
from ipaddress import IPv4Address
from pathlib import Path

from benchmarks.virtual_ip import Nefia
from nefia.tls.tunnel_keys import new_preshared_key, new_private_key, public_key_of
from tests.lab.hosts import Host
from tests.lab.hub import await_endpoints
from tests.lab.laptops import Tunnel
from tests.lab.network import VIRTUAL_IP
from tests.lab.tunnels import HUB_IN_TUNNEL, PORT, write_tunnel
from tests.releases import RELEASES
from tests.waiting import until

RULES = ("staff any --default group:staff", "contractors 10.1.5.0/24 --port 22/tcp")
PEERS_AT_ONCE = 50
# wireguard-go deadlocks if its key changes while it reads the answer to a handshake. So the hub
# is removed before the next file sets its key.
SHAKE_HANDS = """
hub=$1
shift
for file; do
    wg setconf crowd "$file"
    sleep 0.002
    wg set crowd peer "$hub" remove
done
"""


class Hub(Nefia):
    target = HUB_IN_TUNNEL

    def __init__(
        self, directory: Path, peers: int, rules: tuple[str, ...] = (), release: str | None = None
    ) -> None:
        super().__init__(directory, release=release)
        self._rules = rules
        self._tunnel = Tunnel(directory, prefix=16)
        self._preshared = new_preshared_key()
        self._peers = {public_key_of(key := new_private_key()): key for _ in range(peers)}

    def services(self) -> list[dict[str, object]]:
        return [*super().services(), self._tunnel.service(source=VIRTUAL_IP, gateway=True)]

    def start(self) -> None:
        super().start()
        first = IPv4Address(HUB_IN_TUNNEL) + 1
        peers = (
            {"PublicKey": key, "PresharedKey": self._preshared, "AllowedIPs": first + number}
            for number, key in enumerate(self._peers)
        )
        self.site.leader().ok(
            "tunnel", "import", str(write_tunnel(self._directory / "peers", {}, *peers))
        )
        for rule in self._rules:
            self.site.leader().ok("tunnel", "access", "allow", *rule.split())
        client, *others = self._peers
        self._connect(others, self.site.add_host(101))
        self._client.run("wg-quick", "up", self._file_of(client, Address=f"{first}/16"))
        await_endpoints(self.site, [client], search=client)

    def _file_of(self, peer: str, **own: str) -> str:
        hub = {
            "PublicKey": self._tunnel.keys.public,
            "PresharedKey": self._preshared,
            "Endpoint": f"{VIRTUAL_IP}:{PORT}",
            "AllowedIPs": HUB_IN_TUNNEL,
            "PersistentKeepalive": 25,
        }
        place = self._directory / peer.encode().hex()
        return str(write_tunnel(place, {"PrivateKey": self._peers[peer]} | own, hub))

    def _connect(self, peers: list[str], host: Host) -> None:
        """One link takes the key of each peer in turn."""
        host.run("sh", "-c", "wireguard-go crowd && ip link set crowd up")

        def are_connected() -> bool:
            hub = self.site.leader().host
            lines = hub.run("wg", "show", "wg0", "latest-handshakes").splitlines()
            heard = {key for key, time in map(str.split, lines) if int(time)}
            files = [
                *map(self._file_of, [key for key in peers if key not in heard][:PEERS_AT_ONCE])
            ]
            host.run("sh", "-c", SHAKE_HANDS, "sh", self._tunnel.keys.public, *files)
            return not files

        until(are_connected, "all peers have had a handshake", 300)
        host.run("ip", "link", "delete", "crowd")


SITES = {
    "a virtual IP": Nefia,
    "a hub with 10 peers": partial(Hub, peers=10),
    "a hub with 1,000 peers and rules": partial(Hub, peers=1000, rules=RULES),
}
VERSIONS = {"nefia": None, "release": RELEASES[-1]}
