"""Decides which errors a client waits out, and what it may claim once it gives up.

A push or a write to the store also borrows a *slot* of its process, so that the state need not keep
its request id for an hour (`state.slots`).
"""

import os
from collections.abc import Callable, Iterator
from dataclasses import dataclass
from typing import Any, Self

from msgspec.structs import replace

from nefia.api.action import Request
from nefia.base.errors import (
    Conflict,
    DiskFailed,
    Internal,
    InvalidArgument,
    LeaseLost,
    NefiaError,
    NoDaemon,
    NoLeader,
    NoQuorum,
    NotFound,
    NotLeader,
    OutcomeUnknown,
    Overloaded,
    ShuttingDown,
)
from nefia.client.admin_client import new_request_id
from nefia.client.running_task import as_push_of_task

FIRST_PAUSE_SECONDS = 0.005
RETRY_SECONDS = 0.2
"""The longest pause between two attempts."""
BETWEEN_LEADERS = (NoLeader, NoQuorum, NotLeader, ShuttingDown)
TRANSIENT = (*BETWEEN_LEADERS, OutcomeUnknown, NoDaemon, DiskFailed)
"""The errors of a failover or of a daemon's restart."""
DECISIVE = (Conflict, LeaseLost, NotFound, Internal)
"""The errors that are raised as they are, whatever an earlier attempt has done. The state looks up
the request id before it refuses, and a bug must not pass for a failover."""
_PUSH = "queue_push"
"""The action's name. Importing its class would slow down each command that pushes nothing."""


def is_temporary(error: NefiaError) -> bool:
    """Tell whether the state lacks room that it will get by itself."""
    return error.details.get("is_temporary") is True


def pauses(longest: float) -> Iterator[float]:
    """Yield the pauses between attempts. They begin short, since a failover may take 30 ms."""
    pause = min(FIRST_PAUSE_SECONDS, longest)
    while True:
        yield pause
        pause = min(1.5 * pause, longest)


class Attempts[R]:
    """The attempts at one request, or at a command's step if `request` is None.

    Suppose that the first attempt times out, and the last finds no leader. The last has changed
    nothing, but the first may have. So the caller gets OutcomeUnknown instead of NoLeader.
    """

    def __init__(
        self,
        request: Request[R] | None = None,
        request_id: str | None = None,
        *,
        transient: tuple[type[NefiaError], ...] = TRANSIENT,
        decisive: tuple[type[NefiaError], ...] = DECISIVE,
    ) -> None:
        self.request = request
        self.request_id = request_id
        self._transient = transient
        self._decisive = decisive
        self._may_have_happened = False

    def waits_out(self, error: NefiaError) -> bool:
        """A producer that outruns its workers is slowed down, instead of being refused."""
        if self.request and self.request.action == _PUSH and is_temporary(error):
            return True
        return isinstance(error, self._transient)

    def revised(self, sent: Request[R], error: NefiaError) -> Request[R] | None:
        """Return another form of the request, if an attempt with it must follow at once."""
        return None

    def raise_if_final(self, error: NefiaError, *, is_last: bool) -> None:
        """Take note of a failed attempt, and return only if another one should follow."""
        if isinstance(error, self._decisive):
            raise error
        reads_only = self.request is not None and self.request.reads_only
        if error.changed is not False and not reads_only:  # True or "unknown"
            self._may_have_happened = True
        if self.waits_out(error) and not is_last:
            return
        if self._may_have_happened and error.changed is not True:
            raise self._unknown_outcome(error) from error
        raise error

    def _unknown_outcome(self, last: NefiaError) -> OutcomeUnknown:
        if self.request is None:
            return OutcomeUnknown(last.message, hint="run it again")
        request_id = self.request_id
        return OutcomeUnknown(
            f"{self.request.action} may or may not have happened; the last attempt ended with: "
            f"{last.message}",
            hint="repeat the call" + (f" with request_id={request_id!r}" if request_id else ""),
            request_id=request_id,
        )


@dataclass
class WriterSlot:
    """A sequence of writes, of which each begins only once the one before has its answer."""

    name: str
    pid: int
    """The process that has made the slot. A forked child must not count on under the same name."""
    counter: int = -1
    """The number of its newest write. Write 0 goes without the slot, because a plain request id
    takes half the room, and many processes write only once."""


class IdleSlots:
    """The slots of a process that no write is using, as many as it has had writes at once.

    The list takes no lock, since a fork could copy the lock while it is held.
    """

    def __init__(
        self, new_name: Callable[[], str] = new_request_id, pid: Callable[[], int] = os.getpid
    ) -> None:
        self.new_name = new_name
        self._pid = pid
        self._idle: list[WriterSlot] = []

    def borrow(self) -> WriterSlot:
        """Take a slot, and advance its counter. A slot that is not given back is retired."""
        pid = self._pid()
        try:
            slot = self._idle.pop()
            while slot.pid != pid:  # uWSGI forks without running Python's hooks.
                slot = self._idle.pop()
        except IndexError:
            slot = WriterSlot(self.new_name(), pid)
        slot.counter += 1
        return slot

    def give_back(self, slot: WriterSlot) -> None:
        self._idle.append(slot)

    def retire_all(self) -> None:
        self._idle.clear()


SLOTS = IdleSlots()
os.register_at_fork(after_in_child=SLOTS.retire_all)


class SlotAttempts[R](Attempts[R]):
    """The attempts at one push, or at one call to the store, as a context manager.

    A write gets a request id and a slot, unless its caller has chosen an id. The slot's next write
    makes the state forget that id. So the slot is retired if any attempt's outcome was unknown:
    that attempt may still arrive, or the caller may repeat the write under its id.

    `new_id` is the request id in case the caller has chosen none. By default it is random.
    """

    def __init__(
        self,
        request: Request[R],
        request_id: str | None,
        slots: IdleSlots = SLOTS,
        new_id: str = "",
    ) -> None:
        self._slots = slots
        self._slot: WriterSlot | None = None
        self._has_found_state_full = False
        self.request_in_slot = request
        """The request for a daemon that knows slots."""
        if request.borrows_slot and not request_id:
            request_id = new_id or slots.new_name()
            self._slot = slot = slots.borrow()
            if slot.counter:
                in_slot: Any = replace(request, slot=slot.name, slot_counter=slot.counter)
                self.request_in_slot = in_slot
        super().__init__(request, request_id)

    def revised(self, sent: Request[R], error: NefiaError) -> Request[R] | None:
        """A push that finds the state full names the running task, if there is one.

        A daemon or a leader of 0.11.0 takes that for an unknown parameter, and one of 0.10.0 the
        slot. The push then goes without.
        """
        if sent.action != _PUSH:
            return None
        if isinstance(error, Overloaded) and not self._has_found_state_full:
            self._has_found_state_full = True
            return as_push_of_task(sent)
        if not isinstance(error, InvalidArgument) or sent is self.request:
            return None
        if sent is self.request_in_slot and self.request is not None:
            self.request_in_slot = self.request
        return self.request_in_slot

    def __enter__(self) -> Self:
        return self

    def __exit__(self, _: object, error: BaseException | None, __: object) -> None:
        if self._slot and _leaves_slot_usable(error) and not self._may_have_happened:
            self._slots.give_back(self._slot)


def _leaves_slot_usable(error: BaseException | None) -> bool:
    """The state's counter is ahead of a process whose virtual machine was set back."""
    if isinstance(error, NefiaError):
        return error.changed is False and "slot_is_ahead" not in error.details
    return error is None
