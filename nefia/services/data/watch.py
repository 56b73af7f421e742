"""Watches the directories of a service, from before its start until its stop.

Suppose that a share is unmounted. Its service then writes to the empty mount point, or fails every
write while its health check passes. Nor does a remount help, since the service's open files and its
Landlock rules belong to the former mount. So the service fails in both cases, and starts afresh.

A directory that cannot be read proves neither. Its server may only be restarting, and the service
waits for that just as this does. That is a fault, and ends nothing.
"""

from collections.abc import Callable, Iterable

from nefia.api.remarks.data import DataMissing
from nefia.base.clock import NodeClock, sleep
from nefia.base.errors import NefiaError
from nefia.config.data_places import Place
from nefia.services.data.disk import Disk
from nefia.state.cluster.data import DataRecord

WATCH_SECONDS = 1.0


class DataWatch:
    """The directories of one start of one service. `record_of` takes a directory's path."""

    def __init__(
        self,
        service: str,
        node_id: str,
        places: Iterable[Place],
        *,
        clock: NodeClock,
        disk: Disk,
        record_of: Callable[[str], DataRecord | None],
    ) -> None:
        self.unreadable: DataMissing | None = None
        """The fault of the last look, if that has had no answer."""
        self._service = service
        self._node_id = node_id
        self._places = tuple(places)
        self._clock = clock
        self._disk = disk
        self._record_of = record_of
        self._identities: dict[Place, int] = {}
        """What each directory was at the first look."""

    async def first_look(self) -> DataMissing | None:
        """Note what each directory is. Return a fault unless all of them have answered well."""
        for place in self._places:
            try:
                if await self._loss_of(place):
                    return self._missing(place)
            except NefiaError as error:
                return self._missing(place, error.message)
        return None

    async def look(self) -> str:
        """Return why the service must not go on, or "" if nothing shows that."""
        unreadable = None
        for place in self._places:
            try:
                if loss := await self._loss_of(place):
                    return loss
            except NefiaError as error:
                unreadable = self._missing(place, error.message)
        self.unreadable = unreadable
        return ""

    async def why_lost(self) -> str:
        """Like `look`, but wait until all directories have answered."""
        while not (loss := await self.look()) and self.unreadable:
            await sleep(self._clock, WATCH_SECONDS)
        return loss

    async def until_lost(self) -> str:
        while True:
            await sleep(self._clock, WATCH_SECONDS)
            if loss := await self.look():
                return loss

    async def _loss_of(self, place: Place) -> str:
        record = self._record_of(place.path)
        if record is None or record.holder not in ("", self._node_id):
            return ""  # `DataKeeper.until_moved` leaves time for a switchover to the new holder.
        has_mark = await self._disk.has_mark(place, record.token)
        if self._record_of(place.path) != record:
            return ""  # An `accept` has replaced the token meanwhile.
        if not has_mark:
            return self._missing(place).fact()
        identity = await self._disk.identity_of(place)
        if identity is not None and self._identities.setdefault(place, identity) != identity:
            return f"{place.path} was replaced or mounted again after the start of {self._service}"
        return ""

    def _missing(self, place: Place, error: str = "") -> DataMissing:
        return DataMissing(self._service, self._node_id, place.path, error)
