"""The guard's decisions: a pure machine, without a clock, a process or a file (SPEC 9).

The driver calls an input with the present time, then `take()`s the effects and performs them in
their order; `deadline` says when `tick` is due. What must hold, whatever the order of events:

* A step that starts something begins only before the end of the lease.
* A daemon never begins a term again, nor an older one.
* At half of the stop budget after the tenure's end, whatever is left is ended by force. The end is
  that of the lease, or an earlier word of the daemon, or the end of its connection.
* Until that is done a timer is set, by which the kernel kills a guard that is too late for it.
* The tenure is over, and another may begin, only when a census finds nothing.
* Its secret goes out only then, and only once the daemon's process has ended (`guard.proof`).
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
"""Which part of the stop budget is for a service's own manners."""
FENCE_TAKES = 0.25
"""Which part of the stop budget a guard has for its force. The rest is for its death to act in."""
LEFTOVERS_SECONDS = 10.0
"""How long the steps that remove one service's leftovers may take."""


@define(eq=False)
class _Tenure:
    """`fence_at` is when force is due, infinity before the end."""

    term: int
    lease_end: float
    stop_budget: float
    fence_at: float = math.inf
    is_fenced: bool = False
    is_cleaning: bool = False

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
        """A guard that has not noticed the end when force is due is frozen. One that has noticed it
        gets the time to use that force."""
        if self.is_fenced:
            return SetKillTimer(math.inf)
        part = FENCE_AT + FENCE_TAKES if self.has_ended else FENCE_AT
        return SetKillTimer(self.lease_end + part * self.stop_budget)


class TenureMachine:
    """`newest_term` is the newest that this daemon has begun. `leaving`: the guard is to end.

    `new_secret`: see `TenureProof`.
    """

    def __init__(self, now: float, new_secret: Callable[[], bytes]) -> None:
        self.newest_term = -1
        self.leaving = False
        self._out = EffectQueue(now)
        self._services = Lifecycles(self._out)
        self._tenure: _Tenure | None = None
        self._proof = TenureProof(new_secret)
        self._pending_removal: Mapping[str, Plan] | None = None
        self._last_seq = 0

    # What the driver asks.

    @property
    def deadline(self) -> float:
        """When `tick` is due next; infinity if nothing is."""
        tenure = self._tenure.due if self._tenure else math.inf
        return min(tenure, self._services.due, self._out.census_at, self._proof.due)

    @property
    def lease_end(self) -> float:
        """Until when something may be started; -infinity if nothing may."""
        return self._services.lease_end

    @property
    def running(self) -> dict[str, Plan]:
        """The plans of the services that are ready, by name."""
        return self._services.running

    @property
    def plans(self) -> list[Plan]:
        """Of all services that are not gone."""
        return self._services.plans

    @property
    def is_idle(self) -> bool:
        return self._tenure is None and not self._services

    @property
    def may_exit(self) -> bool:
        """The guard was told to end, nothing is left, and nobody has to be told so any more."""
        return self.leaving and self.is_idle and self._proof.due == math.inf

    def take(self) -> list[Effect]:
        """What is to be done since the last call."""
        return self._out.take()

    # Inputs: the daemon.

    def connect(self, now: float) -> str:
        """A daemon has come; why it is refused, or nothing."""
        self._advance_time(now)
        if self.leaving:
            return "the guard is ending"
        if self._out.connected:
            return "another daemon has this guard"
        self._out.connected = True
        self._last_seq = 0
        self.newest_term = -1  # its data directory may be another cluster's by now
        self._proof.daemon_comes()
        return ""

    def disconnect(self, now: float) -> None:
        """The daemon has gone: nothing renews the lease any more."""
        self._advance_time(now)
        self._out.connected = False
        self._services.forget_requests()
        self._end("the daemon has gone")

    def daemon_ended(self, now: float) -> None:
        """The process of the daemon that came last: it runs nothing of its own any more either."""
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

    def end(self, now: float, seq: int, reason: str) -> None:
        self._advance_time(now)
        self._last_seq = seq
        self._proof.discard()  # who can say so can have `released` committed
        self._end(reason)
        if self.is_idle:
            self._out.send(Over(seq))

    def start(self, now: float, seq: int, spec: ServiceSpec) -> None:
        self._advance_time(now)
        self._services.start(seq, spec)

    def finish(self, now: float, seq: int, name: str) -> None:
        self._advance_time(now)
        self._services.finish(seq, name)

    def stop(self, now: float, seq: int, name: str, reason: str) -> None:
        """A planned stop of one service."""
        self._advance_time(now)
        self._services.stop(seq, name, reason)

    def fence(self, now: float, name: str) -> None:
        self._advance_time(now)
        self._services.fence(name)

    def clean(self, now: float, seq: int, plans: Mapping[str, Plan]) -> None:
        """Remove what an earlier guard left of these.

        Waits while a tenure is there. A later call replaces one that waits.
        """
        self._advance_time(now)
        self._last_seq = seq
        self._pending_removal = plans
        if self.is_idle:
            self._clean()

    def shut_down(self, now: float, reason: str) -> None:
        """End whatever runs. The guard may go once it `is_idle`."""
        self._advance_time(now)
        self.leaving = True
        self._end(reason)

    # Inputs: what was asked for.

    def executed(self, now: float, number: int) -> None:
        """The main process of that number runs its program."""
        self._advance_time(now)
        self._services.executed(number)

    def done(self, now: float, number: int, *, failed: bool, detail: str) -> None:
        """A step or process has ended. `detail` says how, in a clause."""
        self._advance_time(now)
        self._out.census_soon()
        self._services.done(number, failed=failed, detail=detail)

    def reaped(self, now: float) -> None:
        """A process has ended that was not asked for by number."""
        self._advance_time(now)
        self._out.census_soon()

    def seen(self, now: float, census: Census) -> None:
        """The answer to `TakeCensus`."""
        self._advance_time(now)
        was_idle = self.is_idle
        self._services.seen(census)
        self._close_tenure(census)
        if self.is_idle and not was_idle:
            self._clean()

    def tick(self, now: float) -> None:
        """Time has passed."""
        self._advance_time(now)
        self._services.tick()
        if now >= self._out.census_at:
            self._request_census()
        if now >= self._proof.due:
            self._out.add(*self._proof.tick(now))

    # Time, before anything else.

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
        """All services stop at once, and what is left at `fence_at` is ended by force."""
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
        """Clean-up follows once all services are gone, and the tenure is over after that."""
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
            self._out.add(KillAll())  # strangers too, such as what a clean-up has left behind

    def _clean(self) -> None:
        """Now that nothing runs: remove leftovers, if that is wanted, or say so."""
        assert self.is_idle
        plans, self._pending_removal = self._pending_removal, None
        if plans:
            self._services.clean(plans, LEFTOVERS_SECONDS)
        else:
            self._out.send(Over(self._last_seq))

    def _request_census(self) -> None:
        """If anything waits for what a census would show."""
        waiting = self._services.waiting()
        if waiting or (self._tenure and self._tenure.has_ended):
            self._out.census_later()
            self._out.add(TakeCensus(waiting))
        else:
            self._out.census_at = math.inf
