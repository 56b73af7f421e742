"""Records why a leader has resigned.

A leader records a switchover itself. But a leader that resigns cannot wait for a commit, and its
disk may be the very reason. So its successor asks it afterwards, and writes the event.

The old leader may not answer, as when its link drops large packets. The successor then records what
the members' survey (`placement.reach`) has found out about the old leader.
"""

from collections.abc import Callable
from contextlib import suppress

from attrs import frozen

from nefia.api.history import Elected, Resigned, Switchover
from nefia.api.remarks import Cause, causes
from nefia.base.errors import NefiaError
from nefia.base.text import is_printable, printable
from nefia.net.call import Call
from nefia.net.calls import Calls
from nefia.node.history import EventRecorder
from nefia.raft.effects import Notice, Role, RoleChanged
from nefia.state.cluster.events import decode_detail, encode_detail
from nefia.state.limits import MAX_REASON_CHARACTERS

ASK_SECONDS = 0.5


@frozen
class Resignation:
    """Why a member last gave up the leadership. An empty `Resignation` serves as the request."""

    detail: str = ""
    """As the history stores it for `Resigned`, or "" if the member does not know."""


WHY_RESIGNED = Call(19, Resignation, Resignation, max_answer_bytes=10_000)


class Resignations:
    """Answers for this node as the old leader, and asks and records as the new leader."""

    def __init__(
        self,
        history: EventRecorder,
        calls: Calls,
        why_no_commit: Callable[[str], Cause | None],
    ) -> None:
        self._why_no_commit = why_no_commit
        self._history = history
        self._replica = history.replica
        self._calls = calls
        self._cause: Cause | None = None
        self._replica.notice_observers.append(self._on_notice)
        calls.serve(WHY_RESIGNED, self._answer)

    def note(self, cause: Cause) -> None:
        """Note why this node gives up the leadership. The first cause of a term counts."""
        self._cause = self._cause or cause

    def _on_notice(self, notice: Notice) -> None:
        if isinstance(notice, RoleChanged) and notice.new is Role.LEADER:
            self._cause = None
        elif isinstance(notice, RoleChanged) and notice.old is Role.LEADER:
            self.note(notice.reason)

    def _answer(self, peer: str, request: Resignation) -> Resignation:
        if self._cause is None:
            return Resignation()
        level = self._replica.feature_level
        return Resignation(encode_detail(Resigned(self._cause), level, None))

    async def record(self, term: int) -> tuple[str, Cause] | None:
        """Record why this node was told to campaign, unless the history says it already.

        Call it on the leader of `term`, once an entry of that term is applied. Returns the node
        that has resigned and its reason, if there is one.
        """
        told = self._replica.raft.campaign_cause
        if not isinstance(told, causes.ToldToCampaign):
            return None
        if self._is_switchover_recorded(term):
            return None
        if told.leader not in self._replica.raft.log.configuration.ids:
            return None
        finding = self._why_no_commit(told.leader)
        guess = causes.CannotCommit(finding) if finding else causes.NotTold()
        cause = await self._ask(told.leader) or guess
        await self._history.record_with_retry(Resigned(cause), told.leader)
        return told.leader, cause

    def _is_switchover_recorded(self, term: int) -> bool:
        """Return whether the last leader before `term` has recorded a switchover."""
        kinds = Elected.kind(), Switchover.kind()
        history = self._replica.applier.machine.history_after(0)
        changes = [event for event in history if event.term < term and event.kind in kinds]
        return bool(changes) and changes[-1].kind == Switchover.kind()

    async def _ask(self, old: str) -> Cause | None:
        detail = ""
        clock = self._history.clock
        if self._calls.knows(old, WHY_RESIGNED):
            with clock.deadline_scope(clock.now() + ASK_SECONDS), suppress(NefiaError):
                answer = await self._calls.ask(old, WHY_RESIGNED, Resignation(), ASK_SECONDS)
                detail = answer.detail
        if not detail:
            return None
        what = decode_detail(Resigned.kind(), old, detail)
        if isinstance(what, Resigned) and is_printable(str(what)):
            return what.cause
        return causes.Unrecognized(printable(str(what), MAX_REASON_CHARACTERS))
