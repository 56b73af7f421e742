"""A lease that the kernel enforces, so that a service falls silent even if all processes freeze.

The rules of a service drop its packets unless the set `lease` has an element, and that element
expires with the lease. Packets on `lo` renew it. A commit could do that too, but it waits for every
other program's commit, makes iptables start over, and is written to the audit log. In nft's own
words, for a lease of 500 ms and without the rules that drop:

    set lease { type mark; flags dynamic,timeout; }
    set tickets { type ipv4_addr; flags dynamic,timeout; }
    chain renewal {
        type filter hook output priority -2000000000; policy accept;
        meta mark != 0x5e1c09a7 accept
        oif != "lo" accept
        @nh,224,32 0 add @tickets { ip daddr timeout 20ms } drop
        @nh,224,32 < 20 delete @lease { meta mark & 0 } drop
        ip daddr != @tickets drop
        add @lease { meta mark & 0 timeout 640ms }
        @nh,224,32 >= 640 update @lease { meta mark & 0 timeout 640ms } drop
        @nh,224,32 >= 620 update @lease { meta mark & 0 timeout 620ms } drop
        ...
    }

* The mark is random for each table and tenure, and only a privileged process can set one.
* The kernel counts a timeout from the packet's arrival, so a late packet must not count. The guard
  therefore opens a **ticket** under a new destination address, sees that it is there, and only then
  reads the clock. A renewal counts only while its ticket lives, and asks for the time that is left
  less a ticket's life. So the element never outlasts the lease, however long the guard stalls.
* The packet's body is that time in milliseconds. A rule's timeout is fixed, so there is a rule for
  each of `STEPS` timeouts, and the time is rounded down.
* The element is created with the longest timeout, which the same packet then corrects. The kernel
  keeps listing the first one, and would refuse a saved ruleset whose element expires after it.
* The key is the same for all packets. nft cannot list a constant key, but can list `meta mark & 0`.
"""

from __future__ import annotations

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

from nefia.guard import workers
from nefia.guard.linux import nftables as nft
from nefia.guard.linux.netlink import NETLINK_ROUTE, Netlink, set_link_up
from nefia.guard.linux.nftables import Table
from nefia.guard.linux.syscalls import boottime
from nefia.guard.plan import KernelLock

TICK_MS = 10
"""The kernel's longest tick. Before Linux 6.12, a shorter timeout may mean "never"."""
MIN_TICKET_MS = 2 * TICK_MS
"""A ticket lives for one step, but at least this long. The kernel may end it a tick sooner."""
STEPS = 32
"""The number of timeouts. They are the multiples of a step that grows with the lease."""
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
_OPEN_TICKET, _END_LEASE = 0, 1
_DISCARD_PORT = 9
_ARP_REQUEST = bytes(12) + struct.pack("!HHHBBH", 0x0806, 1, 0x0800, 6, 4, 1) + bytes(16)
"""The frame up to its target address."""
_NUMBER = struct.Struct(">I")
_KEY = nft.load_meta(nft.META_MARK) + nft.mask(bytes(4))

HAS_EXPIRED = _KEY + nft.not_in_set(_LEASE)
"""The expressions with which a service's rule matches only while there is no lease."""

_tickets = count()


