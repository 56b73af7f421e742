"""Reports in status when a tunnel's devices have gone silent together.

There are two detectors. `SilentDevices` notices that no device is heard, as with a dead uplink.
`RemoteDevices` notices that only the devices outside the site are silent, as when the router has
lost its port forwarding. Both go by what `wg` says of the peers, so they work without nftables.
"""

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
    """Lasts from a tunnel's start on this node to its stop.

    `sightings` has each peer's last recorded handshake, and so tells which devices to expect.
    `still_open` are the cluster's open conditions. An outage among them goes on, since a move of
    the hub alone does not end it.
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
        """Yield the detectors' findings, and then `of_look`, the findings of `Watch.look`.

        If `of_look` says that the devices' packets arrive but get no answer, the vaguer warning
        about their silence is left out.
        """
        is_explained = any(isinstance(each, HandshakesUnanswered) for each in of_look)
        if (outage := self._all.outage) and not is_explained:
            yield DevicesSilent(self._service, node_id, outage.devices, outage.is_after_move)
        if remote := self._remote.outage:
            yield RemoteDevicesSilent(
                self._service, remote.devices, remote.still_heard, remote.is_after_move
            )
        yield from of_look
