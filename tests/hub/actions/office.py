"""A simulated cluster with two tunnels and a portal, whose visitors the tests play."""

import time
from collections.abc import Iterator
from contextlib import contextmanager
from itertools import count
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest
import trio
from attrs import evolve

from nefia.admin.actions.context import Context
from nefia.api.action import declarations
from nefia.api.losses import LossCode
from nefia.base.errors import NefiaError, ServiceFailed
from nefia.config.schema.portal import OpenIdConfig, PortalConfig
from nefia.config.schema.services import WireguardConfig
from nefia.config.tunnel.wg_quick import TunnelFile, parse_tunnel_file
from nefia.hub.actions.grants import GrantActions, hash_of, new_secret
from nefia.hub.actions.provider import Provider
from nefia.hub.actions.together import commit_with_history
from nefia.hub.hubs import Hubs
from nefia.hub.link.device import PeerStatus
from nefia.hub.link.hook_overrides import HookOverrides
from nefia.hub.link.shared_files import SharedFiles
from nefia.hub.peers.replicated_state import ReplicaTunnelStore
from nefia.hub.vault import Vault
from nefia.node.node import Node
from nefia.state.commands import AddGrant, AddTunnelPeerV4, AssignDevice, Command, SetAccess
from nefia.state.limits import DAY_MS
from nefia.state.records import Denial, Grant, GrantKind, Identity, Refusal
from tests.node.cluster import Cluster
from tests.state.peers import key

HOUR = 3600
ISSUER = "https://id.example.com"
OPENID = OpenIdConfig(
    issuer=ISSUER,
    client_id="portal",
    admins=("it",),
    staff=("staff", "contractor"),
    groups=(("contractor", "contractors"), ("staff", "office")),
    devices=2,
    lifetime=float(24 * HOUR),
    recheck=None,
)
PORTAL = PortalConfig(name="portal", url="https://vpn.example.com", tunnel="wg0", openid=OPENID)
HUB_KEY, PRINTER, BRANCH, ELSEWHERE = map(key, ("hub", "printer", "branch", "elsewhere"))
MEMBER_PORT = "10.1.0.2", 9700
WG0 = f"""
[Interface]
PrivateKey = {HUB_KEY}
Address = 10.77.0.1/27
[Peer]
# printer
PublicKey = {PRINTER}
PresharedKey = {key("preshared")}
AllowedIPs = 10.77.0.2/32
[Peer]
# branch
PublicKey = {BRANCH}
AllowedIPs = 10.77.0.3/32, 192.168.7.0/24
"""
WG1 = f"""
[Interface]
PrivateKey = {key("other hub")}
Address = 10.78.0.1/24
[Peer]
PublicKey = {ELSEWHERE}
AllowedIPs = 10.78.0.2/32
"""

_numbers = count()


def new_key() -> str:
    return key(f"key {next(_numbers)}")


def store_as_0_9(patch: pytest.MonkeyPatch) -> None:
    """Make the state that 0.9.0 has left. It has not noted where a change of rules came from."""

    async def commit(hubs, commands, *more):
        bare = [SetAccess(it.service, it.policy, it.replaces, it.asked, it.by) for it in commands]
        return await commit_with_history(hubs, bare, *more)

    patch.setattr("nefia.hub.actions.rule_admin.commit_with_history", commit)


def secret_in(made: dict[str, Any]) -> str:
    return made["url"].rpartition("/")[2]


@contextmanager
def refused(reason: str) -> Iterator[pytest.ExceptionInfo]:
    with pytest.raises(NefiaError) as raised:
        yield raised
    assert raised.value.details.get("reason") == reason, raised.value


