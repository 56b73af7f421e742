"""Notices that a network or a name server answers none of a tunnel's devices.

A *question* is a device's TCP SYN or DNS query. Some questions get no answer although all is well:
the access rules deny them, they belong to a port scan, or they are for a port that has never
answered. This module leaves such questions out. It gives the others to their destination's
`Silence`, which decides whether they add up to an outage.
"""

import socket
from collections import Counter
from collections.abc import Callable, Collection
from typing import NamedTuple

from nefia.hub.access.member_ports import MemberPorts
from nefia.hub.answers import silence
from nefia.hub.answers.blocked_ports import BlockedPorts
from nefia.hub.answers.destinations import Destination, Kind
from nefia.hub.answers.devices import Devices
from nefia.hub.answers.reader import Reading
from nefia.hub.answers.silence import Silence, SilenceStage
from nefia.hub.answers.table import HostPort, Question
from nefia.hub.peers.admission import Admission

THRESHOLDS = {
    Kind.NAME_SERVER: silence.OF_NAME_SERVER,
    Kind.PEERS: silence.OF_NETWORK,
    Kind.NETWORK: silence.OF_NETWORK,
    Kind.TCP: silence.OF_TCP,
}


class Outage(NamedTuple):
    destination: Destination
    example: Question
    """One of the questions that have got no answer."""


class SilentNetworks:
    """Keeps a `Silence` for each destination, and gives it the questions that are due an answer."""

    def __init__(self) -> None:
        self.admission: Admission | None = None
        """The peers and the access rules from which `devices` was made."""
        self.devices = Devices({}, None)
        self._silences: dict[Destination, Silence] = {}
        self._examples: dict[Destination, Question] = {}
        self._blocked = BlockedPorts()
        self._speaks_for: dict[Destination, list[Destination]] = {}
        """For each destination that has answered, the destinations for which its answers count.
        An answer from 10.1.0.0/24 also shows that 10.0.0.0/8 is not silent."""

    @property
    def has_questions(self) -> bool:
        return any(each.waiting for each in self._silences.values())

    def follow(self, admission: Admission, now: float) -> None:
        """Take the peers and the access rules that are in force now."""
        if admission is self.admission:
            return
        before = self.admission and self.admission.restriction
        after = admission.restriction
        if (before and before.access) != (after and after.access):
            for each in self._silences.values():
                each.answered(now)  # The old questions were asked under other rules.
            self._blocked = BlockedPorts()
        self.devices = Devices(admission.peers, after)
        self.admission = admission

    def watch(self, destinations: Collection[Destination]) -> None:
        """Judge these destinations from now on.

        A destination that was watched before keeps its questions. A reload of the firewall takes
        the table away, and may be the very cause of the outage.
        """
        if self._silences.keys() == set(destinations):
            return
        old = self._silences
        self._silences = {it: old.get(it) or Silence(THRESHOLDS[it.kind]) for it in destinations}
        self._examples = {it: asked for it, asked in self._examples.items() if it in self._silences}
        self._speaks_for = {}

    def note(self, reading: Reading, closed: MemberPorts, clock: Callable[[], float]) -> None:
        read_at = clock()
        if reading.is_first:
            self._blocked = BlockedPorts()
        answered = {outer for inner in reading.answering for outer in self._around(inner)}
        for destination, found in self._silences.items():
            if destination in answered:
                found.answered(read_at)
                continue
            found.expire(read_at)
            if questions := [*reading.questions(destination)]:
                self._note_questions(destination, questions, reading, closed, clock())

    def _around(self, inner: Destination) -> list[Destination]:
        if inner not in self._speaks_for:
            self._speaks_for[inner] = [each for each in self._silences if each.covers(inner)]
        return self._speaks_for[inner]

    def _note_questions(
        self,
        destination: Destination,
        questions: list[Question],
        reading: Reading,
        closed: MemberPorts,
        now: float,
    ) -> None:
        found = self._silences[destination]
        targets = {(each.source, each.host, each.protocol, each.port) for each in questions}
        target_counts = Counter(source for source, *_ in targets)
        is_internet = not destination.network.prefixlen  # There, a browser asks as many hosts.
        blocked = self._blocked_ports(destination, questions, reading)
        for each in sorted(questions, key=lambda question: -question.age):
            device = self.devices.asker(each, reading.watched.own, closed)
            if device is None:
                continue
            if target_counts[each.source] >= silence.SCAN_TARGETS and not is_internet:
                found.scans(device, now)
                continue
            port = _tcp_port_of(each)
            if port:
                self._blocked.tried(port, now)
            if port not in blocked:
                flow = each.source, each.protocol, each.port, each.source_port
                found.asked(device, each.host, now - each.age, flow)
                self._examples[destination] = each

    def _blocked_ports(
        self, destination: Destination, questions: list[Question], reading: Reading
    ) -> set[HostPort]:
        """The table knows the open ports only of networks, and not those of the internet."""
        if destination.kind not in (Kind.NETWORK, Kind.TCP) or not destination.network.prefixlen:
            return set()
        # A reply of the name server does not show that connections get through.
        answered_at = self._silences[Destination(Kind.TCP, destination.network)].answered_at
        ports = {port for each in questions if (port := _tcp_port_of(each))}
        return self._blocked.among(ports, answered_at, reading.open_ports)

    def outages(self, now: float) -> list[Outage]:
        """Return the silent destinations. Of a wholly silent network, its TCP is not named too."""
        silent = self._with_verdict(SilenceStage.OUTAGE, now)
        whole = {each.network for each in silent if each.kind is Kind.NETWORK}
        named = [each for each in silent if each.kind is not Kind.TCP or each.network not in whole]
        return [Outage(each, self._examples[each]) for each in sorted(named, key=str)]

    def doubtful_hosts(self, now: float) -> list[bytes]:
        """Return the hosts that give no answer, but are too few for an outage."""
        hosts: set[bytes] = set()
        for each in self._with_verdict(SilenceStage.FEW, now):
            # Which hosts of the internet somebody visits is nobody's business.
            if each.kind is not Kind.TCP and each.network.prefixlen:
                hosts.update(self._silences[each].hosts)
        for each in self._with_verdict(SilenceStage.OUTAGE, now):
            hosts.difference_update(self._silences[each].hosts)
        return sorted(hosts)

    def _with_verdict(self, verdict: SilenceStage, now: float) -> list[Destination]:
        return [each for each in self._examples if self._silences[each].verdict(now) is verdict]


def _tcp_port_of(question: Question) -> HostPort | None:
    is_tcp = question.protocol == socket.IPPROTO_TCP
    return HostPort(question.host, question.port) if is_tcp else None
