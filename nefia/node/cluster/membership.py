"""Adds and removes members at an operator's request.

The core proposes and commits each single-server change. This module makes the checks that need more
than the log, and waits for the result.
"""

from collections.abc import Awaitable, Callable

from attrs import evolve, frozen
from msgspec import UNSET, UnsetType

from nefia.api.members import MemberAddress, PeerAdded, PeerRemoved, Quorum
from nefia.api.remarks.causes import WasRemoved
from nefia.base.caller import describe_caller
from nefia.base.clock import NodeClock, sleep
from nefia.base.errors import (
    ChangeInProgress,
    Conflict,
    InvalidArgument,
    NewerFormat,
    NotMember,
    OtherCluster,
    OtherMachine,
    OutcomeUnknown,
    WouldLoseQuorum,
)
from nefia.base.streams import PeerCertificate
from nefia.base.text import parse_address, parse_node_id
from nefia.net.dialer import PeerRefused
from nefia.net.handshake import Welcome
from nefia.node.cluster import followers, revocation
from nefia.node.leader_services import LeaderServices, await_jobs, require_commit, services_stopped
from nefia.node.replication.proposals import entry_replaced
from nefia.node.replication.replica import Replica
from nefia.node.switchover_lock import SwitchoverLock
from nefia.raft.configuration import (
    ADDED,
    MET,
    MOVED,
    REMOVED,
    Configuration,
    Member,
    Note,
)
from nefia.raft.core import Raft
from nefia.raft.quorum import majority
from nefia.state.application import other_machine

PREFLIGHT_SECONDS = 5.0
PREFLIGHT_PATIENCE_SECONDS = 3.0
"""How long a new node may refuse connections, as it does while its daemon starts."""
PREFLIGHT_AGAIN_SECONDS = 0.2
PROMOTION_SECONDS = 60.0
"""How long `add` waits for the learner to catch up. The promotion goes on afterwards."""

Probe = Callable[[str, str, float], Awaitable[Welcome]]
"""`Mesh.probe`, which takes an address, the expected node id and a timeout in seconds."""


