"""Keeps a service from starting where its data is not, and the lead on the node that has the data.

The two are separate, since an ineligible leader starts its services too. Safety rests on `examine`
alone, which precedes each start. The conditions only steer the lead: the holder of `data` has a
role, as with `can_run_is_role`, and a node that does not see a token is ineligible.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from contextlib import suppress
from functools import partial

from nefia.api.remarks import Remark
from nefia.api.remarks.data import (
    DataElsewhere,
    DataFault,
    DataMissing,
    DataNotAccepted,
    DataPinned,
)
from nefia.base.clock import NodeClock, sleep
from nefia.base.errors import NefiaError
from nefia.config import ServiceConfig
from nefia.config.data_places import Place, has_places
from nefia.config.kinds import kind_of
from nefia.node.node import Node
from nefia.node.placement.member_health import ROLE
from nefia.services.checks.eligibility import Condition
from nefia.services.data.disk import Disk
from nefia.services.interface import DataSource
from nefia.state.cluster.data import DataRecord, record_of

CHECK_SECONDS = 1.0
MISSING_CHECKS = 3
"""A share that fails this many checks in a row makes the node ineligible."""
SWITCHOVER_SECONDS = 10.0
"""How long a service may go on after its data has got another holder. A switchover to that node
usually stops it first, and more gently."""


class DataKeeper(DataSource):
    def __init__(self, node: Node, clock: NodeClock, disk: Disk) -> None:
        self._node = node
        self._clock = clock
        self.disk = disk
        self._services: dict[str, ServiceConfig] = {}
        """The services that have `data` or `shared_data`."""
        self._places: dict[str, list[Place]] = {}
        """Their directories, once known. For a project, Compose has to be asked."""
        self._refusals: dict[str, DataFault] = {}
        """Why the last start of a service was refused, for as long as that holds."""

    def configure(self, services: Sequence[ServiceConfig]) -> None:
        self._services = {each.name: each for each in services if has_places(each)}
        self._places = {}
        self._refusals = {}

    def record_of(self, path: str) -> DataRecord | None:
        return record_of(self._node.machine.service_lease, path)

    async def declared(self) -> dict[str, list[Place]]:
        """Return the directories of each service. Raises NefiaError."""
        return {name: await self._places_of(name) for name in self._services}

    async def replaced_by(self, place: Place) -> list[tuple[str, Place]]:
        """Return each service with the directory for which its edited files now name `place`."""
        found = []
        for name, service in [*self._services.items()]:
            loaded, now = await self._places_of(name), await self.disk.places_of(service)
            if place in now and place not in loaded:
                found += [(name, each) for each in loaded if each not in now]
        return found

    async def _places_of(self, name: str, *, afresh: bool = False) -> list[Place]:
        """A project's files may name another volume by now, so a start has to ask `afresh`."""
        places = self._places  # A reload replaces it.
        if name in self._services and (afresh or name not in places):
            places[name] = await self.disk.places_of(self._services[name])
        return places.get(name, [])

    # The start.

    async def examine(self, name: str) -> str:
        if fault := await self._fault(name, afresh=True):
            self._refusals[name] = fault
        return str(fault or "")

    def obstacle(self, name: str) -> str:
        return str(self._refusals.get(name, ""))

    async def _fault(self, name: str, *, afresh: bool) -> DataFault | None:
        try:
            places = await self._places_of(name, afresh=afresh)
        except NefiaError as error:
            return DataMissing(name, self._node.node_id, "its volumes", error.message)
        for place in places:
            if fault := await self._fault_of(name, place):
                return fault
        return None

    async def _fault_of(self, name: str, place: Place) -> DataFault | None:
        node_id = self._node.node_id
        record = self.record_of(place.path)
        if record is None or record.is_shared != place.is_shared:
            return DataNotAccepted(name, place.path)
        if record.is_void:
            return DataNotAccepted(name, place.path, is_after_recovery=True)
        if record.holder not in ("", node_id):
            return DataElsewhere(name, record.holder)
        try:
            if not await self.disk.has_mark(place, record.token):
                return DataMissing(name, node_id, place.path)
        except NefiaError as error:
            return DataMissing(name, node_id, place.path, error.message)
        return None

    async def until_moved(self, name: str) -> str:
        while not (holder := self._other_holder(name)):
            await sleep(self._clock, CHECK_SECONDS)
        await sleep(self._clock, SWITCHOVER_SECONDS)
        return f"its data is now on {holder}"

    def has_data(self, name: str) -> bool:
        return name in self._services

    # Who should lead.

    def _holders(self, name: str) -> set[str]:
        pinned = (each for each in self._places.get(name, ()) if not each.is_shared)
        records = filter(None, (self.record_of(each.path) for each in pinned))
        return {each.holder for each in records if not (each.is_void or each.is_shared)}

    def _other_holder(self, name: str) -> str:
        return min(self._holders(name) - {self._node.node_id}, default="")

    def pinned_here(self) -> list[str]:
        return [name for name in self._services if self._node.node_id in self._holders(name)]

    def conditions(self, services: Sequence[ServiceConfig]) -> Iterator[Condition]:
        if pinned := [each.name for each in services if each.declared.data]:
            ask = partial(self._why_no_holder, pinned)
            yield Condition(ROLE, pinned[0], ask, CHECK_SECONDS, failures=1, successes=1)
        may_be_mounted = False
        for each in services:
            if has_places(each):
                ask = partial(self._why_missing, each.name, may_be_mounted=may_be_mounted)
                yield Condition("data", each.name, ask, CHECK_SECONDS, MISSING_CHECKS, successes=1)
            may_be_mounted = may_be_mounted or kind_of(each).may_mount

    async def _why_no_holder(self, pinned: list[str]) -> str:
        for name in pinned:
            with suppress(NefiaError):  # `_why_missing` reports that.
                await self._places_of(name)
            if holder := self._other_holder(name):
                return f"the data of {name} is on {holder}"
        return ""

    async def _why_missing(self, name: str, *, may_be_mounted: bool) -> str:
        """Also end a refusal that no longer holds, so that the supervisor tries again.

        A standby cannot see what an earlier service mounts. There, only a refused start counts.
        """
        fault = await self._fault(name, afresh=name in self._refusals)
        if fault != self._refusals.get(name):
            self._refusals.pop(name, None)
        if may_be_mounted and name not in self._refusals:
            return ""
        return fault.fact() if isinstance(fault, DataMissing) else ""

    def remarks(self) -> Iterator[Remark]:
        stopped = self._node.member_health.placement.stopped
        if self._node.leads:
            yield from (fault for name, fault in self._refusals.items() if name not in stopped)
        if len(self._node.configuration.voters) > 1:
            for name in self._services:
                yield from (DataPinned(name, holder) for holder in sorted(self._holders(name)))
