"""Keeps a service from starting where its data is not, and the lead on the node that has the data.

The two are separate, since an ineligible leader starts its services too. Safety rests on `examine`,
which precedes each start, and on the `watch` that follows it. The rest only steers the lead: the
holder of `data` is preferred among equally healthy nodes (`placement.rule`), and a node that does
not see a token is ineligible.
"""

from collections.abc import Iterator, Sequence
from contextlib import suppress
from functools import partial

import trio

from nefia.api.remarks import Remark
from nefia.api.remarks.causes import FailedCheck
from nefia.api.remarks.data import (
    DataElsewhere,
    DataFault,
    DataLeft,
    DataMissing,
    DataNotAccepted,
    DataPinned,
)
from nefia.base.clock import NodeClock, sleep
from nefia.base.errors import NefiaError
from nefia.config import ServiceConfig
from nefia.config.confinement import may_have_own_rules
from nefia.config.data_places import Place, has_places, layout_of
from nefia.config.kinds import kind_of
from nefia.node.node import Node
from nefia.node.placement.member_health import DATA
from nefia.services.checks.eligibility import Condition
from nefia.services.data.disk import Disk
from nefia.services.data.local_watch import LocalWatch
from nefia.services.data.saving import HolderSaving
from nefia.services.data.watch import DataWatch
from nefia.services.interface import DataSource
from nefia.state.cluster.data import (
    USES,
    DataRecord,
    Layout,
    left_behind,
    noting_removals,
    noting_start,
    record_of,
    undeclared,
    uses_of,
)
from nefia.state.commands import Remember

CHECK_SECONDS = 1.0
MISSING_CHECKS = 3
"""A share that fails this many checks in a row makes the node ineligible."""
SWITCHOVER_SECONDS = 10.0
"""How long a service may go on after its data has got another holder. A switchover to that node
usually stops it first, and more gently."""
RELOADED = "the configuration has changed"


