"""The guard's decisions about a tenure: a pure state machine without a clock, processes or files.

The loop calls an input method with the current time, then calls `take` and performs the effects in
order. `deadline` says when `tick` is due. These rules hold for any order of events:

* A step that starts something begins only before the lease ends.
* A daemon cannot begin the same term twice, nor an older term.
* Half of the stop budget after the tenure's end, all that is left is fenced. The tenure ends with
  the lease, or earlier if the daemon says so or disconnects. A daemon that has heard of a later
  term has it fenced at once.
* Until that fence is done a kill timer is armed, so the kernel kills a guard that is too late.
* The tenure is over, and another may begin, only when a census finds nothing, not even a call that
  still waits in the kernel.
* Its secret is sent only then, and only once the daemon's process has ended (`fence_proof`).
"""

from __future__ import annotations

import math
from collections.abc import Callable, Mapping

from attrs import define

from nefia.guard.effects import Census, Effect, EffectQueue, KillAll, SetKillTimer, TakeCensus
from nefia.guard.fence_proof import TenureProof
from nefia.guard.ipc import MAX_LEASE_SECONDS, Ending, Fenced, LeaseHeld, Over, Pledged
from nefia.guard.lifecycle import Lifecycles, ServiceSpec
from nefia.guard.plan import Plan

FENCE_AT = 0.5
"""The fraction of the stop budget in which services may stop gracefully."""
FENCE_TAKES = 0.25
"""The fraction of the stop budget that the guard gets for fencing. In the remainder, the death of a
frozen guard has to take effect."""
LEFTOVERS_SECONDS = 10.0
"""The time limit for removing one service's leftovers."""


@define(eq=False)
class _Tenure:
    """The current tenure, from `begin` until nothing of it is left."""

    term: int
    lease_end: float
    stop_budget: float
    fence_at: float = math.inf
    """The time at which services are fenced. It is infinity until the tenure ends."""
    is_fenced: bool = False
    """The services have been fenced, or were gone before."""
    is_cleaning: bool = False
    """The services are gone, and their clean-up has begun."""

    @property
    def has_ended(self) -> bool:
        return self.fence_at < math.inf

    @property
    def due(self) -> float:
        if not self.has_ended:
            return self.lease_end
        return math.inf if self.is_fenced else self.fence_at

    @property
    def kill_timer(self) -> SetKillTimer:
        """The time at which the kernel is to kill the guard.

        A guard that has not noticed the lease's end when the fence is due is frozen. A guard that
        has noticed it gets the time to fence.
        """
        if self.is_fenced:
            return SetKillTimer(math.inf)
        part = FENCE_AT + FENCE_TAKES if self.has_ended else FENCE_AT
        return SetKillTimer(self.lease_end + part * self.stop_budget)


