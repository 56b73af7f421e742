"""Adds and removes members at an operator's request.

The core proposes and commits each single-server change. This module makes the checks that need more
than the log, and waits for the result.
"""

from __future__ import annotations

from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import asynccontextmanager
from typing import Any

from attrs import evolve, frozen

from nefia.base.caller import who_asks
from nefia.base.clock import NodeClock, sleep
from nefia.base.errors import (
    CannotServe,
    InvalidArgument,
    NefiaError,
    NewerFormat,
    NotMember,
    OtherCluster,
    OtherMachine,
    OutcomeUnknown,
    PeerUnreachable,
    WouldLoseQuorum,
)
from nefia.base.streams import PeerCertificate
from nefia.base.text import parse_address
from nefia.net.dialer import PeerRefused
from nefia.net.handshake import Welcome
from nefia.node.leader_tasks import TRANSFER, EventRecorder, LeaderServices
from nefia.node.replication.proposals import entry_replaced
from nefia.node.replication.replica import Replica
from nefia.raft.configuration import (
    ADDED,
    MAX_REVOCATIONS,
    MET,
    MOVED,
    REMOVED,
    Configuration,
    Member,
    Note,
)
from nefia.raft.leader_preference import UNKNOWN, best_first, rank
from nefia.raft.quorum import majority
from nefia.state.application import other_machine

PREFLIGHT_SECONDS = 5.0
PREFLIGHT_PATIENCE_SECONDS = 3.0
"""How long a new node may refuse connections, as it does while its daemon starts."""
PREFLIGHT_AGAIN_SECONDS = 0.2
RECORD_SECONDS = 0.5
"""The time allowed for recording a transfer in the history. The transfer then goes ahead anyway."""
PROMOTION_SECONDS = 60.0
"""How long `add` waits for the learner to catch up. The promotion goes on afterwards."""
TRANSFER_SECONDS = 10.0
LEAVING_SECONDS = 2.0
"""Replaces `TRANSFER_SECONDS` for a node that is shutting down."""
LEVEL_AGAIN_SECONDS = 0.01
LEVEL_ENTRIES = 64
"""A voter that lags by at most this many entries can become the leader at once."""

Probe = Callable[[str, str, float], Awaitable[Welcome]]
"""`Mesh.probe`, which takes an address, the expected node id and a timeout in seconds."""


