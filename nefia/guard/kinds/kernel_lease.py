"""A lease that the kernel enforces, so that a service falls silent even if all processes freeze.

The rules of a service drop its packets unless the set `lease` has an element, and that element
expires with the lease. Packets on `lo` renew it. A commit could do that too, but it waits for every
other program's commit, makes iptables start over, and is written to the audit log. In nft's own
words, for a lease of 500 ms and without the rules that drop. KEY is `meta mark & 0`, and BODY is
`@nh,224,32`:

    set lease { type mark; flags timeout; }
    set tickets { type ipv4_addr; flags timeout; }
    chain renewal {
        type filter hook output priority -2000000000; policy accept;
        meta mark != 0x5e1c09a7 accept
        oif != "lo" accept
        BODY 0 add @tickets { ip daddr timeout 20ms } drop
        ip daddr != @tickets drop
        BODY >= 10 add @lease { KEY timeout 1040ms }
        BODY < 420 BODY >= 10 update @lease { KEY timeout 10ms } BODY >= 100 update ...
        BODY < 580 BODY >= 420 update @lease { KEY timeout 420ms } BODY >= 440 update ...
        ...
        drop
    }

* The mark is random for each table and tenure, and only a privileged process can set one.
* The kernel counts a timeout from the packet's arrival, so a late packet must not count. The guard
  therefore opens a **ticket** under a new destination address, sees that it is there, and only then
  reads the clock. A renewal counts only while its ticket lives. So the element outlasts the lease
  by at most `LATE_MS`, however long the guard stalls.
* The packet's body is the time that is left, in milliseconds. A statement's timeout is fixed, so
  there is one for each step, and the time is rounded down. A rule holds several, because each rule
  prolongs the commit, and with it a failover. Evaluation stops at the first step that is too long.
* The element is created with the longest timeout, which the same packet then corrects. The kernel
  keeps listing the first one, and would refuse a saved ruleset whose element expires after it.
* The key is the same for all packets. nft cannot list a constant key, but can list `meta mark & 0`.

All this works on Linux 4.14. A packet that deleted the element would need 5.4.
"""

import errno
import math
import os
import socket
import struct
import time
from collections.abc import Iterator, Mapping
from contextlib import closing, suppress
from enum import Enum
from functools import cache
from itertools import count

from nefia.guard import lock_threads
from nefia.guard.ipc import PlanStatus
from nefia.guard.plan import KernelLock
from nefia.linux import nftables as nft
from nefia.linux.netlink import NETLINK_ROUTE, Netlink, set_link_up
from nefia.linux.nftables import Table
from nefia.linux.syscalls import boottime

TICK_MS = 10
"""The kernel's longest tick, and the shortest timeout: a shorter one may mean "never"."""
LATE_MS = 2 * TICK_MS
"""How late a renewal may be. A ticket lives at least this long, or in the kernel a tick less."""
STEPS = 52
"""A table's longest timeout is divided into this many steps."""
FIRST_LONGEST_MS = 65
"""The longest timeout doubles until it covers the lease. With the default timeouts it is 1040 ms,
so that a step is 20 ms."""
MULTIPLES = (5, 10, 14, *range(17, STEPS + 1))
"""The multiples of a step that are timeouts. A renewal rarely has only a few steps left."""
TIMEOUTS_PER_RULE = 8
HEADROOM = 1.25
"""A new table allows for this much more than is left, since a fifth passes between renewals."""
RENEWAL_ATTEMPTS = 5
"""How often the worker thread tries a renewal before it leaves that to the next one."""
TICKET_PAUSES = (0.001, 0.002, 0.004)
"""The seconds that the worker thread waits for a ticket. A busy kernel defers ARP frames."""
RESTORE_SECONDS = 0.25
"""A lease whose table has been missing for this long counts as not held."""
FAIL_AFTER_SECONDS = 2.0
"""If its own table has silenced a service for this long, the service has failed."""

_LEASE, _TICKETS, _CHAIN = "lease", "tickets", "renewal"
_MARK_TYPE, _IPV4_TYPE = 19, 7
_BEFORE_FIREWALLS = -2_000_000_000
_LOOPBACK = 1
"""The interface index of `lo`, in every network namespace."""
_BODY_AT = 28
"""The headers of IPv4 and UDP together happen to be as long as that of ARP."""
_OPEN_TICKET, _MAX_BODY = 0, 2**32 - 1
_DISCARD_PORT = 9
_ARP_REQUEST = bytes(12) + struct.pack("!HHHBBH", 0x0806, 1, 0x0800, 6, 4, 1) + bytes(16)
"""The frame up to its target address."""
_NUMBER = struct.Struct(">I")
_KEY = nft.load_meta(nft.META_MARK) + nft.mask(bytes(4))
_LOAD_BODY = nft.load_payload(nft.NETWORK_HEADER, _BODY_AT, _NUMBER.size, nft.SECOND_FIELD)

