"""Brings back members whose certificates have expired or lie in the future.

Such a member asks the holder of the CA key over a `renewal_connection`. It gets a full certificate
if a leader confirms it, and otherwise a provisional one, with which a leader can be elected. This
weakens the check of the dates, so docs/design/expiry.md lists the conditions that make up for it,
and each has a mutant.
"""

import math
from collections.abc import Callable, Iterable
from contextlib import suppress
from datetime import UTC, datetime
from functools import partial

import structlog
import trio

from nefia.base.errors import NefiaError, NoLeader, NotMember, TLSFailed
from nefia.base.streams import PeerCertificate
from nefia.base.text import format_second, printable
from nefia.net.trust import Trust
from nefia.node.cluster.revocation import was_removed
from nefia.node.node import Node
from nefia.provisioning import renewal_connection
from nefia.provisioning.clocks_and_io import Surroundings
from nefia.provisioning.reloader import CredentialsReloader
from nefia.provisioning.renewal_connection import Answer, Answered, Question
from nefia.provisioning.wall_clock import WallClock
from nefia.raft.configuration import Configuration, Member
from nefia.raft.quorum import majority
from nefia.tls import own_ca
from nefia.tls.certificates import CERTIFICATE_CLOCK_SKEW, Description, describe
from nefia.tls.keystore import CA_KEY
from nefia.tls.openssl import x509

POLL_SECONDS = 2.0
"""The time limit for asking all members."""
POLL_PAUSE_SECONDS = 5.0
"""How often they are asked while a date is in doubt."""
RENEW_SECONDS = 8.0
"""The time limit for a renewal, in which the holder polls twice and asks the leader."""

Poll = dict[str, Answered | NefiaError]

_log = structlog.get_logger("nefia.certificates")


