"""A leader that performs the actions on peers, on a bare state machine."""

from typing import Any

from nefia.api.hub import tunnels as api
from nefia.config.tunnel.wg_quick import parse_tunnel_file
from nefia.hub.link.hook_overrides import HookOverrides
from nefia.hub.peers import peer_settings
from nefia.hub.peers.admission import PeerRegistry, admit
from nefia.hub.peers.peer_directory import FilePeers, PeerDirectory
from nefia.hub.peers.peer_search import HubState
from nefia.state.records import Refusal, TunnelPeer
from tests.state.peers import key
from tests.state.state_driver import Driver

FILE = f"""
[Interface]
PrivateKey = {key("hub")}
Address = 10.0.0.1/29
[Peer] # old
PublicKey = {key("old")}
PresharedKey = {key("shared")}
AllowedIPs = 10.0.0.2, 10.8.0.0/16
PersistentKeepalive = 15
[Peer] # dynamic
PublicKey = {key("dynamic")}
AllowedIPs = 10.9.0.1
Endpoint = branch.example.org:51820
"""
HUB = api.Hub(service="wg0", public_key="H=", endpoint="hub:7", networks=["10.0.0.0/29"])


class Leader:
    """Prepares commands as `PeerAdmin` does, and applies them."""

    def __init__(self) -> None:
        self.driver = Driver()

    @property
    def directory(self) -> PeerDirectory:
        machine = self.driver.machine
        tunnels, profiles = machine.tunnels, machine.tunnels.profiles
        registry = PeerRegistry(
            *(tunnels.table.records, machine.time_ms, None, {}, tunnels.disabled.records),
            *(profiles.table.records, profiles.defaults.records),
        )
        return PeerDirectory("wg0", FilePeers(parse_tunnel_file(FILE)), registry)

    def do(self, command: Any) -> Any:
        outcome = self.driver.do(command)
        if isinstance(outcome, Refusal):
            raise outcome.to_error()
        return outcome

    def add(self, name: str, of: str = "", **more: Any) -> TunnelPeer:
        directory = self.directory
        asked = api.TunnelAdd(name=name, public_key=key(of or name), **more)
        asked = peer_settings.with_stored_names(directory, asked)
        command = peer_settings.addition_command(directory, HUB, asked, self.driver.now_ms)
        return self.do(directory.addition(command, asked.preshared_key, {})).peer

    def remove(self, name: str) -> None:
        self.do(self.directory.removal(name, force=False))

    def defaults(self, **asked: Any) -> None:
        request = api.TunnelSetDefaults(**asked)
        self.do(peer_settings.defaults_command(self.directory, HUB, request))

    def admitted(self) -> dict[str, Any]:
        directory = self.directory
        return dict(admit("wg0", directory.hub, directory.registry, {}, HookOverrides()).peers)

    def listed(self, **filters: Any) -> list[str]:
        request, hub = api.TunnelList(**filters), HubState(self.driver.now_ms)
        return [each.name for each in self.directory.search.page(request, hub)[0]]