class Office:
    """`portal` is the configuration of all nodes, and `files` has that of each tunnel."""

    def __init__(self, nursery: trio.Nursery) -> None:
        self.cluster = Cluster(nursery)
        self.portal: PortalConfig | None = PORTAL
        self.files: dict[str, TunnelFile | None] = {
            "wg0": parse_tunnel_file(WG0),
            "wg1": parse_tunnel_file(WG1),
        }
        self.heard: dict[str, PeerStatus] = {}
        self.is_up = True
        self.is_gateway = False
        self._hooks = HookOverrides()

    def tunnels_of(self, node: Node) -> dict[str, Any]:
        """Stand in for the tunnels as `Hubs` uses them. Their store is the real one."""
        return {name: self._tunnel(node, name) for name in self.files}

    def _tunnel(self, node: Node, name: str) -> Any:
        async def file() -> TunnelFile:
            await trio.lowlevel.checkpoint()
            if (found := self.files[name]) is None:
                raise ServiceFailed(f"{name} cannot use its file")
            return found

        async def sync_peers() -> bool:
            await trio.sleep(0.01)
            return self.is_up

        return SimpleNamespace(
            config=WireguardConfig(
                name=name,
                config=Path(f"{name}.conf"),
                endpoint="hub:51820",
                gateway=self.is_gateway,
            ),
            store=ReplicaTunnelStore(node.replica, name, lambda: filter(None, [self.portal])),
            file=file,
            sync_peers=sync_peers,
            overrides=self._hooks,
            peer_status=self.heard,
            shared_files=SharedFiles(),
            started_at=node.history.clock.now(),
            is_up=self.is_up,
            is_left_out=lambda _: False,
            client_mtu=None,
            member_ports=lambda: frozenset({MEMBER_PORT}),
        )

    def configure(self, **openid: Any) -> None:
        self.portal = evolve(PORTAL, openid=evolve(OPENID, **openid))

    def connect(self, public_key: str) -> None:
        self.heard[public_key] = PeerStatus(
            public_key=public_key,
            endpoint="192.0.2.7:1",
            latest_handshake=int(time.time()),
            received_bytes=1,
            sent_bytes=1,
        )

    @property
    def tunnels(self) -> Any:
        return self.cluster.up[self.cluster.leader].machine.tunnels

    async def ask(self, action: str, **params: Any) -> Any:
        """It accepts every loss, unless the test gives `accept`."""
        if hasattr(declarations()[action], "accept"):
            params.setdefault("accept", [each.value for each in LossCode])
        return await self.cluster.ask(await self.cluster.new_leader(), action, **params)

    async def tunnel(self, command: str, **params: Any) -> Any:
        return await self.ask(f"tunnel_{command}", **{"service": "wg0"} | params)

    async def commit(self, command: Command) -> None:
        """Commit an entry that no action makes any more."""
        outcome = await self.cluster.up[self.cluster.leader].node.replica.change(command)
        assert not isinstance(outcome, Denial | Refusal), outcome

    async def set_as_0_10(self, name: str, **settings: Any) -> None:
        """Give any peer an owner label, a group of its own or networks."""
        peer = await self.peer(name)
        place = "wg0", peer["name"], peer["public_key"]
        await self.commit(AddTunnelPeerV4(*place, copies_nothing=True, **settings))

    async def label(self, name: str, owner: str) -> None:
        await self.set_as_0_10(name, owner=owner)

    async def assign_as_0_10(self, name: str, who: Identity | None) -> None:
        """The peer keeps its key and the group of its own."""
        key = (await self.peer(name))["public_key"]
        await self.commit(AssignDevice("wg0", key, who, copies_nothing=True))

    async def peer(self, name: str) -> Any:
        return (await self.tunnel("show", name=name))["peer"]

    async def invite(self, name: str, **params: Any) -> Visitor:
        """Without a `person` or an `owner`, it is for a guest who has the device's name."""
        if "person" not in params:
            params.setdefault("owner", name)
        return Visitor(self, secret_in(await self.ask("tunnel_invite", name=name, **params)))

    async def invite_as_0_10(self, name: str, owner: str, **terms: Any) -> Visitor:
        """Store an invitation with an owner label, which names a guest after the device."""
        secret = new_secret()
        grant = Grant(hash_of(secret), GrantKind.INVITATION, "wg0", name, owner=owner, **terms)
        await self.cluster.up[self.cluster.leader].node.replica.change(AddGrant(grant, DAY_MS))
        return Visitor(self, secret)

    async def link(self, name: str = "ada", **params: Any) -> Visitor:
        return Visitor(self, secret_in(await self.ask("sign_in_link", name=name, **params)))

    async def admin(self, name: str = "ada") -> Visitor:
        link = await self.link(name)
        return Visitor(self, (await link("use_link"))["secret"])

    async def sign_in(self, subject: str, *claims: str, **params: Any) -> Visitor:
        asserted = {"issuer": ISSUER, "subject": subject, "name": subject.title()} | params
        signed_in = await self.ask("portal_sign_in", claims=claims or ["staff"], **asserted)
        return Visitor(self, signed_in["secret"])

    async def recheck(self, subject: str, *claims: str) -> None:
        """Let the provider answer without a sign-in. With no claims, it refuses the person."""
        hubs = Hubs(Context(self.cluster.up[await self.cluster.new_leader()].node))
        provider, who = Provider(hubs, GrantActions(hubs)), Identity(ISSUER, subject)
        await (provider.vouch(who, "", claims, ()) if claims else provider.refuse(who))

    async def history(self) -> list[tuple[str, str]]:
        events = (await self.ask("history", limit=1000))["events"]
        return [(e["detail"], e["asked_by"]) for e in events if e["kind"] in ("tunnel", "portal")]

    async def fail_over(self) -> None:
        self.cluster.crash(old := await self.cluster.new_leader())
        await self.cluster.new_leader(old)
        await self.cluster.restart(old)


class Visitor:
    """The holder of a secret. Calling it asks for an action of the portal."""

    def __init__(self, office: Office, secret: str) -> None:
        self.office = office
        self.secret = secret

    async def __call__(self, action: str, **params: Any) -> Any:
        return await self.office.ask(f"portal_{action}", secret=self.secret, **params)

    async def add_device(self, name: str) -> Any:
        return await self("add_device", name=name, public_key=new_key())

    async def use(self, public_key: str = "") -> Any:
        return await self("use_invitation", public_key=public_key or new_key())


async def split_person(office):
    await (await office.invite_as_0_10("laptop", owner="Gina Roe", group="contractors")).use()
    await (await office.invite_as_0_10("phone", owner="gina roe")).use()
    await office.tunnel("add", name="imported", public_key=new_key())


async def restrict(office):
    await office.tunnel("access_allow", group="office", to=["10.1.0.0/16"], default="any")
    await office.tunnel("access_allow", group="contractors", to=["hub"])


async def states(office):
    people = (await office.ask("person_list"))["people"]
    return {each["name"]: (each["state"], each["devices"]) for each in people}


def leader_of(office: Office):
    return office.cluster.up[office.cluster.leader].node


async def vault_of(office: Office, service: str = "wg0") -> Vault:
    await office.cluster.new_leader()
    return await Vault.open(Hubs(Context(leader_of(office))), service)