class LateRenewal:
    """Both sides of a late renewal, and the `connection.Judge` of this node's handshakes.

    It registers itself in both roles with the reloader's network. `node` raises NefiaError while
    none runs. `holder` returns the member that has the CA key, or "". `signing_time` returns the
    date, or raises TLSFailed if that has just leapt.
    """

    def __init__(
        self,
        outside: Surroundings,
        reloader: CredentialsReloader,
        node: Callable[[], Node],
        holder: Callable[[], str],
        signing_time: Callable[[], datetime],
    ) -> None:
        self.clock = WallClock(outside)
        self._outside = outside
        self._files = reloader.files
        self._node_id = reloader.node_id
        self._network = reloader.network
        self._node = node
        self._holder = holder
        self._signing_time = signing_time
        self._is_in_doubt = False
        """True if a handshake has met a certificate with wrong dates since the last poll."""
        self._polled_at = -math.inf
        self._shown: dict[str, Description] = {}
        """The members' certificates at the last poll."""
        self._unconfirmed: dict[str, Configuration] = {}
        """For each member with a provisional certificate from here, the members at that time."""
        self._network.judge = self
        self._network.serve_renewal = partial(renewal_connection.serve, outside.clock, self._answer)

    # Handshakes.

    def is_valid(self, certificate: Description) -> bool:
        """It is called when this machine's clock rejects the dates, so it also asks for a poll."""
        self._is_in_doubt = True
        return self.clock.is_overruled and certificate.is_valid_at(self.clock.now())

    def is_newest_key(self, shown: PeerCertificate) -> bool:
        try:
            return bool(_member_with(self._node().configuration, shown))
        except NefiaError:
            return False

    def is_withdrawn(self, shown: PeerCertificate) -> bool:
        try:
            node = self._node()
        except NefiaError:
            return True
        configuration = node.configuration
        history = node.machine.history_after(0)
        if any(was_removed(node.replica.raft, history, name) for name in shown.node_ids):
            return True
        if _revoked(configuration, shown):
            return True
        named = [member for member in configuration.members if member.id in shown.node_ids]
        replaced_keys = [key for member in named for key in member.keys[:-1]]
        return shown.key in replaced_keys

    # Asking the members.

    async def compare_clocks(self) -> None:
        """Poll the members if a handshake has cast doubt on a date. Raises NefiaError."""
        is_time = self._outside.clock.now() >= self._polled_at + POLL_PAUSE_SECONDS
        if is_time and (self._is_in_doubt or self.clock.is_overruled):
            await self.poll()

    async def poll(self) -> Poll:
        """Ask all other members, and compare the voters' clocks. Raises NefiaError."""
        configuration = self._node().configuration
        self._is_in_doubt = False
        found = await self._ask_all(configuration.members)
        proved = _proved(configuration, found)
        times = {name: float(each.answer.utc_s) for name, each in proved.items()}
        times[self._node_id] = self._outside.utc().timestamp()
        if voters := configuration.voters:
            self.clock.compare([times[name] for name in voters & times.keys()], majority(voters))
        self._polled_at = self._outside.clock.now()
        self._shown = {name: each.peer for name, each in proved.items()}
        return found

    async def _ask_all(self, members: Iterable[Member]) -> Poll:
        found: Poll = {}

        async def ask(member: Member) -> None:
            try:
                found[member.id] = await self._ask(member.address, Question(), POLL_SECONDS)
            except NefiaError as error:
                found[member.id] = error

        async with trio.open_nursery() as nursery:
            for member in members:
                if member.id != self._node_id:
                    nursery.start_soon(ask, member)
        return dict(sorted(found.items()))

    async def _ask(self, address: str, question: Question, seconds: float) -> Answered:
        clock = self._outside.clock
        return await renewal_connection.ask(self._network, clock, address, question, seconds)

    def expired_members(self) -> list[str]:
        """Return the members that have just answered with an expired certificate."""
        if self._outside.clock.now() > self._polled_at + 2 * POLL_PAUSE_SECONDS:
            return []
        now = self.clock.now()
        is_connected = self._node().certificate_of
        return [n for n, it in self._shown.items() if it.not_after <= now and not is_connected(n)]

    # The member that needs a certificate.

    async def obtain(self, old: x509.Certificate, found: Poll) -> bytes:
        """Return a successor of this node's certificate, after a `poll`. Raises NefiaError."""
        if await self._has_ca_key():
            return await self._issue(old, found)
        answers = [each.answer for each in found.values() if isinstance(each, Answered)]
        errors: list[NefiaError] = [
            e for e in found.values() if isinstance(e, NotMember | TLSFailed)
        ]
        question = Question(wants_certificate=True)
        for address in sorted({each.ca_key_at for each in answers} - {""}):
            try:
                answered = await self._ask(printable(address), question, RENEW_SECONDS)
                return answered.answer.certificate.encode()
            except NefiaError as error:
                errors.append(error)
        if errors:
            raise errors[-1]
        raise TLSFailed(f"no reachable member has {CA_KEY} (start that member, if it is down)")

    async def _has_ca_key(self) -> bool:
        with suppress(NefiaError):
            return bool(await self._outside.in_thread(own_ca.load_ca, self._files))
        return False

    # The members that it asks.

    async def _answer(self, certificate: x509.Certificate, question: Question) -> Answer:
        configuration = self._node().configuration
        peer = describe(certificate)
        node_id = min(peer.node_ids, default="")
        # A member that has joined or changed its key unknown to this node may be the holder.
        is_valid = bool(node_id) and peer.is_valid_at(self.clock.now())
        is_admitted = is_valid and not _revoked(configuration, peer.shown)
        if not (is_admitted or _member_with(configuration, peer.shown)):
            raise self._refusal(configuration, node_id, peer.shown)
        pem = b""
        if question.wants_certificate:
            pem = await self._issue(certificate, await self.poll())
        holder = configuration.get(self._node_id if await self._has_ca_key() else self._holder())
        return Answer(
            utc_s=int(self._outside.utc().timestamp()),
            keys={each.id: _newest_key(each) for each in configuration.members},
            ca_key_at=holder.address if holder else "",
            certificate=pem.decode(),
        )

    def _refusal(
        self, configuration: Configuration, node_id: str, shown: PeerCertificate
    ) -> NefiaError:
        if why := _revoked(configuration, shown):
            return NotMember(why)
        if (member := configuration.get(node_id)) is None:
            return NotMember(f"{self._node_id} does not know {node_id} as a member")
        which = "another" if member.keys else "no"
        return TLSFailed(f"{self._node_id} knows {node_id} by {which} key")

    # The holder of the CA key.

    async def _issue(self, old: x509.Certificate, found: Poll) -> bytes:
        """Return a successor of a member's certificate, after a `poll`. Raises NefiaError."""
        described = describe(old)
        now = self._signing_time()
        node_id = min(described.node_ids, default="")
        key = described.key_fingerprint
        ca = await self._outside.in_thread(own_ca.load_ca, self._files)
        self._require_member(node_id, described.shown)
        there = found.get(node_id)
        is_there = isinstance(there, Answered) and there.peer.key_fingerprint == key
        if node_id != self._node_id and not is_there:
            raise TLSFailed(f"{self._node_id} does not reach {node_id} at its recorded address")
        is_confirmed = await self._is_confirmed(node_id, key)
        configuration = self._require_member(node_id, described.shown)  # It may be revoked by now.
        if not is_confirmed:
            _require_provisional_is_needed(described, now)
            self._unconfirmed.setdefault(node_id, configuration)
        start = max(now, datetime.fromtimestamp(configuration.not_before(node_id), UTC))
        if start > now + CERTIFICATE_CLOCK_SKEW:
            raise TLSFailed(f"{node_id} was invited at a later date; are all clocks right?")
        new = own_ca.renew_late(ca, old, node_id, start, is_provisional=not is_confirmed)
        if is_confirmed:
            self._unconfirmed.pop(node_id, None)
        end = describe(own_ca.parse_certificate(new)).not_after
        _log.info(
            "certificate_renewed",
            node_id=node_id,
            expires_at=format_second(end.timestamp()),
            provisional=not is_confirmed,
        )
        return new

    def _require_member(self, node_id: str, shown: PeerCertificate) -> Configuration:
        """Return the configuration, which has the node as a member with this key as its newest.

        This node's own key need not be recorded yet. The others refuse it if it was replaced.
        """
        configuration = self._node().configuration
        member = _member_with(configuration, shown)
        if node_id == self._node_id and not _revoked(configuration, shown):
            member = configuration.get(node_id)
        if member is None or member.id != node_id:
            raise self._refusal(configuration, node_id, shown)
        return configuration

    async def _is_confirmed(self, node_id: str, key: str) -> bool:
        """Return whether a leader knows the member by this key. Raises if one says otherwise."""
        node = self._node()
        leader = node.leader_id
        term = node.term
        if leader is None:
            return False
        shown = node.certificate_of(leader)
        view = await node.list_members()
        if view.note is not None or node.term != term:
            return False
        member = next((each for each in view.members if each.id == node_id), None)
        if member is None:
            raise NotMember(f"the leader does not know {node_id} as a member")
        if member.key != key:
            raise TLSFailed(f"the leader knows {node_id} by another key")
        if leader == self._node_id or (shown and not shown.is_provisional):
            return True
        return await self._majority_knows(node_id, key)

    async def _majority_knows(self, node_id: str, key: str) -> bool:
        """Check the word of a provisional leader, which may be a thief that only this node admits.

        It could also have changed this node's list of members, so the earlier list counts.
        """
        earlier = self._unconfirmed.get(node_id) or self._node().configuration
        proved = _proved(earlier, await self._ask_all(earlier.members))
        agreeing = {n for n, each in proved.items() if each.answer.keys.get(node_id) == key}
        return len((agreeing | {self._node_id}) & earlier.voters) >= majority(earlier.voters)