@frozen
class Membership:
    """Changes the members. `add` and `remove` raise NotLeader or NoLeader unless this node leads.

    `probe`, `met` and `shown_by` are methods of `Mesh`. `met` returns a connected member's answer
    to the handshake, and `shown_by` its certificate. `utc_ms` reads the wall clock.
    """

    replica: Replica
    clock: NodeClock
    cluster_id: Callable[[], str]
    probe: Probe
    met: Callable[[str], Welcome | None]
    shown_by: Callable[[str], PeerCertificate | None]
    utc_ms: Callable[[], int]
    services: Callable[[], LeaderServices]
    switchover_lock: SwitchoverLock

    # Adding.

    async def add(
        self,
        node_id: str,
        address: str,
        *,
        wait: bool = True,
        preflight: bool = True,
        first_second: int = 0,
        reason: str = "",
        dry_run: bool = False,
        if_needed: bool = False,
    ) -> PeerAdded:
        """Add a learner that is promoted once it has caught up, or change a member's address.

        With `if_needed`, a member at another address is a Conflict instead.

        `first_second` is the start of validity of the new node's certificate (UTC). The change
        revokes earlier certificates for the same id, because nobody knows who holds them.

        Raises like `Mesh.probe`, and Conflict, NewerFormat, OtherMachine, ChangeInProgress and
        OutcomeUnknown.
        """
        self.replica.require_leader()
        try:
            parse_address(address)
        except ValueError as error:
            raise InvalidArgument(f"the address {error}") from None
        if if_needed:
            await self._confirm_members()

        def is_there() -> bool:
            return _has_member_at(self._configuration, node_id, address, may_move=not if_needed)

        old = self._configuration.get(node_id)
        learner = old or Member(node_id, address, voter=False, promote=True)
        if not is_there() and preflight:
            learner = await self._preflight(evolve(learner, address=address))

        note = self._note(node_id, reason)

        def with_member(now: float) -> Configuration | None:
            if is_there():  # It may have been added during the preflight.
                return None
            there = self._configuration.get(node_id)
            if there is None:
                new = self._configuration.with_member(learner, evolve(note, kind=ADDED))
                return self._invited(new, node_id, first_second) if first_second else new
            instance = learner.instance or there.instance
            features = learner.features
            moved = evolve(there, address=address, instance=instance, features=features)
            return self._configuration.with_member(moved, evolve(note, kind=MOVED))

        if dry_run:
            voter = learner if is_there() else evolve(learner, voter=True, promote=False)
            before, after = self._preview(self._configuration.with_member(voter))
            return PeerAdded(False, before=before, after=after)
        changed = False
        if not is_there():
            changed = await self._change(with_member)
        if wait and (changed or not old or old.promote):
            await self._await_promotion(node_id)
        member = self._configuration.get(node_id)
        shown = MemberAddress(member.id, member.address, member.voter) if member else None
        return PeerAdded(changed, member=shown)

    def _invited(self, new: Configuration, node_id: str, first_second: int) -> Configuration:
        """Return `new` for an invited node. Raises Conflict if its invitation is used or revoked.

        The inviting member repeats its request until it hears of a success, which may be never.
        """
        history = self.replica.applier.machine.history_after(0)
        if first_second < revocation.first_unused_second(self._configuration, history, node_id):
            raise Conflict(
                f"{node_id} was removed after it had used this invitation",
                hint="invite it again, or add it with nefia cluster add-peer",
            )
        return revocation.revoke_certificates(self.replica.raft, new, node_id, first_second)

    async def _preflight(self, member: Member) -> Member:
        """Probe the node before anything changes. Return `member` with its instance and level."""
        node_id = member.id
        address = member.address
        welcome = await self._patient_probe(address, node_id)
        if welcome.cluster_id not in ("", self.cluster_id()):
            raise OtherCluster(
                f"{node_id} at {address} belongs to another cluster, {welcome.cluster_id}",
                hint=f"if that cluster is no longer needed, stop {node_id} and remove its data "
                "directory",
            )
        if member.instance and welcome.instance_id != member.instance:
            raise OtherCluster(
                f"{node_id} at {address} has another data directory than the member {node_id}",
                hint=f"remove {node_id} first, then add it again",
            )
        needed = self._configuration.features
        if welcome.features < needed:
            raise NewerFormat(
                f"{node_id} at {address} runs an older version of nefia: this cluster has the "
                f"feature level {needed} and that version knows {welcome.features}",
                hint=f"upgrade {node_id} first",
            )
        machine = self.replica.applier.machine.machine_name
        if machine and welcome.machine != machine:
            raise other_machine(machine, welcome.machine, f"{node_id} at {address}")
        return evolve(member, instance=welcome.instance_id, features=welcome.features)

    async def _patient_probe(self, address: str, node_id: str) -> Welcome:
        patient_until = self.clock.now() + PREFLIGHT_PATIENCE_SECONDS
        while True:
            try:
                return await self.probe(address, node_id, PREFLIGHT_SECONDS)
            except PeerRefused:
                if self.clock.now() >= patient_until:
                    raise
            await sleep(self.clock, PREFLIGHT_AGAIN_SECONDS)

    async def _await_promotion(self, node_id: str) -> None:
        def settled() -> bool:
            member = self._configuration.get(node_id)
            committed = self.replica.raft.log.configuration_index <= self.replica.raft.commit_index
            return member is None or (committed and not member.promote)

        if await self.replica.until(settled, PROMOTION_SECONDS):
            return
        raise OutcomeUnknown(
            f"{node_id} was added as a learner and has not caught up within "
            f"{PROMOTION_SECONDS:.0f} s; the leader will still make it a voter once it has",
            changed=True,
            hint="see nefia cluster members; to cancel the addition, run nefia cluster remove-peer",
        )

    # Removing.

    async def remove(
        self,
        node_id: str,
        *,
        force: bool = False,
        revoke: bool = False,
        reason: str = "",
        dry_run: bool = False,
        if_needed: bool = False,
        judge: Callable[[], None] = lambda: None,
    ) -> PeerRemoved:
        """Remove a member. With `if_needed`, it is no error if the node is not a member.

        `revoke` also revokes the keys that only this member has presented, and all certificates for
        its id that are valid by now. That also works for a node that was invited, but never added.

        `judge` may raise the caller's own refusal. It is called before any service is stopped, and
        again just before the members change.

        Raises NotMember, WouldLoseQuorum, CannotServe, ChangeInProgress, OutcomeUnknown, NotLeader
        if the change was dropped, and InvalidArgument if `revoke` is impossible.
        """
        self.replica.require_leader()
        if if_needed or (revoke and node_id not in self._configuration.ids):
            await self._confirm_members()
        member = self._configuration.get(node_id)
        if member is None and revoke and self._has_certificates_left(node_id, force=force):
            return await self._revoke_non_member(node_id, reason, dry_run=dry_run)
        if member is None:
            return self._not_removed(node_id, if_needed=if_needed, revoke=revoke)
        keys = self._configuration.exclusive_keys(node_id)
        if revoke:
            revocation.require_revocable(self._configuration, member, keys, has_tls=self._has_tls)

        raft = self.replica.raft
        note = evolve(self._note(node_id, reason), kind=REMOVED)

        def without_member(now: float) -> Configuration | None:
            if node_id not in self._configuration.ids:  # Another request has removed it.
                return None
            require_quorum_without(raft, node_id, now, force=force)
            judge()
            new = self._configuration.without(node_id, note)
            if not revoke:
                return new
            new = revocation.revoke_keys(raft, new, keys)
            return revocation.revoke_certificates(raft, new, node_id, self.utc_ms() // 1000)

        self._require_removable(node_id, force=force, dry_run=dry_run)
        judge()
        before, after = self._preview(self._configuration.without(node_id))
        warning = _removal_warning(node_id, before, after)
        if dry_run:
            return PeerRemoved(False, before=before, after=after, warning=warning)
        if node_id == raft.node_id:
            async with self.switchover_lock.held(WasRemoved()):
                is_removed = await self._remove_self(without_member, force=force)
        else:
            is_removed = await self._change(without_member)
        if not is_removed:
            return self._not_removed(node_id, if_needed=if_needed, revoke=revoke)
        if not revoke:
            return PeerRemoved(True, warning=warning)
        shared = len(member.keys) - len(keys)
        return PeerRemoved(True, locked_keys=len(keys), shared_keys=shared, warning=warning)

    def _require_removable(self, node_id: str, *, force: bool, dry_run: bool = False) -> None:
        raft = self.replica.raft
        if dry_run or node_id == raft.node_id:  # Check before any service is stopped.
            require_quorum_without(raft, node_id, self.clock.now(), force=force)
        if self.services().is_serving and not force:
            followers.require_other_eligible(raft, self.clock.now(), node_id)

    async def _remove_self(
        self, make: Callable[[float], Configuration | None], *, force: bool
    ) -> bool:
        """Like `_change`, with the services stopped first."""
        services = self.services()
        reason = "this node is removed"
        with services.job_wait.begun(reason):
            if services.job_wait.holds_up_stop():
                await await_jobs(self.replica, services)
                self._require_removable(self.replica.raft.node_id, force=force)
            if services.is_serving:
                await require_commit(self.replica, self.clock)
            async with services_stopped(self.replica, services, reason):
                return await self._change(make)

    def _has_certificates_left(self, node_id: str, *, force: bool) -> bool:
        history = self.replica.applier.machine.history_after(0)
        return self._has_tls and revocation.has_certificates_left(
            self._configuration, history, node_id, force=force
        )

    async def _revoke_non_member(self, node_id: str, reason: str, *, dry_run: bool) -> PeerRemoved:
        """Revoke the certificates of a node that is no member, which also ends its invitations."""
        try:
            parse_node_id(node_id)
        except ValueError as error:
            raise InvalidArgument(str(error)) from None
        if dry_run:
            before, after = self._preview(self._configuration)
            return PeerRemoved(False, before=before, after=after)
        note = evolve(self._note(node_id, reason or "revoked, though not a member"), kind=REMOVED)

        def revoked(now: float) -> Configuration:
            if node_id in self._configuration.ids:
                raise ChangeInProgress(f"{node_id} has become a member meanwhile")
            history = self.replica.applier.machine.history_after(0)
            before_s = revocation.after_last_certificate(history, node_id, self.utc_ms() // 1000)
            new = self._configuration.without(node_id, note)
            return revocation.revoke_certificates(self.replica.raft, new, node_id, before_s)

        return PeerRemoved(await self._change(revoked), locked_keys=0, shared_keys=0)

    def _not_removed(self, node_id: str, *, if_needed: bool, revoke: bool) -> PeerRemoved:
        """Answer a request to remove a node that is no member. Raises NotMember and Conflict."""
        history = self.replica.applier.machine.history_after(0)
        is_in_doubt = revoke and not revocation.was_revoked(self._configuration, history, node_id)
        hint = "see nefia cluster members"
        if is_in_doubt and self._has_tls:
            hint = (
                "check the id. To revoke the certificates that name it anyway, add --force. To "
                "lock out a certificate that names no node, run nefia cert rotate-ca"
            )
        if not if_needed:
            raise NotMember(f"{node_id} is not a member of this cluster", hint=hint)
        if is_in_doubt:
            raise Conflict(
                f"{node_id} is not a member, and nothing shows that its keys were revoked",
                hint=hint,
            )
        return PeerRemoved(False)

    def _preview(self, new: Configuration) -> tuple[Quorum, Quorum]:
        """Return the cluster before and after a change."""
        answering = followers.storing(self.replica.raft, self.clock.now())

        def shown(configuration: Configuration) -> Quorum:
            voters = configuration.voters
            needed = majority(voters)
            return Quorum(
                voters=sorted(voters),
                learners=sorted(configuration.ids - voters),
                quorum=needed,
                answering=sorted(voters & answering),
                failure_tolerance=len(voters & answering) - needed,
            )

        old = self._configuration
        answering |= new.ids - old.ids  # A new node counts as reachable.
        return shown(old), shown(new)

    # Embedded state machines (docs/guides/embedding.md).

    def check_machine(self, wanted: str) -> None:
        """Raise OtherMachine unless this node and a majority have the state machine `wanted`.

        A node without that machine stops at the first change for it, so that it cannot diverge
        (`state.application`). This check prevents that from stopping a majority. Voters that are
        not connected count as having the machine. Only a leader checks.
        """
        if self.replica.raft.leader is None:
            return
        own = self.replica.applier.machine.machine_name
        voters = self._configuration.voters
        if wanted != own:
            raise other_machine(wanted, own)
        welcomes = {voter: self.met(voter) for voter in voters}
        without = sorted(v for v, met in welcomes.items() if met and met.machine != wanted)
        if len(voters) - len(without) < majority(voters):
            raise OtherMachine(
                f"too few voters run the state machine {wanted}: {', '.join(without)} would stop",
                hint=f"run the program that embeds {wanted} there",
            )

    # Helpers.

    def _note(self, node_id: str, reason: str) -> Note:
        """Make the change's note here, since the caller is unknown inside the replica's pass."""
        return Note("", node_id, reason, asked_by=describe_caller(self.replica.raft.node_id))

    @property
    def _configuration(self) -> Configuration:
        return self.replica.raft.log.configuration

    @property
    def _has_tls(self) -> bool:
        return self.shown_by(self.replica.raft.node_id) is not None

    @property
    def _may_change(self) -> bool:
        """False while the leader's first entry, or a change that it made by itself, is pending."""
        raft = self.replica.raft
        if raft.leader is None:
            return True
        own_change_is_pending = raft.leader.changing and self._configuration.note.kind in ("", MET)
        return raft.commit_index >= raft.leader.term_start and not own_change_is_pending

    async def _confirm_members(self) -> None:
        """Return once the newest configuration is applied, and this node is known to lead.

        Only then may an answer say that nothing is left to do. Raises ChangeInProgress, and like
        `Replica.read`.
        """
        raft = self.replica.raft

        def is_applied() -> bool:
            return raft.log.configuration_index <= self.replica.applier.machine.applied_index

        timeout = self.replica.apply_timeout
        with self.clock.deadline_scope(self.clock.now() + 2 * timeout):
            while await self.replica.until(lambda: is_applied() or not raft.leader, timeout):
                await self.replica.read()
                if is_applied():  # Otherwise another change has begun meanwhile.
                    return
        raise ChangeInProgress("another change of the members is not committed yet")

    async def _change(self, make: Callable[[float], Configuration | None]) -> bool:
        """Propose and commit one change, or return False if `make` finds it made already.

        Raises like `Raft.change`, and OutcomeUnknown.
        """
        raft = self.replica.raft

        def propose(now: float) -> tuple[bool, int, int | None]:
            new = make(now)
            index = raft.change(now, new) if new else raft.log.configuration_index
            return new is not None, index, raft.log.term_at(index)

        # The leader's own changes and its first entry commit in a moment, so wait for them.
        await self.replica.until(lambda: self._may_change, self.replica.apply_timeout)
        self.replica.require_leader()
        is_own, index, term = await self.replica.ask(propose)

        if not await self.replica.until(
            lambda: raft.commit_index >= index, self.replica.apply_timeout
        ):
            raise OutcomeUnknown(
                "the membership change was proposed, but no majority has confirmed it",
                hint="see nefia cluster members before trying again",
            )
        if raft.log.term_at(index) != term:
            raise entry_replaced()
        return is_own


def _has_member_at(members: Configuration, node_id: str, address: str, *, may_move: bool) -> bool:
    """Return whether the node is a member with this address. Raises Conflict unless `may_move`."""
    member = members.get(node_id)
    if member is not None and member.address != address and not may_move:
        raise Conflict(
            f"{node_id} is a member at {member.address}, not at {address}",
            hint="to change its address, leave out --if-needed",
        )
    return member is not None and member.address == address


def _removal_warning(node_id: str, before: Quorum, after: Quorum) -> str | UnsetType:
    if node_id not in before.voters or after.failure_tolerance > 0:
        return UNSET
    needed = " or ".join(after.answering)
    return (
        f"without {node_id}, the cluster and its services stop if {needed} fails. "
        "A failover needs three working voters"
    )


def require_quorum_without(raft: Raft, node_id: str, now: float, *, force: bool) -> None:
    """Raise WouldLoseQuorum if removing that member would stop or endanger the cluster."""
    old = raft.log.configuration
    new = old.without(node_id)
    if not new.voters:
        raise WouldLoseQuorum(
            f"{node_id} is the last voter: a cluster needs at least one",
            hint="to end the cluster, stop the daemon and remove its data directory",
        )
    if node_id not in old.voters:
        return
    answering = followers.storing(raft, now)
    left = len(answering & new.voters)
    needed = majority(new.voters)
    if left < needed:
        raise WouldLoseQuorum(
            f"without {node_id}, only {left} of {len(new.voters)} voters answer "
            f"and {needed} are needed: the cluster would stop at once",
            hint="bring the other nodes back first; --force does not override this",
        )
    silent = sorted(new.voters - answering)
    if silent and left == needed and node_id in answering and not force:
        raise WouldLoseQuorum(
            f"without {node_id}, the cluster would stop at the next failure, "
            f"since {', '.join(silent)} does not answer, or has a stalled disk",
            hint=f"remove or repair {silent[0]} first, or add --force",
        )