HAS_EXPIRED = _KEY + nft.not_in_set(_LEASE)
"""The expressions with which a service's rule matches only while there is no lease."""
IS_HELD = _KEY + nft.in_set(_LEASE)
"""The opposite, with which a chain of several rules looks the lease up only once."""

_tickets = count()


class _Outcome(Enum):
    """What has become of a renewal."""

    TAKEN = "taken"
    LATE = "late"
    """The ticket may have expired, or less than a tick is left of the lease."""
    LOST = "lost"
    """The guard was prompt, but found no ticket."""


class Lease:
    """A lease in the kernel. `contents` has each table with the messages that fill it.

    `renew` and `silence` never block. The other methods wait for `KernelLock.NFTABLES`, and belong
    on its thread. Ends are seconds on CLOCK_BOOTTIME.
    """

    def __init__(self, contents: Mapping[Table, bytes]) -> None:
        self.contents = contents
        self.is_wanted = False
        """True from `make` until `remove`."""
        self._end = -math.inf
        self._marks = {table: os.urandom(4) for table in contents}
        self._longest_ms = FIRST_LONGEST_MS
        self._made: dict[Table, tuple[bytes, int]] = {}
        """For each table as it was made, the kernel's description and the number of rules."""
        self._generation = 0
        """The ruleset's generation in which the tables were last found intact."""
        self._missing_since = self._unrenewed_since = math.inf

    @property
    def end(self) -> float:
        """The time until which packets may pass."""
        return self._end

    def status(self) -> PlanStatus:
        now = boottime()
        is_held = self.is_wanted and now < self._missing_since + RESTORE_SECONDS
        if self.is_wanted and now >= self._unrenewed_since + FAIL_AFTER_SECONDS:
            return {"lease_in_kernel": is_held, "failure": _unrenewed()}
        return {"lease_in_kernel": is_held}

    def is_held(self) -> bool:
        """Ask the kernel whether all tables have the lease now. It never blocks."""
        with suppress(OSError):
            return self.is_wanted and all(t.has_element(_LEASE, bytes(4)) for t in self._marks)
        return False

    def renew(self, end: float) -> None:
        """Let packets pass until `end`. Before `make`, the end is only remembered."""
        if end < self._end:
            self.silence()  # The new end may be too near for any timeout.
        is_new, self._end = end != self._end, end
        if not (is_new and self.is_wanted):
            return
        is_renewed = {self._renew(table) for table in self._marks} == {_Outcome.TAKEN}
        is_unchanged = nft.generation() == self._generation and self._longest_ms >= self._needed()
        if is_renewed and is_unchanged:
            self._unrenewed_since = math.inf
        else:
            lock_threads.submit_once(KernelLock.NFTABLES, self._repair)

    def silence(self) -> None:
        """End the lease within a tick. If that fails, it still ends on time."""
        end, self._end = self._end, -math.inf
        for table in self._marks if self.is_wanted else ():
            self._cut_short(table, end)

    def make(self) -> None:
        """Put the tables in place of any others of their names. Raises OSError."""
        self._commit()
        self.is_wanted = True
        if _Outcome.LOST in self._renew_patiently():
            self.remove()  # The tables would silence the service for good.
            raise OSError(_unrenewed())

    def remove(self) -> None:
        """Take the tables away, so that the service's packets are not filtered any more."""
        if self.is_wanted:
            self.is_wanted = False
            nft.commit(*(table.replace() + table.delete() for table in self._marks))

    # The tables.

    def _needed(self, headroom: float = 1.0) -> int:
        """Return the longest timeout, in milliseconds, that the current lease needs."""
        longest = self._longest_ms
        while longest < (self._end - boottime()) * 1000 * headroom:
            longest *= 2
        return longest

    def _commit(self) -> None:
        """Make the tables without a lease, since a commit can be arbitrarily late."""
        # The loop goes on renewing, and must never assume a shorter ticket than the kernel has.
        longest = self._longest_ms = self._needed(HEADROOM)
        self._made = {}
        made = {
            table: table.replace() + _renewal(table, mark, longest) + self.contents[table]
            for table, mark in self._marks.items()
        }
        nft.commit(*made.values())
        self._missing_since = math.inf
        self._made = {table: (table.describe(), nft.count_rules(made[table])) for table in made}

    def _is_intact(self, table: Table) -> bool:
        """Tell whether the table is still the one that `_commit` made.

        A copy from a saved ruleset has another description. Extra rules are fine: the daemon may
        add one.
        """
        rules, (description, rule_count) = table.rules(), self._made.get(table, (None, 0))
        has_mark = any(self._marks[table] in rule for rule in rules)
        return has_mark and table.describe() == description and len(rules) >= rule_count

    def _repair(self) -> None:
        """Restore tables that a firewall's reload has flushed or replaced, and renew them."""
        with suppress(OSError):  # The next renewal tries again.
            if self.is_wanted:
                self._restore()
                since = min(self._unrenewed_since, boottime())
                is_renewed = self._renew_patiently() == {_Outcome.TAKEN}
                self._unrenewed_since = math.inf if is_renewed else since

    def _restore(self) -> None:
        generation = nft.generation()
        if not all(map(self._is_intact, self._marks)):
            self._missing_since = min(self._missing_since, boottime())
            self._unrenewed_since = math.inf
            self._commit()
        elif self._longest_ms < self._needed():
            self._commit()
        else:
            self._generation = generation

    # Renewals.

    def _renew_patiently(self) -> set[_Outcome]:
        """Return the outcomes of the tables. One counts as lost only if all its attempts were."""

        def outcome(table: Table) -> _Outcome:
            seen = set()
            for _ in range(RENEWAL_ATTEMPTS):
                seen.add(self._renew(table, is_patient=True))
                if _Outcome.TAKEN in seen:
                    return _Outcome.TAKEN
            return _Outcome.LATE if _Outcome.LATE in seen else _Outcome.LOST

        return set(map(outcome, self._marks))

    def _renew(self, table: Table, *, is_patient: bool = False) -> _Outcome:
        """Send the lease's end to one table."""
        ticket = _new_ticket()
        open_until = boottime() + (_ticket_ms(self._longest_ms) - TICK_MS) / 1000
        try:
            self._send(table, ticket, _OPEN_TICKET)
            if not table.has_element(_TICKETS, ticket):
                if boottime() >= open_until:
                    return _Outcome.LATE
                if not (is_patient and _opens_soon(table, ticket)):
                    return _Outcome.LOST
            end = self._end
            left_ms = self._left_ms(end)
            if left_ms >= TICK_MS:
                self._send(table, ticket, int(left_ms))
        except OSError as error:
            if is_patient and error.errno in (errno.ENETDOWN, errno.ENETUNREACH):
                with closing(Netlink(NETLINK_ROUTE)) as netlink:
                    netlink.request(set_link_up(_LOOPBACK))
            return _Outcome.LOST
        if self._end < end:  # The other thread has silenced it meanwhile.
            self._cut_short(table, end)
        is_in_time = boottime() < open_until and left_ms >= TICK_MS
        return _Outcome.TAKEN if is_in_time else _Outcome.LATE

    def _cut_short(self, table: Table, end: float) -> None:
        """Renew with the shortest timeout. Like any renewal, that must not pass the lease's end."""
        if self._left_ms(end) < TICK_MS:
            return
        ticket = _new_ticket()
        with suppress(OSError):
            self._send(table, ticket, _OPEN_TICKET)
            if table.has_element(_TICKETS, ticket) and self._left_ms(end) >= TICK_MS:
                self._send(table, ticket, TICK_MS)

    def _left_ms(self, end: float) -> float:
        """Return the longest timeout that is safe even at the end of a ticket's life."""
        return (end - boottime()) * 1000 + LATE_MS - _ticket_ms(self._longest_ms)

    def _send(self, table: Table, ticket: bytes, body: int) -> None:
        marked = (socket.SOL_SOCKET, socket.SO_MARK, self._marks[table])
        if table.family != nft.INET:
            try:
                _arp_socket().sendmsg([_ARP_REQUEST, ticket, _NUMBER.pack(body)], [marked])
            except OSError as error:
                if (table.family, error.errno) != (nft.NETDEV, errno.ENOBUFS):  # The rule's drop.
                    raise
            return
        to = (socket.inet_ntoa(ticket), _DISCARD_PORT)
        # A socket that stayed open could occupy a tunnel's port. The rule's drop shows as EPERM.
        with socket.socket(type=socket.SOCK_DGRAM) as sender, suppress(PermissionError):
            sender.setsockopt(*marked)  # Before Linux 5.4, UDP ignores a mark in a control message.
            sender.sendto(_NUMBER.pack(body), socket.MSG_DONTROUTE | socket.MSG_DONTWAIT, to)