def _require_provisional_is_needed(old: Description, now: datetime) -> None:
    needs_extension = old.is_provisional and own_ca.is_half_over(old, now)
    if old.is_valid_at(now) and not needs_extension:
        raise NoLeader("no leader has confirmed that the node is a member")


def _newest_key(member: Member) -> str:
    return member.keys[-1] if member.keys else ""


def _revoked(configuration: Configuration, shown: PeerCertificate) -> str:
    """Return why the certificate is revoked, or "". Even an uncommitted revocation counts."""
    trust = Trust(configuration.revoked_keys, revoked_names=configuration.revoked_names)
    names = sorted(shown.node_ids) or [""]  # Without a name, the key may still be revoked.
    for name in names:
        if rejection := trust.refuse(name, shown):
            return rejection.message
    return ""


def _member_with(configuration: Configuration, shown: PeerCertificate) -> Member | None:
    """Return the member whose newest key this unrevoked certificate has."""
    if _revoked(configuration, shown):
        return None
    named = (m for m in configuration.members if m.id in shown.node_ids or not shown.node_ids)
    return next((member for member in named if _newest_key(member) == shown.key), None)


def _proved(configuration: Configuration, found: Poll) -> dict[str, Answered]:
    """Return the answers that came from the members themselves."""
    return {
        name: each
        for name, each in found.items()
        if isinstance(each, Answered)
        and _member_with(configuration, each.peer.shown) is configuration.get(name)
    }