class DataKeeper(DataSource):
    def __init__(self, node: Node, clock: NodeClock, disk: Disk) -> None:
        self._node = node
        self._clock = clock
        self.disk = disk
        self.saving = HolderSaving(node, clock)
        self._services: dict[str, ServiceConfig] = {}
        """The services of the kinds that can have `data` or `shared_data`."""
        self._places: dict[str, list[Place]] = {}
        """Their directories, once known. For a project, Compose has to be asked."""
        self._local: dict[str, list[str]] = {}
        """The directories in each service's `accept_local_data`, as of its last start."""
        self._refusals: dict[str, DataFault] = {}
        """Why the last start of a service was refused, for as long as that holds."""
        self._watches: dict[str, DataWatch] = {}
        """The directories of each service's last start. A reload leaves them to the running one."""
        self._local_watches: dict[str, LocalWatch] = {}
        """The same for `accept_local_data`."""

    def configure(self, services: Sequence[ServiceConfig]) -> None:
        self._services = {each.name: each for each in services if each.may_declare_data}
        self._places = {}
        self._local = {}
        self._refusals = {}
        self._node.member_health.notify()  # It wakes `run`.

    def record_of(self, path: str) -> DataRecord | None:
        return record_of(self._node.machine.service_lease, path)

    async def declared(self) -> dict[str, list[Place]]:
        """Return the directories of each service. Raises NefiaError."""
        return {name: await self._places_of(name) for name in [*self._services]}

    async def _places_of(self, name: str, *, afresh: bool = False) -> list[Place]:
        """A project's files may name another volume by now, so a start has to ask `afresh`."""
        places = self._places  # A reload replaces it.
        if name in self._services and (afresh or name not in places):
            places[name] = await self.disk.places_of(self._services[name])
        return places.get(name, [])

    # The start.

    async def examine(self, name: str) -> str:
        services = self._services
        fault = await self._fault(name, afresh=True) or await self._begin_watch(name)
        if services is not self._services:
            return RELOADED
        if fault:
            self._refusals[name] = fault
            return str(fault)
        lease = self._node.machine.service_lease
        layout = self._layout()
        if name not in layout or uses_of(lease).get(name) == {*layout[name]}:
            return ""
        try:
            commands = noting_start(lease, layout, name)
            await self._node.placement_requests.commit_unless(lambda: None, commands)
        except NefiaError as error:
            return f"its directories cannot be recorded: {error.message}"
        return await self.examine(name) if services is self._services else RELOADED

    async def _begin_watch(self, name: str) -> DataFault | None:
        watch = self._watches[name] = DataWatch(
            name,
            self._node.node_id,
            self._places.get(name, ()),
            clock=self._clock,
            disk=self.disk,
            record_of=self.record_of,
        )
        return await watch.first_look()

    def obstacle(self, name: str) -> str:
        directories = self._services[name].declared.places if name in self._services else ()
        if saving := self._node.services.saving_obstacle(name, directories):
            return saving
        if isinstance(self._refusals.get(name), DataLeft) and not self._left(name):
            del self._refusals[name]
        return str(self._refusals.get(name, ""))

    async def _fault(self, name: str, *, afresh: bool) -> DataFault | None:
        try:
            places = await self._places_of(name, afresh=afresh)
            if afresh:
                await self._look_beyond(name)
        except NefiaError as error:
            return DataMissing(name, self._node.node_id, "its volumes", error.message)
        for place in places:
            if fault := await self._fault_of(name, place):
                return self._left(name) or fault
        return self._left(name)

    async def _look_beyond(self, name: str) -> None:
        """Find out what tells whether the service would take over a directory that was left."""
        await self._find_places([*self._services])
        local = self._local  # A reload replaces it.
        if name in self._services and undeclared(self._node.machine.service_lease, self._layout()):
            local[name] = await self.disk.local_directories(self._services[name])

    def _layout(self) -> dict[str, list[str]]:
        """A project whose volumes cannot be found counts as unchanged."""
        uses = uses_of(self._node.machine.service_lease)
        return {name: [*uses.get(name, ())] for name in self._services} | layout_of(self._places)

    def _left(self, name: str) -> DataLeft | None:
        lease = self._node.machine.service_lease
        left = left_behind(lease, self._layout(), self._local).get(name, {})
        return DataLeft(name, *min(left.items())) if left else None

    async def _fault_of(self, name: str, place: Place) -> DataFault | None:
        node_id = self._node.node_id
        record = self.record_of(place.path)
        if record is None or record.is_shared != place.is_shared:
            return DataNotAccepted(name, place.path)
        if record.is_void:
            return DataNotAccepted(name, place.path, is_after_recovery=not record.is_left)
        if record.holder not in ("", node_id):
            if self._misses_data(record.holder, name):
                return DataMissing(name, record.holder, place.path)
            return DataElsewhere(name, record.holder)
        try:
            if not await self.disk.has_mark(place, record.token):
                is_absent = await self.disk.is_absent(place.path)
                return DataMissing(name, node_id, place.path, is_absent=is_absent)
        except NefiaError as error:
            return DataMissing(name, node_id, place.path, error.message)
        return None

    def _misses_data(self, holder: str, name: str) -> bool:
        health = self._node.member_health
        report = health.report_of(holder) if holder in health.connected() else None
        return report is not None and FailedCheck(DATA, name) in report.failing

    async def why_lost(self, name: str) -> str:
        return await self._watches[name].why_lost() if name in self._watches else ""

    async def until_lost(self, name: str) -> str:
        if name not in self._watches:  # Its start had no data to look for.
            await trio.sleep_forever()
        return await self._watches[name].until_lost()

    async def note_local_directories(self, name: str) -> None:
        self._local_watches.pop(name, None)
        service = self._services.get(name)
        if service and may_have_own_rules(service):
            watch = self._local_watches[name] = LocalWatch(service, self._clock, self.disk)
            await watch.first_look()

    async def until_local_replaced(self, name: str) -> str:
        if name not in self._local_watches:
            await trio.sleep_forever()
        return await self._local_watches[name].until_replaced()

    async def until_moved(self, name: str) -> str:
        while not (holder := self._other_holder(name)):
            await sleep(self._clock, CHECK_SECONDS)
        await sleep(self._clock, SWITCHOVER_SECONDS)
        return f"its data is now on {holder}"

    async def until_saved(self, name: str) -> None:
        for holder in self._holders(name):
            await self.saving.wait_if_it_answers(holder, [name])

    def has_data(self, name: str) -> bool:
        """A service without the keys may have had them, also under another name."""
        if name not in self._services:
            return False
        lease = self._node.machine.service_lease
        return has_places(self._services[name]) or bool(lease.remembered(USES))

    async def note_removals(self) -> None:
        """Record which services are removed, so that no later one passes for them. For a leader."""
        while True:
            changed = self._node.member_health.changed
            try:
                await self._note_removals()
            except NefiaError:
                await sleep(self._clock, CHECK_SECONDS)
            else:
                await changed.wait()

    async def _note_removals(self) -> None:
        node = self._node
        if not self._removals(self._layout()):
            return
        # Unlike `_layout`, this takes no service for unchanged whose directories are unknown.
        if commands := self._removals(layout_of(await self.declared())):
            await node.placement_requests.commit_unless(lambda: None, commands)

    def _removals(self, layout: Layout) -> list[Remember]:
        """A leader may lack one of the cluster's services by mistake, which does not remove it."""
        services = self._node.member_health.placement.services
        return noting_removals(self._node.machine.service_lease, layout, services)

    # Who should lead.

    def _holders(self, name: str) -> set[str]:
        places = self._places.get(name, ())
        return self._holders_of([each.path for each in places if not each.is_shared])

    def _holders_of(self, paths: list[str]) -> set[str]:
        records = filter(None, map(self.record_of, paths))
        return {each.holder for each in records if not (each.is_void or each.is_shared)}

    def _other_holder(self, name: str) -> str:
        return min(self._holders(name) - {self._node.node_id}, default="")

    def pinned_here(self) -> list[str]:
        return [name for name in self._services if self._node.node_id in self._holders(name)]

    async def shares_on_own_disk(self) -> list[str]:
        found = []
        for place in {each for its in self._places.values() for each in its if each.is_shared}:
            record = self.record_of(place.path)
            with suppress(NefiaError):
                is_accepted = record and await self.disk.has_mark(place, record.token)
                if is_accepted and await self.disk.is_on_own_disk(place.path):
                    found.append(place.path)
        return sorted(found)

    async def run(self) -> None:
        """Tell the placement which member holds the data, until cancelled."""
        health = self._node.member_health
        while True:
            changed = health.changed
            health.set_data_holder(await self._find_holder())
            await changed.wait()

    async def _find_holder(self) -> str:
        if self._node.may_lead:
            pinned = [name for name, each in self._services.items() if each.declared.data]
            await self._find_places(pinned)
            return min((each for name in pinned for each in self._holders(name)), default="")
        # A witness has no services, but may have to choose the next leader.
        uses = uses_of(self._node.machine.service_lease)
        services = self._node.member_health.placement.services
        paths = [path for name in services for path in uses.get(name, ())]
        return min(self._holders_of(paths), default="")

    async def _find_places(self, names: list[str]) -> None:
        for name in names:
            with suppress(NefiaError):  # `_why_missing` and the service's start report that.
                await self._places_of(name)

    def conditions(self, services: Sequence[ServiceConfig]) -> Iterator[Condition]:
        may_be_mounted = False
        for each in services:
            if has_places(each):
                ask = partial(self._why_missing, each.name, may_be_mounted=may_be_mounted)
                yield Condition(DATA, each.name, ask, CHECK_SECONDS, MISSING_CHECKS, successes=1)
            may_be_mounted = may_be_mounted or kind_of(each).may_mount

    async def _why_missing(self, name: str, *, may_be_mounted: bool) -> str:
        """Also end a refusal that no longer holds, so that the supervisor tries again.

        A standby cannot see what an earlier service mounts. There, only a refused start counts.
        """
        has_share = name in self._services and self._services[name].declared.shared_data
        if has_share and (reason := self._node.services.why_shares_are_blocked()):
            return reason
        fault = await self._fault(name, afresh=name in self._refusals)
        if fault != self._refusals.get(name):
            self._refusals.pop(name, None)
        if may_be_mounted and name not in self._refusals:
            return ""
        is_here = isinstance(fault, DataMissing) and fault.node == self._node.node_id
        return fault.fact() if fault and is_here else ""

    def _unreadable(self) -> Iterator[DataMissing]:
        """Yield a fault for each service that goes on although a directory does not answer."""
        faults = {name: it.unreadable for name, it in self._watches.items() if it.unreadable}
        for each in self._node.services.status() if faults else ():
            if each.name in faults and each.state in ("starting", "running"):
                yield faults[each.name]

    def remarks(self) -> Iterator[Remark]:
        stopped = self._node.member_health.placement.stopped
        if self._node.leads:
            yield from (fault for name, fault in self._refusals.items() if name not in stopped)
            yield from self._unreadable()
        if len(self._node.configuration.voters) > 1:
            for name in self._services:
                yield from (DataPinned(name, holder) for holder in sorted(self._holders(name)))