@frozen
class Membership:
    """The operations of one node, which must lead for each: else they raise NotLeader, NoLeader.

    `met` names whom this node is connected to, `shown_by` what a member has shown in TLS, and
    `utc_ms` reads this node's wall clock.
    """

    replica: Replica
    clock: NodeClock
    cluster_id: Callable[[], str]
    probe: Probe
    met: Callable[[str], Welcome | None]
    shown_by: Callable[[str], PeerCertificate | None]
    utc_ms: Callable[[], int]
    history: EventRecorder
    services: Callable[[], LeaderServices]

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
    ) -> dict[str, Any]:
        """Add a learner that is promoted once it has caught up, or change a member's address.

        Returns {"changed": bool, "member": {...}}, or with `dry_run` the result of `_preview`.

        `first_second` is the start of validity of the new node's certificate (UTC). The change
        revokes earlier certificates for the same id, because nobody knows who holds them.

        Raises like `Mesh.probe`, and NewerFormat, OtherMachine, ChangeInProgress and
        OutcomeUnknown.
        """
        self.replica.require_leader()
        try:
            parse_address(address)
        except ValueError as error:
            raise InvalidArgument(f"the address {error}") from None
        old = self._configuration.get(node_id)
        if old is not None and old.address == address:
            if dry_run:
                return self._preview(self._configuration)
            if wait and old.promote:
                await self._await_promotion(node_id)
            return self._added(node_id, changed=False)
        learner = old or Member(node_id, address, voter=False, promote=True)
        if preflight:
            learner = await self._preflight(evolve(learner, address=address))

        note = self._note(node_id, reason)

        def with_it(now: float) -> Configuration:
            there = self._configuration.get(node_id)  # It may have been added during the preflight.
            if there is None:
                new = self._configuration.with_member(learner, evolve(note, kind=ADDED))
                return self._locking_name(new, node_id, first_second) if first_second else new
            instance, features = learner.instance or there.instance, learner.features
            moved = evolve(there, address=address, instance=instance, features=features)
            return self._configuration.with_member(moved, evolve(note, kind=MOVED))

        if dry_run:
            voter = evolve(learner, voter=True, promote=False)
            return self._preview(self._configuration.with_member(voter))
        await self._change(with_it)
        if wait:
            await self._await_promotion(node_id)
        return self._added(node_id, changed=True)

    async def _preflight(self, member: Member) -> Member:
        """Probe the node before anything changes. Return `member` with its instance and level."""
        node_id, address = member.id, member.address
        welcome = await self._patient_probe(address, node_id)
        if welcome.cluster_id not in ("", self.cluster_id()):
            raise OtherCluster(
                f"{node_id} at {address} belongs to another cluster, {welcome.cluster_id}",
                hint=f"if that is over, stop {node_id} and remove its data directory",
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

        if await self.until(settled, PROMOTION_SECONDS):
            return
        raise OutcomeUnknown(
            f"{node_id} was added as a learner and has not caught up within "
            f"{PROMOTION_SECONDS:.0f} s; the leader goes on and makes it a voter when it has",
            changed=True,
            hint="see nefia cluster members; nefia cluster remove-peer cancels it",
        )

    def _added(self, node_id: str, *, changed: bool) -> dict[str, Any]:
        member = self._configuration.get(node_id)
        shown = None
        if member is not None:
            shown = {"id": member.id, "address": member.address, "voter": member.voter}
        return {"changed": changed, "member": shown}

    # Removing.

    async def remove(
        self,
        node_id: str,
        *,
        force: bool = False,
        revoke: bool = False,
        reason: str = "",
        dry_run: bool = False,
    ) -> dict[str, Any]:
        """Remove a member. Return {"changed": True}, or with `dry_run` the result of `_preview`.

        `revoke` also revokes the keys that only this member has presented, and all certificates for
        its id that are valid by now. The result then counts the revoked keys in "locked_keys", and
        in "shared_keys" those that stay valid because another member uses them.

        Raises NotMember, WouldLoseQuorum, CannotServe, ChangeInProgress, OutcomeUnknown, NotLeader
        if the change was dropped, and InvalidArgument if `revoke` is impossible.
        """
        self.replica.require_leader()
        member = self._configuration.get(node_id)
        if member is None:
            raise NotMember(
                f"{node_id} is no member of this cluster",
                hint="see nefia cluster members",
            )
        keys = self._configuration.exclusive_keys(node_id)
        if revoke:
            self._check_revocable(member, keys)

        raft, note = self.replica.raft, evolve(self._note(node_id, reason), kind=REMOVED)

        def without(now: float) -> Configuration:
            self.check_quorum_without(node_id, now, force=force)
            new = self._configuration.without(node_id, note)
            if not revoke:
                return new
            new = new.revoking_keys(keys, raft.log.last_index + 1, raft.term)
            return self._locking_name(new, node_id, self.utc_ms() // 1000)

        if dry_run or node_id == raft.node_id:  # Check before any service is stopped.
            self.check_quorum_without(node_id, self.clock.now(), force=force)
        if self.services().is_serving and not force:
            self.check_services_without(node_id)
        if dry_run:
            return self._preview(without(self.clock.now()))
        if node_id != self.replica.raft.node_id:
            await self._change(without)
        else:
            async with self._stood_down("this node is removed"):
                await self._change(without)
        shown = {"locked_keys": len(keys), "shared_keys": len(member.keys) - len(keys)}
        return {"changed": True} | (shown if revoke else {})

    def _check_revocable(self, member: Member, keys: tuple[str, ...]) -> None:
        """Raises InvalidArgument."""
        if not member.keys and self.shown_by(self.replica.raft.node_id) is None:
            raise InvalidArgument(
                f"{member.id} has no key that could be locked out: there is no TLS",
                hint="remove it without --revoke, and keep it from reaching the other nodes",
            )
        if len(self._configuration.revoked_keys) + len(keys) > MAX_REVOCATIONS:
            raise InvalidArgument(
                f"{len(self._configuration.revoked_keys)} keys are locked out already, "
                f"of {MAX_REVOCATIONS}",
                hint="replace the authority (docs/tls.md), or do it without --revoke",
            )

    def _locking_name(self, new: Configuration, node_id: str, first_second: int) -> Configuration:
        """`new`, which is to be the next entry, takes no earlier certificate of `node_id`."""
        raft = self.replica.raft
        return new.revoking_name(node_id, first_second, raft.log.last_index + 1, raft.term)

    def check_quorum_without(self, node_id: str, now: float, *, force: bool) -> None:
        """Raise WouldLoseQuorum if removing that member would stop or endanger the cluster."""
        old, new = self._configuration, self._configuration.without(node_id)
        if not new.voters:
            raise WouldLoseQuorum(
                f"{node_id} is the last voter: a cluster without voters decides nothing",
                hint="to end the cluster, stop the daemon and remove its data directory",
            )
        if node_id not in old.voters:
            return
        answering = self.counting(now)
        left, needed = len(answering & new.voters), majority(new.voters)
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
                f"since {', '.join(silent)} does not answer",
                hint=f"remove or repair {silent[0]} first, or add --force",
            )

    def check_services_without(self, node_id: str) -> None:
        """Raise CannotServe if that member is the only one that could run the services now."""
        if self._able() == {node_id}:
            raise CannotServe(
                f"{node_id} is the last node that can run the services",
                hint="see in nefia cluster members -o wide what the others lack, or add --force",
            )

    def answering(self, now: float) -> frozenset[str]:
        """Return the members that the leader has heard within a heartbeat timeout, and itself."""
        raft = self.replica.raft
        if raft.leader is None:
            return frozenset()
        since = now - raft.options.heartbeat_timeout
        heard = {
            node_id
            for node_id, progress in raft.leader.progress.items()
            if progress.heard_at is not None and progress.heard_at >= since
        }
        return frozenset(heard | {raft.node_id})

    def counting(self, now: float) -> frozenset[str]:
        """Return the answering members that count for a majority, which excludes amnesia."""
        leader = self.replica.raft.leader
        return frozenset(filter(leader.repairs.counts, self.answering(now)) if leader else ())

    def _preview(self, new: Configuration) -> dict[str, Any]:
        """Return the effect of a change: {"changed": False, "before": {...}, "after": {...}}."""
        answering = self.counting(self.clock.now())

        def shown(configuration: Configuration) -> dict[str, Any]:
            voters = configuration.voters
            needed = majority(voters)
            return {
                "voters": sorted(voters),
                "learners": sorted(configuration.ids - voters),
                "quorum": needed,
                "answering": sorted(voters & answering),
                "failure_tolerance": len(voters & answering) - needed,
            }

        old = self._configuration
        answering |= new.ids - old.ids  # A new node counts as reachable.
        return {"changed": False, "before": shown(old), "after": shown(new)}

    # Embedded state machines (docs/embedding.md).

    def check_machine(self, wanted: str) -> None:
        """Raise OtherMachine unless this node and a majority have the state machine `wanted`.

        A node without that machine stops at the first change for it, so that it cannot diverge
        (`state.application`). This check prevents that from stopping a majority. Voters that are
        not connected count as having the machine. Only a leader checks.
        """
        if self.replica.raft.leader is None:
            return
        own, voters = self.replica.applier.machine.machine_name, self._configuration.voters
        if wanted != own:
            raise other_machine(wanted, own)
        welcomes = {voter: self.met(voter) for voter in voters}
        without = sorted(v for v, met in welcomes.items() if met and met.machine != wanted)
        if len(voters) - len(without) < majority(voters):
            raise OtherMachine(
                f"too few voters run the state machine {wanted}: {', '.join(without)} would stop",
                hint=f"run the program that brings {wanted} there",
            )

    # Handing over.

    async def transfer(
        self, to: str | None, reason: str = "", *, leaves: bool = False
    ) -> dict[str, Any]:
        """Stop the services, transfer the leadership (3.10) and wait for the new leader.

        Returns {"leader_id", "term", "phases"}. The phases are `record_ms`, `stop_ms`,
        `catch_up_ms` and `election_ms`. `leaves` means that this node is shutting down, so an
        ineligible successor is accepted too.

        Raises ChangeInProgress, NotMember, PeerUnreachable, CannotServe and OutcomeUnknown.
        """
        raft = self.replica.raft
        _, enough = await self.require_successor(to, able=not leaves)
        asked = self.clock.now()
        with self.clock.deadline_scope(asked + RECORD_SECONDS):
            await self.history.record(TRANSFER, to or "", f"from {raft.node_id}", reason)
        self.replica.require_leader()
        recorded = self.clock.now()
        async with self._stood_down(reason or "leadership is handed over"):
            stopped = self.clock.now()
            to = to or self._successor(enough)
            phases = await self._hand_over(to, LEAVING_SECONDS if leaves else TRANSFER_SECONDS)
        before = {
            "record_ms": _milliseconds(recorded - asked),
            "stop_ms": _milliseconds(stopped - recorded),
        }
        return {"leader_id": raft.leader_id, "term": raft.term, "phases": before | phases}

    async def require_successor(self, to: str | None, *, able: bool) -> tuple[str, int]:
        """Check that a transfer can succeed, before any service is stopped for it.

        Returns the target and an index that its log has reached. Raises NotMember and
        PeerUnreachable. With `able`, raises CannotServe if the target is ineligible although
        another node is eligible.
        """
        self.replica.require_leader()
        raft = self.replica.raft
        if to is not None and (to not in self._configuration.voters or to == raft.node_id):
            raise NotMember(f"{to} is no other voter of this cluster")
        # A voter that reaches the current end of the log has a working disk.
        enough = raft.log.last_index
        with self.clock.deadline_scope(self.clock.now() + raft.options.heartbeat_timeout):
            while not self._is_there(to, enough):
                await sleep(self.clock, LEVEL_AGAIN_SECONDS)
        target = to or self._successor(enough)
        if target is None or not self._is_there(target, enough):
            self.replica.require_leader()
            raise PeerUnreachable(
                f"{self._why_not_level(to)}, so that this node goes on leading",
                hint="see nefia cluster members -o wide",
            )
        fit = self._able(enough)
        if able and fit and target not in fit:
            raise CannotServe(
                f"{target} could not run the services: {raft.eligibility[target].reason}",
                hint="see nefia cluster members -o wide",
            )
        return target, enough

    def _is_there(self, to: str | None, enough: int) -> bool:
        """Return whether `to` has reached `enough`. None stands for any voter of the best rank."""
        level, eligibility = self.level(self.clock.now(), enough), self.replica.raft.eligibility
        if to is None and (best := self._successor(0)):
            return any(rank(each, eligibility) == rank(best, eligibility) for each in level)
        return to in level

    def _why_not_level(self, to: str | None) -> str:
        answering = (self.counting(self.clock.now()) & self._configuration.voters) - {
            self.replica.raft.node_id
        }
        if to is None:
            return "no other voter is up to date" if answering else "no other voter answers"
        return f"{to} is not up to date" if to in answering else f"{to} does not answer"

    def level(self, now: float, enough: int | None = None) -> frozenset[str]:
        """Return the other voters that answer and have the log up to `enough`.

        By default they may lack the newest `CAUGHT_UP_ENTRIES` entries.
        """
        raft, leader = self.replica.raft, self.replica.raft.leader
        if leader is None:
            return frozenset()
        since = now - raft.options.leader_lease
        if enough is None:
            enough = max(raft.log.last_index - LEVEL_ENTRIES, 1)
        return frozenset(
            node_id
            for node_id, progress in leader.progress.items()
            if node_id in self._configuration.voters
            and leader.repairs.counts(node_id)
            and progress.heard_at is not None
            and progress.heard_at >= since
            and progress.match_index >= enough
        )

    def _able(self, enough: int | None = None) -> set[str]:
        """Return the eligible nodes among this one and the voters that have caught up."""
        raft = self.replica.raft
        there = self.level(self.clock.now(), enough) | {raft.node_id}
        return {
            voter for voter in there if raft.eligibility.get(voter, UNKNOWN).ability.is_eligible
        }

    def _successor(self, enough: int) -> str | None:
        """Return the preferred voter among those that have reached `enough`."""
        level = self.level(self.clock.now(), enough)
        return next(iter(best_first(level, self.replica.raft.eligibility)), None)

    @asynccontextmanager
    async def _stood_down(self, reason: str) -> AsyncIterator[None]:
        """Stop the services gracefully for the block, and resign if the block fails.

        Services start only once a term, so that a guard never confuses two tenures. They therefore
        need an election to start again.
        """
        stood_down = await self.services().stand_down(reason)
        try:
            yield
        except NefiaError as error:
            if stood_down:
                self.replica.resign("services have stopped, and the hand-over has failed")
                error.changed = error.changed or True
                error.hint = f"services have stopped, and begin after an election; {error.hint}"
            raise

    async def _hand_over(self, to: str | None, seconds: float) -> dict[str, int]:
        """Run the Raft transfer within `seconds`. Return its phases in milliseconds."""
        raft = self.replica.raft
        began = self.clock.now()
        await self.until(lambda: raft.leader is None or not raft.leader.changing, seconds)
        self.replica.require_leader()
        term = raft.term
        target = await self.replica.ask(lambda now: raft.transfer(now, to))

        def decided() -> bool:
            return raft.leader is None or raft.leader.transfer_sent or not raft.leader.transferring

        def elected() -> bool:
            return raft.term > term and raft.leader_id is not None

        await self.until(decided, seconds)
        caught_up = self.clock.now()
        if raft.leader and not raft.leader.transferring:
            raise PeerUnreachable(
                f"{target} did not catch up in time, and has not taken over",
                hint="see the lag in nefia cluster members -o wide",
            )
        if not await self.until(elected, began + seconds - caught_up):
            raise OutcomeUnknown(
                f"leadership was handed to {target}, but no new leader is known yet",
                changed=True,
                hint="see nefia cluster status",
            )
        if raft.leader is not None:
            raise PeerUnreachable(
                f"{target} did not take over, so this node leads again",
                hint=f"see in nefia cluster members whether {target} answers",
            )
        return {
            "catch_up_ms": _milliseconds(caught_up - began),
            "election_ms": _milliseconds(self.clock.now() - caught_up),
        }

    # Helpers.

    def _note(self, node_id: str, reason: str) -> Note:
        """Make the change's note here, since the caller is unknown inside the replica's pass."""
        return Note("", node_id, reason, asked_by=who_asks(self.replica.raft.node_id))

    @property
    def _configuration(self) -> Configuration:
        return self.replica.raft.log.configuration

    @property
    def _may_change(self) -> bool:
        """False while the leader's first entry, or a change that it made by itself, is pending."""
        raft = self.replica.raft
        if raft.leader is None:
            return True
        records = raft.leader.changing and self._configuration.note.kind in ("", MET)
        return raft.commit_index >= raft.leader.term_start and not records

    async def _change(self, make: Callable[[float], Configuration]) -> None:
        """Propose and commit one change. Raises like `Raft.change`, and OutcomeUnknown."""
        raft = self.replica.raft
        # The leader's own changes and its first entry commit in a moment, so wait for them.
        await self.until(lambda: self._may_change, self.replica.apply_timeout)
        self.replica.require_leader()
        index, term = await self.replica.ask(lambda now: (raft.change(now, make(now)), raft.term))

        if not await self.until(lambda: raft.commit_index >= index, self.replica.apply_timeout):
            raise OutcomeUnknown(
                "the change of the members was proposed, but no majority has confirmed it",
                hint="see nefia cluster members before trying again",
            )
        if raft.log.term_at(index) != term:
            raise entry_replaced()

    async def until(self, done: Callable[[], bool], seconds: float) -> bool:
        """Wait up to `seconds` for `done()`, checking it whenever `changed` is set."""
        with self.clock.deadline_scope(self.clock.now() + seconds):
            while not done():
                await self.replica.changed.wait()
        return done()


def _milliseconds(seconds: float) -> int:
    return round(seconds * 1000)
