"""The tunnel's real service, with a fake store, `wg` and guard."""

import re
from collections.abc import Mapping, Sequence
from pathlib import Path
from types import SimpleNamespace

import pytest
import trio

from nefia.api.services import ServiceDetail
from nefia.base.clock import TrioNodeClock
from nefia.base.errors import NotLeader, ServiceFailed
from nefia.config import ServiceConfig
from nefia.config.schema.services import WireguardConfig
from nefia.hub.link import forwarding
from nefia.hub.link.device import PeerStatus
from nefia.hub.peers.admission import PeerRegistry
from nefia.hub.peers.replicated_state import ReplicaTunnelStore
from nefia.hub.service import Tunnel
from nefia.services.interface import Tenure
from nefia.state.commands import RecordSightings
from nefia.state.records import Refusal
from tests.lab.tunnels import write_tunnel
from tests.node.simulated import at_once, run_simulated
from tests.state.peers import key
from tests.state.state_driver import Driver

simulated = pytest.mark.trio(run=run_simulated)
A, B, C = map(key, "ABC")
DUMP = (
    "private=\tpublic=\t51820\toff\n"
    f"{A}\t(none)\t192.0.2.7:4711\t10.77.0.11/32\t1700000000\t532\t476\t25\n"
    f"{B}\t(none)\t[2001:db8::7]:9\t(none)\t0\t0\t148\toff\n"
    f"{C}\t(none)\t(none)\t10.77.0.13/32\t0\t0\t0\toff\n"
    "of a later wg\n"
)


def peer(key: str, endpoint: str = "192.0.2.7:1", handshake: int = 1) -> PeerStatus:
    return PeerStatus(
        public_key=key,
        endpoint=endpoint,
        latest_handshake=handshake,
        received_bytes=1,
        sent_bytes=2,
    )


class FakeStore:
    """The tunnel's replicated state, as a dict. With `refuses`, this node no longer leads."""

    def __init__(self, **known: str) -> None:
        self.known = known
        self.changes: list[tuple[str, str]] = []
        self.refuses = False
        self.driver = Driver()
        self.members: dict[str, str] = {}
        self.service = "wg0"

    def registry(self) -> PeerRegistry:
        tunnels, now = self.driver.machine.tunnels, self.driver.machine.time_ms
        peers, disabled = tunnels.table.records, tunnels.disabled.records
        return PeerRegistry(peers, now, tunnels.next_expiry_ms(now), self.members, disabled)

    def usage(self):
        return self.driver.machine.tunnels.usage(3)

    def sightings(self):
        return self._store().sightings()

    def orphaned_sightings(self):
        return self._store().orphaned_sightings()

    def _store(self):
        replica = SimpleNamespace(applier=self.driver)
        configs = [SimpleNamespace(name=name) for name in (self.service, "other")]
        return ReplicaTunnelStore(replica, self.service, lambda: configs)

    async def record(self, sightings):
        await trio.lowlevel.checkpoint()
        self.changes.append(sightings)
        if isinstance(outcome := self.driver.do(RecordSightings(tuple(sightings))), Refusal):
            raise outcome.to_error()

    async def applied(self) -> None:
        await trio.lowlevel.checkpoint()

    def leads_in(self, term: int) -> bool:
        return term == 1

    def remembered(self) -> Mapping[str, str]:
        return dict(self.known)

    async def remember(self, key: str, value: str) -> None:
        await trio.lowlevel.checkpoint()
        if self.refuses:
            raise NotLeader("this node does not lead")
        self.changes.append((key, value))
        if value:
            self.known[key] = value
        else:
            del self.known[key]


class FakeTools:
    """Fakes wg and ip. `dump` is wg's output, `asked` records when it was read, and `told` later
    changes."""

    def __init__(self, dump: str = DUMP) -> None:
        self.dump = dump
        self.asked: list[float] = []
        self.told: list[str] = []
        self.hangs = False
        self.fails = False
        self.routes = {"10.77.0.0/24"}
        self.refused_routes: set[str] = set()

    async def run(self, argv: Sequence[str], text: str) -> str:
        if "dump" in argv:
            self.asked.append(trio.current_time())
        elif "show" not in [*argv, *text.split()] and not re.search("Interface|mtu", text):
            self.told.append(" ".join([*argv, *text.split()]))
        await trio.lowlevel.checkpoint()
        if self.hangs:
            # When cancelled, run_process raises a group.
            async with trio.open_nursery() as nursery:
                nursery.start_soon(trio.sleep_forever)
        if self.fails:
            raise OSError("there is no wg")
        return self._ip(argv, text) if argv[0] == "ip" else self.dump

    def _ip(self, argv: Sequence[str], text: str) -> str:
        added = set(re.findall(r"route add (\S+)", text))
        self.routes |= added - self.refused_routes
        self.routes -= set(re.findall(r"route del (\S+)", text))
        if added & self.refused_routes:
            raise OSError("File exists")
        return "".join(f"{each.removesuffix('/32')} scope link\n" for each in self.routes)


class FakeGuardService:
    """A service that a guard would run."""

    def __init__(self, path: Path) -> None:
        self.config: ServiceConfig = WireguardConfig(name="wg0", config=path, keepalive=7.5)
        self.calls: list[str] = []
        self.ends = trio.Event()
        self.has_lease = True
        self.is_asked = True

    async def start(self, tenure: Tenure) -> None:
        self.calls.append("start")

    async def finish(self) -> None:
        self.calls.append("finish")

    async def failed(self) -> ServiceFailed:
        await self.ends.wait()
        return ServiceFailed("it has ended")

    async def stop(self, reason: str) -> None:
        self.calls.append(f"stop {reason}")

    def fence(self) -> None:
        self.calls.append("fence")

    async def refresh(self) -> bool:
        return True

    def status(self) -> ServiceDetail:
        return ServiceDetail(lease_in_kernel=self.has_lease if self.is_asked else None)


@pytest.fixture
def inner(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> FakeGuardService:
    """A service for a file with the peers of `DUMP`. Threads run inline, as simulated time would
    not wait."""
    monkeypatch.setattr(trio.to_thread, "run_sync", at_once)
    monkeypatch.setattr(forwarding, "SYSCTLS", tmp_path)
    own = {"PublicKey": C, "Endpoint": "192.0.2.3:7", "PersistentKeepalive": "3"}
    first, own["AllowedIPs"] = {"PublicKey": A, "AllowedIPs": "10.77.0.11"}, "10.77.0.13"
    return FakeGuardService(
        write_tunnel(tmp_path, {"Address": "10.77.0.1/24"}, first, {"PublicKey": B}, own)
    )


async def started(
    inner: FakeGuardService, tools: FakeTools, store: FakeStore | None = None
) -> Tunnel:
    store = store or FakeStore()
    tunnel = Tunnel(inner, store, TrioNodeClock(), tools.run)
    await tunnel.start(Tenure("n1", "c", 1, "it was elected", store.known))
    return tunnel


async def watch(tunnel: Tunnel, seconds: float) -> None:
    with trio.move_on_after(seconds):
        await tunnel.failed()


def edit(tunnel: Tunnel, old: str, new: str) -> None:
    path = tunnel.config.config
    path.write_text(path.read_text().replace(old, new))
