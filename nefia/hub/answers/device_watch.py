"""Gives one tunnel's peers to the two detectors of silent devices, and words what they find."""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Mapping, Sequence

from nefia.api.remarks import Coded, Remark
from nefia.api.remarks.answers import DevicesSilent, HandshakesUnanswered, RemoteDevicesSilent
from nefia.hub.answers.remote_devices import RemoteDevices, RemoteOutage
from nefia.hub.answers.silent_devices import Outage, SilentDevices
from nefia.hub.link.device import PeerStatus
from nefia.hub.link.endpoints import recently_connected
from nefia.linux.netlink import Interface
from nefia.state.records import PeerSighting


class DeviceWatch:
    """For one run of a tunnel. It needs no table, so it also works on a kernel that refuses that.

    `still_open` are the cluster's open conditions. A move alone ends no outage.
    """

    def __init__(
        self,
        service: str,
        sightings: Mapping[str, PeerSighting],
        still_open: Iterable[Coded],
        started_at: float,
        unix_time: float,
    ) -> None:
        self._service = service
        of_all = None
        of_remote = None
        for condition in still_open:
            if condition.data.get("service") != service:
                continue
            if warning := condition.read(DevicesSilent):
                of_all = Outage(warning.devices, warning.after_move)
            if notice := condition.read(RemoteDevicesSilent):
                of_remote = RemoteOutage(notice.devices, notice.still_heard, notice.after_move)
        expected = {it: sightings[it].endpoint for it in recently_connected(sightings, unix_time)}
        self._all = SilentDevices(expected, started_at, of_all)
        self._remote = RemoteDevices(expected, started_at, of_remote)

    def note(
        self,
        peers: Mapping[str, PeerStatus],
        own: Sequence[Interface],
        now: float,
        unix_time: float,
    ) -> None:
        """`own` has the hub's addresses."""
        self._all.note(peers, now, unix_time)
        self._remote.note(peers, own, now, unix_time, are_all_silent=self._all.outage is not None)

    def remarks(self, node_id: str, of_look: Sequence[Remark]) -> Iterator[Remark]:
        """Yield the findings, and then `of_look`.

        If the devices' packets are seen to arrive in vain, that says more than their silence.
        """
        is_explained = any(isinstance(each, HandshakesUnanswered) for each in of_look)
        if (outage := self._all.outage) and not is_explained:
            yield DevicesSilent(self._service, node_id, outage.devices, outage.is_after_move)
        if remote := self._remote.outage:
            yield RemoteDevicesSilent(
                self._service, remote.devices, remote.still_heard, remote.is_after_move
            )
        yield from of_look