def prepare() -> None:
    """Have the worker thread do now what would otherwise prolong this guard's first failover."""

    def work() -> None:
        for longest_ms in (4 * FIRST_LONGEST_MS, 16 * FIRST_LONGEST_MS):  # Fast, and the default.
            for family in (nft.INET, nft.ARP):
                _rules(family, longest_ms)
        with suppress(OSError):  # The first lease reports it.
            nft.generation()
            _arp_socket()

    with suppress(OSError):
        lock_threads.submit(KernelLock.NFTABLES, work)


def _unrenewed() -> str:
    return (
        "the packets that renew its lease do not reach nftables in time; raise leader_lease if "
        "this machine is overloaded, and do not filter lo before nefia does"
    )


def _new_ticket() -> bytes:
    return b"\x7f\x01" + (next(_tickets) % 2**16).to_bytes(2)


def _ticket_ms(longest_ms: int) -> int:
    """Return a ticket's lifetime. It grows with the lease, which is long on a slow machine."""
    return max(longest_ms // STEPS, LATE_MS)


def _opens_soon(table: Table, ticket: bytes) -> bool:
    for pause in TICKET_PAUSES:
        time.sleep(pause)
        if table.has_element(_TICKETS, ticket):
            return True
    return False


@cache
def _arp_socket() -> socket.socket:
    """Return a socket that stays open, because closing one blocks. Raises OSError."""
    sender = socket.socket(socket.AF_PACKET, socket.SOCK_RAW | socket.SOCK_NONBLOCK)
    sender.bind(("lo", 0))
    return sender


def _renewal(table: Table, mark: bytes, longest_ms: int) -> bytes:
    """Return the messages for the sets and the chain that the module's description shows."""
    # Only the kernel's own frames pass ARP's output hook.
    hook = {nft.INET: nft.OUTPUT, nft.ARP: nft.ARP_INPUT, nft.NETDEV: nft.EGRESS}[table.family]
    link = "lo" if table.family == nft.NETDEV else ""
    is_foreign = nft.load_meta(nft.META_MARK) + nft.compare(nft.UNEQUAL, mark) + nft.accept()
    rules = (is_foreign, *_rules(table.family, longest_ms))
    return (
        table.add_set(_LEASE, _MARK_TYPE, 4, expires=True)
        + table.add_set(_TICKETS, _IPV4_TYPE, 4, expires=True)
        + table.add_chain(_CHAIN, hook, _BEFORE_FIREWALLS, link=link)
        + b"".join(table.add_rule(_CHAIN, rule) for rule in rules)
    )


@cache
def _rules(family: int, longest_ms: int) -> tuple[bytes, ...]:
    """Return the rules that are the same in each tenure."""
    link = nft.load_meta(nft.META_INCOMING_LINK if family == nft.ARP else nft.META_OUTGOING_LINK)
    if family == nft.INET:
        ticket = nft.is_family(socket.AF_INET) + nft.load_payload(nft.NETWORK_HEADER, 16, 4)
    else:
        ticket = nft.load_payload(nft.NETWORK_HEADER, 24, 4)
    opens_ticket = ticket + nft.add_to_set(_TICKETS, _ticket_ms(longest_ms))
    return (
        link + nft.compare(nft.UNEQUAL, struct.pack("=I", _LOOPBACK)) + nft.accept(),
        _LOAD_BODY + _body(nft.EQUAL, _OPEN_TICKET) + opens_ticket + nft.drop(),
        ticket + nft.not_in_set(_TICKETS) + nft.drop(),
        _KEY + _LOAD_BODY + _body(nft.AT_LEAST, TICK_MS) + nft.add_to_set(_LEASE, longest_ms),
        *_timeout_rules(longest_ms),
        nft.drop(),
    )


def _timeout_rules(longest_ms: int) -> Iterator[bytes]:
    """Only one rule acts on a packet, so that a renewal never passes through a short timeout."""
    timeouts = sorted({TICK_MS} | {max(longest_ms * n // STEPS, TICK_MS) for n in MULTIPLES})
    while timeouts:
        these, timeouts = timeouts[:TIMEOUTS_PER_RULE], timeouts[TIMEOUTS_PER_RULE:]
        updates = (_body(nft.AT_LEAST, each) + nft.update_in_set(_LEASE, each) for each in these)
        is_below_next = _body(nft.LESS, min(timeouts, default=_MAX_BODY))
        yield _KEY + _LOAD_BODY + is_below_next + b"".join(updates)


def _body(relation: int, value: int) -> bytes:
    return nft.compare(relation, _NUMBER.pack(value), nft.SECOND_FIELD)
