"""A member that issues invitations, and the newcomers that use them."""

import json
from collections.abc import AsyncIterator, Container
from pathlib import Path
from types import SimpleNamespace
from typing import cast

import pytest
import trio
from attrs import define, field

from nefia.api.cluster import AddPeer
from nefia.base.clock import TrioNodeClock
from nefia.base.errors import NotLeader, PeerUnreachable
from nefia.config import Config, load
from nefia.config.push.store import Version
from nefia.node.cluster.invitations import InvitationStep
from nefia.node.node import Node
from nefia.provisioning.clocks_and_io import Surroundings
from nefia.provisioning.invitations import Inviter
from nefia.raft.configuration import Configuration, Member, RevokedName
from nefia.tls.invitation import Token
from nefia.tls.keystore import tls_paths
from nefia.tls.openssl import ec
from tests.daemon.simulated import simulated_machine
from tests.processes import free_ports

CLUSTER = "c0ffee"
Key = ec.EllipticCurvePrivateKey


@define
class Member1:
    """A node as the inviter sees it. `runs` lists the new machines whose daemons run."""

    leads: bool = True
    members: list[str] = field(factory=lambda: ["node-1"])
    runs: set[str] = field(factory=set)
    forwarded: list[AddPeer] = field(factory=list)
    first_second: int = 0
    locks: tuple[RevokedName, ...] = ()
    cluster_id: str = CLUSTER
    recorded: list[InvitationStep] = field(factory=list)
    edits: list[str] = field(factory=list)

    @property
    def replica(self) -> SimpleNamespace:
        return SimpleNamespace(require_member=lambda: None)

    @property
    def configuration(self) -> Configuration:
        members = (Member(each, f"{each}:9700", voter=True) for each in self.members)
        return Configuration(members, revoked_names=self.locks)

    prober = membership = forwarder = invitations = property(lambda self: self)
    machine = SimpleNamespace(history_after=lambda number: [])

    @property
    def drift_monitor(self) -> SimpleNamespace:
        return SimpleNamespace(unpushed_edits=lambda: self.edits)

    async def record(self, step: InvitationStep) -> int:
        self.recorded.append(step)
        return max((each.index for each in self.locks), default=1)

    async def look(self, address: str, node_id: str, seconds: float) -> SimpleNamespace:
        if node_id not in self.runs:
            raise PeerUnreachable("nothing listens there")
        return SimpleNamespace(cluster_id="")

    async def add(
        self, node_id: str, address: str, *, wait: bool, first_second: int, reason: str
    ) -> None:
        if not self.leads:
            raise NotLeader("another leads")
        self.first_second = first_second
        self.members.append(node_id)

    async def ask_leader(self, request: AddPeer) -> None:
        self.forwarded.append(request)
        self.members.append(request.id)


@define
class Scene:
    directory: Path
    member: Member1
    inviter: Inviter = field(init=False)
    config: Config = field(init=False)
    listeners: Container[str] = field(init=False)

    @property
    def now(self) -> float:
        return Surroundings(TrioNodeClock()).utc().timestamp()

    def reload(self) -> None:
        path = self.directory / "nefia.yaml"
        self.config = load(path, state_dir=str(self.directory), environ={}, is_root=False)

    def restarted(self) -> Inviter:
        outside = Surroundings(TrioNodeClock())
        return Inviter(outside, lambda: (self.config, Version()), lambda: cast(Node, self.member))

    async def invite(self, node_id: str = "node-2") -> tuple[str, Token]:
        invited = await self.inviter.invite(node_id)
        return invited.address, Token.parse(invited.token)


@pytest.fixture
async def scene(tmp_path: Path, nursery: trio.Nursery) -> AsyncIterator[Scene]:
    with simulated_machine() as network:
        made = new_scene(tmp_path, nursery)
        made.listeners = network.listeners
        yield made


def new_scene(tmp_path: Path, nursery: trio.Nursery) -> Scene:
    from nefia.cli.cluster.bootstrap import certify

    certify(tmp_path, "node-1")
    [port] = free_ports(1)
    address = f"127.0.0.1:{port}"
    own = {"enabled": True, "node_id": "node-1", "bind_addr": address, "advertise_addr": address}
    services = [{"name": "a", "kind": "command", "run": ["true"]}]
    cluster = own | {"tls_enabled": True} | tls_paths(tmp_path)
    path = tmp_path / "nefia.yaml"
    path.write_text(json.dumps({"cluster": cluster, "services": services}))
    made = Scene(tmp_path, Member1())
    made.reload()
    made.inviter = made.restarted()
    nursery.start_soon(made.inviter.run)
    return made


def new_key() -> Key:
    return ec.generate_private_key(ec.SECP256R1())
