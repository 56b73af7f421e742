"""The leader's list of a tunnel's connections. It decides which of them the standbys get.

The ledger *tracks* the conntrack entries of the tunnel's devices, by their `Path` (conntrack's
tuple). An entry is also *copied* to the standbys if the next leader could continue its connection.
An SSH session that NAT sends from the virtual IP is copied. A DNS query is not, and neither is a
connection that NAT sends from this node's own address.

*Caps* limit the copies of each device and of the whole tunnel.
"""

from collections import Counter, OrderedDict
from collections.abc import Callable
from typing import NamedTuple

from nefia.hub.connections.connection import Connection, Devices, Path, destination_of, source_of
from nefia.linux.netlink import Address

MAX_COPIES = 131_072
"""The cap for all tunnels of a node, however large its conntrack table is."""
TABLE_PER_COPY = 4
"""The copies fill at most a quarter of a node's conntrack table."""
DEVICES_TO_FILL = 16
"""It takes this many devices at their own cap to reach that of the tunnel."""
MAX_TRACKED = TABLE_PER_COPY * MAX_COPIES
MAX_FILLED = 1000
"""The most connections that one call of `fill_room` copies, so that it delays no heartbeat."""
CROWDED = 3 / 4
"""With the conntrack table this full, the devices above their cap are refused."""
NEARLY_FULL = 7 / 8
"""With the table this full of entries that the kernel would keep, all devices are refused."""


