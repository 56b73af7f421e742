"""A staged node (`staged`) with the real tenures and supervisor, and a guard that takes notes."""

import math
from pathlib import Path
from types import SimpleNamespace

import trio
from trio.testing import wait_all_tasks_blocked

from nefia.api.services import ServiceDetail
from nefia.base.clock import TrioNodeClock
from nefia.base.commitment import SECRET_BYTES, commitment_of
from nefia.base.errors import GuardLost, ServiceFailed
from nefia.config.schema.services import CommandConfig, WireguardConfig
from nefia.node.fence_proofs import FenceProofs
from nefia.raft.effects import Role
from nefia.services.embedded import EmbeddedConfig
from nefia.services.saving import SavingServices
from nefia.services.shares.claims import ShareClaims
from nefia.services.tenure import TenureManager
from tests.node.staged import StagedNode

SECRET = b"s" * SECRET_BYTES
COMMITMENT = commitment_of(SECRET)
COMMAND = CommandConfig(name="db", run=("true",), start_timeout=5.0, stop_timeout=2.0)
TUNNEL = WireguardConfig(name="vpn", config=Path("wg0.conf"))
INNER = EmbeddedConfig("inner")


class Signal:
    """An event that can be set again and again."""

    def __init__(self):
        self._event = trio.Event()

    def set(self):
        self._event.set()
        self._event = trio.Event()

    async def wait(self):
        await self._event.wait()


class StagedService:
    def __init__(self, config):
        self.config = config
        self.start_seconds = self.stop_seconds = 0.0
        self.runs_for = None
        self.tenures = []
        self.stops = []
        self.fenced_at = []

    async def start(self, tenure):
        self.tenures.append(tenure)
        await trio.sleep(self.start_seconds)

    async def failed(self):
        await trio.sleep(self.runs_for or math.inf)
        return ServiceFailed("it has crashed")

    async def stop(self, reason):
        self.stops.append(reason)
        await trio.sleep(self.stop_seconds)

    def fence(self):
        self.fenced_at.append(trio.current_time())

    def adopt(self, config):
        return config == self.config

    async def refresh(self):
        return True

    async def reload(self):
        return f"{self.config.name} has no files"

    def status(self):
        return ServiceDetail()


class StagedGuard:
    """Keeps `keepable` through a lapse. `told` has what the daemon says, except its renewals."""

    def __init__(self):
        self.lease_end = -math.inf
        self.kept = self.keepable = frozenset()
        self.remains = {}
        self.shares = ShareClaims(self, TrioNodeClock())
        self.saving = SavingServices(TrioNodeClock(), ask=None, available=None)
        self.why_missing = self.refusal = ""
        self.begin_seconds = 0.0
        self.busy_until = 0.0
        self.acknowledges = True
        self.told = []
        self.renewals = []
        self.dies = Signal()
        self.on_lease = lambda lease_end: None
        self.on_remains = lambda: None

    async def begin(self, term, lease_end, stop_budget):
        self.told.append(("begin", term, lease_end, stop_budget))
        await trio.sleep(self.begin_seconds)
        if self.refusal:
            raise GuardLost(self.refusal)
        self.lease_end = lease_end
        self.on_lease(lease_end)
        return COMMITMENT

    def renew(self, lease_end):
        self.renewals.append(lease_end)
        if self.acknowledges:
            if self.lease_end > -math.inf:
                self.lease_end = lease_end
            self.on_lease(lease_end)

    def lapse(self, reason):
        self.told.append(("lapse", reason))
        self.lease_end = -math.inf
        self.keep(self.keepable)

    def end(self, reason, *, force=False):
        self.told.append(("kill" if force else "end", reason))
        self.lease_end = -math.inf
        self.keep(())

    def keep(self, names):
        self.kept = frozenset(names)
        self.on_remains()

    async def over(self):
        await trio.sleep_until(self.busy_until)

    async def lost(self):
        await self.dies.wait()
        return GuardLost("it was killed")


class ServingNode(StagedNode):
    """`lead` begins its leadership. `uptime` has "up", or the time at which services went down."""

    def __init__(self, nursery, *configs, has_guard=True, **options):
        super().__init__()
        self.guard = StagedGuard()
        self.service = {config.name: StagedService(config) for config in configs}
        self.uptime = []
        self.events = []
        self.kills = []
        self.leader_placement = SimpleNamespace(has_better_leader=False, records=self.records)
        self.proofs = FenceProofs(self.replica, self.clock, None)
        node = SimpleNamespace(
            node_id="a",
            cluster_id="cluster",
            replica=self.replica,
            member_health=self.health,
            placement=self.leader_placement,
            fence_proofs=self.proofs,
            history=SimpleNamespace(record_with_retry=self._record),
            watchers=SimpleNamespace(publish=lambda *event: None),
            failovers=SimpleNamespace(services_up=self._note_up, services_down=self._note_down),
        )
        self.services = TenureManager(
            node,
            self.clock,
            [*self.service.values()],
            guard=self.guard if has_guard else None,
            set_deadline=self.kills.append,
            **options,
        )
        node.services = self.services
        self._nursery = nursery
        self._leadership = trio.CancelScope()

    def _note_up(self):
        self.uptime.append("up")
        self.health.update(serving_term=self.raft.term)

    def _note_down(self, since, failed):
        self.uptime.append(since)
        self.health.update(serving_term=0)

    async def _record(self, what):
        self.events.append(what)

    async def lead(self, lease_end=1000):
        async def run(scope):
            with scope:
                await self.services.lead(self.raft.term)

        self._leadership = trio.CancelScope()
        self.services.renewed(lease_end)
        self.services.leadership_begins()
        self._nursery.start_soon(run, self._leadership)
        await wait_all_tasks_blocked()
        return self

    async def step_down(self, *, may_resume=False):
        self.raft.lapse = self.raft.new_lapse() if may_resume else None
        self.follow(None, self.raft.term)
        self._leadership.cancel()
        await self.notify_observers()

    async def resume(self, lease_end=2000):
        self.leader.lapse = self.raft.lapse
        self.raft.lapse = None
        self.raft.role = Role.LEADER
        self.raft.leader = self.leader
        await self.lead(lease_end)

    async def notify_observers(self):
        for observer in self.replica.observers:
            observer()
        await wait_all_tasks_blocked()

    async def reconfigure(self, *configs):
        def make(config):
            self.service[config.name] = StagedService(config)
            return self.service[config.name]

        self.services.reconfigure(configs, make)
        await self.services.supervisor.refresh()
        await wait_all_tasks_blocked()

    async def shown(self, at=0):
        """Return the state and the error of each service in the status, at that time."""
        await trio.sleep_until(at)
        await wait_all_tasks_blocked()
        return [(each.state, each.error) for each in self.services.status()]