class TenureMachine:
    """The guard's state machine. For `new_secret`, see `TenureProof`."""

    def __init__(self, now: float, new_secret: Callable[[], bytes]) -> None:
        self.newest_term = -1
        """The newest term that the connected daemon has begun."""
        self.leaving = False
        """The guard has been told to exit."""
        self._out = EffectQueue(now)
        self._services = Lifecycles(self._out)
        self._tenure: _Tenure | None = None
        self._proof = TenureProof(new_secret)
        self._pending_removal: Mapping[str, Plan] | None = None
        """Leftovers to remove once nothing runs."""
        self._last_seq = 0
        """The `seq` that the next `Over` carries."""

    # Queries.

    @property
    def deadline(self) -> float:
        """The time at which `tick` is due, or infinity."""
        tenure = self._tenure.due if self._tenure else math.inf
        return min(tenure, self._services.due, self._out.census_at, self._proof.due)

    @property
    def lease_end(self) -> float:
        """The time until which something may be started; -infinity outside a tenure."""
        return self._services.lease_end

    @property
    def running(self) -> dict[str, Plan]:
        """The plans of the services that are ready, by name."""
        return self._services.running

    @property
    def plans(self) -> list[Plan]:
        """The plans of all services that are not gone."""
        return self._services.plans

    @property
    def is_idle(self) -> bool:
        return self._tenure is None and not self._services

    @property
    def may_exit(self) -> bool:
        """True once the guard was told to exit, nothing is left, and no proof is pending."""
        return self.leaving and self.is_idle and self._proof.due == math.inf

    def take(self) -> list[Effect]:
        """Return the effects since the last call."""
        return self._out.take()

    # Inputs from the daemon.

    def connect(self, now: float) -> str:
        """Accept a new daemon, or return the reason for refusing it."""
        self._advance_time(now)
        if self.leaving:
            return "the guard is ending"
        if self._out.connected:
            return "another daemon has this guard"
        self._out.connected = True
        self._last_seq = 0
        self.newest_term = -1  # Its data directory may belong to another cluster by now.
        self._proof.daemon_connected()
        return ""

    def disconnect(self, now: float) -> None:
        """End the tenure, since nothing renews the lease without a daemon."""
        self._advance_time(now)
        self._out.connected = False
        self._services.forget_requests()
        self._end("the daemon has gone")

    def daemon_ended(self, now: float) -> None:
        """Note that the last daemon's process has ended, and with it its own services."""
        self._advance_time(now)
        self._proof.daemon_ended(now)

    def begin(
        self, now: float, seq: int, *, term: int, lease_end: float, stop_budget: float
    ) -> None:
        self._advance_time(now)
        self._last_seq = seq
        refusal = self._why_not_begin(term, lease_end)
        if not refusal:
            self.newest_term = term
            self._tenure = _Tenure(term, lease_end, stop_budget)
            self._out.add(self._tenure.kill_timer)
            self._services.lease_end = lease_end
            self._out.log("tenure_begins", term=term)
            self._out.send(Pledged(self._proof.tenure_begins()))
        self._out.answer(seq, refusal)

    def renew(self, now: float, lease_end: float) -> None:
        self._advance_time(now)
        tenure = self._tenure
        if tenure is None or tenure.has_ended or lease_end > now + MAX_LEASE_SECONDS:
            return
        if lease_end > tenure.lease_end:
            tenure.lease_end = self._services.lease_end = lease_end
            self._out.add(tenure.kill_timer)
            self._services.renew()
        self._out.send(LeaseHeld(tenure.lease_end))

    def end(self, now: float, seq: int, reason: str, *, force: bool = False) -> None:
        self._advance_time(now)
        self._last_seq = seq
        self._proof.discard()  # A daemon that can say this can also commit `released`.
        self._end(reason)
        if force and self._tenure is not None and not self._tenure.is_fenced:
            self._fence_all(self._tenure)
        if self.is_idle:
            self._out.send(Over(seq))

    def start(self, now: float, seq: int, spec: ServiceSpec) -> None:
        self._advance_time(now)
        self._services.start(seq, spec)

    def finish(self, now: float, seq: int, name: str) -> None:
        self._advance_time(now)
        self._services.finish(seq, name)

    def stop(self, now: float, seq: int, name: str, reason: str) -> None:
        """Stop one service gracefully."""
        self._advance_time(now)
        self._services.stop(seq, name, reason)

    def fence(self, now: float, name: str) -> None:
        self._advance_time(now)
        self._services.fence(name)

    def clean(self, now: float, seq: int, plans: Mapping[str, Plan]) -> None:
        """Remove an earlier guard's leftovers of these services.

        The removal waits until no tenure is left. A later call replaces one that still waits.
        """
        self._advance_time(now)
        self._last_seq = seq
        self._pending_removal = plans
        if self.is_idle:
            self._clean()

    def shut_down(self, now: float, reason: str) -> None:
        """End all services; see `may_exit`."""
        self._advance_time(now)
        self.leaving = True
        self._end(reason)

    # Results of effects.

    def executed(self, now: float, number: int) -> None:
        """Note that the main process with this number has executed its program."""
        self._advance_time(now)
        self._services.executed(number)

    def done(self, now: float, number: int, *, failed: bool, detail: str) -> None:
        """Note that a step or a process has ended. `detail` says how."""
        self._advance_time(now)
        self._out.census_soon()
        self._services.done(number, failed=failed, detail=detail)

    def reaped(self, now: float) -> None:
        """Note the end of something without a number: an indirect descendant, or a fence's call."""
        self._advance_time(now)
        self._out.census_soon()

    def seen(self, now: float, census: Census) -> None:
        """Take the result of `TakeCensus`."""
        self._advance_time(now)
        was_idle = self.is_idle
        self._services.seen(census)
        self._close_tenure(census)
        if self.is_idle and not was_idle:
            self._clean()

    def tick(self, now: float) -> None:
        """Do whatever is due."""
        self._advance_time(now)
        self._services.tick()
        if now >= self._out.census_at:
            self._request_census()
        if now >= self._proof.due:
            self._out.add(*self._proof.tick(now))

    # Every input first lets the passing of time take effect.

    def _advance_time(self, now: float) -> None:
        assert now >= self._out.now, "time never goes back"
        self._out.now = now
        tenure = self._tenure
        if tenure and not tenure.has_ended and now >= tenure.lease_end:
            self._end("the lease has ended")
        if tenure and not tenure.is_fenced and now >= tenure.fence_at:
            self._fence_all(tenure)

    # The tenure.

    def _why_not_begin(self, term: int, lease_end: float) -> str:
        ahead = lease_end - self._out.now
        if self.leaving:
            return "the guard is ending"
        if not self._out.connected:
            return "there is no daemon"
        if self._tenure is not None:
            return f"term {self._tenure.term} is not over yet"
        if self._services:
            return f"the leftovers of {', '.join(self._services.names)} are being removed"
        if term <= self.newest_term:
            return f"term {self.newest_term} has begun since"
        if not 0.0 < ahead <= MAX_LEASE_SECONDS:
            return f"its lease ends {ahead:.3f} s from now"
        return ""

    def _end(self, reason: str) -> None:
        """End the tenure: stop all services together, and set the time of the fence."""
        tenure = self._tenure
        if tenure is None or tenure.has_ended:
            return
        ended_at = min(self._out.now, tenure.lease_end)
        tenure.fence_at = ended_at + FENCE_AT * tenure.stop_budget
        self._out.add(tenure.kill_timer)
        self._services.lease_end = -math.inf
        self._out.log("tenure_ends", term=tenure.term, reason=reason)
        self._out.send(Ending(reason, self.leaving))
        self._services.stop_all(tenure.fence_at, reason)
        self._out.census_soon()

    def _fence_all(self, tenure: _Tenure) -> None:
        tenure.is_fenced = True
        self._out.add(KillAll())
        left = self._services.fence_all()
        self._out.add(tenure.kill_timer)
        self._out.send(Fenced())
        if left:
            self._out.log("fenced", term=tenure.term, services=left)

    def _close_tenure(self, census: Census) -> None:
        """Begin the clean-up once all services are gone, and close the tenure after it."""
        tenure = self._tenure
        if tenure is None or not tenure.has_ended:
            return
        if not tenure.is_cleaning and self._services.all_fenced and census.is_empty:
            if not tenure.is_fenced:
                self._out.send(Fenced())
            tenure.is_cleaning = tenure.is_fenced = True
            self._out.add(tenure.kill_timer)
            self._services.clean_up_all()
            self._out.census_soon()
        elif not self._services and census.is_empty:
            self._out.log("tenure_over", term=tenure.term)
            self._proof.tenure_over(self._out.now)
            self._tenure = None
        elif tenure.is_fenced and not (tenure.is_cleaning and self._services):
            self._out.add(KillAll())  # A clean-up may have left unattributed processes.

    def _clean(self) -> None:
        """Begin the pending removal of leftovers. Without one, send `Over`."""
        assert self.is_idle
        plans, self._pending_removal = self._pending_removal, None
        if plans:
            self._services.clean(plans, LEFTOVERS_SECONDS)
        else:
            self._out.send(Over(self._last_seq))

    def _request_census(self) -> None:
        """Ask for a census if anything waits for one."""
        waiting = self._services.waiting()
        if waiting or (self._tenure and self._tenure.has_ended):
            self._out.census_later()
            self._out.add(TakeCensus(waiting))
        else:
            self._out.census_at = math.inf