class Caps(NamedTuple):
    """The most connections that are copied."""

    total: int
    device: int

    @classmethod
    def of(cls, capacity: int, tunnels: int) -> Caps:
        """`capacity` is nf_conntrack_max. The tunnels that are replicated share it equally."""
        total = min(capacity // TABLE_PER_COPY, MAX_COPIES) // max(tunnels, 1)
        return cls(total, total // DEVICES_TO_FILL)


class Refusal(NamedTuple):
    """The devices that may open no more connections."""

    devices: frozenset[str] = frozenset()
    """Their public keys."""
    of_all: bool = False


class Ledger:
    """`on_change` is called with the path of each connection that changes in `copied`.

    A connection that finds a cap reached waits for room, and displaces none. So no device can push
    another's connections out of the copies.
    """

    def __init__(self, caps: Caps, on_change: Callable[[Path], None]) -> None:
        self.caps = caps
        self.devices = Devices()
        self.moving: frozenset[bytes] = frozenset()
        """The hub's addresses that move with the leader."""
        self.own_networks: frozenset[Address] | None = None
        """This node's networks to which no address moves, such as Docker's. None if unknown."""
        self.needs_own_networks = False
        """True once a connection has depended on them."""
        self.tracked: dict[Path, Connection] = {}
        """All connections of the tunnel's devices, whatever their state."""
        self.copied: dict[Path, Connection] = {}
        """Those that the standbys should have."""
        self.own_sources = Counter[bytes]()
        """The connections that NAT has given an address which does not move, by that address."""
        self._staying: dict[Path, bytes] = {}
        """The address of each of those connections."""
        self._on_change = on_change
        self._waiting: dict[str, OrderedDict[Path, None]] = {}
        """By device, the connections that only a cap keeps out of `copied`, oldest first."""
        self._tracked_by = Counter[str]()
        self._copied_by = Counter[str]()
        self._holding_count = 0

    @property
    def waiting_count(self) -> int:
        return sum(map(len, self._waiting.values()))

    @property
    def devices_at_cap(self) -> list[str]:
        return [each for each in self._waiting if self._copied_by[each] >= self.caps.device]

    def add(self, new: Connection) -> None:
        """Take an entry that the kernel has reported in full, if it is a device's."""
        new.opener = self.devices.at(source_of(new.original))
        new.responder = self.devices.at(source_of(new.reply))
        old = self.tracked.get(new.original)
        if old is not None and old.device != new.device:
            self.remove(new.original)
            old = None
        if new.device and (old is not None or len(self.tracked) < MAX_TRACKED):
            self._put(old, new)

    def update(self, change: Connection) -> None:
        """Take the kernel's report of a change, which leaves out the TCP state if it has stayed."""
        if (old := self.tracked.get(change.original)) is not None:
            change.tcp_state = change.tcp_state or old.tcp_state
            change.labels = change.labels or old.labels
            change.opener = old.opener
            change.responder = old.responder
            self._put(old, change)

    def remove(self, path: Path) -> None:
        if (old := self.tracked.pop(path, None)) is not None:
            self._uncount(old)
            _count_down(self._tracked_by, old.device)
            self._withdraw(old)

    def fill_room(self) -> None:
        """Copy the waiting connections for which there is room now."""
        limit = len(self.copied) + MAX_FILLED
        for device, paths in [*self._waiting.items()]:
            while paths and self._has_room(device) and len(self.copied) < limit:
                self._copy(self.tracked[next(iter(paths))])

    def refusal(self, entries: int, capacity: int) -> Refusal:
        """Say who must be refused so that the conntrack table keeps room for the members.

        A port scan fills the table with unanswered entries, which the kernel drops when it needs
        room. So only the entries that it would keep are a reason to refuse everybody.
        """
        if self._holding_count >= NEARLY_FULL * capacity:
            return Refusal(of_all=True)
        if entries < CROWDED * capacity:
            return Refusal()
        counts = self._tracked_by.items()
        return Refusal(frozenset(key for key, count in counts if count > self.caps.device))

    def _put(self, old: Connection | None, new: Connection) -> None:
        path = new.original
        self.tracked[path] = new
        if old is None:
            self._tracked_by[new.device] += 1
        else:
            self._uncount(old)
        if new.holds_its_place:
            self._holding_count += 1
        if not new.is_worth_copying or self._goes_to_container(new):
            self._withdraw(new)
        elif not self._can_move(new):
            self._staying[path] = destination_of(new.reply)
            self.own_sources[self._staying[path]] += 1
            self._withdraw(new)
        elif path in self.copied:
            if new != old:
                self.copied[path] = new
                self._on_change(path)
        elif self._has_room(new.device):
            self._copy(new)
        else:
            self._waiting.setdefault(new.device, OrderedDict())[path] = None

    def _uncount(self, old: Connection) -> None:
        if old.holds_its_place:
            self._holding_count -= 1
        if source := self._staying.pop(old.original, None):
            _count_down(self.own_sources, source)

    def _goes_to_container(self, connection: Connection) -> bool:
        """Tell whether DNAT alone sends it into one of `own_networks`.

        The next leader's container may have another address. A client that keeps its port would
        keep the copy alive, and never reach that container.
        """
        target = source_of(connection.reply)
        is_redirected = target != destination_of(connection.original)
        if not is_redirected or destination_of(connection.reply) != source_of(connection.original):
            return False
        self.needs_own_networks = True
        return self.own_networks is None or any(it.covers(target) for it in self.own_networks)

    def _can_move(self, connection: Connection) -> bool:
        """On another node, a connection with this node's address would hang instead of ending."""
        source = destination_of(connection.reply)
        return source in self.moving or source == source_of(connection.original)

    def _has_room(self, device: str) -> bool:
        return len(self.copied) < self.caps.total and self._copied_by[device] < self.caps.device

    def _copy(self, connection: Connection) -> None:
        self._stop_waiting(connection)
        self.copied[connection.original] = connection
        self._copied_by[connection.device] += 1
        self._on_change(connection.original)

    def _withdraw(self, connection: Connection) -> None:
        self._stop_waiting(connection)
        if self.copied.pop(connection.original, None) is not None:
            _count_down(self._copied_by, connection.device)
            self._on_change(connection.original)

    def _stop_waiting(self, connection: Connection) -> None:
        if paths := self._waiting.get(connection.device):
            paths.pop(connection.original, None)
            if not paths:
                del self._waiting[connection.device]


def _count_down[K](counts: Counter[K], key: K) -> None:
    counts[key] -= 1
    if not counts[key]:
        del counts[key]
