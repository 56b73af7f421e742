"""Refuses a push whose key stands for another task.

An invoice is pushed with the key `invoice-7`, and by mistake the next invoice too. If the second
push were answered with the first task, its work would be lost without an error.
"""

from __future__ import annotations

import json
from collections.abc import Callable

from nefia.state.commands import DEFAULT_QUEUE, NewTask, PushPeriod, PushTasks
from nefia.state.records import Refusal, Task


def conflict(push: PushTasks, holder_of: Callable[[str, str], Task | None]) -> Refusal | None:
    """Return the refusal of the whole push, or None if each of its keys stands for one task.

    `holder_of` returns the task that holds a key in a queue.
    """
    pushed: dict[tuple[str, str], NewTask] = {}
    for new in push.tasks:
        if not new.key:
            continue
        name = new.queue or DEFAULT_QUEUE, new.key
        holder = holder_of(*name)
        first = holder or pushed.setdefault(name, new)
        if difference := _difference(push, first, new):
            other = f"Task {holder.number}" if holder else "An earlier task of this push"
            return Refusal(
                "conflict",
                f'{other} has the key "{new.key}" and another {difference}. '
                "Give each task its own key.",
            )
    return None


def _difference(push: PushTasks, first: Task | NewTask, new: NewTask) -> str:
    if first.host != new.host:
        return "host"
    if isinstance(push, PushPeriod):
        return ""  # Each node's timer pushes the period's task, perhaps with its own timestamp.
    if first.payload != new.payload and _value(first.payload) != _value(new.payload):
        return "payload"
    return ""


def _value(payload: bytes) -> object:
    """Decode a payload, so that the order of an object's members does not count.

    Numbers stay bytes: the limit on an int's digits can differ between nodes, and in Python
    `1 == True`.
    """
    return json.loads(payload, parse_int=str.encode, parse_float=str.encode)
