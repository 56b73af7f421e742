"""A tunnel's two tables of access rules. They have the same content, and a packet has to pass both.

`nefia_access/wg0` has the flag `owner` (Linux 5.12). Only the daemon's socket can change it, and
`flush ruleset` passes over it. But the kernel deletes it when that socket closes, which can be
before the guard has deleted the link of a killed daemon. `nefia_access_copy/wg0` is a plain table
for that time. A tunnel without rules has only the plain one, which gets in no firewall's way.

The bare numbers in `named`, `number` and `nest` are the attribute types of
linux/netfilter/nf_tables.h.
"""

import errno
import threading
from collections.abc import Iterable, Iterator
from contextlib import closing, suppress

from nefia.hub.access.expressions import named
from nefia.hub.access.large_tables import LargeSocket, LargeTable
from nefia.hub.access.layout import HOOKS, Layout
from nefia.hub.link.kept_table import in_table_name, interfaces_with_table
from nefia.linux import nftables as nft
from nefia.linux.netlink import CREATE, Netlink
from nefia.linux.nftables import number

PREFIX = "nefia_access"
PRIORITY = -10_010
"""Before a gateway's counters, which would take what the rules deny for a firewall's fault."""

_COPY = f"{PREFIX}_copy/"

# Types of messages.
_NEW_TABLE = 0
_NEW_CHAIN = 3
_DELETE_RULE = 8

_OWNER = 0x2
"""A flag of tables."""
_EMPTY = Layout({}, {})
_HINTS = {errno.EMSGSIZE: "raise net.core.wmem_max on the container's host"}
_USUAL_HINT = "they need Linux 5.12 or later, with nf_tables, nft_ct and conntrack labels"


def explained(error: OSError) -> str:
    hint = _HINTS.get(error.errno or 0, _USUAL_HINT)
    return f"nftables refuses the access rules ({error.strerror or error}); {hint}"


class _Table(LargeTable):
    """One of the two tables. It remembers its last layout, so that it can commit only changes."""

    def __init__(self, name: str, priority: int, flags: int = 0) -> None:
        super().__init__(name)
        self._priority = priority
        self._flags = flags
        self.layout: Layout | None = None
        self._prepared: tuple[Layout, bytes] | None = None

    def prepare(self, layout: Layout) -> bytes:
        """Return the batch that replaces all of the table. The last one is kept."""
        prepared = self._prepared
        if prepared is None or prepared[0] is not layout:
            prepared = layout, nft.batch(*self.replacement(layout))
            self._prepared = prepared
        return prepared[1]

    def put(self, layout: Layout, through: Netlink) -> None:
        """Make this the content, atomically. Nothing is committed if it is so already."""
        rules = sum(map(len, layout.chains.values()))
        if self.layout is not None and self.is_intact():
            with suppress(OSError):  # Somebody may have changed the elements of the plain table.
                if self.layout != layout:
                    through.request(nft.batch(*self._changes(self.layout, layout)))
                if self.layout.chains != layout.chains:
                    self.remember(rules)
                self.layout = layout
                return
        # The table is new or damaged, or has refused the changes. Replace all of it.
        self.forget()
        through.request(self.prepare(layout))
        self.layout = layout
        self.remember(rules)

    def replacement(self, layout: Layout) -> Iterator[bytes]:
        # Only a new table can get an owner.
        yield self._message(_NEW_TABLE, CREATE) + self.delete()
        yield self._message(_NEW_TABLE, CREATE, number(2, self._flags))
        yield from self._changes(_EMPTY, layout)

    def _changes(self, old: Layout, new: Layout) -> Iterator[bytes]:
        """Yield the messages in an order in which nothing refers to what is missing."""
        for chain in new.chains:
            if chain in HOOKS and chain not in old.chains:
                yield self.add_chain(chain, HOOKS[chain], self._priority)
            elif chain not in old.chains:
                yield self._message(_NEW_CHAIN, CREATE, named(3, chain))
        for chain, rules in old.chains.items():
            if rules != new.chains.get(chain):
                yield self._message(_DELETE_RULE, 0, named(2, chain))
        yield from (self.add_address_set(each) for each in new.sets if each not in old.sets)
        for intervals in new.interval_sets - old.interval_sets:
            yield from self.add_interval_set(intervals)
        for each in old.sets | new.sets:
            before = old.sets.get(each, frozenset())
            after = new.sets.get(each, frozenset())
            yield from self.change_elements(each.name, gone=before - after, added=after - before)
        for chain, rules in new.chains.items():
            if rules != old.chains.get(chain):
                yield from (self.add_rule(chain, rule) for rule in rules)
        for each in old.sets.keys() - new.sets.keys():
            yield self.delete_set(each.name)
        for intervals in old.interval_sets - new.interval_sets:
            yield from self.delete_interval_set(intervals)
        yield from map(self.delete_chain, old.chains.keys() - new.chains.keys())


class AccessTables:
    """Call its methods in a thread: they wait for other programs' commits, and raise OSError."""

    def __init__(self, interface: str) -> None:
        name = in_table_name(interface)
        self._owned = _Table(f"{PREFIX}/{name}", PRIORITY, _OWNER)
        self._copy = _Table(_COPY + name, PRIORITY + 1)
        self._socket: LargeSocket | None = None
        self._lock = threading.Lock()

    @property
    def is_in_force(self) -> bool:
        """Whether the kernel has rules from this object. Any thread may ask."""
        return self._owned.layout is not None

    def prepare(self, layout: Layout) -> None:
        """Encode now what a first `put` of this layout will send. The kernel is not asked."""
        self._owned.prepare(layout)
        self._copy.prepare(layout)

    def put(self, layout: Layout) -> None:
        """Bring both tables up to date. While one is replaced, the other is in force."""
        with self._lock:
            self._socket = self._socket or LargeSocket()
            self._owned.put(layout, self._socket)
            self._copy.put(layout, self._socket)

    def put_plain(self, layout: Layout) -> None:
        """Bring the plain table up to date, and only then delete the other."""
        with self._lock:
            self._socket = self._socket or LargeSocket()
            self._copy.put(layout, self._socket)
        if self.is_in_force:
            self.close()

    def remove(self) -> None:
        """Delete both tables, even a copy that an earlier daemon or a saved ruleset has left."""
        self.close()
        if self._copy.layout is not None or not nft.why_unusable():
            self._copy.remove()
        self._copy.layout = None

    def close(self) -> None:
        """Close the socket, with which the owner's table goes. The copy stays."""
        with self._lock:
            if self._socket is not None:
                self._socket.close()
            self._socket = None
            self._owned.layout = None


def interfaces_with_copy(configured: Iterable[str]) -> set[str]:
    """Return the interfaces that have a plain table, even if they are gone. Raises OSError."""
    return interfaces_with_table(_COPY, nft.FORWARD, configured)


def probe(layout: Layout, *, is_owned: bool = True) -> None:
    """Raise OSError if this kernel cannot have such a table. No packet ever sees it."""
    table = _Table(f"{PREFIX}_probe", PRIORITY, _OWNER if is_owned else 0)
    with closing(LargeSocket()) as through:
        through.request(nft.batch(*table.replacement(layout), table.delete()))