class _Outcome(Enum):
    """What has become of a renewal."""

    TAKEN = "taken"
    LATE = "late"
    """The ticket may have expired, or less than a step is left of the lease."""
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
        self._step_ms = TICK_MS
        self._made: dict[Table, tuple[bytes, int]] = {}
        """For each table as it was made, the kernel's description and the number of rules."""
        self._generation = 0
        """The ruleset's generation in which the tables were last found intact."""
        self._missing_since = self._unrenewed_since = math.inf

    def status(self) -> dict[str, object]:
        now = boottime()
        is_held = self.is_wanted and now < self._missing_since + RESTORE_SECONDS
        if self.is_wanted and now >= self._unrenewed_since + FAIL_AFTER_SECONDS:
            return {"lease_in_kernel": is_held, "failure": _unrenewed()}
        return {"lease_in_kernel": is_held}

    def renew(self, end: float) -> None:
        """Let packets pass until `end`. Before `make`, the end is only remembered."""
        is_new, self._end = end != self._end, end
        if not (is_new and self.is_wanted):
            return
        is_renewed = {self._renew(table) for table in self._marks} == {_Outcome.TAKEN}
        is_unchanged = nft.generation() == self._generation and self._step_ms >= self._needed_step()
        if is_renewed and is_unchanged:
            self._unrenewed_since = math.inf
        else:
            workers.submit_once(KernelLock.NFTABLES, self._repair)

    def silence(self) -> None:
        """End the lease now. If that fails, it still ends on time."""
        self._end = -math.inf
        for table in self._marks if self.is_wanted else ():
            with suppress(OSError):
                self._send(table, _new_ticket(), _END_LEASE)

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

    def _needed_step(self, headroom: float = 1.0) -> int:
        step = self._step_ms
        while STEPS * step < (self._end - boottime()) * 1000 * headroom:
            step *= 2
        return step

    def _commit(self) -> None:
        """Make the tables without a lease, since a commit can be arbitrarily late."""
        # The loop goes on renewing, and must never assume a shorter ticket than the kernel has.
        step = self._step_ms = self._needed_step(HEADROOM)
        self._made = {}
        made = {
            table: b"".join((table.replace(), *_renewal(table, mark, step), self.contents[table]))
            for table, mark in self._marks.items()
        }
        nft.commit(*made.values())
        self._missing_since = math.inf
        self._made = {table: (table.describe(), nft.count_rules(made[table])) for table in made}

    def _is_intact(self, table: Table) -> bool:
        """A copy from a saved ruleset has another description. The daemon may add a rule."""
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
        elif self._step_ms < self._needed_step():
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
        open_until = boottime() + (_ticket_ms(self._step_ms) - TICK_MS) / 1000
        try:
            self._send(table, ticket, _OPEN_TICKET)
            if not table.has_element(_TICKETS, ticket):
                if boottime() >= open_until:
                    return _Outcome.LATE
                if not (is_patient and _opens_soon(table, ticket)):
                    return _Outcome.LOST
            end = self._end
            left_ms = (end - boottime()) * 1000 - _ticket_ms(self._step_ms)
            self._send(table, ticket, int(max(left_ms, _END_LEASE)))
        except OSError as error:
            if is_patient and error.errno in (errno.ENETDOWN, errno.ENETUNREACH):
                with closing(Netlink(NETLINK_ROUTE)) as netlink:
                    netlink.request(set_link_up(_LOOPBACK))
            return _Outcome.LOST
        if self._end < end:  # The other thread has silenced it meanwhile.
            self.silence()
        is_in_time = boottime() < open_until and left_ms >= self._step_ms
        return _Outcome.TAKEN if is_in_time else _Outcome.LATE

    def _send(self, table: Table, ticket: bytes, body: int) -> None:
        marked = [(socket.SOL_SOCKET, socket.SO_MARK, self._marks[table])]
        if table.family == nft.ARP:
            _arp_socket().sendmsg([_ARP_REQUEST, ticket, _NUMBER.pack(body)], marked)
            return
        to = (socket.inet_ntoa(ticket), _DISCARD_PORT)
        # A socket that stayed open could occupy a tunnel's port. The rule's drop shows as EPERM.
        with socket.socket(type=socket.SOCK_DGRAM) as sender, suppress(PermissionError):
            flags = socket.MSG_DONTROUTE | socket.MSG_DONTWAIT
            sender.sendmsg([_NUMBER.pack(body)], marked, flags, to)


def prepare() -> None:
    """Have the worker thread do now what would otherwise prolong this guard's first failover."""

    def work() -> None:
        for step_ms in (TICK_MS, 2 * TICK_MS):  # These serve the default and the fast timeouts.
            _timeouts(step_ms)
        with suppress(OSError):  # The first lease reports it.
            nft.generation()
            _arp_socket()

    with suppress(OSError):
        workers.submit(KernelLock.NFTABLES, work)


def _unrenewed() -> str:
    return (
        "the packets that renew its lease do not reach nftables in time; raise leader_lease if "
        "it is below 100 ms or this machine is overloaded, and do not filter lo before nefia does"
    )


def _new_ticket() -> bytes:
    return b"\x7f\x01" + (next(_tickets) % 2**16).to_bytes(2)


def _ticket_ms(step_ms: int) -> int:
    return max(step_ms, MIN_TICKET_MS)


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


def _renewal(table: Table, mark: bytes, step_ms: int) -> Iterator[bytes]:
    """Yield the messages for the sets and the chain that the module's description shows."""
    if table.family == nft.ARP:  # Only the kernel's own frames pass the output hook.
        hook, link = nft.ARP_INPUT, nft.META_INCOMING_LINK
        ticket = nft.load_payload(nft.NETWORK_HEADER, 24, 4)
    else:
        hook, link = nft.OUTPUT, nft.META_OUTGOING_LINK
        ticket = nft.is_family(socket.AF_INET) + nft.load_payload(nft.NETWORK_HEADER, 16, 4)
    yield table.add_set(_LEASE, _MARK_TYPE, 4, is_dynamic=True)
    yield table.add_set(_TICKETS, _IPV4_TYPE, 4, is_dynamic=True)
    yield table.add_chain(_CHAIN, hook, _BEFORE_FIREWALLS)
    opens_ticket = nft.add_to_set(_TICKETS, _ticket_ms(step_ms))
    for rule in (
        (nft.load_meta(nft.META_MARK), nft.compare(nft.UNEQUAL, mark), nft.accept()),
        (nft.load_meta(link), nft.compare(nft.UNEQUAL, struct.pack("=I", _LOOPBACK)), nft.accept()),
        (_body(nft.EQUAL, _OPEN_TICKET), ticket, opens_ticket, nft.drop()),
        (_body(nft.LESS, step_ms), _KEY, nft.delete_from_set(_LEASE), nft.drop()),
        (ticket, nft.not_in_set(_TICKETS), nft.drop()),
        (_KEY, nft.add_to_set(_LEASE, STEPS * step_ms)),
        *_timeouts(step_ms),
    ):
        yield table.add_rule(_CHAIN, *rule)


@cache
def _timeouts(step_ms: int) -> list[tuple[bytes, ...]]:
    return [
        (_body(nft.AT_LEAST, each), _KEY, nft.update_in_set(_LEASE, each), nft.drop())
        for each in range(STEPS * step_ms, 0, -step_ms)
    ]


def _body(relation: int, value: int) -> bytes:
    load = nft.load_payload(nft.NETWORK_HEADER, _BODY_AT, _NUMBER.size)
    return load + nft.compare(relation, _NUMBER.pack(value))
